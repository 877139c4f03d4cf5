//! Observes members from outside, to attribute a slow call to a snapshot, the Raft loop or the disk.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use towline_end_to_end::Fleet;

use super::{MEMBERS, SLOW_TIMEOUT};

/// Returns the names of a member's snapshot files. That of an unfinished one ends in `.new`.
pub(super) fn snapshots(fleet: &Fleet, member: &str) -> Vec<String> {
    let files = std::fs::read_dir(fleet.admin_socket(member).with_file_name("log"));
    let names = files.into_iter().flatten().flatten().map(|file| file.file_name().into_string());
    names.flatten().filter(|name| name.starts_with("snapshot-")).collect()
}

/// Returns whether any member is writing a snapshot, or freeing the files that one has replaced.
pub(super) fn is_snapshotting(fleet: &Fleet) -> bool {
    MEMBERS.into_iter().any(|member| {
        let open = std::fs::read_dir(format!("/proc/{}/fd", fleet.pid(member)));
        let paths = open.into_iter().flatten().flatten().map(|link| link.path().read_link());
        paths.flatten().any(|path| {
            let path = path.to_string_lossy();
            path.contains("/log/snapshot-") || path.contains("/log/") && path.ends_with("(deleted)")
        })
    })
}

pub(super) async fn until_no_snapshot(fleet: &Fleet) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        if !is_snapshotting(fleet) {
            return Ok(());
        }
        anyhow::ensure!(began.elapsed() < SLOW_TIMEOUT, "a snapshot does not end");
    }
}

/// Restarts a member with a metrics endpoint, and returns its address.
pub(super) fn enable_metrics(fleet: &Fleet, member: &str) -> anyhow::Result<SocketAddr> {
    let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    fleet.extend_config(member, &format!("metrics_listen = \"{address}\"\n"));
    fleet.kill(member);
    fleet.start_member(member);
    fleet.until_caught_up(MEMBERS.len());
    Ok(address)
}

/// The durations of a member's steps, as upper bounds in seconds with cumulative counts.
pub(super) struct Steps(Vec<(f64, u64)>);

impl Steps {
    pub(super) fn scrape(address: SocketAddr) -> anyhow::Result<Self> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(SLOW_TIMEOUT))?;
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        let bucket = |line: &str| {
            let rest = line.strip_prefix("towline_raft_step_seconds_bucket{le=\"")?;
            let (bound, count) = rest.split_once("\"} ")?;
            Some((bound.parse().ok()?, count.parse().ok()?))
        };
        let buckets: Vec<_> = text.lines().filter_map(bucket).collect();
        anyhow::ensure!(!buckets.is_empty(), "the member reports no steps: {text}");
        Ok(Self(buckets))
    }

    pub(super) fn since(mut self, before: &Self) -> Self {
        self.0.iter_mut().zip(&before.0).for_each(|(bucket, earlier)| bucket.1 -= earlier.1);
        self
    }

    pub(super) fn count(&self) -> u64 {
        self.0.last().map_or(0, |(_, count)| *count)
    }

    pub(super) fn count_over(&self, limit: Duration) -> u64 {
        let within = self.0.iter().rfind(|(bound, _)| *bound <= limit.as_secs_f64());
        self.count() - within.map_or(0, |(_, count)| *count)
    }

    /// Returns the upper bound of the longest step, in milliseconds.
    pub(super) fn longest_ms(&self) -> f64 {
        let bucket = self.0.iter().find(|(_, count)| *count == self.count());
        bucket.map_or(0.0, |(bound, _)| bound * 1000.0)
    }
}

/// Returns the durations of small synced overwrites in `folder`. No write can be faster.
pub(super) fn bare_syncs(folder: &Path, lasts: Duration) -> anyhow::Result<Vec<Duration>> {
    let file = tempfile::tempfile_in(folder)?;
    let until = Instant::now() + lasts;
    let mut took = Vec::new();
    while Instant::now() < until {
        let began = Instant::now();
        file.write_all_at(&[1; 512], 0)?;
        file.sync_data()?;
        took.push(began.elapsed());
    }
    Ok(took)
}
