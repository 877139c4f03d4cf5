//! The first sync of a new sandbox over the link: a whole `tow run`, which creates the sandbox,
//! compared with tools that only copy the folder to a running host.

use std::process::Command;
use std::time::{Duration, Instant};

use towline_end_to_end::cluster::{BOOT, SHORT};

use super::baselines::{self, RSYNC, TAR};
use super::folders::{self, Folder};
use super::{Bench, NODE, ROUND_TRIPS};
use crate::stats::median;
use crate::{Row, cold, warm};

const NAME: &str = "first";
const IMAGE: &str = "bench:1";
const SHAPE: [&str; 6] = ["--cpus", "1", "--memory", "512m", "--disk", "1g"];
const GOAL_SECOND: Duration = Duration::from_millis(500);

pub(super) fn measure(bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
    let folder = folders::sources(&bench.fleet.laptop.root().join("work/first"))?;
    cold::import(&bench.fleet.laptop)?;
    bench.shape_link(ROUND_TRIPS[0], 0);
    warm::wait_for_template(&bench.fleet.laptop, IMAGE, &SHAPE)?;
    let mut times: [Vec<Duration>; 6] = Default::default();
    for _ in 0..bench.runs {
        let unseen = |isolation| {
            bench.fleet.empty_chunk_store(NODE);
            run(bench, &folder, isolation)
        };
        let peer = |tool: baselines::Baseline| {
            rustix::fs::sync();
            anyhow::Ok(Duration::from_secs_f64(tool.copy(bench, &folder)?.seconds))
        };
        let (vm, process) = (unseen("vm"), unseen("process"));
        let second = run(bench, &folder, "process");
        let round = [vm, process, second, copy(bench, &folder)?, peer(RSYNC)?, peer(TAR)?];
        times.iter_mut().zip(round).for_each(|(all, one)| all.push(one));
    }
    let [vm, process, second, copy, rsync, tar] = times.map(|all| median(&all));
    let mut first = Row::against(
        "10,000 files into a new `process` sandbox at 20 ms",
        (0.85, "≤ 0.85 × the best peer"),
        process,
        rsync.min(tar),
    );
    let [rsync, tar] = [rsync, tar].map(|time| time.as_secs_f64());
    first.measured += &format!("; {} {rsync:.2} s, {} {tar:.2} s", RSYNC.name, TAR.name);
    let label = "10,000 files into a second sandbox";
    let again = Row::against(label, (0.0, "≤ 0.5 s; shown against local `cp -a`"), second, copy);
    Ok(vec![
        first,
        Row::against("10,000 files into a new microVM", (1.5, "≤ 1.5 × `process`"), vm, process),
        Row { met: second <= GOAL_SECOND, ..again },
    ])
}

/// Times a command in a new sandbox, which is removed afterwards.
fn run(bench: &Bench<'_>, folder: &Folder, isolation: &str) -> Duration {
    let laptop = &bench.fleet.laptop;
    let run = ["run", "--name", NAME, "--image", IMAGE, "--isolation", isolation];
    rustix::fs::sync();
    let began = Instant::now();
    laptop.tow_in(&folder.path, [&run[..], &SHAPE, &["--", "true"]].concat()).finish(BOOT).ok();
    let took = began.elapsed();
    laptop.tow(["rm", "--force", NAME]).finish(SHORT).ok();
    took
}

fn copy(bench: &Bench<'_>, folder: &Folder) -> anyhow::Result<Duration> {
    let (to, began) = (baselines::destination(bench), Instant::now());
    let status = Command::new("cp").arg("-a").args([&folder.path, &to]).status()?;
    let took = began.elapsed();
    anyhow::ensure!(status.success(), "cp: {status}");
    std::fs::remove_dir_all(to)?;
    Ok(took)
}
