//! Sync overhead for a workload that creates as many small files as `npm install`. It runs in a
//! synced directory, in an ignored one, and with sync disabled.

use std::fs;
use std::time::{Duration, Instant};

use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::run::wait_for;

use super::{Bench, ROUND_TRIPS, folders};
use crate::Row;
use crate::stats::{median, ratio};

const NAME: &str = "install";
const SIZE: [&str; 3] = ["2", "1g", "2g"];
const GOAL: f64 = 1.15;

/// Creates 37,000 files of about 1 KB in 3,700 directories.
const INSTALL: &str = "set -e
text=$(busybox seq 280)
busybox mkdir node_modules
cd node_modules
busybox mkdir $(busybox seq 3700)
for package in $(busybox seq 3700); do
    for file in 0 1 2 3 4 5 6 7 8 9; do echo \"$text\" > $package/$file; done
done";

/// Treatment of the created files by sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SyncMode {
    Disabled,
    Ignored,
    Synced,
}

pub(super) fn measure(bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
    bench.shape_link(ROUND_TRIPS[0], 0);
    let mut took: [Vec<Duration>; 3] = Default::default();
    let mut arrivals = Vec::new();
    for _ in 0..bench.few_runs() {
        for (took, mode) in
            took.iter_mut().zip([SyncMode::Disabled, SyncMode::Ignored, SyncMode::Synced])
        {
            let (command, barrier) = install(bench, mode)?;
            took.push(command);
            arrivals.extend(barrier);
        }
    }

    let [disabled, ignored, synced] = took.map(|took| median(&took));
    let synced_ratio = ratio(synced, disabled);
    Ok(vec![Row {
        label: "creating 37,000 small files in the synced folder, like `npm install`",
        goal: "≤ 1.15 × the same without sync",
        measured: format!(
            "{synced_ratio:.2} × ({:.1} s against {:.1} s); {:.2} × if ignored; all \
             have arrived {:.1} s later",
            synced.as_secs_f64(),
            disabled.as_secs_f64(),
            ratio(ignored, disabled),
            median(&arrivals).as_secs_f64()
        ),
        met: synced_ratio <= GOAL,
    }])
}

/// Times the command and, if its files are synced, the barrier after it.
fn install(bench: &Bench<'_>, mode: SyncMode) -> anyhow::Result<(Duration, Option<Duration>)> {
    let laptop = &bench.fleet.laptop;
    let folder = laptop.root().join("work").join(NAME);
    fs::create_dir_all(&folder)?;
    if mode == SyncMode::Ignored {
        fs::write(folder.join(".towignore"), "node_modules\n")?;
    }
    folders::sandbox(laptop, &folder, NAME, SIZE);
    if mode != SyncMode::Disabled {
        // Sync starts with the first command.
        laptop.sh(&folder, ":").ok();
    }

    let at = folder.display().to_string();
    let exec = ["exec", "--no-sync", "-w", &at, NAME, "--", "sh", "-c", INSTALL];
    rustix::fs::sync();
    let start = Instant::now();
    laptop.tow(exec).finish(BOOT).ok();
    let took = start.elapsed();

    let mut barrier = None;
    if mode == SyncMode::Synced {
        laptop.sh(&folder, ":").ok();
        barrier = Some(start.elapsed().saturating_sub(took));
        anyhow::ensure!(folder.join("node_modules/3700/9").exists(), "a file has not arrived");
    }

    laptop.tow(["rm", "--force", NAME]).finish(SHORT).ok();
    // Retry, because files in flight may still arrive.
    wait_for("the folder to be removed", SHORT, || fs::remove_dir_all(&folder).ok());
    Ok((took, barrier))
}
