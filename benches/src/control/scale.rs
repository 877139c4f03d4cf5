//! A cluster of the maximum supported size: memory use, restart time and client latency.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::Signal;
use tokio::runtime::Runtime;
use tokio_stream::StreamExt as _;
use towline_end_to_end::Fleet;
use towline_proto::v1::{self, watch_event::Event};
use towline_rpc::grpc;

use super::failover::{end_leader, outage_row};
use super::load::{drive, resident_mib};
use super::stalls::{
    Steps, bare_syncs, enable_metrics, is_snapshotting, snapshots, until_no_snapshot,
};
use super::{
    MEMBERS, SLOW_TIMEOUT, add_nodes, add_protected_sandboxes, add_sandboxes, create, leader,
    members, restart, revision,
};
use crate::Row;
use crate::stats::{median, ms, percentile};

/// Minimum duration of the latency measurement. It also lasts until the leader has written a
/// snapshot.
const WATCH_DURATION: Duration = Duration::from_secs(30);
/// Interval between checks for a snapshot in progress.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
const STALL_MAX: Duration = Duration::from_millis(10);
/// Time for all nodes to register with a new leader.
const SETTLE_TIME: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Latencies {
    /// The delays from each response to its watch event.
    events: Vec<Duration>,
    during_snapshots: Vec<Duration>,
    between_snapshots: Vec<Duration>,
}

pub(crate) fn measure(
    bin_dir: &Path,
    runtime: &Runtime,
    nodes: usize,
    sandboxes: usize,
) -> anyhow::Result<Vec<Row>> {
    runtime.block_on(measure_fleet(&members(bin_dir)?, nodes, sandboxes))
}

async fn measure_fleet(fleet: &Fleet, nodes: usize, sandboxes: usize) -> anyhow::Result<Vec<Row>> {
    let mut metrics = BTreeMap::new();
    for member in MEMBERS {
        metrics.insert(member, enable_metrics(fleet, member)?);
    }
    let syncs = bare_syncs(fleet.laptop.root(), Duration::from_secs(10))?;
    let _hollow = add_nodes(fleet, nodes).await?;
    let (name, mut client) = leader(fleet).await?;
    let began = Instant::now();
    let protected = sandboxes / super::storage::ONE_IN;
    add_protected_sandboxes(&mut client, protected).await?;
    add_sandboxes(&mut client, sandboxes - protected).await?;
    let filled = began.elapsed();
    until_no_snapshot(fleet).await?;

    let mut health = Vec::new();
    for _ in 0..20 {
        let began = Instant::now();
        client.get_cluster_health(v1::GetClusterHealthRequest {}).await?;
        health.push(began.elapsed());
    }

    let before = Steps::scrape(metrics[name])?;
    let latencies = watch(fleet, name).await?;
    let steps = Steps::scrape(metrics[name])?.since(&before);
    let mib = resident_mib(fleet.pid(name));
    let lag = percentile(&latencies.events, 0.99);

    let known = revision(&fleet.admin_socket(name), None).await?;
    let mut outages = Vec::new();
    let mut restarts = Vec::new();
    for signal in [Signal::KILL, Signal::TERM, Signal::KILL] {
        let (name, outage) = end_leader(fleet, signal).await?;
        outages.push(outage);
        restarts.push(restart(fleet, name, known).await?);
        tokio::time::sleep(SETTLE_TIME).await;
    }
    let restart = median(&restarts);
    Ok(vec![
        Row {
            label: "10,000 nodes with 300,000 sandboxes: memory of the leader",
            goal: "≤ 2 GB",
            measured: format!(
                "{mib} MiB ({nodes} nodes, {sandboxes} sandboxes made in {:.0} s, and {} more)",
                filled.as_secs_f64(),
                latencies.events.len()
            ),
            met: mib * 1024 * 1024 <= 2_000_000_000,
        },
        Row {
            label: "at that scale: restart of a killed member, until it has caught up",
            goal: "≤ 5 s",
            measured: format!("{:.1} s", restart.as_secs_f64()),
            met: restart <= Duration::from_secs(5),
        },
        Row {
            label: "at that scale: delay from creating a sandbox to its watch event",
            goal: "p99 ≤ 50 ms",
            measured: format!("p99 {}", ms(lag)),
            met: lag <= Duration::from_millis(50),
        },
        slowest_row(
            "at that scale: slowest create call during snapshots",
            &latencies.during_snapshots,
        ),
        slowest_row(
            "at that scale: slowest create call between snapshots",
            &latencies.between_snapshots,
        ),
        Row {
            label: "at that scale: longest step of the leader's Raft loop",
            goal: "≤ 10 ms",
            measured: format!(
                "at most {} ms ({} of {} steps over 10 ms)",
                steps.longest_ms(),
                steps.count_over(STALL_MAX),
                steps.count()
            ),
            met: steps.count_over(STALL_MAX) == 0,
        },
        Row {
            label: "at that scale: reading the cluster's health",
            goal: Row::NO_GOAL,
            measured: ms(median(&health)),
            met: true,
        },
        Row { goal: Row::NO_GOAL, ..slowest_row("slowest sync of the idle disk", &syncs) },
        outage_row("at that scale: time until a write after a leader's crash or stop", &outages),
    ])
}

fn slowest_row(label: &'static str, calls: &[Duration]) -> Row {
    let longest = percentile(calls, 1.0);
    let p99 = percentile(calls, 0.99);
    Row {
        label,
        goal: "≤ 10 ms",
        measured: format!("{} (p99 {}, {} calls)", ms(longest), ms(p99), calls.len()),
        met: longest <= STALL_MAX,
    }
}

type Timestamps = Arc<Mutex<BTreeMap<Vec<u8>, Instant>>>;

/// Creates sandboxes one at a time, with four callers and under a watch.
async fn watch(fleet: &Fleet, leader: &str) -> anyhow::Result<Latencies> {
    let socket = &fleet.admin_socket(leader);
    let mut client = grpc::control_plane(grpc::connect_unix(socket).await?);
    // Watch from the current revision, so that existing sandboxes are not replayed.
    let after_revision = revision(socket, None).await?;
    let mut events = client.watch(v1::WatchRequest { after_revision }).await?.into_inner();

    // Record when each sandbox's creation is answered, and when its first event arrives.
    let answered = Timestamps::default();
    let notified = Timestamps::default();
    let noted = Arc::clone(&notified);
    let watcher = tokio::spawn(async move {
        while let Some(Ok(event)) = events.next().await {
            if let Some(Event::Changed(sandbox)) = event.event {
                let mut notified = noted.lock();
                notified.entry(sandbox.id).or_insert_with(Instant::now);
            }
        }
    });

    let channel = grpc::connect_unix(socket).await?;
    let call = |_| {
        let client = grpc::control_plane(channel.clone());
        let answered = Arc::clone(&answered);
        move || {
            let mut client = client.clone();
            let answered = Arc::clone(&answered);
            async move {
                let sandbox = client.create_sandbox(create()).await?.into_inner();
                let mut timestamps = answered.lock();
                timestamps.insert(sandbox.id, Instant::now());
                Ok(())
            }
        }
    };

    // Keep calling until the leader has taken a whole snapshot, so that its effect is measured.
    let began = Instant::now();
    let first = snapshots(fleet, leader);
    let mut latencies = Latencies::default();
    let mut was_busy = false;
    while began.elapsed() < WATCH_DURATION || was_busy || snapshots(fleet, leader) == first {
        anyhow::ensure!(began.elapsed() < 2 * SLOW_TIMEOUT, "the leader took no snapshot");
        let calls = drive(4, SAMPLE_INTERVAL, call).await?;
        let is_busy = is_snapshotting(fleet);
        if was_busy || is_busy {
            latencies.during_snapshots.extend(calls);
        } else {
            latencies.between_snapshots.extend(calls);
        }
        was_busy = is_busy;
    }

    // Let the last events arrive.
    tokio::time::sleep(Duration::from_secs(2)).await;
    watcher.abort();
    let notified = notified.lock();
    let answered = answered.lock();
    let lags: Vec<Duration> = answered
        .iter()
        .filter_map(|(id, at)| Some(notified.get(id)?.saturating_duration_since(*at)))
        .collect();
    anyhow::ensure!(lags.len() * 100 >= answered.len() * 99, "events are missing");
    Ok(Latencies { events: lags, ..latencies })
}
