//! The node agent's memory and wake-ups per idle sandbox, with 200 sandboxes on the `process`
//! driver.

use std::path::Path;
use std::time::Duration;

use towline_end_to_end::Cluster;
use towline_end_to_end::cluster::BOOT;
use towline_end_to_end::process::Process;

use crate::idle::pss_kib;
use crate::{Row, cold};

const GOAL_MIB: f64 = 2.0;
/// Fewer than one wake-up per minute means that there is no per-sandbox timer.
const GOAL_WAKE_UPS: f64 = 1.0;
const WINDOW: Duration = Duration::from_secs(60);
/// Time for a new sandbox's one-off timers to expire. The longest takes a minute.
const SETTLE: Duration = Duration::from_secs(65);
/// Node capacity that covers every sandbox's limits. The idle sandboxes do not use it.
const CAPACITY: &str = "cpus = 100000\nmemory_mib = 10000000\n";
const SHAPE: &[&str] = &["--cpus", "1", "--memory", "128MiB", "--disk", "1GiB"];

/// Compares the node agent before and after creating the sandboxes.
pub(crate) fn measure(bin_dir: &Path, sandboxes: u32) -> anyhow::Result<Vec<Row>> {
    let cluster = Cluster::prepare_in(bin_dir).map_err(anyhow::Error::msg)?;
    let cluster = cluster.with("TOWLINE_ISOLATION_PROCESS", "1").with("TOWLINE_WARM", "off");
    cluster.configure_node(CAPACITY);
    cluster.tow(["up", "--detach"]).finish(BOOT).ok();
    cold::import(&cluster)?;

    // Exclude the first sandbox, which creates state that the others share.
    create(&cluster, "first");

    let node_agent = cluster.process(&["towline-node-agent", "--config"]);
    let before = sample(&node_agent);
    for number in 0..sandboxes {
        create(&cluster, &format!("idle-{number}"));
    }
    let after = sample(&node_agent);

    let mib = (after.mib - before.mib) / f64::from(sandboxes);
    let wake_ups = (after.wake_ups - before.wake_ups) / f64::from(sandboxes);
    let guests = cluster.processes().into_iter().filter(is_guest);
    let guest_kib: u64 = guests.map(|guest| pss_kib(guest.pid)).sum();
    let guest_mib = guest_kib as f64 / 1024.0 / f64::from(sandboxes + 1);

    Ok(vec![
        Row {
            label: "node agent: memory (PSS) for each of 200 idle `process` sandboxes",
            goal: "≤ 2 MiB",
            measured: format!("{mib:.2} MiB (plus its guest agent: {guest_mib:.1} MiB)"),
            met: mib <= GOAL_MIB,
        },
        Row {
            label: "node agent: wake-ups for each of them",
            goal: "none periodic (< 1 a minute)",
            measured: format!(
                "{wake_ups:.2} a minute ({:.0} a minute in all, {:.0} before)",
                after.wake_ups, before.wake_ups
            ),
            met: wake_ups < GOAL_WAKE_UPS,
        },
    ])
}

struct Sample {
    mib: f64,
    wake_ups: f64,
}

fn create(cluster: &Cluster, name: &str) {
    let create = ["create", "--no-sync", "--isolation", "process", "--image", "bench:1", "--name"];
    cluster.tow(create.iter().chain(&[name]).chain(SHAPE)).finish(BOOT).ok();
}

fn is_guest(process: &Process) -> bool {
    process.command_line.contains("towline-process-sandbox")
}

fn sample(process: &Process) -> Sample {
    std::thread::sleep(SETTLE);
    let before = switches(process.pid);
    std::thread::sleep(WINDOW);
    let wake_ups = switches(process.pid).saturating_sub(before) as f64;
    Sample { mib: pss_kib(process.pid) as f64 / 1024.0, wake_ups }
}

/// Returns the voluntary context switches of a process's threads. Each implies a wake-up.
pub(crate) fn switches(pid: i32) -> u64 {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let mut total = 0;
    for thread in threads {
        let text = std::fs::read_to_string(thread.path().join("status")).unwrap_or_default();
        let line = text.lines().find(|line| line.starts_with("voluntary_ctxt_switches:"));
        let count = line.and_then(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok());
        total += count.unwrap_or_default();
    }
    total
}
