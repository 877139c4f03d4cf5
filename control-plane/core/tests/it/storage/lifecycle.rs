//! The states of a sandbox that moves, and the named disks of one whose owner has left the project.

use towline_control_core::Input;
use towline_proto::lifecycle::{Lifecycle, PausedBy};
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, Cause, Desired, Phase};

use super::cluster::spec;
use super::{mounting, relocation};
use crate::common::{World, assert_remedy};

#[test]
fn a_running_sandbox_is_never_stopped_while_it_moves() {
    let mut world = World::with_storage();
    let sandbox = world.launch("ada", spec(Default::default())).unwrap();
    let request = relocation(&mut world, &sandbox);
    world.storage("ada", request).unwrap();
    let mut seen = Vec::new();
    for _ in 0..10 {
        for node in super::cluster::NODES {
            seen.push(world.current(&sandbox));
            world.work_on(&[node], 0);
        }
    }
    assert!(seen.iter().any(|record| record.phase() == Phase::Stopped));
    let mut states: Vec<_> = seen.iter().map(|record| record.lifecycle().name()).collect();
    states.dedup();
    assert_eq!(states, ["moving", "starting", "running"]);
}

#[test]
fn the_move_of_a_sandbox_that_a_rule_has_paused_is_refused_with_the_way_out() {
    let mut world = World::with_storage();
    let named = v1::SandboxSpec { name: "web".into(), ..spec(Default::default()) };
    let sandbox = world.launch("ada", named).unwrap();
    let observed = v1::Observed {
        phase: Phase::Paused.into(),
        cause: Cause::EventRule.into(),
        ..world.current(&sandbox).observed.unwrap()
    };
    let batch = v1::ObservedBatch { sequence: 1, observed: vec![observed] };
    world.input(Input::Observed(world.last_order(&sandbox).0, batch));
    assert_eq!(world.current(&sandbox).lifecycle(), Lifecycle::Paused(PausedBy::Rule));
    let request = relocation(&mut world, &sandbox);
    let refusal = world.storage("ada", request).unwrap_err();
    assert_remedy(&refusal, &Remedy::ResumeSandbox { sandbox: "web".into() });
}

#[test]
fn a_named_disk_is_saved_once_when_its_writers_owner_leaves_and_never_again() {
    let mut world = World::with_storage();
    world.create_disk("ada", "data", "").unwrap();
    let writer = world.launch("ada", spec(mounting("data", false))).unwrap();
    let disk = |world: &World| world.core.state().disks.named("web", "data").unwrap().clone();
    world.work(2000);
    assert_eq!(disk(&world).saved_ms, 0);

    world.add_user("ml", "ada").unwrap();
    world.work(2000);
    let saved = disk(&world);
    assert_ne!(saved.saved_ms, 0);
    assert!(saved.writer_id.is_empty());
    assert!(world.current(&writer).spec.unwrap().disk_mounts()[0].clone);

    world.set(&writer.id, Desired::Stopped).unwrap();
    world.work(2000);
    world.set(&writer.id, Desired::Deleted).unwrap();
    world.work(2000);
    assert_eq!(disk(&world), saved);
    let next = world.launch("bob", spec(mounting("data", false))).unwrap();
    assert_eq!(disk(&world).writer_id, next.id);
}
