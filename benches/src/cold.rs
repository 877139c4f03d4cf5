//! Cold start: the time from `tow run` to the first byte of output, compared with a bare boot.

use std::io::Read as _;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::json;
use towline_end_to_end::Cluster;
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::oci::{File, layer, layout};

use crate::stats::{median, ms, ratio};
use crate::{Row, bare_boot};

/// CPUs and MiB of memory for both VMs. The CPU count is capped at the machine's.
const SHAPE: (u32, u64) = (2, 2048);

pub(crate) fn shape() -> (u32, u64) {
    let available = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    (SHAPE.0.min(u32::try_from(available).unwrap_or(u32::MAX)), SHAPE.1)
}

/// Measures cold starts and bare boots alternately. `goal` is the highest ratio and its text.
pub(crate) fn measure(
    cluster: &Cluster,
    runs: usize,
    goal: (f64, &'static str),
) -> anyhow::Result<Vec<Row>> {
    cluster.tow(["up", "--detach"]).finish(BOOT).ok();
    import(cluster)?;
    let guest_agent = cluster.bin().join("towline-guest-agent-static");
    let mut tow = Vec::new();
    let mut bare = Vec::new();
    for _ in 0..runs {
        bare.push(bare_boot::once(&cluster.cache(), &guest_agent, shape())?);
        tow.push(first_byte(cluster)?);
    }
    let tow = median(&tow);
    let bare = median(&bare);
    let share = ratio(tow, bare);
    Ok(vec![Row {
        label: "cold: `tow run` to the first byte of output, image imported before",
        goal: goal.1,
        measured: format!("{share:.2} × ({} against {}, {runs} runs)", ms(tow), ms(bare)),
        met: share <= goal.0,
    }])
}

pub(crate) fn import(cluster: &Cluster) -> anyhow::Result<()> {
    let busybox = std::fs::read("/bin/busybox").context("busybox-static is required")?;
    let file = |path| File { path, mode: 0o755, content: &busybox[..] };
    let base = layer(&["bin/busybox", "bin/cat", "bin/echo", "bin/sh", "bin/true"].map(file));
    let folder = cluster.root().join("bench-image");
    layout(&folder, &[base], &json!({"Env": ["PATH=/bin"]}));
    let path = folder.to_str().context("path is not UTF-8")?;
    cluster.tow(["image", "import", path, "bench:1"]).finish(SHORT).ok();
    Ok(())
}

fn first_byte(cluster: &Cluster) -> anyhow::Result<Duration> {
    let folder = cluster.root().join("work");
    let (cpus, memory) = shape();
    let cpus = cpus.to_string();
    let memory = format!("{memory}MiB");
    let arguments = ["run", "--rm", "--no-sync", "--image", "bench:1", "--cpus", &cpus];
    let mut command = cluster.tow_command(&folder, arguments);
    command.args(["--memory", &memory, "--", "echo", "x"]);
    let start = Instant::now();
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let mut byte = [0];
    child
        .stdout
        .take()
        .context("missing pipe")?
        .read_exact(&mut byte)
        .context("reading the first byte")?;
    let took = start.elapsed();
    anyhow::ensure!(child.wait()?.success(), "`tow run` failed");
    Ok(took)
}
