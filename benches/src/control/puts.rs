//! Durable writes through three members: sandbox placements, compared with etcd puts.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::fs::fdatasync;
use tokio::runtime::Runtime;
use tonic::transport::Channel;
use towline_rpc::grpc;

use super::etcd::{self, Etcd, Put};
use super::load::{cpu, drive};
use super::{BATCH, MEMBERS, add_nodes, create, create_many, leader, members};
use crate::Row;
use crate::stats::{median, ms, percentile};

/// Number of rounds. Each measures Towline and then etcd.
const ROUNDS: usize = 3;
const ROUND: Duration = Duration::from_secs(5);
const CALLERS: usize = 64;
const CONNECTIONS: usize = 4;
/// Number of concurrent batch calls.
const BATCHES: usize = 4;
const NODES: usize = 200;
/// Size of an etcd value. A sandbox's record is larger.
const VALUE: usize = 256;

/// Samples from all rounds.
#[derive(Default)]
struct Results {
    batched: Vec<f64>,
    cpu_us: Vec<f64>,
    alone: Vec<Duration>,
    etcd: Vec<f64>,
    etcd_cpu_us: Vec<f64>,
    etcd_alone: Vec<Duration>,
}

pub(crate) fn measure(bin_dir: &Path, runtime: &Runtime) -> anyhow::Result<Vec<Row>> {
    let fleet = members(bin_dir)?;
    let pids = MEMBERS.map(|member| fleet.pid(member));
    let etcd = Etcd::start(&fleet.laptop.root().join("state"))?;
    let sync = sync_time(&fleet.laptop.root().join("state"))?;
    let results = runtime.block_on(async {
        let _hollow = add_nodes(&fleet, NODES).await?;
        let (name, _) = leader(&fleet).await?;
        let mut ours = Vec::new();
        let mut theirs = Vec::new();
        for number in 0..CONNECTIONS {
            ours.push(grpc::connect_unix(&fleet.admin_socket(name)).await?);
            theirs.push(etcd.connect(number).await?);
        }
        let mut results = Results::default();
        for _ in 0..ROUNDS {
            round(&mut results, &ours, &pids, &theirs, &etcd.pids()).await?;
        }
        anyhow::Ok(results)
    })?;
    Ok(rows(&results, sync))
}

async fn round(
    results: &mut Results,
    ours: &[Channel],
    pids: &[u32],
    theirs: &[Channel],
    etcds: &[u32],
) -> anyhow::Result<()> {
    let calls = drive(BATCHES, ROUND, |caller| {
        let client = grpc::control_plane(channel_of(ours, caller));
        move || {
            let mut client = client.clone();
            async move { create_many(&mut client, BATCH).await.map(drop) }
        }
    });
    results.batched.push(rate(calls.await?.len() * BATCH));

    let create_one = |caller: usize| {
        let client = grpc::control_plane(channel_of(ours, caller));
        move || {
            let mut client = client.clone();
            async move { Ok(client.create_sandbox(create()).await.map(drop)?) }
        }
    };
    let before = cpu(pids);
    let calls = drive(CALLERS, ROUND, create_one).await?;
    results.cpu_us.push(micros_per_call(calls.len(), cpu(pids) - before));
    results.alone.extend(drive(1, ROUND, create_one).await?);

    let put_one = |caller: usize| {
        let channel = channel_of(theirs, caller);
        move || etcd::put(channel.clone(), new_key())
    };
    let before = cpu(etcds);
    let calls = drive(CALLERS, ROUND, put_one).await?;
    results.etcd_cpu_us.push(micros_per_call(calls.len(), cpu(etcds) - before));
    results.etcd.push(rate(calls.len()));
    results.etcd_alone.extend(drive(1, ROUND, put_one).await?);
    Ok(())
}

/// Spreads the callers evenly over the members.
fn channel_of(channels: &[Channel], caller: usize) -> Channel {
    channels[caller % channels.len()].clone()
}

fn micros_per_call(calls: usize, spent: Duration) -> f64 {
    spent.as_secs_f64() * 1e6 / calls.max(1) as f64
}

/// Returns the calls per second of a round.
fn rate(calls: usize) -> f64 {
    calls as f64 / ROUND.as_secs_f64()
}

fn new_key() -> Put {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let value = number.to_be_bytes().iter().copied().cycle().take(VALUE).collect();
    Put { key: format!("key-{number}").into_bytes(), value }
}

/// Returns the median time of an `fdatasync` after a small write.
fn sync_time(folder: &Path) -> anyhow::Result<Duration> {
    use std::io::Write as _;
    let mut file = std::fs::File::create(folder.join("sync"))?;
    let mut took = Vec::new();
    for _ in 0..200 {
        file.write_all(&[1; VALUE])?;
        let began = std::time::Instant::now();
        fdatasync(&file)?;
        took.push(began.elapsed());
    }
    Ok(median(&took))
}

fn rows(results: &Results, sync: Duration) -> Vec<Row> {
    let batched = median_f64(&results.batched);
    let etcd = median_f64(&results.etcd);
    let ours_us = median_f64(&results.cpu_us);
    let etcd_us = median_f64(&results.etcd_cpu_us);
    let p50 = median(&results.alone);
    let p99 = percentile(&results.alone, 0.99);

    vec![
        Row {
            label: "durable placements through 3 members, 500 a call",
            goal: "≥ 20,000 a second, and ≥ 4 × etcd's puts in the same run",
            measured: format!("{:.1} × ({batched:.0} against {etcd:.0} a second)", batched / etcd),
            met: batched >= 20_000.0 && batched >= 4.0 * etcd,
        },
        Row {
            label: "CPU of all 3 members per sandbox, one sandbox a call",
            goal: "≤ 1/3 of etcd's for each put",
            measured: format!(
                "{:.2} × ({ours_us:.0} µs against {etcd_us:.0} µs)",
                ours_us / etcd_us
            ),
            met: ours_us * 3.0 <= etcd_us,
        },
        Row {
            label: "single caller: latency of creating a sandbox through 3 members",
            goal: "p50 ≤ 1 ms and one sync of the disk, p99 ≤ 5 ms",
            measured: format!(
                "p50 {}, p99 {} (a sync: {}; etcd: p50 {}, p99 {})",
                ms(p50),
                ms(p99),
                ms(sync),
                ms(median(&results.etcd_alone)),
                ms(percentile(&results.etcd_alone, 0.99))
            ),
            met: p50 <= sync + Duration::from_millis(1) && p99 <= Duration::from_millis(5),
        },
    ]
}

fn median_f64(of: &[f64]) -> f64 {
    let mut sorted = of.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied().unwrap_or_default()
}
