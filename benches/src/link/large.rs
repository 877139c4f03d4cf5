//! Large folders: edit latency, memory and idle traffic with 100,000 files, and edit latency with a
//! million.

use std::time::Duration;

use anyhow::Context as _;
use towline_end_to_end::process::Process;

use super::attached::Attached;
use super::{Bench, ROUND_TRIPS, edits, folders};
use crate::Row;
use crate::density::switches;
use crate::idle::pss_kib;

const NAME: &str = "large";
const FILES: usize = 100_000;
/// Sandbox sizes for 100,000 and 1,000,000 files. A disk has one inode per 16 KiB.
const SIZES: [[&str; 3]; 2] = [["1", "512m", "4g"], ["1", "2g", "24g"]];
/// Time for activity to end after the last edit.
const SETTLE: Duration = Duration::from_secs(15);
const WINDOW: Duration = Duration::from_secs(60);

const GOAL_MB: f64 = 60.0;
/// Goal in packets per second.
const GOAL_SENT: f64 = 2.0;

pub(super) fn measure(bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
    let laptop = &bench.fleet.laptop;
    // Restart the daemon, so that memory retained from earlier folders is not counted.
    laptop.find(&["tow", "daemon"]).iter().for_each(Process::kill);
    let folder = laptop.root().join("work").join(NAME);
    folders::small(&folder, FILES)?;
    let attached = Attached::new(bench.fleet, &folder, NAME, SIZES[0])?;
    let label = "an edit among 100,000 files reaches the sandbox";
    let mut rows = edits::among(bench, &attached, label)?;
    rows.extend(at_rest(bench)?);
    attached.end(bench.fleet);
    Ok(rows)
}

pub(super) fn million(bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
    let folder = bench.fleet.laptop.root().join("work/million");
    folders::small(&folder, 10 * FILES)?;
    let attached = Attached::new(bench.fleet, &folder, "million", SIZES[1])?;
    let rows = edits::among(bench, &attached, "an edit among 1,000,000 files reaches the sandbox")?;
    attached.end(bench.fleet);
    Ok(rows)
}

/// Samples both sides over one idle minute.
fn at_rest(bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
    let laptop = &bench.fleet.laptop;
    let sandbox = laptop.inspect(NAME);
    let id = sandbox["id"].as_str().context("the sandbox has no id")?;
    let guest_agent = vec![laptop.process(&["towline-process-sandbox", id]).pid];
    let ours = laptop.processes().into_iter().filter(is_tow).map(|process| process.pid).collect();
    let sides: [Vec<i32>; 2] = [ours, guest_agent];

    bench.shape_link(ROUND_TRIPS[0], 0);
    std::thread::sleep(SETTLE);
    let sent_before = bench.sent()?.packets;
    let woken_before = totals(&sides, switches);
    std::thread::sleep(WINDOW);

    let sent = per_second(bench.sent()?.packets, sent_before);
    let woken = totals(&sides, switches);
    let woken = [0, 1].map(|side| per_second(woken[side], woken_before[side]));
    let mb = totals(&sides, pss_kib).map(|kib| kib as f64 * 1024e-6);

    Ok(vec![
        Row {
            label: "memory (PSS) for 100,000 files: `tow` and its daemon / the guest agent",
            goal: "≤ 60 MB a side",
            measured: format!("{:.0} / {:.0} MB", mb[0], mb[1]),
            met: mb.iter().all(|mb| *mb <= GOAL_MB),
        },
        Row {
            label: "packets sent by the laptop while a command runs, without edits",
            goal: "≤ 2 a second",
            measured: format!(
                "{sent:.1} (wake-ups: `tow` and its daemon {:.1}, the guest agent {:.1} a second)",
                woken[0], woken[1]
            ),
            met: sent <= GOAL_SENT,
        },
    ])
}

/// Adds up a counter over the processes of each side.
fn totals(sides: &[Vec<i32>; 2], counter: fn(i32) -> u64) -> [u64; 2] {
    sides.each_ref().map(|side| side.iter().copied().map(counter).sum())
}

/// Returns the rate at which a counter has grown during the idle window.
fn per_second(after: u64, before: u64) -> f64 {
    after.saturating_sub(before) as f64 / WINDOW.as_secs_f64()
}

fn is_tow(process: &Process) -> bool {
    process.command_line.split(' ').next().is_some_and(|program| program.ends_with("/tow"))
}
