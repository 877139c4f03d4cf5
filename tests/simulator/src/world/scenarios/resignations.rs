//! Scenarios in which a leader tries to transfer its leadership, and fails.
//!
//! Raft refuses all proposals during the attempt. The leader then continues in the same term, so
//! nothing makes it forget what it believes that it has proposed.

use towline_control_core::Input;
use towline_proto::v1::NodeState;

use super::{Outcome, Scenario, passes};
use crate::event::Event;
use crate::plan::{Action, NodeFault, Operate};
use crate::world::World;

/// The kind of the Raft message that tells a successor to start an election.
const TIMEOUT_NOW: u32 = 14;
/// Long enough for the leader to give up its last attempt.
const ATTEMPT_MS: u64 = 5000;

impl Scenario {
    /// Keeps the leader trying to resign, while no successor gets the order to take over.
    fn fail_resignations(&mut self, duration_ms: u64) -> Outcome {
        let member = self.world.leader_index().expect("there is a leader");
        let is_order = |event: &Event| matches!(event, Event::Raft(it) if it.kind == TIMEOUT_NOW);

        let last_attempt_ms = self.world.now + duration_ms;
        let mut asked_ms = None;
        while self.world.now < last_attempt_ms + ATTEMPT_MS {
            if self.world.now < last_attempt_ms && asked_ms != Some(self.world.now) {
                asked_ms = Some(self.world.now);
                let resign = Event::Failover { member, input: Input::Resign };
                self.world.queue.at(self.world.now, resign);
            }

            while self.world.queue.take(is_order).is_some() {}
            self.world.advance().map_err(|what| self.world.failure(&what))?;
        }

        assert_eq!(self.world.leader_index(), Some(member));
        Ok(())
    }
}

fn state_of(world: &World, node: usize) -> Option<NodeState> {
    let nodes = &world.ledger.state.nodes;
    let record = nodes.get(nodes.id_of(&world.nodes[node].name)?)?;
    Some(record.node.as_ref()?.state())
}

#[test]
fn a_node_that_fails_during_a_resignation_is_noticed() {
    passes(failure_during_resignation());
}

fn failure_during_resignation() -> Outcome {
    let mut scenario = Scenario::with_storage(|setup| setup.members = 3)?;
    scenario.fail_node(0, NodeFault::Partition, 60_000)?;
    scenario.fail_resignations(15_000)?;

    assert_eq!(state_of(&scenario.world, 0), Some(NodeState::Suspect));
    scenario.finish()
}

#[test]
fn a_recovery_ends_although_a_node_reports_during_a_resignation() {
    passes(report_during_resignation());
}

fn report_during_resignation() -> Outcome {
    let mut scenario = Scenario::with_storage(|_| {})?;
    scenario.act(Action::Operator(Operate::Backup))?;

    // The node returns when the recovered member has a successor.
    scenario.fail_node(0, NodeFault::Partition, 60_000)?;
    scenario.roll_back()?;
    scenario.wait(5000)?;
    scenario.add_member()?;
    scenario.wait_until("the node's report is on its way", |world| {
        let mut messages = world.sessions.values().flat_map(|session| &session.up);
        messages.any(|input| matches!(input, Input::OffersEnded(_)))
    })?;

    scenario.fail_resignations(500)?;
    scenario.finish()
}
