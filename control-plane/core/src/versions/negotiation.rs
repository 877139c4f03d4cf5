//! Version negotiation for rolling upgrades. The leader proposes only commands that every member
//! supports, so members can be upgraded one at a time, and downgraded until a new feature is used.

use towline_proto::v1::{self, command::What};

use crate::control_plane::ControlPlane;
use crate::input::Effect;
use crate::raft::command::{DEFAULT_PEER_VERSION, LABELS, VERSION, internal};
use crate::raft::proposals::Waiter;
use crate::refusal::Refusal;

/// Ticks between checks of the versions that members advertise.
const SCAN_INTERVAL_TICKS: u64 = 10;

impl ControlPlane {
    /// Returns the newest command version that every member supports.
    pub(crate) fn cluster_version(&self) -> u32 {
        let all =
            self.state.members.present().map(|member| member.understands.max(DEFAULT_PEER_VERSION));
        all.min().unwrap_or(VERSION).min(VERSION)
    }

    /// Returns the refusal for a command that some member does not support.
    pub(crate) fn version_skew(&self) -> Refusal {
        let oldest = self.state.members.present().min_by_key(|member| member.understands);
        let name = oldest.map_or("", |member| member.name.as_str());
        Refusal::precondition(format!(
            "member `{name}` of the control plane is of an older version that does not support this \
             request: upgrade it first"
        ))
    }

    /// Strips the labels from a registration while some member does not support labels.
    pub(crate) fn without_labels(&mut self, node: v1::RegisterNode) -> v1::RegisterNode {
        if node.labels.is_empty() || self.cluster_version() >= LABELS {
            self.unlabelled.remove(&node.name);
            return node;
        }
        self.unlabelled.insert(node.name.clone());
        v1::RegisterNode { labels: Vec::new(), ..node }
    }

    /// Forces nodes whose labels were stripped to register again, once all members support labels.
    pub(crate) fn reregister_unlabelled(&mut self, effects: &mut Vec<Effect>) {
        if self.unlabelled.is_empty() || self.cluster_version() < LABELS {
            return;
        }
        // A node stays in the set until it registers with its labels, because a stripped
        // registration may still be in flight.
        for name in &self.unlabelled {
            if let Some(node) = self.state.nodes.id_of(name) {
                effects.extend(self.sessions.end_of(node, "the control plane now supports labels"));
            }
        }
    }

    /// Replicates the versions that members advertise, so that they are known after a leader change
    /// or while a member is down.
    pub(crate) fn record_peer_versions(&mut self) {
        if !self.ticks.is_multiple_of(SCAN_INTERVAL_TICKS) {
            return;
        }
        let own = self.config.member;
        for member in self.state.members.present() {
            let max_version =
                if member.id == own { Some(VERSION) } else { self.replica.version_of(member.id) };
            let Some(max_version) =
                max_version.map(|max_version| max_version.max(DEFAULT_PEER_VERSION))
            else {
                continue;
            };
            if max_version != member.understands.max(DEFAULT_PEER_VERSION) {
                let (name, understands) = (member.name.clone(), max_version);
                let set = v1::SetMemberCommand { name, understands, ..Default::default() };
                self.pending.push((Waiter::Internal, internal(What::SetMember(set))));
            }
        }
    }
}
