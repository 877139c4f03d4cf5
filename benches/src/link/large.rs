//! What a folder of 100,000 files costs: how long an edit among them takes to be seen, memory, and packets
//! while nobody edits anything. And edits among a million files.

use std::time::Duration;

use anyhow::Context as _;
use towline_end_to_end::process::Process;

use super::attached::Attached;
use super::{Bench, ROUND_TRIPS, edits, folders};
use crate::Row;
use crate::idle::pss_kib;
use crate::many::switches;

const NAME: &str = "large";
const FILES: usize = 100_000;
/// Of their sandbox, and of that of a million files: a disk has one inode for each 16 KiB.
const SIZES: [[&str; 3]; 2] = [["1", "512m", "4g"], ["1", "2g", "24g"]];
/// After the last edit, until what it began has ended.
const SETTLE: Duration = Duration::from_secs(15);
const WINDOW: Duration = Duration::from_secs(60);

const GOAL_MB: f64 = 60.0;
/// Packets a second.
const GOAL_SENT: f64 = 2.0;

pub(super) fn measure(bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
    let laptop = &bench.fleet.laptop;
    // One that had other folders before would be measured with what it keeps of their memory.
    laptop.find(&["tow", "daemon"]).iter().for_each(Process::kill);
    let folder = laptop.root().join("work").join(NAME);
    folders::small(&folder, FILES)?;
    let attached = Attached::new(bench, &folder, NAME, SIZES[0])?;
    let what = "an edit among 100,000 files is seen in the sandbox";
    let mut rows = edits::among(bench, &attached, what)?;
    rows.extend(at_rest(bench)?);
    attached.end();
    Ok(rows)
}

pub(super) fn million(bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
    let folder = bench.fleet.laptop.root().join("work/million");
    folders::small(&folder, 10 * FILES)?;
    let attached = Attached::new(bench, &folder, "million", SIZES[1])?;
    let rows =
        edits::among(bench, &attached, "an edit among 1,000,000 files is seen in the sandbox")?;
    attached.end();
    Ok(rows)
}

/// Watches both sides for a minute in which nobody edits anything.
fn at_rest(bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
    let laptop = &bench.fleet.laptop;
    let sandbox = laptop.inspect(NAME);
    let id = sandbox["id"].as_str().context("a sandbox's id")?;
    let guest_agent = vec![laptop.process(&["towline-process-sandbox", id]).pid];
    let ours = laptop.processes().into_iter().filter(is_tow).map(|process| process.pid).collect();
    let sides: [Vec<i32>; 2] = [ours, guest_agent];
    let of_each = |of: fn(i32) -> u64| {
        sides.each_ref().map(|side| side.iter().map(|pid| of(*pid)).sum::<u64>())
    };
    bench.become_like(ROUND_TRIPS[0], 0);
    std::thread::sleep(SETTLE);
    let (sent_before, woken_before) = (bench.sent()?.packets, of_each(switches));
    std::thread::sleep(WINDOW);
    let a_second = |after: u64, before| after.saturating_sub(before) as f64 / WINDOW.as_secs_f64();
    let sent = a_second(bench.sent()?.packets, sent_before);
    let woken = of_each(switches);
    let woken = [0, 1].map(|side| a_second(woken[side], woken_before[side]));
    let mb = of_each(pss_kib).map(|kib| kib as f64 * 1024e-6);
    Ok(vec![
        Row {
            what: "memory (PSS) for 100,000 files: `tow` and its daemon / the guest agent",
            goal: "≤ 60 MB a side",
            measured: format!("{:.0} / {:.0} MB", mb[0], mb[1]),
            met: mb.iter().all(|mb| *mb <= GOAL_MB),
        },
        Row {
            what: "packets that the laptop sends while a command runs and nobody edits anything",
            goal: "≤ 2 a second",
            measured: format!(
                "{sent:.1} (wake-ups: `tow` and its daemon {:.1}, the guest agent {:.1} a second)",
                woken[0], woken[1]
            ),
            met: sent <= GOAL_SENT,
        },
    ])
}

fn is_tow(process: &Process) -> bool {
    process.command_line.split(' ').next().is_some_and(|program| program.ends_with("/tow"))
}
