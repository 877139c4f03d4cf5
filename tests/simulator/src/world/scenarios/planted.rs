//! Scenarios for the planted bugs that too few seeds catch. Each also passes without its bug.

use towline_control_core::planted::Planted;
use towline_control_core::{Request, StorageRequest};
use towline_proto::v1::report_checkpoint_request::Outcome as Report;
use towline_proto::v1::{self, Desired};

use super::{Outcome, Scenario, passes};
use crate::bugs::Bug;
use crate::client::ClientOperation::{self, Create, SetDesired};
use crate::event::Event;
use crate::keeper::sandbox_numbered;
use crate::plan::{
    Action, MemberFault, NewSandbox, NodeFault, Operate, Setup, Use, WhichMember, WhichNode,
};

/// The seeds that a scenario may try. They choose the delays and the details of clients' requests.
const SEEDS: u64 = 12;
/// Enough requests to make a member take a snapshot and compact its log.
const REQUESTS_PER_SNAPSHOT: u64 = 150;

/// Checks that a scenario catches a bug for the given reason, and passes without it.
fn catches(bug: Bug, reason: &str, setup: Setup, scenario: fn(&mut Scenario) -> Outcome) {
    for seed in 1..=SEEDS {
        let Err(failure) = play(Setup { seed, bug, ..setup.clone() }, scenario) else { continue };
        assert!(failure.what.contains(reason), "{bug:?} was caught by accident:\n{failure}");
        return passes(play(Setup { seed, ..setup }, scenario));
    }
    panic!("{bug:?} was not caught");
}

fn play(setup: Setup, steps: fn(&mut Scenario) -> Outcome) -> Outcome {
    let mut scenario = Scenario::new(Setup { client_pause_ms: 20, ..setup })?;
    steps(&mut scenario)?;
    scenario.finish()
}

/// Returns a cluster on the clients' machine, whose two clients wait for orders.
fn local(members: usize) -> Setup {
    Setup { clients: 2, ..Setup::local(members) }
}

impl Scenario {
    /// Lets a client begin a number of operations of one kind.
    fn order(&mut self, client: usize, kind: ClientOperation, count: u64) {
        let state = &mut self.world.clients[client];
        state.mix = vec![kind];
        state.remaining = count;
        let event =
            Event::Attempt { client, operation: state.operation + 1, attempt: state.attempt };
        self.world.queue.at(self.world.now, event);
    }

    /// Lets a client complete a number of operations of one kind.
    fn request(&mut self, client: usize, kind: ClientOperation, count: u64) -> Outcome {
        self.order(client, kind, count);
        self.wait_until("the client is done", |world| world.clients[client].is_done())
    }

    fn fail_member(&mut self, member: usize, fault: MemberFault, duration_ms: u64) -> Outcome {
        self.act(Action::Member(WhichMember::Number(member), fault, duration_ms))
    }

    fn leader(&self) -> usize {
        self.world.leader_index().expect("there is a leader")
    }

    /// Waits for an event, and takes it out of the queue.
    fn intercept(&mut self, is_wanted: impl Fn(&Event) -> bool) -> Outcome<Event> {
        self.wait_until("the event is due", |world| world.queue.contains(&is_wanted))?;
        Ok(self.world.queue.take(is_wanted).expect("the event is in the queue"))
    }

    /// Stops a sandbox while a member is paused and cut off, and lets that member get a read of it
    /// as it continues.
    fn read_after_pause(&mut self, paused: usize) -> Outcome {
        self.request(0, Create, 1)?;
        self.wait(500)?;
        self.fail_member(paused, MemberFault::Isolate, 32_000)?;
        self.fail_member(paused, MemberFault::Pause, 30_000)?;
        self.request(0, SetDesired(Desired::Stopped), 1)?;
        self.wait(self.world.members[paused].paused_until - self.world.now - 500)?;

        self.order(0, ClientOperation::Read, 1);
        let mut read = self.intercept(|event| matches!(event, Event::Ask { .. }))?;
        if let Event::Ask { member, .. } = &mut read {
            *member = paused;
        }
        self.world.queue.at(self.world.now, read);
        Ok(())
    }

    /// Creates sandboxes, and returns a node on which one of them runs under a lease.
    ///
    /// Only nodes with odd numbers qualify. They keep a silent session open, and leave it to the
    /// control plane to end it.
    fn node_with_leased_sandbox(&mut self) -> Outcome<Option<usize>> {
        self.request(0, Create, 6)?;
        self.wait(1000)?;

        let mut odd_nodes = self.world.nodes.iter().enumerate().skip(1).step_by(2);
        let found = odd_nodes.find(|(_, node)| {
            let mut assignments = node.vms.keys().filter_map(|id| node.assignment(*id));
            assignments.any(|assignment| assignment.spec.needs_lease())
        });
        Ok(found.map(|(node, _)| node))
    }
}

#[test]
fn a_failed_sync_that_is_ignored_loses_a_write() {
    catches(Bug::FailureIgnored, "after a crash", local(1), |scenario| {
        scenario.fail_member(0, MemberFault::FailSync, 0)?;
        scenario.request(0, Create, 3)?;
        scenario.fail_member(0, MemberFault::Crash, 100)
    });
}

#[test]
fn a_snapshot_without_responses_lets_a_retry_apply_again() {
    catches(Bug::Core(Planted::SnapshotPartial), "created twice", local(1), |scenario| {
        // The response is lost, and the client retries only after the member has restarted.
        scenario.order(0, Create, 1);
        scenario.intercept(|event| matches!(event, Event::Reply { .. }))?;
        let retry =
            scenario.intercept(|event| matches!(event, Event::Attempt { client: 0, .. }))?;
        scenario.request(1, ClientOperation::Allow, REQUESTS_PER_SNAPSHOT)?;
        scenario.fail_member(0, MemberFault::Crash, 100)?;
        scenario.world.queue.at(scenario.world.now + 3000, retry);
        Ok(())
    });
}

#[test]
fn a_deposed_leader_that_reads_without_a_quorum_is_noticed() {
    catches(Bug::Core(Planted::ReadUnconfirmed), "was deposed", local(3), |scenario| {
        scenario.read_after_pause(scenario.leader())
    });
}

#[test]
fn a_follower_that_does_not_ask_its_leader_serves_a_stale_read() {
    let setup = Setup { reads_anywhere: true, ..local(3) };
    catches(Bug::Core(Planted::LeaderUnasked), "a stale read", setup, |scenario| {
        scenario.read_after_pause((scenario.leader() + 1) % 3)
    });
}

#[test]
fn a_deposed_leader_that_skips_its_confirmation_grants_a_lease() {
    catches(Bug::Core(Planted::LeaseUnconfirmed), "was deposed", local(3), |scenario| {
        let leader = scenario.leader();
        scenario.fail_member(leader, MemberFault::Isolate, 5000)?;
        scenario.fail_member(leader, MemberFault::FalseAlarm, 0)
    });
}

#[test]
fn a_resumed_watch_that_skips_a_change_stays_wrong() {
    catches(Bug::Core(Planted::WatchGap), "the watcher sees", local(1), |scenario| {
        scenario.request(0, Create, 1)?;
        scenario.wait(5000)?;

        // The watcher is disconnected, and misses one change.
        scenario.world.watcher.watch += 1;
        scenario.request(0, ClientOperation::Allow, 1)
    });
}

#[test]
fn a_member_that_forgets_its_group_goes_its_own_way() {
    catches(Bug::GroupForgotten, "do not agree", local(1), |scenario| {
        scenario.add_member()?;
        scenario.add_member()?;
        scenario.request(0, ClientOperation::Allow, REQUESTS_PER_SNAPSHOT)?;
        scenario.fail_member(0, MemberFault::Isolate, 20_000)?;
        scenario.fail_member(0, MemberFault::Crash, 100)?;
        scenario.request(0, Create, 10)
    });
}

#[test]
fn a_snapshot_from_before_a_join_keeps_the_new_member_out() {
    catches(
        Bug::Core(Planted::SnapshotKept),
        "membership has not converged",
        local(1),
        |scenario| {
            scenario.request(0, ClientOperation::Allow, REQUESTS_PER_SNAPSHOT)?;
            scenario.add_member()?;
            scenario.add_member()
        },
    );
}

#[test]
fn a_leader_that_keeps_its_role_with_a_stalled_disk_is_noticed() {
    catches(Bug::Core(Planted::SlowLeaderKept), "a stalled disk", local(3), |scenario| {
        scenario.fail_member(scenario.leader(), MemberFault::StallDisk, 30_000)?;
        scenario.request(0, Create, 1)
    });
}

#[test]
fn a_gang_that_meets_the_quota_halfway_is_created_in_part() {
    let setup = Setup { clients: 2, ..Setup::remote(1) };
    catches(Bug::Core(Planted::GangPartial), "requested [", setup, |scenario| {
        scenario.act(Action::Operator(Operate::SetQuota { memory_mib: 4096 }))?;
        scenario.wait(1000)?;
        scenario.order(1, ClientOperation::CreateGang, 4);
        scenario.request(0, ClientOperation::CreateGang, 4)
    });
}

#[test]
fn a_sandbox_that_is_placed_on_a_full_node_is_noticed() {
    catches(Bug::Core(Planted::PressureIgnored), "on a full node", Setup::remote(1), |scenario| {
        for node in 1..4 {
            scenario.fail_node(node, NodeFault::FillDisk, 10_000)?;
        }
        scenario.wait(2000)?;
        scenario.request(0, Create, 6)
    });
}

fn lose_leased_sandbox(scenario: &mut Scenario, fault: NodeFault) -> Outcome {
    match scenario.node_with_leased_sandbox()? {
        Some(node) => scenario.fail_node(node, fault, 20_000),
        None => Ok(()),
    }
}

#[test]
fn a_sandbox_that_is_replaced_within_its_lease_runs_twice() {
    catches(Bug::Core(Planted::LeaseIgnored), "runs on two nodes", Setup::remote(1), |scenario| {
        lose_leased_sandbox(scenario, NodeFault::Partition)
    });
}

#[test]
fn a_node_that_ignores_its_lease_runs_a_sandbox_twice() {
    catches(Bug::LeaseUnchecked, "runs on two nodes", Setup::remote(1), |scenario| {
        lose_leased_sandbox(scenario, NodeFault::Freeze)
    });
}

#[test]
fn a_returning_node_that_is_not_fenced_runs_a_sandbox_twice() {
    catches(
        Bug::Core(Planted::StaleNodeHeard),
        "runs on two nodes",
        Setup::remote(1),
        |scenario| lose_leased_sandbox(scenario, NodeFault::Partition),
    );
}

#[test]
fn a_drained_sandbox_that_starts_before_it_has_stopped_runs_twice() {
    catches(Bug::Core(Planted::MovedEarly), "runs on two nodes", Setup::remote(1), |scenario| {
        let Some(node) = scenario.node_with_leased_sandbox()? else { return Ok(()) };
        scenario.fail_node(node, NodeFault::Partition, 5000)?;
        let node = WhichNode::Number(node);
        scenario.act(Action::Operator(Operate::Drain { node, at_once: 1, stop_after_s: 0 }))
    });
}

#[test]
fn an_attempt_that_is_retried_on_suspicion_runs_twice() {
    catches(Bug::Core(Planted::RetryUnproven), "runs twice", Setup::remote(1), |scenario| {
        scenario.request(0, Create, 1)?;
        scenario.wait(1000)?;
        scenario.request(0, ClientOperation::RunSet, 1)?;
        scenario.wait(3000)?;

        match scenario.world.node_with_longest_job() {
            Some(node) => scenario.fail_node(node, NodeFault::Partition, 30_000),
            None => Ok(()),
        }
    });
}

#[test]
fn a_checkpoint_that_is_reported_after_a_restore_is_noticed() {
    let bug = Bug::Core(Planted::StaleCheckpointAccepted);
    catches(bug, "from the stale epoch", Setup::with_storage(1), |scenario| {
        scenario.create(0, NewSandbox::default())?;
        scenario.copied_checkpoint(0)?;

        scenario.act(Action::Sandbox(0, Use::Checkpoint))?;
        let report = scenario.intercept(|event| {
            let Event::Call { asked, .. } = event else { return false };
            let Request::Storage(StorageRequest::Report(report)) = &asked.1 else { return false };
            matches!(report.outcome, Some(Report::Taken(_)))
        })?;
        scenario.act(Action::Sandbox(0, Use::Restore { age: 1, discard: true }))?;
        scenario.wait_until_running(0, 2)?;
        scenario.world.queue.at(scenario.world.now, report);
        Ok(())
    });
}

#[test]
fn memory_that_is_kept_through_a_resize_is_resumed_with_another_size() {
    let setup = Setup { has_sleep: true, ..Setup::with_storage(1) };
    catches(Bug::Core(Planted::MemoryKept), "with another size", setup, |scenario| {
        scenario.create(0, NewSandbox::default())?;
        scenario.act(Action::Sandbox(0, Use::Sleep(v1::SleepOptions::default())))?;
        scenario.wait_until("the sandbox has stopped", |world| {
            sandbox_numbered(&world.ledger.state, 0).is_some_and(|(_, sandbox)| sandbox.has_ended())
        })?;

        scenario.act(Action::Sandbox(0, Use::Resize { memory_mib: 512 }))?;
        scenario.wait(1000)?;
        scenario.act(Action::Sandbox(0, Use::Wake))
    });
}

#[test]
fn a_node_that_is_removed_with_a_last_copy_is_noticed() {
    let bug = Bug::Core(Planted::LastCopyIgnored);
    catches(bug, "with the last copy", Setup::with_storage(1), |scenario| {
        scenario.fail_all_copies(true);
        scenario.create(0, NewSandbox::default())?;
        scenario.checkpoint(0)?;
        scenario.remove(0)?;
        scenario.act(Action::Node(WhichNode::LastHolder, NodeFault::Retire, 20_000))
    });
}
