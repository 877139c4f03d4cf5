//! Durable writes through three members: sandbox placements, compared with etcd puts.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::fs::fdatasync;
use tokio::runtime::Runtime;
use tonic::transport::Channel;
use towline_end_to_end::Fleet;
use towline_rpc::grpc;

use super::etcd::{self, Etcd, Put};
use super::hollow::Hollow;
use super::load::{cpu, drive};
use super::{BATCH, MEMBERS, add_nodes, create, create_many, leader, members};
use crate::Row;
use crate::stats::{median, ms, percentile, ratio};

/// Number of rounds. Each measures Towline and then etcd.
const ROUNDS: usize = 3;
const ROUND: Duration = Duration::from_secs(5);
const CONNECTIONS: usize = 4;
const NODES: usize = 200;
/// Size of an etcd value. A sandbox's record is larger.
const VALUE: usize = 256;

/// The cluster that gets the writes.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Store {
    Towline,
    Etcd,
}

/// Callers that never pause.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    callers: usize,
    pub(crate) writes_per_call: usize,
}

impl Load {
    const ALONE: Self = Self { callers: 1, writes_per_call: 1 };
    pub(crate) const SINGLE: Self = Self { callers: 64, writes_per_call: 1 };
    pub(crate) const BATCHED: Self = Self { callers: 4, writes_per_call: BATCH };
}

/// Three members of Towline and of etcd on the same disk, with connections to each leader.
pub(crate) struct Stores {
    to_towline: Vec<Channel>,
    to_etcd: Vec<Channel>,
    _hollow: Hollow,
    runtime: Runtime,
    etcd: Etcd,
    fleet: Fleet,
}

impl Stores {
    pub(crate) fn start(bin_dir: &Path) -> anyhow::Result<Self> {
        let runtime = super::runtime()?;
        let fleet = members(bin_dir)?;
        let etcd = Etcd::start(&fleet.laptop.root().join("state"))?;
        let hollow = runtime.block_on(add_nodes(&fleet, NODES))?;

        let (name, _) = runtime.block_on(leader(&fleet))?;
        let mut to_towline = Vec::new();
        let mut to_etcd = Vec::new();
        for _ in 0..CONNECTIONS {
            to_towline.push(runtime.block_on(grpc::connect_unix(&fleet.admin_socket(name)))?);
            to_etcd.push(runtime.block_on(etcd.connect_to_leader())?);
        }
        Ok(Self { to_towline, to_etcd, _hollow: hollow, runtime, etcd, fleet })
    }

    /// Applies a load for some time, and returns the latency of each call.
    pub(crate) fn drive(
        &self,
        store: Store,
        load: Load,
        lasts: Duration,
    ) -> anyhow::Result<Vec<Duration>> {
        let channels = match store {
            Store::Towline => &self.to_towline,
            Store::Etcd => &self.to_etcd,
        };
        self.runtime.block_on(drive(load.callers, lasts, |caller| {
            let channel = channels[caller % channels.len()].clone();
            move || write(store, channel.clone(), load.writes_per_call)
        }))
    }

    /// Returns the CPU time of all three members for each single write, under full load.
    fn cpu_per_write(&self, store: Store) -> anyhow::Result<Duration> {
        let pids = match store {
            Store::Towline => MEMBERS.map(|member| self.fleet.pid(member)).to_vec(),
            Store::Etcd => self.etcd.pids(),
        };
        let before = cpu(&pids);
        let calls = self.drive(store, Load::SINGLE, ROUND)?.len();
        Ok((cpu(&pids) - before) / u32::try_from(calls)?)
    }
}

/// Makes one call with `count` writes.
async fn write(store: Store, channel: Channel, count: usize) -> anyhow::Result<()> {
    match (store, count) {
        (Store::Towline, 1) => {
            Ok(grpc::control_plane(channel).create_sandbox(create()).await.map(drop)?)
        }
        (Store::Towline, _) => {
            create_many(&mut grpc::control_plane(channel), count).await.map(drop)
        }
        (Store::Etcd, 1) => etcd::put(channel, new_key()).await,
        (Store::Etcd, _) => etcd::put_all(channel, (0..count).map(|_| new_key()).collect()).await,
    }
}

/// Samples of one store from all rounds.
#[derive(Default)]
struct Results {
    cpu: Vec<Duration>,
    latencies: Vec<Duration>,
}

/// Measures the CPU time and the latency of a write. `make bench` measures the rates.
pub(crate) fn measure(bin_dir: &Path) -> anyhow::Result<Vec<Row>> {
    let stores = Stores::start(bin_dir)?;
    let sync = sync_time(&stores.fleet.laptop.root().join("state"))?;

    let mut ours = Results::default();
    let mut etcd = Results::default();
    for _ in 0..ROUNDS {
        for (store, results) in [(Store::Towline, &mut ours), (Store::Etcd, &mut etcd)] {
            results.cpu.push(stores.cpu_per_write(store)?);
            results.latencies.extend(stores.drive(store, Load::ALONE, ROUND)?);
        }
    }
    Ok(rows(&ours, &etcd, sync))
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

fn rows(ours: &Results, etcd: &Results, sync: Duration) -> Vec<Row> {
    let our_cpu = median(&ours.cpu);
    let etcd_cpu = median(&etcd.cpu);
    let p50 = median(&ours.latencies);
    let p99 = percentile(&ours.latencies, 0.99);

    vec![
        Row {
            label: "CPU of all 3 members per sandbox, one sandbox a call",
            goal: "≤ 1/3 of etcd's for each put",
            measured: format!(
                "{:.2} × ({} µs against {} µs)",
                ratio(our_cpu, etcd_cpu),
                our_cpu.as_micros(),
                etcd_cpu.as_micros()
            ),
            met: our_cpu * 3 <= etcd_cpu,
        },
        Row {
            label: "single caller: latency of creating a sandbox through 3 members",
            goal: "p50 ≤ 1 ms and one sync of the disk, p99 ≤ 5 ms",
            measured: format!(
                "p50 {}, p99 {} (a sync: {}; etcd: p50 {}, p99 {})",
                ms(p50),
                ms(p99),
                ms(sync),
                ms(median(&etcd.latencies)),
                ms(percentile(&etcd.latencies, 0.99))
            ),
            met: p50 <= sync + Duration::from_millis(1) && p99 <= Duration::from_millis(5),
        },
    ]
}
