//! Version negotiation for rolling upgrades. The leader proposes only commands that every member
//! supports, so members can be upgraded one at a time, and downgraded until a new feature is used.

use std::mem::take;

use towline_proto::ids::NodeId;
use towline_proto::v1::{self, command::What};

use super::ControlPlane;
use crate::formats::command::{
    AGENTS, CHECKPOINTS, DEFAULT_PEER_VERSION, FAILED_GPUS, GPUS, LABELS, NODE_DIRECTORIES,
    POLICIES, SLEEP, VERSION, internal,
};
use crate::formats::negotiated;
use crate::input::Effect;
use crate::proposals::Waiter;
use crate::refusal::Refusal;

/// Ticks between checks of the versions that members advertise.
const SCAN_INTERVAL_TICKS: u64 = 10;

impl ControlPlane {
    pub(crate) fn cluster_version(&self) -> u32 {
        negotiated::cluster_version(&self.state)
    }

    pub(crate) fn version_skew(&self) -> Refusal {
        negotiated::version_skew(&self.state)
    }

    /// Strips from a registration the fields that some member does not support.
    pub(super) fn without_unsupported(&mut self, reported: v1::RegisterNode) -> v1::RegisterNode {
        let version = self.cluster_version();
        let mut node = reported.clone();

        if version < LABELS {
            node.labels.clear();
        }
        if version < NODE_DIRECTORIES {
            node.directories.clear();
        }
        if version < FAILED_GPUS {
            node.gpus.iter_mut().for_each(|gpu| gpu.set_failure(v1::GpuFailure::Unspecified));
        }
        if version < GPUS {
            node.gpus.retain(|gpu| gpu.problem.is_empty());
            node.gpus.iter_mut().for_each(|gpu| gpu.memory_mib = 0);
        }
        if version < AGENTS {
            node.features.clear();
        }
        if version < CHECKPOINTS {
            node.features.retain(|feature| *feature != i32::from(v1::NodeFeature::Checkpoints));
        }

        // A member that is still joining has no version yet, which lowers the cluster's. If secrets
        // exist, policies are in use regardless, and stripping this flag would take the secrets from
        // the node.
        node.enforces_policies &= version >= POLICIES || !self.state.policies.secrets.is_empty();

        if node == reported {
            self.stripped.remove(&node.name);
        } else {
            self.stripped.insert(node.name.clone(), version);
        }
        node
    }

    /// Strips from a node's report the fields that some member does not support. The node reports
    /// them again in a later session.
    pub(super) fn strip_report(&mut self, node: NodeId, report: &mut [v1::Observed]) {
        let version = self.cluster_version();
        let mut is_stripped = false;

        for observed in report {
            if version < AGENTS {
                is_stripped |= observed.job.take().is_some();
            }
            if version < SLEEP {
                is_stripped |= take(&mut observed.usage) != 0;
                is_stripped |= take(&mut observed.hibernated);
            }
        }

        if !is_stripped {
            return;
        }
        if let Some(node) = self.state.nodes.get(node).and_then(|record| record.node.as_ref()) {
            self.stripped.insert(node.name.clone(), version);
        }
    }

    /// Forces nodes with a stripped registration to register again, once the members support more.
    pub(super) fn reregister_stripped(&mut self, effects: &mut Vec<Effect>) {
        if self.stripped.is_empty() {
            return;
        }

        let version = self.cluster_version();
        // A node keeps its entry until it registers again, because a stripped registration may
        // still be in flight.
        for (name, _) in self.stripped.iter().filter(|(_, stripped_to)| **stripped_to < version) {
            if let Some(node) = self.state.nodes.id_of(name) {
                effects.extend(self.sessions.end_of(node, "the control plane was upgraded"));
            }
        }
    }

    /// Replicates the versions that members advertise, so that they are known after a leader change
    /// or while a member is down.
    pub(super) fn record_peer_versions(&mut self) {
        let is_scan_due = self.ticks.is_multiple_of(SCAN_INTERVAL_TICKS);

        for member in self.state.members.present() {
            // A member without a recorded version counts as the oldest release, which makes the cluster
            // refuse many requests. Its version is therefore checked on every tick.
            let is_new = member.understands == 0;
            if !is_scan_due && !is_new {
                continue;
            }

            if let Some(understands) = self.unrecorded_version(member) {
                let name = member.name.clone();
                let set = v1::SetMemberCommand { name, understands, ..Default::default() };
                self.pending.push((Waiter::Internal, internal(What::SetMember(set))));
            }
        }
    }

    /// Returns the version that a member advertises, if the state records a different one.
    pub(crate) fn unrecorded_version(&self, member: &v1::MemberRecord) -> Option<u32> {
        let is_own = member.id == self.config.member;
        let advertised = if is_own { VERSION } else { self.replica.version_of(member.id)? };

        let advertised = advertised.max(DEFAULT_PEER_VERSION);
        let recorded = member.understands.max(DEFAULT_PEER_VERSION);
        (advertised != recorded).then_some(advertised)
    }
}
