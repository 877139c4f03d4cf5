//! Keystroke echo latency during a bulk upload on the same link.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use towline_end_to_end::busybox::create;
use towline_end_to_end::cluster::SHORT;
use towline_end_to_end::process::Process;

use super::Bench;
use crate::Row;
use crate::stats::{median, ms, percentile};

const NAME: &str = "keys";
const ROUND_TRIP_MS: u64 = 20;
const GOAL: Duration = Duration::from_millis(ROUND_TRIP_MS + 8);
const KEYS: usize = 300;
/// Interval between keys, like fast typing.
const KEY_INTERVAL: Duration = Duration::from_millis(50);
/// Time for the upload to reach a steady rate.
const SETTLE: Duration = Duration::from_secs(5);
const SINK: &str = "cat > /dev/null";

pub(super) fn measure(bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
    let laptop = &bench.fleet.laptop;
    create(laptop, NAME, &[]).map_err(anyhow::Error::msg)?;
    bench.shape_link(ROUND_TRIP_MS, 0);

    // Restart the daemon, so that its connection starts on this network like ssh's. An older
    // connection takes up to 20 seconds to adapt.
    laptop.find(&["tow", "daemon"]).iter().for_each(Process::kill);

    let folder = laptop.root().join("work");
    let exec = ["exec", "--no-sync", NAME, "--"];
    let mut upload = laptop.tow_command(&folder, exec.iter().chain(&["sh", "-c", SINK]));
    let mut cat = laptop.tow_command(&folder, exec.iter().chain(&["cat"]));
    let ours = echo_during_upload(&mut upload, &mut cat)?;
    // The floor: the emulated link shares this machine's scheduling delays.
    let idle = typed(&mut bench.ssh.command("cat"))?;
    // On a shared connection, the keys would wait behind the upload.
    let ssh = echo_during_upload(&mut bench.ssh.unshared(SINK), &mut bench.ssh.command("cat"))?;
    laptop.tow(["rm", "--force", NAME]).finish(SHORT).ok();

    let p99 = percentile(&ours, 0.99);
    Ok(vec![Row {
        label: "keystroke echo during a bulk upload, 20 ms",
        goal: "p99 ≤ a round trip and 8 ms",
        measured: format!(
            "p50 {}, p99 {} (both over `ssh`: {}, {}; `ssh` on the idle link: {}, {})",
            ms(median(&ours)),
            ms(p99),
            ms(median(&ssh)),
            ms(percentile(&ssh, 0.99)),
            ms(median(&idle)),
            ms(percentile(&idle, 0.99))
        ),
        met: p99 <= GOAL,
    }])
}

fn echo_during_upload(upload: &mut Command, cat: &mut Command) -> anyhow::Result<Vec<Duration>> {
    let zeros = File::open("/dev/zero").context("opening /dev/zero")?;
    let mut upload = upload.stdin(zeros).stdout(Stdio::null()).spawn()?;
    std::thread::sleep(SETTLE);
    let typed = typed(cat);
    let still_runs = upload.try_wait()?.is_none();
    upload.kill()?;
    upload.wait()?;
    anyhow::ensure!(still_runs, "the upload exited early");
    typed
}

fn typed(cat: &mut Command) -> anyhow::Result<Vec<Duration>> {
    let mut child = cat.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut keys = child.stdin.take().context("missing pipe")?;
    let mut screen = child.stdout.take().context("missing pipe")?;
    let (sender, echoes) = mpsc::channel();
    std::thread::spawn(
        move || {
            while screen.read_exact(&mut [0]).is_ok() && sender.send(()).is_ok() {}
        },
    );
    let mut took = Vec::new();
    // The first sample includes the command's start and is discarded.
    for _ in 0..=KEYS {
        let start = Instant::now();
        keys.write_all(b"x")?;
        echoes.recv_timeout(SHORT).context("waiting for a key's echo")?;
        took.push(start.elapsed());
        std::thread::sleep(KEY_INTERVAL);
    }
    child.kill()?;
    child.wait()?;
    Ok(took.split_off(1))
}
