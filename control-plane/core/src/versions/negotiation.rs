//! Members of different builds side by side: what one of them does not know is asked of none, so that they
//! are upgraded one after the other, and back, while nothing that is new was used.

use towline_proto::v1::{self, command::What};

use crate::control_plane::ControlPlane;
use crate::input::Effect;
use crate::raft::command::{DEFAULT_PEER_VERSION, LABELS, VERSION, internal};
use crate::raft::proposals::Waiter;
use crate::refusal::Refusal;

/// Ticks between two looks at what members say.
const LOOK_TICKS: u64 = 10;

impl ControlPlane {
    /// The newest version of commands that every member applies.
    pub(crate) fn floor(&self) -> u32 {
        let all =
            self.state.members.present().map(|member| member.understands.max(DEFAULT_PEER_VERSION));
        all.min().unwrap_or(VERSION).min(VERSION)
    }

    /// Why a command cannot be asked of the members yet.
    pub(crate) fn too_new(&self) -> Refusal {
        let oldest = self.state.members.present().min_by_key(|member| member.understands);
        let name = oldest.map_or("", |member| member.name.as_str());
        Refusal::precondition(format!(
            "member `{name}` of the control plane is of an older version, which does not know this: \
             upgrade it first"
        ))
    }

    /// Registers a node as one without labels while some member does not know them.
    pub(crate) fn without_labels(&mut self, node: v1::RegisterNode) -> v1::RegisterNode {
        if node.labels.is_empty() || self.floor() >= LABELS {
            self.unlabelled.remove(&node.name);
            return node;
        }
        self.unlabelled.insert(node.name.clone());
        v1::RegisterNode { labels: Vec::new(), ..node }
    }

    /// Has those nodes register again once all members know labels.
    pub(crate) fn label_again(&mut self, effects: &mut Vec<Effect>) {
        if self.unlabelled.is_empty() || self.floor() < LABELS {
            return;
        }
        // Each stays noted until it registers with its labels: a registration without may be on its way.
        for name in &self.unlabelled {
            if let Some(node) = self.state.nodes.id_of(name) {
                effects.extend(self.sessions.end_of(node, "the control plane knows labels now"));
            }
        }
    }

    /// Writes down what members say that they apply: their leader may change, and they may be away.
    pub(crate) fn note_versions(&mut self) {
        if !self.ticks.is_multiple_of(LOOK_TICKS) {
            return;
        }
        let own = self.config.member;
        for member in self.state.members.present() {
            let said =
                if member.id == own { Some(VERSION) } else { self.replica.version_of(member.id) };
            let Some(said) = said.map(|said| said.max(DEFAULT_PEER_VERSION)) else { continue };
            if said != member.understands.max(DEFAULT_PEER_VERSION) {
                let (name, understands) = (member.name.clone(), said);
                let set = v1::SetMemberCommand { name, understands, ..Default::default() };
                self.pending.push((Waiter::Nobody, internal(What::SetMember(set))));
            }
        }
    }
}
