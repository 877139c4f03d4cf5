//! Live sync latency: the time until an edit is visible on the other side.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use towline_end_to_end::cluster::SHORT;

use super::attached::Attached;
use super::{Bench, ROUND_TRIPS, folders, pair};
use crate::Row;
use crate::stats::{median, ms, percentile};

const FILES: usize = 10_000;
const SIZE: [&str; 3] = ["1", "128m", "1g"];
const EDITS: usize = 60;
/// Interval between edits, like a user saving several files.
const EDIT_INTERVAL: Duration = Duration::from_millis(200);
/// Interval for polling the other side.
const POLL_INTERVAL: Duration = Duration::from_micros(200);
const SLACK_MS: [u64; 2] = [4, 10];

pub(super) fn measure(bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
    let folder = bench.fleet.laptop.root().join("work/edits");
    folders::small(&folder, FILES)?;
    let attached = Attached::new(bench.fleet, &folder, "edits", SIZE)?;
    let rows =
        among(bench, &attached, "an edit among 10,000 files reaches the sandbox, 20 / 80 ms")?;
    attached.end(bench.fleet);
    Ok(rows)
}

/// Measures edits in both directions. `label` labels the row for local edits.
pub(super) fn among(
    bench: &Bench<'_>,
    attached: &Attached,
    label: &'static str,
) -> anyhow::Result<Vec<Row>> {
    let Attached { local, remote, .. } = attached;
    let results = bench.on_each(0, |_| {
        let uploads = edits(local, remote, "here")?;
        Ok((uploads, edits(remote, local, "there")?))
    })?;
    let (uploads, downloads): (Vec<_>, Vec<_>) = results.into_iter().unzip();
    Ok(vec![row(label, &uploads), row("an edit in the sandbox reaches the laptop", &downloads)])
}

fn row(label: &'static str, results: &[Vec<Duration>]) -> Row {
    let both = [&results[0], &results[1]];
    let within = |(samples, round_trip): (&Vec<Duration>, u64)| {
        let [p50, p99] = SLACK_MS.map(|slack| Duration::from_millis(round_trip / 2 + slack));
        median(samples) <= p50 && percentile(samples, 0.99) <= p99
    };
    Row {
        label,
        goal: "half a round trip plus: p50 ≤ 4 ms, p99 ≤ 10 ms",
        measured: format!(
            "p50 {}, p99 {}",
            pair(&both, |samples| ms(median(samples))),
            pair(&both, |samples| ms(percentile(samples, 0.99)))
        ),
        met: results.iter().zip(ROUND_TRIPS).all(within),
    }
}

fn edits(from: &Path, to: &Path, text: &str) -> anyhow::Result<Vec<Duration>> {
    let mut took = Vec::new();
    // The first edit is a warm-up.
    for number in 0..=EDITS {
        std::thread::sleep(EDIT_INTERVAL);
        took.push(time_arrival(from, to, &format!("{text} {number}"))?);
    }
    took.remove(0);
    Ok(took)
}

/// Edits a file in one folder, and returns the time until the other has the new text.
pub(crate) fn time_arrival(from: &Path, to: &Path, text: &str) -> anyhow::Result<Duration> {
    fs::write(from.join("edited"), text).context("editing")?;
    let start = Instant::now();
    while fs::read_to_string(to.join("edited")).ok().as_deref() != Some(text) {
        anyhow::ensure!(
            start.elapsed() < SHORT,
            "the edit `{text}` did not arrive within {SHORT:?}"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(start.elapsed())
}
