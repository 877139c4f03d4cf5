//! Hollow nodes, as in Kubemark: they hold the same sessions as real nodes but run nothing, and
//! immediately report each sandbox in its desired state.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::{Duration, Instant, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval_at, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use towline_proto::limits::HEARTBEAT_INTERVAL;
use towline_proto::v1::{self, Desired, Phase, node_directive::Directive, node_report::Report};
use towline_rpc::grpc;
use towline_rpc::retry::{RetryPolicy, RetrySchedule};

use super::storage::{self, Enrollment};

/// Number of nodes that share a connection to each member. They send their heartbeats together,
/// because a system call for each would take half of the machine.
const NODES_PER_CONNECTION: usize = 100;
/// Delay for batching observations, as in the node agent.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// Backoff before trying the next member, as in the node agent.
const RECONNECT: RetryPolicy = RetryPolicy {
    first: Duration::from_millis(100),
    longest: Duration::from_secs(3),
    deadline: Duration::from_secs(24 * 3600),
};
const HEARTBEATS_PER_HEALTH_REPORT: u64 = 60;

/// Capacity of each node.
pub(crate) const CAPACITY: v1::Capacity =
    v1::Capacity { cpus: 4096, memory_mib: 4 << 20, disk_mib: 64 << 20 };

/// A set of hollow nodes, which run until it is dropped.
pub(crate) struct Hollow {
    nodes: Vec<JoinSet<()>>,
}

/// The nodes' own thread, so that a timed call does not wait for their tasks.
static RUNTIME: LazyLock<io::Result<Runtime>> = LazyLock::new(super::runtime);

impl Hollow {
    /// Starts `count` nodes, which find the leader among `sockets`. With an `enrollment`, some of
    /// them keep checkpoints.
    pub(crate) async fn start(
        sockets: &[PathBuf],
        count: usize,
        enrollment: Option<Enrollment>,
    ) -> anyhow::Result<Self> {
        RUNTIME.as_ref()?.spawn(Self::connect(sockets.to_vec(), count, enrollment)).await?
    }

    async fn connect(
        sockets: Vec<PathBuf>,
        count: usize,
        enrollment: Option<Enrollment>,
    ) -> anyhow::Result<Self> {
        let mut nodes = Vec::new();
        let mut channels = Vec::new();
        let began = Instant::now();
        for number in 0..count {
            if number % NODES_PER_CONNECTION == 0 {
                channels.clear();
                for socket in &sockets {
                    channels.push(grpc::connect_unix(socket).await?);
                }
            }

            let offset = Duration::from_millis((number / NODES_PER_CONNECTION * 10 % 1000) as u64);
            let mut node = JoinSet::new();
            let name = format!("hollow-{number}");
            let own = match &enrollment {
                Some(enrollment) if number % storage::ONE_IN == 0 => {
                    enrollment.channels(&name).await?
                }
                _ => Vec::new(),
            };
            node.spawn(run_node(name, channels.clone(), own, began + offset));
            nodes.push(node);
        }
        Ok(Self { nodes })
    }

    /// Stops the last `count` nodes abruptly.
    pub(crate) fn lose(&mut self, count: usize) {
        self.nodes.truncate(self.nodes.len().saturating_sub(count));
    }
}

/// Runs one node, whose heartbeats are due whole intervals after `phase`. `own` has its channels for
/// reports of checkpoints, if it keeps any.
async fn run_node(name: String, members: Vec<Channel>, own: Vec<Channel>, phase: Instant) {
    let mut backoff = RetrySchedule::new(RECONNECT);
    for (index, member) in members.iter().enumerate().cycle() {
        drop(session(&name, member.clone(), own.get(index), phase, &mut backoff).await);
        tokio::time::sleep(backoff.next(Duration::ZERO).unwrap_or(RECONNECT.longest)).await;
    }
}

fn register(name: &str, keeps_checkpoints: bool) -> v1::RegisterNode {
    let isolation = v1::Isolation::Vm.into();
    let driver = v1::Driver { name: "hollow".to_owned(), isolation, ..Default::default() };
    let features =
        if keeps_checkpoints { vec![v1::NodeFeature::Checkpoints.into()] } else { Vec::new() };
    v1::RegisterNode {
        name: name.to_owned(),
        boot_id: "boot".to_owned(),
        capacity: Some(CAPACITY),
        link_endpoint: "127.0.0.1:1".to_owned(),
        drivers: vec![driver],
        machine_cpus: CAPACITY.cpus,
        keeps_leases: true,
        features,
        ..Default::default()
    }
}

fn wrap(report: Report) -> v1::NodeReport {
    v1::NodeReport { report: Some(report) }
}

async fn session(
    name: &str,
    member: Channel,
    own: Option<&Channel>,
    phase: Instant,
    backoff: &mut RetrySchedule,
) -> anyhow::Result<()> {
    let (up, outgoing) = mpsc::channel(16);
    up.send(wrap(Report::Register(register(name, own.is_some())))).await?;
    let mut uplink = grpc::node_uplink(member);
    let mut down = uplink.session(ReceiverStream::new(outgoing)).await?.into_inner();

    let first = phase + Duration::from_secs(phase.elapsed().as_secs() + 1);
    let mut beat = interval_at(first.into(), HEARTBEAT_INTERVAL);
    beat.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut beats = 0u64;
    let mut pending = Vec::new();
    let mut reported = BTreeSet::new();
    let mut sequence = 0;
    let mut due = None;
    let mut in_flight = false;

    loop {
        let at = due.unwrap_or_else(|| Instant::now() + HEARTBEAT_INTERVAL);
        tokio::select! {
            directive = down.message() => match directive?.and_then(|it| it.directive) {
                Some(Directive::Desired(desired)) => {
                    pending.push(observe(desired));
                    due = due.or_else(|| Some(Instant::now() + BATCH_DELAY));
                }
                Some(Directive::CheckpointDuties(duties)) => {
                    if let Some(own) = own {
                        storage::report(own, duties, &mut reported);
                    }
                }
                Some(Directive::Registered(_)) => *backoff = RetrySchedule::new(RECONNECT),
                Some(Directive::ObservedAck(_)) => in_flight = false,
                Some(Directive::MustReset(reset)) => anyhow::bail!(reset.reason),
                Some(_) => {}
                None => anyhow::bail!("the session ended"),
            },
            _ = beat.tick() => {
                let now = clock_gettime(ClockId::Boottime);
                let ms = now.tv_sec * 1000 + now.tv_nsec / 1_000_000;
                let sent_boottime_ms = u64::try_from(ms)?;
                let heartbeat = v1::Heartbeat { sent_boottime_ms, ..Default::default() };
                up.send(wrap(Report::Heartbeat(heartbeat))).await?;
                if beats.is_multiple_of(HEARTBEATS_PER_HEALTH_REPORT) {
                    up.send(wrap(Report::Health(health()))).await?;
                }
                beats += 1;
            }
            () = sleep_until(at.into()), if due.is_some() && !in_flight => {
                sequence += 1;
                due = None;
                in_flight = true;
                let observed = std::mem::take(&mut pending);
                up.send(wrap(Report::Observed(v1::ObservedBatch { sequence, observed }))).await?;
            }
        }
    }
}

/// Returns the report of a healthy node that stores every kind of data.
fn health() -> v1::NodeHealth {
    let total_bytes = CAPACITY.disk_mib << 20;
    let file_system = v1::FileSystemSpace {
        path: "/var/lib/towline/node".to_owned(),
        total_bytes,
        available_bytes: total_bytes / 2,
        pressure: false,
    };
    let kinds = v1::SpaceKind::Sandboxes as i32..=v1::SpaceKind::Other as i32;
    let bytes = total_bytes / 16;
    let uses = kinds.map(|kind| v1::SpaceUse { kind, bytes, reclaimable_bytes: bytes / 4 });
    let now_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    v1::NodeHealth {
        file_systems: vec![file_system],
        uses: uses.collect(),
        certificate_expires_ms: (now_s + 30 * 24 * 3600) * 1000,
    }
}

/// Returns an observation that matches the desired state.
fn observe(desired: v1::DesiredSandbox) -> v1::Observed {
    let phase = match desired.desired() {
        Desired::Unspecified | Desired::Running => Phase::Running,
        Desired::Stopped => Phase::Stopped,
        Desired::Deleted => Phase::Gone,
        Desired::Paused => Phase::Paused,
    };
    v1::Observed {
        sandbox_id: desired.sandbox_id,
        epoch: desired.epoch,
        generation: desired.generation,
        phase: phase.into(),
        driver: "hollow".to_owned(),
        ..Default::default()
    }
}
