//! A data set as a shared disk: its upload beside rsync, further sandboxes with it, the node's space,
//! the speed of reading it, and a second fetch of a result.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::lan::Link;

use super::folders::{self, Folder};
use super::{Bench, NODE, QUEUE_MIN, baselines};
use crate::Row;
use crate::stats::{median, ratio};

const FILES: usize = 20_000;
const BYTES: usize = 3 << 30;
const CHECKPOINT_MIB: u64 = 300;
const LINK: Link =
    Link { delay: Duration::from_millis(20), lost_permille: 0, mbit: 200, queue: QUEUE_MIN };
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(1200);
/// Time in which a node drops what it no longer needs, such as the upload's own sandbox.
const SETTLE: Duration = Duration::from_secs(45);
const MIB: f64 = (1 << 20) as f64;

const IMAGE: &str = "image = 'base:1'\n";
const DISKS: &str = "[disks]\nbench-data = 'data'\n";
const SHAPE: [&str; 8] =
    ["--isolation", "process", "--cpus", "2", "--memory", "4g", "--disk", "1g"];
const READERS: [&str; 4] = ["reader-1", "reader-2", "reader-3", "reader-4"];
const READ_ALL: &str =
    "cat /proc/uptime; busybox find data -type f | busybox xargs cat >/dev/null; cat /proc/uptime";

pub(super) fn measure(bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
    let laptop = &bench.fleet.laptop;
    let project = laptop.root().join("work/training");
    let data = folders::data_set(&project.join("data"), FILES, BYTES)?;
    fs::write(project.join("towline.toml"), [IMAGE, DISKS].concat())?;
    bench.lan().become_like(LINK);

    let before_bytes = used_on_node(bench)?;
    let mut rows = first_upload(bench, &project, &data)?;
    rows.extend(further_sandboxes(bench, &project)?);

    for name in &READERS[1..] {
        run_new(bench, &project, name);
    }
    std::thread::sleep(SETTLE);
    rows.push(space(used_on_node(bench)?.saturating_sub(before_bytes), &data));

    rows.extend(reading(bench, &project)?);
    rows.push(second_fetch(bench, &project)?);

    laptop.tow(["rm", "--force"].into_iter().chain(READERS)).finish(BOOT).ok();
    laptop.tow(["disk", "rm", "bench-data"]).finish(SHORT).ok();
    fs::remove_dir_all(project)?;
    Ok(rows)
}

/// Times `tow disk put` and rsync, each until the data is on the node's disk. The first sandbox then
/// waits for the node to build the file that all readers share.
fn first_upload(bench: &Bench<'_>, project: &Path, data: &Folder) -> anyhow::Result<Vec<Row>> {
    let rsync = upload_with_rsync(bench, data)?;

    rustix::fs::sync();
    let began = Instant::now();
    let put = bench.fleet.laptop.tow_in(project, ["disk", "put", "data", "bench-data"]);
    put.finish(UPLOAD_TIMEOUT).ok();
    let upload = began.elapsed();

    let first = run_new(bench, project, READERS[0]);
    std::thread::sleep(SETTLE);

    let label = "first upload of 3 GiB in 20,000 files";
    Ok(vec![
        Row::against(label, (1.1, "≤ 1.1 × rsync"), upload, rsync),
        Row {
            label: "the first sandbox with that data on a node",
            goal: Row::NO_GOAL,
            measured: format!("{:.1} s", first.as_secs_f64()),
            met: true,
        },
    ])
}

/// Runs rsync over an SSH connection that is open already, and without compression, which cannot help.
fn upload_with_rsync(bench: &Bench<'_>, data: &Folder) -> anyhow::Result<Duration> {
    let to = baselines::destination(bench);
    let script = r#"rsync -a -e "$ssh" "$from/" "$at:$to/" && $ssh $at sync"#;
    bench.ssh.reconnect()?;

    rustix::fs::sync();
    let began = Instant::now();
    let status = bench.ssh.script(script, &data.path, &to).status()?;
    let took = began.elapsed();
    anyhow::ensure!(status.success(), "rsync: {status}");

    fs::remove_dir_all(to)?;
    Ok(took)
}

/// Times the first command in a new sandbox of a folder.
fn run_new(bench: &Bench<'_>, folder: &Path, name: &str) -> Duration {
    let words = [&["run", "--new", "--name", name], &SHAPE[..], &["--", "sh", "-c", ":"]].concat();
    let began = Instant::now();
    bench.fleet.laptop.tow_in(folder, words).finish(UPLOAD_TIMEOUT).ok();
    began.elapsed()
}

fn further_sandboxes(bench: &Bench<'_>, project: &Path) -> anyhow::Result<Vec<Row>> {
    let empty = project.with_file_name("without-data");
    fs::create_dir(&empty)?;
    fs::write(empty.join("towline.toml"), IMAGE)?;

    let mut with_data = Vec::new();
    let mut without = Vec::new();
    let mut sent_bytes = 0;
    for _ in 0..bench.runs {
        let before = bench.sent()?.bytes;
        with_data.push(run_new(bench, project, "second"));
        sent_bytes = sent_bytes.max(bench.sent()?.bytes - before);

        without.push(run_new(bench, &empty, "empty"));
        bench.fleet.laptop.tow(["rm", "--force", "second", "empty"]).finish(BOOT).ok();
    }

    let with_data = median(&with_data);
    let without = median(&without);
    let sent_mib = sent_bytes as f64 / MIB;
    Ok(vec![Row {
        label: "a second sandbox with that data",
        goal: "≤ 1 MiB, and ≤ an empty sandbox plus 1 s",
        measured: format!(
            "{:.2} against {:.2} s; {sent_mib:.2} MiB from the laptop",
            with_data.as_secs_f64(),
            without.as_secs_f64()
        ),
        met: sent_mib <= 1.0 && with_data <= without + Duration::from_secs(1),
    }])
}

/// Returns the space that the node's data directory takes. A file with several links counts once.
fn used_on_node(bench: &Bench<'_>) -> anyhow::Result<u64> {
    let directory = bench.fleet.dir(NODE);
    let output = Command::new("du").args(["-sx", "--block-size=1"]).arg(directory).output()?.stdout;
    let output = String::from_utf8_lossy(&output);
    output.split_whitespace().next().context("du printed nothing")?.parse().context("reading du")
}

fn space(used_bytes: u64, data: &Folder) -> Row {
    let share = used_bytes as f64 / data.bytes as f64;
    Row {
        label: "the node's space with four sandboxes",
        goal: "≤ 1.1 × the data",
        measured: format!("{share:.2} × ({:.0} MiB)", used_bytes as f64 / MIB),
        met: share <= 1.1,
    }
}

/// Reads all files with the same busybox in the sandbox and beside it, from the disk and from memory.
fn reading(bench: &Bench<'_>, project: &Path) -> anyhow::Result<Vec<Row>> {
    let mut times: [Vec<Duration>; 4] = Default::default();
    for _ in 0..bench.few_runs() {
        drop_caches()?;
        times[0].push(read_in_sandbox(bench, project)?);
        times[1].push(read_in_sandbox(bench, project)?);

        drop_caches()?;
        times[2].push(read_locally(project)?);
        times[3].push(read_locally(project)?);
    }

    let [cold, warm, local_cold, local_warm] = times.map(|all| median(&all));
    Ok(vec![
        speed("reading the data in a `process` sandbox, from the disk", cold, local_cold),
        speed("reading it again, from memory", warm, local_warm),
    ])
}

fn drop_caches() -> anyhow::Result<()> {
    rustix::fs::sync();
    fs::write("/proc/sys/vm/drop_caches", "3").context("dropping the page cache")
}

fn read_in_sandbox(bench: &Bench<'_>, project: &Path) -> anyhow::Result<Duration> {
    let words = ["exec", READERS[0], "--", "sh", "-ec", READ_ALL];
    let finished = bench.fleet.laptop.tow_in(project, words).finish(UPLOAD_TIMEOUT).ok();
    between_uptimes(&finished.out())
}

fn read_locally(project: &Path) -> anyhow::Result<Duration> {
    let mut busybox = Command::new("busybox");
    let output = busybox.args(["sh", "-ec", READ_ALL]).current_dir(project).output()?;
    anyhow::ensure!(output.status.success(), "busybox: {}", output.status);
    between_uptimes(&String::from_utf8_lossy(&output.stdout))
}

/// Returns the time between the two lines of `/proc/uptime` that [`READ_ALL`] prints.
fn between_uptimes(output: &str) -> anyhow::Result<Duration> {
    let uptimes: Vec<f64> =
        output.lines().filter_map(|line| line.split(' ').next()?.parse().ok()).collect();
    let [began, ended] = uptimes[..] else { anyhow::bail!("unexpected output: {output}") };
    Ok(Duration::from_secs_f64(ended - began))
}

fn speed(label: &'static str, ours: Duration, local: Duration) -> Row {
    let share = ratio(local, ours);
    let [ours, local] = [ours, local].map(|time| BYTES as f64 / MIB / time.as_secs_f64());
    Row {
        label,
        goal: "≥ 0.9 × a local read",
        measured: format!("{share:.2} × ({ours:.0} against {local:.0} MiB/s)"),
        met: share >= 0.9,
    }
}

/// Fetches a file of a stopped sandbox twice, and counts all that the node sends the second time.
fn second_fetch(bench: &Bench<'_>, project: &Path) -> anyhow::Result<Row> {
    let laptop = &bench.fleet.laptop;
    let write = format!("head -c {CHECKPOINT_MIB}m /dev/urandom >/model.pt");
    laptop.tow_in(project, ["exec", READERS[0], "--", "sh", "-ec", &write]).finish(BOOT).ok();
    laptop.tow(["stop", READERS[0]]).finish(BOOT).ok();

    let source = format!("{}:/model.pt", READERS[0]);
    laptop.tow_in(project, ["cp", &source, "../model.pt"]).finish(UPLOAD_TIMEOUT).ok();
    let before = bench.lan().sent(NODE)?.bytes;
    laptop.tow_in(project, ["cp", &source, "../model.pt"]).finish(UPLOAD_TIMEOUT).ok();
    let sent_mib = (bench.lan().sent(NODE)?.bytes - before) as f64 / MIB;

    let percent = 100.0 * sent_mib / CHECKPOINT_MIB as f64;
    Ok(Row {
        label: "fetching an unchanged checkpoint of 300 MiB again",
        goal: "≤ 1 % of its bytes",
        measured: format!("{percent:.3} % ({:.0} KiB)", sent_mib * 1024.0),
        met: percent <= 1.0,
    })
}
