//! Requests that machines make without an operator, and the readiness of this member.

use towline_proto::v1::{self, Command, DrainAction, Idempotency, MemberRole, command::What};

use crate::admission::check_timeout;
use crate::caller::{Caller, idempotency_for};
use crate::control_plane::ControlPlane;
use crate::input::RequestId;
use crate::proposals::Waiter;
use crate::raft::membership::role_in;
use crate::refusal::Refusal;
use crate::state::fleet::draining::drain_of;

/// Number of sandboxes that move at once off a node that is about to go away.
const SHUTDOWN_MOVES_MAX: u32 = 64;
/// Maximum number of committed entries that a ready member has yet to apply.
const UNAPPLIED_MAX: u64 = 1000;

impl ControlPlane {
    /// Returns the reason why this member cannot serve requests, or `None` if it can.
    pub fn unready(&self) -> Option<&'static str> {
        let leader = self.replica.progress().get(&self.replica.leader()).copied();
        if role_in(&self.replica.group(), self.config.member) == MemberRole::Removed {
            Some("not in the group")
        } else if !leader.is_some_and(|leader| leader.answers) {
            Some("no leader")
        } else if (self.replica.leads() && !self.ready)
            || self.replica.commit_index().saturating_sub(self.applied) > UNAPPLIED_MAX
        {
            Some("applying the log")
        } else {
            None
        }
    }

    /// Returns the number of voters in the applied configuration.
    pub fn voters(&self) -> usize {
        self.replica.group().voters.len()
    }

    /// Starts or cancels a drain of the calling node. It can cancel only its own.
    pub(super) fn drain_self(
        &mut self,
        id: RequestId,
        caller: &Caller,
        request: &v1::DrainSelfRequest,
    ) -> Result<(), Refusal> {
        let key = idempotency_for(caller, &request.idempotency_key, request)?;
        let name = caller.name.clone();
        let what = match request.action() {
            DrainAction::Unspecified => return Err(Refusal::invalid("no drain action specified")),
            DrainAction::Start => {
                check_timeout(request.stop_after_s)?;
                What::DrainNodes(v1::DrainNodesCommand {
                    names: vec![name],
                    pool: String::new(),
                    at_once: SHUTDOWN_MOVES_MAX,
                    stop_after_s: request.stop_after_s,
                    by_node: true,
                })
            }
            DrainAction::Cancel => {
                let node = self.state.nodes.id_of(&name).and_then(|id| self.state.nodes.get(id));
                if node.and_then(drain_of).is_some_and(|drain| drain.by_node) {
                    What::CordonNode(v1::CordonNodeCommand { name, cordoned: false })
                } else {
                    // There is nothing to cancel, so answer through a command that changes nothing.
                    What::AdvanceTime(true)
                }
            }
        };

        self.queue_proposal(id, Some(key), what);
        Ok(())
    }

    /// Queues the removal of the member called `name`, unless it responds, so that a machine that
    /// lost its disk can join under that name with a new Raft id. `key` is that of the join.
    pub(super) fn remove_predecessor(&mut self, name: &str, key: &Idempotency) {
        let progress = self.replica.progress();
        let has_predecessor = self.state.members.present().any(|member| {
            member.name == name
                && progress.get(&member.id).is_some_and(|progress| !progress.answers)
        });

        // After a repeated join, the member of that name is the caller itself.
        if !has_predecessor || self.state.dedup.stored_response(key).is_some() {
            return;
        }

        let name = name.to_owned();
        let wanted = MemberRole::Removed.into();
        // Real caller names contain no spaces, so this one cannot collide.
        let idempotency = Some(Idempotency { caller: format!("replace {name}"), ..key.clone() });
        let what = What::SetMember(v1::SetMemberCommand { name, wanted, ..Default::default() });
        self.pending.push((Waiter::Internal, Command { idempotency, what: Some(what) }));
    }
}
