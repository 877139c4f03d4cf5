//! What an operator watches of a member, counted when it is asked for.

use std::collections::BTreeMap;

use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1;

use crate::control_plane::ControlPlane;
use crate::scheduler::gpus::Gpus;
use crate::scheduler::resources::Resources;
use crate::state::nodes::{limits_of, reserved_of};
use crate::state::phase_among;
use crate::state::sandboxes::phase_name;
use crate::state::table::Table;

/// One member's figures. What is not the member's own is as far as it has applied the log.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Metrics {
    /// Whether it leads.
    pub leads: bool,
    /// Whether it knows who leads.
    pub has_leader: bool,
    /// Raft's term.
    pub term: u64,
    /// Log entries that a majority has.
    pub committed: u64,
    /// Log entries that are in the state.
    pub applied: u64,
    /// All members, as this one sees them.
    pub members: Vec<v1::Member>,
    /// How many nodes are in which state.
    pub nodes: BTreeMap<String, u64>,
    /// What all nodes offer.
    pub offered: Resources,
    /// What is reserved of it.
    pub reserved: Resources,
    /// Thousandths of GPUs that all nodes offer.
    pub gpus_offered_milli: u64,
    /// How many of them are reserved.
    pub gpus_reserved_milli: u64,
    /// How many sandboxes are in which phase.
    pub sandboxes: BTreeMap<String, u64>,
}

/// The figures of one moment, before nodes and sandboxes are counted: that can be done while the state goes on.
#[derive(Debug)]
pub struct MetricsSnapshot {
    metrics: Metrics,
    nodes: Table<NodeId, v1::NodeRecord>,
    sandboxes: Table<SandboxId, v1::SandboxRecord>,
}

impl ControlPlane {
    /// Those of now. It costs little however large the state is.
    pub fn metrics(&self) -> MetricsSnapshot {
        let status = self.status();
        let metrics = Metrics {
            leads: self.leads(),
            has_leader: status.leader != 0,
            term: status.term,
            committed: status.commit_index,
            applied: status.applied_index,
            members: self.members(),
            ..Metrics::default()
        };
        let state = self.state();
        let (nodes, sandboxes) = (state.nodes.by_id.clone(), state.sandboxes.by_id.clone());
        MetricsSnapshot { metrics, nodes, sandboxes }
    }
}

impl MetricsSnapshot {
    /// Takes long for a large state.
    pub fn count(self) -> Metrics {
        let Self { mut metrics, nodes, sandboxes } = self;
        for node in nodes.values().filter_map(|record| record.node.as_ref()) {
            let word = match (node.declared_lost, node.state()) {
                (true, _) => "lost",
                (false, v1::NodeState::Suspect) => "suspect",
                (false, _) if node.cordoned => "cordoned",
                (false, _) => "ready",
            };
            *metrics.nodes.entry(word.to_owned()).or_default() += 1;
            let (offered, reserved) = (limits_of(node), reserved_of(node));
            metrics.gpus_offered_milli += offered.gpus.total();
            metrics.gpus_reserved_milli += reserved.gpus.total();
            // The GPUs of different nodes have the same numbers.
            let but_gpus = |of: Resources| Resources { gpus: Gpus::default(), ..of };
            metrics.offered = metrics.offered.plus(but_gpus(offered));
            metrics.reserved = metrics.reserved.plus(but_gpus(reserved));
        }
        let mut phases: BTreeMap<v1::Phase, u64> = BTreeMap::new();
        for record in sandboxes.values() {
            *phases.entry(phase_among(&nodes, record)).or_default() += 1;
        }
        metrics.sandboxes =
            phases.into_iter().map(|(phase, count)| (phase_name(phase), count)).collect();
        metrics
    }
}
