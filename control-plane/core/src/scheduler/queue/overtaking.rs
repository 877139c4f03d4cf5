//! Keeps plain requests from taking the room or the quota that queued work waits for.

use std::collections::BTreeSet;

use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::reason::Reason;
use towline_proto::v1;

use super::takes_at_start;
use crate::capacity::requirements::Requirements;
use crate::capacity::resources::Resources;
use crate::refusal::{Refusal, RefusalKind};
use crate::scheduler::Queries;
use crate::scheduler::placement::{View, try_node};
use crate::state::fleet::nodes::{reserved_of, take};
use crate::state::tenants::quotas::Usage;
use crate::state::workloads::sandboxes::shape_of;

impl Queries<'_> {
    /// Returns whether a sandbox would fit somewhere if no work were waiting.
    pub(in crate::scheduler) fn fits_only_in_reserved_room(&self, want: &Requirements) -> bool {
        let nodes: BTreeSet<NodeId> = self.soft.queue.rooms().map(|(node, _)| node).collect();
        let in_flight = self.unreserved_in_flight();
        let view = View { in_flight: &in_flight, ..self.view() };
        nodes.into_iter().any(|node| try_node(view, node, want).is_some())
    }

    /// Refuses to start a stopped sandbox in room that is reserved for waiting work. The state machine
    /// refuses it if there is no room at all.
    pub(crate) fn check_may_start_before_queue(
        &self,
        record: &v1::SandboxRecord,
    ) -> Result<(), Refusal> {
        let Some(sandbox) = &record.sandbox else { return Ok(()) };
        let id = SandboxId::try_from(&sandbox.id[..]).ok();
        if record.computing || id.is_some_and(|id| self.soft.queue.restarting.contains_key(&id)) {
            return Ok(());
        }

        let Some(takes) = takes_at_start(self.state, sandbox, Resources::default()) else {
            return Ok(());
        };
        if takes_at_start(self.state, sandbox, self.queue_room_on(&sandbox.node_id)).is_none() {
            return Err(reserved_for_queue());
        }
        self.check_leaves_awaited_quota(&sandbox.project, takes)
    }

    /// Like [`Self::check_may_start_before_queue`], for new forks of a sandbox.
    pub(crate) fn check_may_fork_before_queue(
        &self,
        source: &v1::Sandbox,
        count: usize,
    ) -> Result<(), Refusal> {
        let Some(node) = self.state.node_record(&source.node_id).and_then(|it| it.node.as_ref())
        else {
            return Ok(());
        };

        let each = std::iter::repeat_n(shape_of(source), count);
        let all = each.fold(Resources::default(), Resources::plus);
        let reserved = reserved_of(node).plus(self.queue_room_on(&source.node_id));
        let is_in_the_way = take(node, reserved_of(node), all, None).is_ok()
            && take(node, reserved, all, None).is_err();
        if is_in_the_way {
            return Err(reserved_for_queue());
        }
        self.check_leaves_awaited_quota(&source.project, all)
    }

    /// Refuses a request for the part of a quota that waiting work of its project needs. Such requests
    /// could otherwise keep the quota in use for ever.
    pub(in crate::scheduler) fn check_leaves_awaited_quota(
        &self,
        project: &str,
        takes: Resources,
    ) -> Result<(), Refusal> {
        let Some(awaited) = self.soft.queue.awaited_quota.get(project) else { return Ok(()) };
        let usage = Usage::new(0, takes);
        self.state.within_quota(project, usage)?;

        let mut amounts =
            self.state.computing_left(project, *awaited).into_iter().zip(usage.computing());
        if amounts.all(|(left, wanted)| left.is_none_or(|left| wanted <= left)) {
            return Ok(());
        }

        let message = format!(
            "the rest of the quota of project `{project}` is reserved for work that was queued \
             earlier: try again once that has started, or submit a job"
        );
        Err(Refusal::new(RefusalKind::Exhausted, message).with_reason(Reason::OverQuota))
    }

    fn queue_room_on(&self, node_id: &[u8]) -> Resources {
        let rooms = self.soft.queue.rooms().filter(|(node, _)| node.as_bytes()[..] == *node_id);
        rooms.fold(Resources::default(), |sum, (_, amount)| sum.plus(amount))
    }
}

/// Returns the refusal of a request that would take the room of waiting work.
pub(in crate::scheduler) fn reserved_for_queue() -> Refusal {
    Refusal::no_capacity(
        "the room that is free is reserved for work that was queued earlier: try again once that has \
         started, or wait in the queue too",
    )
}
