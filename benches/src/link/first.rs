//! The first sync over the link: a whole `tow run`, in a new or in a running sandbox, compared with
//! tools that only copy the folder to a running host.

use std::path::Path;
use std::time::{Duration, Instant};

use towline_end_to_end::cluster::{BOOT, SHORT};

use super::baselines::{self, RSYNC, TAR};
use super::folders;
use super::{Bench, NODE, ROUND_TRIPS};
use crate::stats::median;
use crate::{Row, cold, warm};

const NAME: &str = "first";
const SIBLING: &str = "sibling";
const IMAGE: &str = "bench:1";
const SHAPE: [&str; 6] = ["--cpus", "1", "--memory", "512m", "--disk", "1g"];
const GOAL_SECOND: Duration = Duration::from_millis(300);

/// The state of the sandbox before the timed command.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sandbox {
    New,
    /// New, beside another sandbox of its folder.
    Second,
    Running,
}

/// Like [`run`], on a node that has none of the folder's content.
fn run_unseen(bench: &Bench<'_>, folder: &Path, sandbox: Sandbox, isolation: &str) -> Duration {
    bench.fleet.empty_chunk_store(NODE);
    run(bench, folder, sandbox, isolation)
}

/// Times a copy by another tool, which does not have to wait for earlier writes.
fn copy_with(
    bench: &Bench<'_>,
    tool: &baselines::Baseline,
    folder: &folders::Folder,
) -> anyhow::Result<Duration> {
    rustix::fs::sync();
    Ok(Duration::from_secs_f64(tool.copy(bench, folder)?.seconds))
}

pub(super) fn measure(bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
    let folder = folders::sources(&bench.fleet.laptop.root().join("work/first"))?;
    let empty = folder.path.with_file_name("empty");
    std::fs::create_dir(&empty)?;
    cold::import(&bench.fleet.laptop)?;
    bench.shape_link(ROUND_TRIPS[0], 0);
    warm::wait_for_template(&bench.fleet.laptop, IMAGE, &SHAPE)?;

    let mut times: [Vec<Duration>; 8] = Default::default();
    for _ in 0..bench.runs {
        let round = [
            run_unseen(bench, &folder.path, Sandbox::Running, "vm"),
            run_unseen(bench, &folder.path, Sandbox::New, "vm"),
            run_unseen(bench, &folder.path, Sandbox::Running, "process"),
            run_unseen(bench, &folder.path, Sandbox::New, "process"),
            run(bench, &folder.path, Sandbox::Second, "process"),
            run(bench, &empty, Sandbox::New, "process"),
            copy_with(bench, &RSYNC, &folder)?,
            copy_with(bench, &TAR, &folder)?,
        ];
        times.iter_mut().zip(round).for_each(|(all, one)| all.push(one));
    }

    let [running_vm, new_vm, running, new, second, empty, rsync, tar] =
        times.map(|all| median(&all));
    let best = rsync.min(tar);
    let label = "10,000 files into a new `process` sandbox at 20 ms";
    let mut first = Row::against(label, (0.85, "≤ 0.85 × the best peer"), new, best);
    let [rsync, tar] = [rsync, tar].map(|time| time.as_secs_f64());
    first.measured += &format!("; {} {rsync:.2} s, {} {tar:.2} s", RSYNC.name, TAR.name);

    let label = "10,000 files into a second sandbox";
    let again = Row::against(label, (0.0, "≤ an empty sandbox plus 0.3 s"), second, empty);

    let label = "10,000 files into a running `process` sandbox";
    let running = Row::against(label, (0.9, "≤ 0.9 × the best peer"), running, best);
    let label = "10,000 files into a running microVM";
    Ok(vec![
        first,
        Row::against("10,000 files into a new microVM", (1.5, "≤ 1.5 × `process`"), new_vm, new),
        Row { met: second <= empty + GOAL_SECOND, ..again },
        running,
        Row::against(label, (2.0, "≤ 2 × a new one"), running_vm, new_vm),
    ])
}

/// Times the first command in a sandbox, which is removed afterwards.
fn run(bench: &Bench<'_>, folder: &Path, sandbox: Sandbox, isolation: &str) -> Duration {
    let laptop = &bench.fleet.laptop;
    let flags = ["--name", NAME, "--image", IMAGE, "--isolation", isolation];
    let mut flags = [flags, SHAPE].concat();
    if sandbox == Sandbox::Running {
        // With `--no-wait`, the folder is left to the first command.
        let create = ["create", "--no-wait"].into_iter().chain(flags.drain(..));
        laptop.tow_in(folder, create).finish(BOOT).ok();
        laptop.tow(["start", NAME]).finish(BOOT).ok();
    }
    let mut names = vec![NAME];
    if sandbox == Sandbox::Second {
        names.push(SIBLING);
        let sibling = [&["run", "--name", SIBLING], &flags[2..], &["--", "true"]].concat();
        laptop.tow_in(folder, sibling).finish(BOOT).ok();
        flags.push("--new");
    }
    rustix::fs::sync();
    let began = Instant::now();
    laptop.tow_in(folder, [&["run"], &flags[..], &["--", "true"]].concat()).finish(BOOT).ok();
    let took = began.elapsed();
    laptop.tow(["rm", "--force"].into_iter().chain(names)).finish(SHORT).ok();
    took
}
