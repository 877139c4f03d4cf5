//! First sync of a workspace folder into a running sandbox, compared with tools that copy it over
//! ssh. Also measures a sync into a second sandbox, and a sync after one edit.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use towline_end_to_end::cluster::{BOOT, SHORT};

use super::baselines::{self, Baseline, RSYNC, TAR, Timing, UPDATE};
use super::folders::{self, Folder};
use super::{Bench, LOSSY, NODE, ROUND_TRIPS, pair};
use crate::Row;
use crate::stats::median;

const NAME: &str = "files";
const SIZE: [&str; 3] = ["1", "128m", "1g"];

const GOAL_S: [f64; 2] = [1.7, 2.2];
const GOAL_LOSSY_S: [f64; 2] = [2.5, 3.5];
const GOAL_BIG_S: [f64; 2] = [19.0, 25.0];
const GOAL_AGAIN: Duration = Duration::from_millis(400);

/// The file that is edited between commands.
const NOTE: &str = "note";

/// Results on one link. Times are in seconds.
struct Results {
    ours: f64,
    /// Megabytes sent, including headers.
    sent_mb: f64,
    /// Time for a command after one edit.
    edit: f64,
    baselines: Vec<(&'static str, Timing)>,
}

pub(super) fn measure(bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
    let work = bench.fleet.laptop.root().join("work");
    let sources = folders::sources(&work.join("sources"))?;
    let big = folders::big(&work.join("big"))?;

    let peers = [RSYNC, TAR];
    let clear = bench.on_each(0, |bench| sample_link(bench, &sources, &peers, bench.runs))?;
    let again = again(bench, &sources)?;
    let lossy = bench.on_each(LOSSY, |bench| sample_link(bench, &sources, &peers, bench.runs))?;
    let big = bench.on_each(LOSSY, |bench| sample_link(bench, &big, &peers, bench.few_runs()))?;
    let edits = bench.on_each(0, |bench| edit_by_rsync(bench, &sources))?;

    let mut first_copy = first(
        "10,000 source files into a running, empty sandbox and a first command, 20 / 80 ms",
        "≤ 1.7 / 2.2 s, and faster than all baselines",
        &clear,
        GOAL_S,
    );
    let mb = sources.bytes as f64 / 1e6;
    let sent = clear[0].sent_mb;
    first_copy.measured += &format!("; {mb:.1} MB, {sent:.1} on the link");

    Ok(vec![
        first_copy,
        again,
        first(
            "10,000 source files with 1 % of packets lost",
            "≤ 2.5 / 3.5 s",
            &lossy,
            GOAL_LOSSY_S,
        ),
        first("a file of 200 MB with 1 % lost", "≤ 19 / 25 s", &big, GOAL_BIG_S),
        edit(&clear, &edits),
    ])
}

fn sample_link(
    bench: &Bench<'_>,
    folder: &Folder,
    baselines: &[Baseline],
    runs: usize,
) -> anyhow::Result<Results> {
    let before = bench.sent()?.bytes;
    let mut first = Vec::new();
    let mut edits = Vec::new();
    for _ in 0..runs {
        // The node must not have the content from an earlier run.
        bench.fleet.empty_chunk_store(NODE);
        let (first_command, after_edit) = ours(bench, folder)?;
        first.push(first_command);
        edits.push(after_edit);
    }
    let sent_mb = (bench.sent()?.bytes - before) as f64 / 1e6 / runs as f64;

    let baselines = baselines.iter().map(|peer| Ok((peer.name, peer.copy(bench, folder)?)));
    Ok(Results {
        ours: median(&first).as_secs_f64(),
        sent_mb,
        edit: median(&edits).as_secs_f64(),
        baselines: baselines.collect::<anyhow::Result<_>>()?,
    })
}

/// Times the first command in an empty sandbox, and a command after an edit.
fn ours(bench: &Bench<'_>, folder: &Folder) -> anyhow::Result<(Duration, Duration)> {
    folders::sandbox(&bench.fleet.laptop, &folder.path, NAME, SIZE);
    let laptop = &bench.fleet.laptop;
    let sees = |text: &str| {
        fs::write(folder.path.join(NOTE), text)?;
        let start = Instant::now();
        let done = laptop.tow_in(&folder.path, ["run", "--", "cat", NOTE]).finish(BOOT).ok();
        let took = start.elapsed();
        anyhow::ensure!(done.out() == text, "the sandbox sees `{}`", done.out());
        Ok(took)
    };
    let took = (sees("first")?, sees("edited")?);
    laptop.tow(["rm", "--force", NAME]).finish(SHORT).ok();
    Ok(took)
}

/// Syncs the same files into a second sandbox, when the node has them in its chunk store.
fn again(bench: &Bench<'_>, folder: &Folder) -> anyhow::Result<Row> {
    bench.shape_link(ROUND_TRIPS[0], 0);
    ours(bench, folder)?;
    let before = bench.sent()?.bytes;
    let runs = (0..bench.runs).map(|_| Ok(ours(bench, folder)?.0));
    let took = median(&runs.collect::<anyhow::Result<Vec<_>>>()?);
    let sent_mb = (bench.sent()?.bytes - before) as f64 / 1e6 / bench.runs as f64;
    Ok(Row {
        label: "the same files into a second sandbox of the folder, 20 ms",
        goal: "≤ 0.4 s",
        measured: format!("{:.2} s; {sent_mb:.1} MB on the link", took.as_secs_f64()),
        met: took <= GOAL_AGAIN,
    })
}

/// Times the manual workflow after an edit: rsync, then the command over ssh.
fn edit_by_rsync(bench: &Bench<'_>, folder: &Folder) -> anyhow::Result<f64> {
    let to = baselines::destination(bench);
    let copied = Command::new("cp").arg("-a").args([&folder.path, &to]).status()?;
    anyhow::ensure!(copied.success(), "cp: {copied}");
    fs::write(folder.path.join(NOTE), "edited again")?;
    Ok(UPDATE.copy(bench, folder)?.seconds)
}

fn first(label: &'static str, goal: &'static str, results: &[Results; 2], goals: [f64; 2]) -> Row {
    let compared = results[0].baselines.iter().zip(&results[1].baselines);
    let compared = compared.map(|((name, near), (_, far))| format!("{name} {near} / {far}"));
    let ahead = |(results, goal): (&Results, f64)| {
        results.ours <= results.baselines.iter().map(|(_, took)| took.seconds).fold(goal, f64::min)
    };
    Row {
        label,
        goal,
        measured: format!(
            "{} s ({})",
            pair(results, |results| format!("{:.1}", results.ours)),
            compared.collect::<Vec<_>>().join(", ")
        ),
        met: results.iter().zip(goals).all(ahead),
    }
}

fn edit(results: &[Results; 2], rsync: &[f64; 2]) -> Row {
    Row {
        label: "a command directly after an edit among those files",
        goal: "faster than `rsync -az` and `ssh`",
        measured: format!(
            "{} s ({})",
            pair(results, |results| format!("{:.2}", results.edit)),
            pair(rsync, |seconds| format!("{seconds:.2}"))
        ),
        met: results.iter().zip(rsync).all(|(results, rsync)| results.edit < *rsync),
    }
}
