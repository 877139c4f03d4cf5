//! A real build in a new microVM of the local image, on a node that is 40 ms away. It compiles the
//! examples that come with zlib's headers, with this machine's compiler.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use towline_end_to_end::cluster::SHORT;

use super::Bench;
use crate::stats::median;
use crate::{Row, cold, warm};

const NAME: &str = "build";
const ROUND_TRIP_MS: u64 = 40;
const SHAPE: [&str; 6] = ["--cpus", "1", "--memory", "512m", "--disk", "1g"];
const SOURCES: &str = "/usr/share/doc/zlib1g-dev/examples";
const PROGRAMS: [&str; 4] = ["example", "gun", "gzappend", "minigzip"];
const BUILD_TIMEOUT: Duration = Duration::from_secs(900);

pub(super) fn measure(bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
    let laptop = &bench.fleet.laptop;
    let folder = laptop.folder(NAME);
    for source in PROGRAMS.map(|program| format!("{program}.c")) {
        fs::copy(Path::new(SOURCES).join(&source), folder.join(&source))
            .with_context(|| format!("copying `{source}` from `{SOURCES}`"))?;
    }

    cold::import(laptop)?;
    warm::wait_for_template(laptop, "bench:1", &SHAPE)?;

    bench.shape_link(ROUND_TRIP_MS, 0);
    let make = ["--", "make", "--always-make", "LDLIBS=-lz"];
    let words =
        [&["run", "--name", NAME, "--image", "local"], &SHAPE[..], &make, &PROGRAMS].concat();

    let mut new = Vec::new();
    let mut running = Vec::new();
    for _ in 0..=bench.few_runs() {
        new.push(build(bench, &folder, &words));
        running.push(build(bench, &folder, &words));
        laptop.tow(["rm", "--force", NAME]).finish(SHORT).ok();
    }

    let goal = (0.0, Row::NO_GOAL);
    let running = median(&running);
    Ok(vec![
        Row::against("a build in the first microVM on a node at 40 ms", goal, new[0], running),
        Row::against("a build in a later microVM on that node", goal, median(&new[1..]), running),
    ])
}

/// Times `tow` with these arguments in the folder.
fn build(bench: &Bench<'_>, folder: &Path, words: &[&str]) -> Duration {
    let began = Instant::now();
    bench.fleet.laptop.tow_in(folder, words).finish(BUILD_TIMEOUT).ok();
    began.elapsed()
}
