//! A member's metrics, computed on demand.

pub(crate) mod storage;

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::ids::{CheckpointId, NodeId, SandboxId};
use towline_proto::v1;

use self::storage::StorageMetrics;
use crate::capacity::gpus::Gpus;
use crate::capacity::resources::Resources;
use crate::scheduler::autoscale::ScaledPool;
use crate::scheduler::image_review::ImageCounts;
use crate::state::fleet::nodes::{limits_of, reserved_of};
use crate::state::table::Table;
use crate::state::workloads::sandboxes::phase_name;
use crate::state::{State, visible_phase};

/// One member's metrics. Cluster-wide values reflect the log as far as this member has applied it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Metrics {
    /// Whether this member is the leader.
    pub leads: bool,
    /// Whether this member knows a leader.
    pub has_leader: bool,
    /// The Raft term.
    pub term: u64,
    /// The commit index.
    pub committed: u64,
    /// The applied index.
    pub applied: u64,
    /// All members, as this one sees them.
    pub members: Vec<v1::Member>,
    /// The number of nodes in each state.
    pub nodes: BTreeMap<String, u64>,
    /// The versions of the nodes that respond.
    pub node_versions: BTreeSet<String>,
    /// The total capacity of all nodes.
    pub offered: Resources,
    /// The total reservations on all nodes.
    pub reserved: Resources,
    /// The total GPU capacity, in thousandths of a GPU.
    pub gpus_offered_milli: u64,
    /// The total GPU reservations, in thousandths of a GPU.
    pub gpus_reserved_milli: u64,
    /// The number of sandboxes in each phase.
    pub sandboxes: BTreeMap<String, u64>,
    /// The number of sleeping sandboxes, which `sandboxes` counts as stopped or paused.
    pub asleep: u64,
    /// The wakes under this leader.
    pub wakes: u64,
    /// The autoscaled pools. Only the leader reports them.
    pub pools: Vec<ScaledPool>,
    /// The overdue and unscanned images. Only the leader reports them.
    pub images: Option<ImageCounts>,
    /// Checkpoints, moves and recoveries.
    pub storage: StorageMetrics,
}

/// A point-in-time copy from which metrics can be computed on another thread.
#[derive(Debug)]
pub struct MetricsSnapshot {
    metrics: Metrics,
    nodes: Table<NodeId, v1::NodeRecord>,
    sandboxes: Table<SandboxId, v1::SandboxRecord>,
    checkpoints: Table<CheckpointId, v1::Checkpoint>,
}

impl MetricsSnapshot {
    /// Adds to `metrics` the tables that [`Self::count`] needs.
    pub(crate) fn new(metrics: Metrics, state: &State) -> Self {
        let nodes = state.nodes.by_id.clone();
        let sandboxes = state.sandboxes.by_id.clone();
        Self { metrics, nodes, sandboxes, checkpoints: state.checkpoints.by_id.clone() }
    }

    /// Counts nodes, sandboxes and checkpoints. Slow for a large state.
    pub fn count(self) -> Metrics {
        let Self { mut metrics, nodes, sandboxes, checkpoints } = self;
        for checkpoint in checkpoints.values() {
            *metrics.storage.checkpoints.entry(checkpoint.state()).or_default() += 1;
        }

        for node in nodes.values().filter_map(|record| record.node.as_ref()) {
            let word = match (node.declared_lost, node.state()) {
                (true, _) => "lost",
                (false, v1::NodeState::Suspect) => "suspect",
                (false, _) if node.cordoned => "cordoned",
                (false, _) => "ready",
            };
            *metrics.nodes.entry(word.to_owned()).or_default() += 1;
            if node.state() == v1::NodeState::Ready {
                metrics.node_versions.insert(node.version.clone());
            }

            let offered = limits_of(node);
            let reserved = reserved_of(node);
            metrics.gpus_offered_milli += offered.gpus.total();
            metrics.gpus_reserved_milli += reserved.gpus.total();
            // GPU indexes are per node, so they cannot be summed across nodes.
            metrics.offered = metrics.offered.plus(Resources { gpus: Gpus::default(), ..offered });
            metrics.reserved =
                metrics.reserved.plus(Resources { gpus: Gpus::default(), ..reserved });
        }

        let mut phases: BTreeMap<v1::Phase, u64> = BTreeMap::new();
        for record in sandboxes.values() {
            *phases.entry(visible_phase(&nodes, record)).or_default() += 1;
            metrics.asleep +=
                u64::from(record.sandbox.iter().any(|sandbox| sandbox.sleep.is_some()));
        }
        metrics.sandboxes =
            phases.into_iter().map(|(phase, count)| (phase_name(phase), count)).collect();
        metrics
    }
}
