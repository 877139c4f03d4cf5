//! A cluster of the maximum supported size: memory use, restart time and client latency.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio_stream::StreamExt as _;
use towline_proto::v1::{self, watch_event::Event};
use towline_rpc::grpc;

use super::hollow::Hollow;
use super::load::{drive, resident_mib};
use super::{
    MEMBERS, SLOW_TIMEOUT, create, create_many, leader, members, put_image, until_registered,
};
use crate::Row;
use crate::stats::{ms, percentile};

const BATCH: usize = 500;
/// Minimum duration of the latency measurement. It also lasts until the leader has written a
/// snapshot.
const WATCH_DURATION: Duration = Duration::from_secs(30);

pub(crate) fn measure(
    bin_dir: &Path,
    runtime: &Runtime,
    nodes: usize,
    sandboxes: usize,
) -> anyhow::Result<Vec<Row>> {
    let fleet = members(bin_dir)?;
    let sockets = MEMBERS.map(|member| fleet.admin_socket(member));
    let (name, filled, lags, calls, known, hollow) = runtime.block_on(async {
        let hollow = Hollow::start(&sockets, nodes).await?;
        let (name, mut client) = leader(&fleet).await?;
        put_image(&mut client).await?;
        until_registered(&mut client, nodes).await?;
        let began = Instant::now();
        for _ in 0..sandboxes / BATCH {
            create_many(&mut client, BATCH).await?;
        }
        let filled = began.elapsed();
        let (lags, calls) = watch(&fleet.admin_socket(name)).await?;
        let known = revision(&fleet.admin_socket(name), None).await?;
        anyhow::Ok((name, filled, lags, calls, known, hollow))
    })?;
    let mib = resident_mib(fleet.pid(name));
    let restart = runtime.block_on(async {
        fleet.kill(name);
        let began = Instant::now();
        fleet.start_member(name);
        while revision(&fleet.admin_socket(name), Some(known)).await.is_err() {
            anyhow::ensure!(began.elapsed() < SLOW_TIMEOUT, "the member did not restart in time");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        anyhow::Ok(began.elapsed())
    })?;
    drop(hollow);
    let lag = percentile(&lags, 0.99);
    let longest = percentile(&calls, 1.0);
    Ok(vec![
        Row {
            label: "10,000 nodes with 300,000 sandboxes: memory of the leader",
            goal: "≤ 2 GB",
            measured: format!(
                "{mib} MiB ({nodes} nodes, {sandboxes} sandboxes made in {:.0} s, and {} more)",
                filled.as_secs_f64(),
                calls.len()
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
        Row {
            label: "at that scale: slowest create call during snapshots",
            goal: "no stall above 5 ms",
            measured: format!(
                "{} (p99 {}, {} calls)",
                ms(longest),
                ms(percentile(&calls, 0.99)),
                calls.len()
            ),
            met: longest <= Duration::from_millis(5),
        },
    ])
}

/// Returns a member's revision, once it has reached `minimum_revision`.
async fn revision(socket: &Path, minimum_revision: Option<u64>) -> anyhow::Result<u64> {
    let mut client = grpc::control_plane(grpc::connect_unix(socket).await?);
    let page = v1::ListSandboxesRequest { limit: 1, minimum_revision, ..Default::default() };
    Ok(client.list_sandboxes(page).await?.into_inner().revision)
}

/// Returns the log index of the newest snapshot of the member that owns `socket`.
fn newest_snapshot(socket: &Path) -> anyhow::Result<u64> {
    let names = std::fs::read_dir(socket.with_file_name("log"))?.flatten();
    let index = |name: &str| u64::from_str_radix(name.strip_prefix("snapshot-")?, 16).ok();
    Ok(names.filter_map(|entry| index(entry.file_name().to_str()?)).max().unwrap_or(0))
}

type Timestamps = Arc<Mutex<BTreeMap<Vec<u8>, Instant>>>;

/// Creates sandboxes one at a time under a watch. Returns the delay from each response to its
/// event, and the latency of each call.
async fn watch(socket: &Path) -> anyhow::Result<(Vec<Duration>, Vec<Duration>)> {
    let mut client = grpc::control_plane(grpc::connect_unix(socket).await?);
    // Watch from the current revision, so that existing sandboxes are not replayed.
    let after_revision = revision(socket, None).await?;
    let status = client.get_cluster_status(v1::GetClusterStatusRequest {}).await?.into_inner();
    let mut events = client.watch(v1::WatchRequest { after_revision }).await?.into_inner();
    let (answered, notified): (Timestamps, Timestamps) = Default::default();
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
            let (mut client, answered) = (client.clone(), Arc::clone(&answered));
            async move {
                let made = client.create_sandbox(create()).await?.into_inner();
                let mut timestamps = answered.lock();
                timestamps.insert(made.id, Instant::now());
                Ok(())
            }
        }
    };
    let (began, mut calls) = (Instant::now(), Vec::new());
    let mut is_written = false;
    while began.elapsed() < WATCH_DURATION || !is_written {
        anyhow::ensure!(began.elapsed() < 2 * SLOW_TIMEOUT, "the leader took no snapshot");
        // Continue for one more second, to cover the removal of the previous snapshot.
        is_written = newest_snapshot(socket)? > status.applied_index;
        calls.extend(drive(4, Duration::from_secs(1), call).await?);
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    watcher.abort();
    let notified = notified.lock();
    let answered = answered.lock();
    let lag =
        |(id, at): (&Vec<u8>, &Instant)| Some(notified.get(id)?.saturating_duration_since(*at));
    let lags: Vec<Duration> = answered.iter().filter_map(lag).collect();
    anyhow::ensure!(lags.len() * 100 >= answered.len() * 99, "events are missing");
    Ok((lags, calls))
}
