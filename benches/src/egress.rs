//! Egress from a sandbox through the node, compared with direct connections from the node's network
//! namespace to a server in another. The `process` driver shows the cost of the network path
//! alone, and a microVM adds that of the guest link.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use serde_json::Value;
use towline_end_to_end::cluster::BOOT;
use towline_end_to_end::wire::{Side, Wire};

use crate::Row;
use crate::stats::{median, ms, ratio};

const GOAL_SHARE: f64 = 0.7;
const GOAL_CONNECT: Duration = Duration::from_millis(1);
const BYTES: u64 = 512 << 20;
const CONNECTS: u32 = 300;
const ISOLATIONS: [&str; 2] = ["process", "vm"];
/// Addresses in a public range, which the default egress policy allows.
const NEAR: &str = "11.77.0.2";
const FAR: &str = "11.77.0.1";
const PORT: &str = "7777";
pub(crate) const PYTHON: &str = "/usr/bin/python3";
const SERVE: &str = include_str!("egress/serve.py");
const CLIENT: &str = include_str!("egress/client.py");

/// Timings of one run.
pub(crate) struct Sample {
    pub(crate) down: Duration,
    up: Duration,
    connect: Duration,
}

/// Measures both paths alternately.
pub(crate) fn measure(bin_dir: &Path, runs: usize) -> anyhow::Result<Vec<Row>> {
    let wire = start_server()?;

    // A node that builds a template meanwhile would take one of the cores.
    let cluster = crate::booting(bin_dir)?;
    let cluster = cluster.with("TOWLINE_ISOLATION_PROCESS", "1").within(wire.name(Side::Node));
    cluster.tow(["up", "--detach"]).finish(BOOT).ok();
    for isolation in ISOLATIONS {
        let create = ["create", "--no-sync", "--name", isolation, "--isolation", isolation];
        cluster.tow(create.iter().chain(&["--image", "local"])).finish(BOOT).ok();
    }

    let folder = cluster.root().join("work");
    let mut ours = ISOLATIONS.map(|_| Vec::new());
    let mut direct = Vec::new();
    for _ in 0..runs {
        direct.push(run_client(&mut wire.command(Side::Node, PYTHON))?);
        for (name, samples) in ISOLATIONS.into_iter().zip(&mut ours) {
            let exec = ["exec", "--no-sync", name, "--", PYTHON];
            samples.push(run_client(&mut cluster.tow_command(&folder, exec))?);
        }
    }

    let [process, vm] = ours;
    let label = "egress through the node, from a microVM";
    let in_vm = Row { label, goal: Row::NO_GOAL, ..throughput(&vm, &direct) };
    Ok(vec![throughput(&process, &direct), in_vm, connect(&process, &direct)])
}

/// Creates a network for the node and one for the server, and starts the server.
pub(crate) fn start_server() -> anyhow::Result<Wire> {
    let mut wire = Wire::new(&[NEAR], &[FAR]).map_err(anyhow::Error::msg)?;
    let mut server = wire.command(Side::Far, PYTHON);
    wire.serve(server.args(["-c", SERVE, FAR, PORT]).stdout(Stdio::null()));
    Ok(wire)
}

/// Runs the client with the Python that `command` starts.
pub(crate) fn run_client(command: &mut Command) -> anyhow::Result<Sample> {
    command.args(["-c", CLIENT, FAR, PORT, &BYTES.to_string(), &CONNECTS.to_string()]);
    let output = command.stdin(Stdio::null()).output().context("starting the client")?;
    let text = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "the client failed: {text}");

    let text: Value =
        serde_json::from_slice(&output.stdout).context("parsing the client's output")?;
    Ok(Sample {
        down: seconds(&text["d"])?,
        up: seconds(&text["u"])?,
        connect: seconds(&text["c"])?,
    })
}

fn seconds(value: &Value) -> anyhow::Result<Duration> {
    Ok(Duration::from_secs_f64(value.as_f64().context("missing duration in the client's output")?))
}

fn median_of(samples: &[Sample], of: impl Fn(&Sample) -> Duration) -> Duration {
    median(&samples.iter().map(of).collect::<Vec<_>>())
}

/// Returns our share of the direct rate in one direction, and the text of both rates.
fn compare_rates(
    ours: &[Sample],
    direct: &[Sample],
    direction: fn(&Sample) -> Duration,
) -> (f64, String) {
    let ours = median_of(ours, direction);
    let direct = median_of(direct, direction);
    let our_rate = BYTES as f64 / 1e6 / ours.as_secs_f64();
    let direct_rate = BYTES as f64 / 1e6 / direct.as_secs_f64();
    (ratio(direct, ours), format!("{our_rate:.0} against {direct_rate:.0} MB/s"))
}

fn throughput(ours: &[Sample], direct: &[Sample]) -> Row {
    let down = compare_rates(ours, direct, |sample| sample.down);
    let up = compare_rates(ours, direct, |sample| sample.up);
    Row {
        label: "egress through the node, `process` driver, a server in another network namespace",
        goal: "≥ 0.7 × direct TCP down",
        measured: format!(
            "{:.2} × down ({}), {:.2} × up ({}), {} runs of {} MiB",
            down.0,
            down.1,
            up.0,
            up.1,
            ours.len(),
            BYTES >> 20
        ),
        met: down.0 >= GOAL_SHARE,
    }
}

fn connect(ours: &[Sample], direct: &[Sample]) -> Row {
    let ours = median_of(ours, |sample| sample.connect);
    let direct = median_of(direct, |sample| sample.connect);
    Row {
        label: "egress: connect, p50",
        goal: "≤ direct + 1 ms",
        measured: format!("{} against {}", ms(ours), ms(direct)),
        met: ours <= direct + GOAL_CONNECT,
    }
}
