//! What the core does in the plain and the awkward cases, one sentence each.

use std::collections::BTreeSet;

use crate::common::{World, assignment, capacity, copy, id, leased};
use towline_node_core::{
    Assignment, Effect, Failure, Found, FoundVm, Gate, Input, NodeAgent, bounds,
};
use towline_proto::v1::{Desired, Forgotten, Phase, exit_status};

fn running() -> World {
    let mut world = World::new();
    world.connect();
    world.want(assignment(1, 1, 1, Desired::Running));
    world.bookmark();
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Running));
    world
}

#[test]
fn nothing_is_begun_before_the_record_is_on_disk() {
    let mut world = World::new();
    world.connect();
    world.want(assignment(1, 1, 1, Desired::Running));
    assert!(matches!(world.waiting[..], [Effect::Persist { .. }]), "{:?}", world.waiting);
    assert_eq!(world.core.observed(id(1)), None);
    world.answer(0, false);
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Failed));
    assert!(world.reason(1).contains("no space"), "{}", world.reason(1));
}

#[test]
fn streams_are_let_in_only_between_the_probe_and_the_stop() {
    let mut world = running();
    assert_eq!(world.gates[&id(1)], Gate::Open { epoch: 1 });
    world.want(assignment(1, 1, 2, Desired::Stopped));
    assert!(matches!(world.gates[&id(1)], Gate::Closing { .. }));
    world.settle();
    assert!(matches!(world.gates[&id(1)], Gate::Shut { .. }));
    assert_eq!(world.phase(1), Some(Phase::Stopped));
    assert!(world.disk.contains_key(&id(1)));
    world.want(assignment(1, 1, 3, Desired::Running));
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Running));
    assert_eq!(world.committed[&id(1)].generation, 3);
}

#[test]
fn a_deleted_sandbox_is_gone_and_forgotten_once_that_is_committed() {
    let mut world = running();
    world.want(assignment(1, 1, 2, Desired::Deleted));
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Gone));
    assert_eq!(world.core.sandboxes().count(), 0);
    // A member that is behind cannot bring it back.
    world.want(assignment(1, 1, 1, Desired::Running));
    assert!(world.waiting.is_empty(), "{:?}", world.waiting);
}

#[test]
fn a_sandbox_that_never_was_here_is_reported_gone_when_it_should_go() {
    let mut world = World::new();
    world.connect();
    world.want(assignment(1, 1, 2, Desired::Deleted));
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Gone));
}

#[test]
fn older_records_and_older_sessions_change_nothing() {
    let mut world = running();
    let old = world.session;
    let before = world.core.observed(id(1));
    world.want(assignment(1, 0, 9, Desired::Deleted));
    world.want(assignment(1, 1, 0, Desired::Deleted));
    world.want(assignment(1, 1, 1, Desired::Running));
    assert_eq!(world.core.observed(id(1)), before);
    world.cut();
    world.connect();
    let late = Box::new(assignment(1, 1, 2, Desired::Deleted));
    world.input(Input::Desired { session: old, assignment: late });
    world.input(Input::Bookmark { session: old, revision: 7 });
    assert_eq!(world.core.observed(id(1)), before);
}

#[test]
fn what_the_full_set_does_not_name_is_destroyed_and_not_reported() {
    let mut world = running();
    world.want(assignment(2, 1, 1, Desired::Running));
    world.settle();
    world.cut();
    world.connect();
    world.want(assignment(2, 1, 1, Desired::Running));
    world.settle();
    assert_eq!(world.core.sandboxes().count(), 2);
    world.bookmark();
    world.settle();
    assert_eq!(world.core.sandboxes().collect::<Vec<_>>(), [id(2)]);
    assert_eq!(world.phase(1), Some(Phase::Running), "its record is not ours to change");
    assert!(!world.disk.contains_key(&id(1)));
}

#[test]
fn what_a_recovered_control_plane_has_forgotten_goes_on_and_is_told_to_it() {
    let mut world = running();
    world.want(assignment(2, 1, 1, Desired::Deleted));
    let made = id(1).unix_ms();
    let time = |from_ms, until_ms| vec![Forgotten { from_ms, until_ms }];
    world.cut();
    world.connect_to(time(made, id(2).unix_ms()));
    world.bookmark();
    world.settle();
    let [offered] = &world.offered[..] else { panic!("{:?}", world.offered) };
    let desired = offered.desired.clone().unwrap();
    assert_eq!((&desired.project[..], &desired.owner[..], desired.ran), ("default", "ada", true));
    assert_eq!(offered.observed.as_ref().unwrap().phase(), Phase::Running);
    assert_eq!(world.core.sandboxes().collect::<Vec<_>>(), [id(1)], "what was to go has gone");
    // It is taken in by a newer record, and nothing happens to its VM.
    let run = world.core.run(id(1));
    world.want(assignment(1, 1, 2, Desired::Running));
    world.settle();
    assert_eq!((world.phase(1), world.core.run(id(1))), (Some(Phase::Running), run));
    // What was made at another time is not wanted any more, as ever.
    world.cut();
    world.connect_to(time(made + 1, u64::MAX));
    world.bookmark();
    world.settle();
    assert_eq!(world.core.sandboxes().count(), 0);
}

#[test]
fn what_was_not_acknowledged_is_told_again_after_a_cut() {
    let mut world = World::new();
    world.connect();
    world.want(assignment(1, 1, 1, Desired::Running));
    world.answer(0, true);
    let report = world.find(|effect| matches!(effect, Effect::Report { .. }));
    world.answer(report, false);
    world.settle();
    assert_eq!(world.phase(1), None);
    world.connect();
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Running));
}

#[test]
fn one_report_is_under_way_and_the_rest_coalesce() {
    let mut world = World::new();
    world.connect();
    world.want(assignment(1, 1, 1, Desired::Running));
    while world.waiting.iter().any(|effect| !matches!(effect, Effect::Report { .. })) {
        let next = world.find(|effect| !matches!(effect, Effect::Report { .. }));
        world.answer(next, true);
    }
    assert_eq!(world.waiting.len(), 1, "{:?}", world.waiting);
    world.settle();
    assert_eq!(world.reports, 2, "preparing, then running with all between left out");
}

#[test]
fn a_vm_that_ends_by_itself_is_stopped_and_only_a_newer_record_starts_it() {
    let mut world = running();
    let run = world.core.run(id(1)).unwrap();
    world.alive.clear();
    let reason = "QEMU was killed by signal 9".to_owned();
    world.input(Input::VmExited { sandbox: id(1), run, reason });
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Stopped));
    assert!(world.reason(1).contains("signal 9"));
    world.want(assignment(1, 1, 1, Desired::Running));
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Stopped));
    world.want(assignment(1, 1, 2, Desired::Running));
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Running));
}

#[test]
fn passing_failures_are_tried_again_a_bounded_number_of_times() {
    let mut world = World::new();
    world.connect();
    world.want(assignment(1, 1, 1, Desired::Running));
    let mut prepared = 0;
    for _ in 0..40 {
        match world.waiting.iter().position(|effect| matches!(effect, Effect::Prepare { .. })) {
            Some(index) => {
                prepared += 1;
                world.answer(index, false);
            }
            None if !world.waiting.is_empty() => world.answer(0, true),
            None => {
                let Some(deadline) = world.core.next_deadline() else { break };
                world.now = deadline;
                world.input(Input::Tick);
            }
        }
    }
    assert_eq!(prepared, 3);
    assert_eq!(world.phase(1), Some(Phase::Failed));
    assert_eq!(world.reason(1), "broken");
}

#[test]
fn a_lasting_failure_is_not_tried_again() {
    let mut world = World::new();
    world.connect();
    world.want(assignment(1, 1, 1, Desired::Running));
    world.answer(0, true);
    let run = world.core.run(id(1)).unwrap();
    let failure = Failure { reason: "unknown image `nope`".into(), transient: false };
    world.waiting.retain(|effect| !matches!(effect, Effect::Prepare { .. }));
    world.input(Input::PrepareFailed { sandbox: id(1), run, failure });
    world.settle();
    assert_eq!((world.phase(1), world.reason(1)), (Some(Phase::Failed), "unknown image `nope`"));
}

#[test]
fn a_boot_without_an_end_is_killed_at_its_deadline() {
    let mut world = World::new();
    world.connect();
    world.want(assignment(1, 1, 1, Desired::Running));
    for try_ in 0..2 {
        while !world.waiting.iter().any(|effect| matches!(effect, Effect::StartVm { .. })) {
            if world.waiting.is_empty() {
                world.now = world.core.next_deadline().unwrap();
                world.input(Input::Tick);
            }
            world.answer(0, true);
        }
        world.now = world.core.next_deadline().unwrap();
        world.input(Input::Tick);
        let kill = world.find(|effect| matches!(effect, Effect::KillVm { .. }));
        world.answer(kill, true);
        assert!(try_ == 1 || world.core.next_deadline().is_some());
    }
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Failed));
    assert!(world.reason(1).contains("booting the VM took longer"), "{}", world.reason(1));
}

#[test]
fn a_guest_that_does_not_stop_is_killed() {
    let mut world = running();
    world.want(assignment(1, 1, 2, Desired::Stopped));
    world.waiting.retain(|effect| !matches!(effect, Effect::StopVm { .. }));
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Stopping));
    world.settle_with_time();
    assert_eq!(world.phase(1), Some(Phase::Stopped));
}

#[test]
fn a_restart_takes_up_what_lives_and_tells_what_ended() {
    let mut world = running();
    world.want(assignment(2, 1, 1, Desired::Running));
    world.settle();
    world.alive.remove(&id(2));
    world.restart();
    assert_eq!(world.core.observed(id(1)), None, "nothing is said before it is known");
    world.settle();
    assert_eq!(world.gates[&id(1)], Gate::Open { epoch: 1 });
    world.connect();
    world.want(assignment(1, 1, 1, Desired::Running));
    world.want(assignment(2, 1, 1, Desired::Running));
    world.bookmark();
    world.settle();
    assert_eq!((world.phase(1), world.phase(2)), (Some(Phase::Running), Some(Phase::Stopped)));
    assert!(world.alive.contains(&id(1)));
}

#[test]
fn a_stop_that_came_while_adopting_is_done_after_it() {
    let mut world = running();
    world.restart();
    world.connect();
    world.want(assignment(1, 1, 2, Desired::Stopped));
    world.bookmark();
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Stopped));
}

#[test]
fn a_higher_epoch_ends_the_streams_and_starts_anew_on_the_same_disk() {
    let mut world = running();
    world.want(assignment(1, 2, 2, Desired::Running));
    assert!(matches!(world.gates[&id(1)], Gate::Shut { .. }));
    world.settle();
    assert_eq!(world.gates[&id(1)], Gate::Open { epoch: 2 });
    assert_eq!(world.committed[&id(1)].epoch, 2);
}

#[test]
fn more_than_the_node_has_is_refused_with_the_numbers() {
    let mut world = World::new();
    world.connect();
    for n in 1..=5 {
        world.want(assignment(n, 1, 1, Desired::Running));
    }
    world.settle();
    assert_eq!(world.phase(4), Some(Phase::Running));
    assert_eq!(world.phase(5), Some(Phase::Failed));
    assert!(world.reason(5).contains("0 CPUs left of 8"), "{}", world.reason(5));
    assert_eq!(world.core.promised().memory_mib, 8192);
    world.want(assignment(1, 1, 2, Desired::Stopped));
    world.settle();
    world.want(assignment(5, 1, 2, Desired::Running));
    world.settle();
    assert_eq!(world.phase(5), Some(Phase::Running));
}

#[test]
fn a_removal_that_fails_is_tried_until_it_is_done() {
    let mut world = running();
    world.want(assignment(1, 1, 2, Desired::Deleted));
    for _ in 0..5 {
        let destroy = world.find(|effect| matches!(effect, Effect::Destroy { .. }));
        world.answer(destroy, false);
        world.now = world.core.next_deadline().unwrap();
        world.input(Input::Tick);
    }
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Gone));
}

#[test]
fn a_notice_is_told_while_it_runs_and_changes_nothing_else() {
    let mut world = running();
    let run = world.core.run(id(1)).unwrap();
    let before = world.committed[&id(1)].clone();
    let notice = |run, text: &str| Input::GuestNotice { sandbox: id(1), run, text: text.into() };
    world.input(notice(run, "/lib/a changed"));
    world.input(notice(run, "/lib/b changed"));
    world.input(notice(run, "/lib/c changed"));
    world.settle();
    let told = world.committed[&id(1)].clone();
    assert_eq!(told.reason, "/lib/c changed", "the newest");
    assert_eq!(towline_proto::v1::Observed { reason: String::new(), ..told }, before);
    // Said of what was stopped since, and of an older run: history.
    world.want(assignment(1, 1, 2, Desired::Stopped));
    world.settle();
    world.input(notice(run, "/lib/d changed"));
    world.settle();
    assert_eq!((world.phase(1), world.reason(1)), (Some(Phase::Stopped), "stopped"));
    world.want(assignment(1, 1, 3, Desired::Running));
    world.settle();
    world.input(notice(run, "/lib/d changed"));
    world.settle();
    assert_eq!((world.phase(1), world.reason(1)), (Some(Phase::Running), ""));
}

#[test]
fn a_notice_that_comes_before_it_runs_is_not_lost() {
    let mut world = running();
    world.restart();
    world.connect();
    let run = world.core.run(id(1)).unwrap();
    world.input(Input::GuestNotice { sandbox: id(1), run, text: "/lib/a changed".into() });
    world.want(assignment(1, 1, 1, Desired::Running));
    world.settle();
    assert_eq!((world.phase(1), world.reason(1)), (Some(Phase::Running), "/lib/a changed"));
}

#[test]
fn the_end_of_the_main_command_is_kept_over_a_restart() {
    let mut world = running();
    let run = world.core.run(id(1)).unwrap();
    let status = towline_proto::v1::ExitStatus {
        how: Some(exit_status::How::Code(7)),
        ..Default::default()
    };
    world.input(Input::MainExited { sandbox: id(1), run, status: status.clone() });
    world.settle();
    world.restart();
    world.committed.clear();
    world.connect();
    world.want(assignment(1, 1, 1, Desired::Running));
    world.settle();
    assert_eq!(world.committed[&id(1)].main_exit, Some(status));
}

/// Takes the first waiting effect that this likes, and answers it well.
fn answer(world: &mut World, likes: impl Fn(&Effect) -> bool) {
    let index = world.find(likes);
    world.answer(index, true);
}

#[test]
fn a_pause_keeps_streams_lets_no_new_ones_in_and_a_resume_goes_on() {
    let mut world = running();
    let run = world.core.run(id(1));
    world.want(assignment(1, 1, 2, Desired::Paused));
    assert!(matches!(&world.gates[&id(1)], Gate::Closing { reason } if reason.contains("paused")));
    // Nothing is said before it is so.
    assert_eq!(world.core.observed(id(1)), None);
    world.settle();
    assert_eq!((world.phase(1), world.halted.contains(&id(1))), (Some(Phase::Paused), true));
    world.want(assignment(1, 1, 3, Desired::Running));
    assert!(matches!(world.gates[&id(1)], Gate::Closing { .. }), "not while it is halted");
    world.settle();
    assert_eq!((world.phase(1), world.halted.contains(&id(1))), (Some(Phase::Running), false));
    assert_eq!(world.gates[&id(1)], Gate::Open { epoch: 1 });
    assert_eq!(world.core.run(id(1)), run, "it is still the first start");
}

#[test]
fn what_is_wanted_while_it_is_being_paused_is_done_after_it() {
    for (desired, phase) in [(Desired::Running, Phase::Running), (Desired::Stopped, Phase::Stopped)]
    {
        let mut world = running();
        world.want(assignment(1, 1, 2, Desired::Paused));
        world.want(assignment(1, 1, 3, desired));
        world.settle();
        assert_eq!(world.phase(1), Some(phase));
        assert!(world.halted.is_empty());
    }
    // A pause that comes before it is up.
    let mut world = World::new();
    world.connect();
    world.want(assignment(1, 1, 1, Desired::Running));
    world.want(assignment(1, 1, 2, Desired::Paused));
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Paused));
}

#[test]
fn a_paused_sandbox_is_stopped_by_letting_it_end_in_order() {
    let mut world = running();
    world.want(assignment(1, 1, 2, Desired::Paused));
    world.settle();
    world.want(assignment(1, 1, 3, Desired::Stopped));
    answer(&mut world, |effect| matches!(effect, Effect::ResumeVm { .. }));
    world.find(|effect| matches!(effect, Effect::StopVm { .. }));
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Stopped));
}

#[test]
fn a_pause_that_fails_or_takes_too_long_leaves_it_running_and_says_why() {
    let mut world = running();
    world.want(assignment(1, 1, 2, Desired::Paused));
    let pause = world.find(|effect| matches!(effect, Effect::PauseVm { .. }));
    world.answer(pause, false);
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Running));
    assert!(world.reason(1).contains("could not be paused: busy"), "{}", world.reason(1));
    assert_eq!(world.gates[&id(1)], Gate::Open { epoch: 1 });

    world.want(assignment(1, 1, 3, Desired::Running));
    world.want(assignment(1, 1, 4, Desired::Paused));
    world.waiting.retain(|effect| !matches!(effect, Effect::PauseVm { .. }));
    world.settle_with_time();
    assert_eq!(world.phase(1), Some(Phase::Running));
    assert!(world.reason(1).contains("took longer than 60 s"), "{}", world.reason(1));
}

#[test]
fn a_paused_sandbox_is_found_paused_after_a_restart_and_its_end_is_seen() {
    let mut world = running();
    world.want(assignment(1, 1, 2, Desired::Paused));
    world.settle();
    world.restart();
    world.connect();
    world.settle();
    assert_eq!((world.phase(1), world.halted.contains(&id(1))), (Some(Phase::Paused), true));
    let run = world.core.run(id(1)).unwrap();
    world.alive.clear();
    world.input(Input::VmExited { sandbox: id(1), run, reason: "killed".into() });
    world.settle();
    assert_eq!((world.phase(1), world.reason(1)), (Some(Phase::Stopped), "killed"));
}

#[test]
fn what_was_saved_for_copies_is_kept_until_the_last_one_is_up() {
    let mut world = World::new();
    world.connect();
    world.bookmark();
    assert_eq!(world.forks, Some(BTreeSet::new()), "what an earlier one left goes");
    world.want(copy(1, 1, 1, Desired::Running));
    world.want(Assignment {
        fork: copy(1, 1, 1, Desired::Running).fork,
        ..assignment(2, 1, 1, Desired::Running)
    });
    let fork = copy(1, 1, 1, Desired::Running).fork.unwrap().id;
    assert_eq!(world.forks, Some(BTreeSet::from([fork])));
    // The second one does not come up at first.
    while let Some(index) = world.waiting.iter().position(|effect| {
        !matches!(effect, Effect::StartVm { assignment, .. } if assignment.sandbox == id(2))
    }) {
        world.answer(index, true);
    }
    assert_eq!((world.phase(1), world.forks.clone()), (Some(Phase::Running), Some([fork].into())));
    world.answer(0, false);
    assert_eq!(world.forks, Some([fork].into()), "it is tried again");
    world.settle_with_time();
    assert_eq!((world.phase(2), world.forks.clone()), (Some(Phase::Running), Some([].into())));
    // A later start is a usual one.
    world.want(assignment(1, 1, 2, Desired::Stopped));
    world.settle();
    world.want(copy(1, 1, 3, Desired::Running));
    let Effect::Persist { record, .. } =
        &world.waiting[world.find(|effect| matches!(effect, Effect::Persist { .. }))]
    else {
        unreachable!()
    };
    assert_eq!(record.assignment.copies(), None);
}

#[test]
fn a_copy_that_may_not_know_that_it_is_one_is_ended_and_made_again() {
    let mut world = World::new();
    world.connect();
    world.want(copy(1, 1, 1, Desired::Running));
    answer(&mut world, |effect| matches!(effect, Effect::Persist { .. }));
    answer(&mut world, |effect| matches!(effect, Effect::Prepare { .. }));
    // Its VM lives, and the node agent dies before it has heard so.
    world.alive.insert(id(1));
    world.restart();
    world.find(|effect| matches!(effect, Effect::KillVm { .. }));
    assert!(!world.gates.contains_key(&id(1)), "nobody is let in");
    world.connect();
    world.settle_with_time();
    assert_eq!(world.phase(1), Some(Phase::Running));
    let again = world.core.run(id(1)).unwrap();
    assert!(again > 1);
}

#[test]
fn a_copy_that_failed_for_good_is_not_made_of_another_moment() {
    let mut world = World::new();
    world.connect();
    world.bookmark();
    world.want(copy(1, 1, 1, Desired::Running));
    answer(&mut world, |effect| matches!(effect, Effect::Persist { .. }));
    let Effect::Prepare { run, .. } =
        world.waiting.remove(world.find(|effect| matches!(effect, Effect::Prepare { .. })))
    else {
        unreachable!()
    };
    let failure = Failure { reason: "its source is gone".into(), transient: false };
    world.input(Input::PrepareFailed { sandbox: id(1), run, failure });
    world.settle();
    assert_eq!((world.phase(1), world.forks.clone()), (Some(Phase::Failed), Some([].into())));
    world.want(copy(1, 1, 2, Desired::Running));
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Failed));
    assert!(world.reason(1).contains("fork again"), "{}", world.reason(1));
}

/// A sandbox that waits for its node, and one that does not.
fn with_and_without_lease() -> World {
    let mut world = World::new();
    world.connect();
    world.beat();
    world.want(assignment(1, 1, 1, Desired::Running));
    world.want(leased(2, 1, 1, Desired::Running));
    world.bookmark();
    world.settle();
    assert_eq!((world.phase(1), world.phase(2)), (Some(Phase::Running), Some(Phase::Running)));
    world
}

#[test]
fn without_a_lease_only_what_may_be_placed_elsewhere_is_halted_and_it_goes_on_with_one() {
    let mut world = with_and_without_lease();
    let fence = world.core.next_deadline().expect("the end of the lease is near some time");
    assert!(fence < world.lease);
    world.cut();
    world.now = fence;
    world.input(Input::Tick);
    assert!(matches!(world.gates[&id(2)], Gate::Closing { .. }));
    world.settle();
    assert_eq!(world.halted, BTreeSet::from([id(2)]));
    assert_eq!(world.gates[&id(1)], Gate::Open { epoch: 1 });
    assert!(world.core.next_deadline() > Some(world.lease), "nothing is left to be halted");

    world.now += std::time::Duration::from_secs(60);
    world.connect();
    world.want(assignment(1, 1, 1, Desired::Running));
    world.want(leased(2, 1, 1, Desired::Running));
    world.bookmark();
    world.settle();
    assert_eq!(world.phase(2), Some(Phase::Paused), "it is told as it is");
    assert!(world.reason(2).contains("lost touch"), "{}", world.reason(2));
    world.beat();
    world.settle();
    assert!(world.halted.is_empty());
    assert_eq!((world.phase(2), world.reason(2)), (Some(Phase::Running), ""));
    assert_eq!(world.gates[&id(2)], Gate::Open { epoch: 1 });
}

#[test]
fn a_restarted_node_agent_has_no_lease_yet() {
    let mut world = with_and_without_lease();
    world.restart();
    world.settle();
    assert_eq!(world.halted, BTreeSet::from([id(2)]));
    world.connect();
    world.want(assignment(1, 1, 1, Desired::Running));
    world.want(leased(2, 1, 1, Desired::Running));
    world.bookmark();
    world.beat();
    world.settle();
    assert!(world.halted.is_empty());
    assert_eq!(world.gates[&id(2)], Gate::Open { epoch: 1 });
}

#[test]
fn what_was_placed_elsewhere_meanwhile_ends_without_going_on() {
    let mut world = with_and_without_lease();
    world.now = world.lease;
    world.input(Input::Tick);
    world.settle();
    world.cut();
    world.connect();
    world.want(assignment(1, 1, 1, Desired::Running));
    world.bookmark();
    world.beat();
    assert!(!world.waiting.iter().any(|effect| matches!(effect, Effect::ResumeVm { .. })));
    world.settle();
    assert_eq!(world.alive, BTreeSet::from([id(1)]));
}

#[test]
fn what_may_be_elsewhere_stands_still_until_a_forgetful_control_plane_says_more() {
    let mut world = with_and_without_lease();
    world.cut();
    world.connect_to(vec![Forgotten { from_ms: 0, until_ms: u64::MAX }]);
    world.bookmark();
    world.settle();
    world.beat();
    world.settle();
    assert_eq!(world.halted, BTreeSet::from([id(2)]));
    assert_eq!(world.offered.len(), 2);
    world.want(assignment(1, 1, 2, Desired::Running));
    world.want(leased(2, 1, 2, Desired::Running));
    world.now += std::time::Duration::from_secs(1);
    world.beat();
    world.settle();
    assert!(world.halted.is_empty());
    assert_eq!((world.phase(1), world.phase(2)), (Some(Phase::Running), Some(Phase::Running)));
}

#[test]
fn one_that_cannot_be_halted_without_a_lease_ends() {
    let mut world = with_and_without_lease();
    world.now = world.lease;
    world.input(Input::Tick);
    let pause = world.find(|effect| matches!(effect, Effect::PauseVm { .. }));
    world.answer(pause, false);
    assert!(world.alive.contains(&id(2)));
    world.settle_with_time();
    assert_eq!(world.phase(2), Some(Phase::Stopped));
    assert!(world.reason(2).contains("had no lease"), "{}", world.reason(2));
}

#[test]
fn what_was_to_be_stopped_is_stopped_though_its_vm_ended_before_it_was_up() {
    let mut world = running();
    let mut record = world.disk[&id(1)].clone();
    record.came_up = false;
    record.assignment = assignment(1, 1, 2, Desired::Stopped);
    let vm = FoundVm::Ended { reason: "host restarted".into() };
    let found = Found::Known { record: Box::new(record), vm };
    world.core = NodeAgent::new(capacity());
    let effects = world.core.step(world.now, Input::Recovered(vec![found]));
    let Some(Effect::Persist { version, .. }) = effects.first() else { panic!("{effects:?}") };
    world.core.step(world.now, Input::Persisted { sandbox: id(1), version: *version });
    let observed = world.core.observed(id(1)).unwrap();
    assert_eq!((observed.phase(), observed.reason.as_str()), (Phase::Stopped, "host restarted"));
}

#[test]
fn one_that_comes_back_while_what_it_had_is_removed_begins_anew() {
    let mut world = running();
    // It left for another node.
    world.want(assignment(1, 1, 2, Desired::Deleted));
    // And that was lost.
    world.want(assignment(1, 3, 5, Desired::Running));
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Running), "{}", world.reason(1));
    assert_eq!(world.committed[&id(1)].epoch, 3);
}

/// The next ping is due, or so many are.
fn pings_are_due(world: &mut World, count: u32) {
    for _ in 0..count {
        world.now += bounds::PING_EVERY;
        world.input(Input::Tick);
    }
}

fn is_ping(effect: &Effect) -> bool {
    matches!(effect, Effect::Probe { .. })
}

#[test]
fn a_guest_that_answers_no_ping_is_not_called_running_until_it_does() {
    let mut world = running();
    pings_are_due(&mut world, bounds::PINGS_MISSED_MAX);
    let Effect::Probe { sandbox, run } = world.waiting.remove(world.find(is_ping)) else {
        unreachable!()
    };
    assert_eq!(world.core.observed(id(1)).unwrap().phase(), Phase::Running, "it may be busy");
    pings_are_due(&mut world, 1);
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Unknown));
    assert!(world.reason(1).contains("does not answer"), "{}", world.reason(1));
    assert_eq!(world.core.figures().unanswered, 1);
    // However long that lasts, nothing is done to it.
    pings_are_due(&mut world, 1000);
    assert!(world.waiting.is_empty(), "{:?}", world.waiting);
    // That ping has come to nothing, and so another one is sent.
    world.input(Input::ProbeFailed { sandbox, run, reason: "no answer in time".into() });
    pings_are_due(&mut world, 1);
    assert_eq!(world.phase(1), Some(Phase::Unknown));
    world.settle();
    assert_eq!((world.phase(1), world.reason(1)), (Some(Phase::Running), ""));
    assert_eq!(world.core.run(id(1)), Some(run), "it is the same one");
}

#[test]
fn a_guest_is_not_silent_because_a_ping_was_lost_or_nobody_listened() {
    let mut world = running();
    let reports = world.reports;
    // Its link was cut with a ping on it.
    pings_are_due(&mut world, 1);
    world.answer(world.find(is_ping), false);
    pings_are_due(&mut world, 1);
    world.settle();
    // The laptop slept with one under way.
    pings_are_due(&mut world, 1);
    world.now += std::time::Duration::from_secs(24 * 3600);
    world.input(Input::Tick);
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Running));
    assert_eq!(world.reports, reports, "nothing was said of it");
}

#[test]
fn a_paused_guest_is_not_pinged_and_a_silent_one_is_at_once_when_it_goes_on() {
    let mut world = running();
    // It was halted with a ping on its way.
    pings_are_due(&mut world, bounds::PINGS_MISSED_MAX);
    world.waiting.retain(|effect| !is_ping(effect));
    world.want(assignment(1, 1, 2, Desired::Paused));
    world.settle();
    pings_are_due(&mut world, 10);
    assert!(world.waiting.is_empty(), "{:?}", world.waiting);
    world.want(assignment(1, 1, 3, Desired::Running));
    world.settle();
    pings_are_due(&mut world, 1);
    world.find(is_ping);
    assert_eq!(world.core.observed(id(1)).unwrap().phase(), Phase::Running);
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Running));

    pings_are_due(&mut world, bounds::PINGS_MISSED_MAX + 1);
    world.waiting.retain(|effect| !is_ping(effect));
    world.want(assignment(1, 1, 4, Desired::Paused));
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Paused));
    world.want(assignment(1, 1, 5, Desired::Running));
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Unknown), "nobody has heard it yet");
    world.input(Input::Tick);
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Running));
}

#[test]
fn a_guest_that_a_restarted_node_agent_does_not_reach_is_not_called_running() {
    let mut world = running();
    world.restart();
    world.connect();
    world.want(assignment(1, 1, 1, Desired::Running));
    world.bookmark();
    let adopt = world.find(|effect| matches!(effect, Effect::AdoptVm { .. }));
    let adopt = world.waiting.remove(adopt);
    pings_are_due(&mut world, bounds::PINGS_MISSED_MAX + 1);
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Unknown));
    world.waiting.push(adopt);
    world.settle();
    assert_eq!(world.phase(1), Some(Phase::Running));
}

#[test]
fn an_operator_sees_what_the_node_has() {
    let mut world = running();
    world.want(assignment(2, 1, 1, Desired::Stopped));
    world.settle();
    let figures = world.core.figures();
    assert!(figures.has_session && figures.offered == capacity());
    assert_eq!((figures.promised.cpus, figures.promised.disk_mib), (2, 40_000));
    let phases = [(Phase::Running, 1), (Phase::Stopped, 1)];
    assert_eq!(figures.sandboxes, phases.into_iter().collect());
    assert_eq!(figures.unanswered, 0);
}

#[test]
fn an_oversized_reason_is_truncated_in_reports() {
    let mut world = running();
    let run = world.core.run(id(1)).unwrap();
    world.input(Input::VmExited { sandbox: id(1), run, reason: "é".repeat(1 << 20) });
    world.settle();
    assert_eq!(world.reason(1).chars().count(), 1024);
}

#[test]
fn adoption_waits_for_a_snapshot_however_long_it_takes() {
    let mut world = running();
    world.restart();
    let run = world.core.run(id(1)).unwrap();
    let is_killed =
        |world: &World| world.waiting.iter().any(|it| matches!(it, Effect::KillVm { .. }));
    for _ in 0..5 {
        world.input(Input::VmSaving { sandbox: id(1), run });
        world.now += bounds::ADOPT_MAX / 2;
        world.input(Input::Tick);
    }
    assert!(!is_killed(&world));
    world.now += bounds::ADOPT_MAX;
    world.input(Input::Tick);
    assert!(is_killed(&world), "the deadline applies again once the snapshot is written");
}
