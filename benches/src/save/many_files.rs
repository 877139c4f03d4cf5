//! Cost of the base image's size: a save of a few changed files on an image with very many.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use towline_end_to_end::Cluster;
use towline_end_to_end::cluster::BOOT;

use crate::Row;
use crate::stats::{median, ms};

/// Number of files in the large image, and per directory.
const FILES: usize = 300_000;
const FILES_PER_DIR: usize = 1000;
/// Number of changed files, each in a different directory.
const CHANGED: usize = 10;
const GOAL: Duration = Duration::from_secs(1);

/// Measures saves on the large and the small image alternately, each in a microVM.
pub(super) fn measure(cluster: &Cluster, runs: usize) -> anyhow::Result<Row> {
    let sizes = [("many", FILES / FILES_PER_DIR, FILES_PER_DIR), ("few", CHANGED, 1)];
    for (name, folders, per_dir) in sizes {
        let layout = cluster.root().join(name);
        let files = (0..folders).flat_map(|folder| {
            (0..per_dir).map(move |file| (format!("data/{folder}/{file}"), b"was\n".to_vec()))
        });
        super::image(&layout, files)?;

        let layout = layout.to_str().context("path is not UTF-8")?;
        let image = format!("{name}:1");
        cluster.tow(["image", "import", layout, &image]).finish(BOOT).ok();
        cluster.tow(["create", "--no-sync", "--image", &image, "--name", name]).finish(BOOT).ok();
        let change = format!("for i in $(seq 0 {}); do echo is > /data/$i/0; done", CHANGED - 1);
        cluster.tow(["exec", "-u", "root", name, "--", "sh", "-c", &change]).finish(BOOT).ok();
    }

    let mut took = [const { Vec::new() }; 2];
    for run in 0..runs {
        for ((name, ..), took) in sizes.iter().zip(&mut took) {
            let start = Instant::now();
            cluster.tow(["save", name, &format!("{name}:saved-{run}")]).finish(BOOT).ok();
            took.push(start.elapsed());
        }
    }

    let [many, few] = took.map(|took| median(&took));
    let more = many.saturating_sub(few);
    Ok(Row {
        label: "`tow save` of 10 changed files in a microVM: on an image of 300,000 files, beyond the \
               same on an image of those 10",
        goal: "≤ 1 s more",
        measured: format!("{} more ({} against {}, {runs} runs)", ms(more), ms(many), ms(few)),
        met: more <= GOAL,
    })
}
