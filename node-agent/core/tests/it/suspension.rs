//! Shutdowns after which no VM is left, and the starts that follow them.

use towline_node_core::{Assignment, Effect, Input};
use towline_proto::v1::{Cause, Desired, ExitStatus, Job, Phase};

use crate::common::{World, assignment, cloned, id, leased};

fn list(world: &mut World, record: &Assignment) {
    world.connect();
    world.heartbeat();
    world.assign(record.clone());
    world.bookmark();
    world.settle();
}

fn running(record: &Assignment) -> World {
    let mut world = World::new();
    list(&mut world, record);
    world
}

fn replace_node_agent(world: &mut World) {
    world.input(Input::Shutdown);
    world.settle();
    assert!(world.core.has_shut_down() && world.alive.is_empty());
    world.restart();
    world.settle();
    assert!(world.alive.is_empty(), "the control plane may have moved the sandbox");
}

#[test]
fn every_kind_of_sandbox_continues_from_its_memory_each_time() {
    for kind in [assignment, cloned, leased] {
        for (desired, phase) in
            [(Desired::Running, Phase::Running), (Desired::Paused, Phase::Paused)]
        {
            let record = kind(1, 1, 1, desired);
            let mut world = running(&record);
            for _ in 0..2 {
                replace_node_agent(&mut world);
                let status = &world.committed[&id(1)];
                assert_eq!((status.phase(), status.cause()), (Phase::Unknown, Cause::Sleep));
                list(&mut world, &record);
                let status = &world.committed[&id(1)];
                assert_eq!((status.phase(), status.start.as_str()), (phase, "resumed"));
                assert!(world.disk[&id(1)].assignment.ran, "a first start would replace its disk");
            }
        }
    }
}

#[test]
fn a_sandbox_that_cannot_hibernate_is_stopped_cleanly_and_boots() {
    let record = assignment(1, 1, 1, Desired::Running);
    let mut world = running(&record);
    world.input(Input::Shutdown);
    world.answer(world.find(|effect| matches!(effect, Effect::HibernateVm { .. })), false);
    world.find(|effect| matches!(effect, Effect::StopVm { .. }));
    let run = world.core.run(id(1)).unwrap();
    world.input(Input::MainExited { sandbox: id(1), run, status: ExitStatus::default() });
    replace_node_agent(&mut world);
    assert_eq!(world.committed[&id(1)].main_exit, None, "an exit would remove a `--rm` sandbox");
    list(&mut world, &record);
    assert_eq!(world.phase(1), Some(Phase::Running));
    assert!(world.reason(1).contains("memory was not resumed"));
}

#[test]
fn a_job_is_watched_again_and_a_hold_stays() {
    let job = Some(Job { id: vec![1; 16], ..Job::default() });
    let record = Assignment { job, ..assignment(1, 1, 1, Desired::Running) };
    let mut world = running(&record);
    replace_node_agent(&mut world);
    list(&mut world, &record);
    assert!(matches!(world.commands[..], [_, Effect::RunJob { is_started: true, .. }]));

    let run = world.core.run(id(1)).unwrap();
    world.input(Input::PauseRequested { sandbox: id(1), run, reason: "a rule".into() });
    replace_node_agent(&mut world);
    list(&mut world, &record);
    assert_eq!((world.phase(1), world.reason(1)), (Some(Phase::Paused), "a rule"));
}

#[test]
fn a_stop_in_between_drops_the_memory() {
    let mut world = running(&assignment(1, 1, 1, Desired::Running));
    replace_node_agent(&mut world);
    list(&mut world, &assignment(1, 1, 2, Desired::Stopped));
    assert_eq!(world.phase(1), Some(Phase::Stopped));
    assert!(world.images.is_empty() && world.alive.is_empty());
}

#[test]
fn only_a_reschedulable_sandbox_makes_the_shutdown_wait_for_the_control_plane() {
    for record in [assignment, leased].map(|kind| kind(1, 1, 1, Desired::Running)) {
        let mut world = running(&record);
        world.disconnect();
        world.input(Input::Shutdown);
        world.settle();
        assert_ne!(world.core.has_shut_down(), record.spec.needs_lease());
        world.settle_with_time();
        assert!(world.core.has_shut_down());
    }
}
