//! Sleeping sandboxes with moves, restores, periodic checkpoints and lost nodes.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use towline_control_core::{Input, Request, StorageRequest};
use towline_proto::reason::Reason;
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, Desired, OnNodeLoss, Phase, TransitAction};

use super::cluster::{NODES, spec};
use super::{leave, listed, lose_node_of, metrics, protected, relocation, restoration};
use crate::common::{World, assert_remedy, phase};
use crate::resources::reason;
use crate::sleep::cluster::{KEEP, idle_spec};

/// Returns a cluster with a sandbox that runs and has an idle timeout.
fn running(spec: v1::SandboxSpec) -> (World, v1::Sandbox) {
    let mut world = World::with_storage();
    let spec = v1::SandboxSpec { name: "app".into(), sleep: idle_spec().sleep, ..spec };
    let sandbox = world.launch("ada", spec).unwrap();
    (world, sandbox)
}

#[track_caller]
fn assert_asleep_without_memory(world: &World, before: &v1::Sandbox) {
    let after = world.current(before);
    assert_eq!(
        (after.epoch, after.memory_id, phase(&after)),
        (before.epoch + 1, 0, Phase::Stopped)
    );
    assert_eq!((&after.sleep, after.expires_ms), (&before.sleep, before.expires_ms));
}

#[test]
fn a_sandbox_that_cannot_wake_on_its_full_node_can_move() {
    let shape = Some(v1::Shape { cpus: 1, memory_mib: 4096, disk_mib: 256, processes_max: 0 });
    let large = v1::SandboxSpec { shape, timeout_s: 600, ..spec(Default::default()) };
    let (mut world, sandbox) = running(large.clone());
    let asleep = world.doze(&sandbox);
    let others = [(); 3].map(|()| world.launch("ada", large.clone()).unwrap());
    let refused = world.wake_as("ada", &sandbox).unwrap_err();
    assert!(refused.message.starts_with("cannot wake `app`: it needs 4"), "{refused}");
    assert_remedy(&refused, &Remedy::MoveSandbox { sandbox: "app".into() });

    let elsewhere = others.iter().find(|other| other.node_id != sandbox.node_id).unwrap();
    world.set(&elsewhere.id, Desired::Deleted).unwrap();
    world.work(0);
    let request = relocation(&mut world, &sandbox);
    world.storage("ada", request).unwrap();
    assert_eq!(reason(world.wake_as("ada", &sandbox)), Reason::FailedPrecondition);
    world.work(3000);
    assert_asleep_without_memory(&world, &asleep);
    assert_eq!(world.wake_as("ada", &sandbox).unwrap().node_id, elsewhere.node_id);
}

#[test]
fn a_drain_moves_a_sandbox_in_its_sleep() {
    let (mut world, sandbox) = running(spec(Default::default()));
    let asleep = world.doze(&sandbox);
    let names = vec![world.node_name(&sandbox.node_id).to_owned()];
    let drain = v1::DrainNodesRequest {
        idempotency_key: world.key(),
        names,
        moves_disks: true,
        ..Default::default()
    };
    world.ask("root", Request::DrainNodes(drain)).unwrap();
    assert!(world.wake_as("ada", &sandbox).unwrap_err().message.contains("drained"));
    world.work(5000);
    assert_asleep_without_memory(&world, &asleep);
    world.wake_as("ada", &sandbox).unwrap();
}

#[test]
fn a_restore_ends_the_memory_and_a_transit_ends_the_sleep() {
    let (mut world, sandbox) = running(spec(Default::default()));
    let checkpoint = world.order("ada", &sandbox, "before").unwrap();
    world.work(1000);
    let asleep = world.doze(&sandbox);
    let request = restoration(&mut world, &checkpoint);
    world.storage("ada", request).unwrap();
    world.work(3000);
    assert_asleep_without_memory(&world, &asleep);

    // A stop for a restore must not save the memory under the id of the last sleep.
    world.wake_as("ada", &sandbox).unwrap();
    world.doze(&sandbox);
    world.wake_as("ada", &sandbox).unwrap();
    let request = restoration(&mut world, &checkpoint);
    world.storage("ada", request).unwrap();
    let (_, order) = world.last_order(&sandbox);
    assert_eq!((order.desired(), order.sleep), (Desired::Stopped, None));
    world.work(3000);

    world.doze(&sandbox);
    let request = leave(&mut world, &sandbox, TransitAction::Leave);
    world.storage("ada", request).unwrap();
    let leaving = world.current(&sandbox);
    assert_eq!((leaving.sleep, leaving.memory_id), (None, 0));
}

#[test]
fn a_moving_sandbox_falls_asleep_only_if_it_stays() {
    let (mut world, sandbox) = running(spec(Default::default()));
    let request = relocation(&mut world, &sandbox);
    world.storage("ada", request).unwrap();
    assert_eq!(world.report_idle(&sandbox).sleep, None);
    assert_eq!(reason(world.sleep_as("ada", &sandbox, KEEP)), Reason::FailedPrecondition);
    let cancel = v1::MoveSandboxRequest {
        idempotency_key: world.key(),
        id: sandbox.id.clone(),
        cancel: true,
        ..Default::default()
    };
    world.storage("ada", StorageRequest::Move(cancel)).unwrap();
    assert!(world.current(&sandbox).wakes_on_use());
}

#[test]
fn a_sleeping_sandbox_needs_one_checkpoint_and_is_recovered_from_it_asleep() {
    // These nodes cannot hibernate, so a request pauses the sandbox.
    for is_paused in [false, true] {
        let (mut world, sandbox) = running(protected());
        world.work(3000);
        if is_paused {
            assert_eq!(world.sleep_as("ada", &sandbox, KEEP).unwrap().desired(), Desired::Paused);
        } else {
            world.doze(&sandbox);
        }
        world.work(10_000);
        let asleep = world.current(&sandbox);
        let checkpoints = listed(&mut world, "ada");
        world.work(15_000);
        assert_eq!(listed(&mut world, "ada"), checkpoints);
        assert_eq!(metrics(&world).protected[0].age_s, 0);
        lose_node_of(&mut world, &sandbox, 60_000);
        assert_asleep_without_memory(&world, &asleep);
        assert_ne!(world.wake_as("ada", &sandbox).unwrap().node_id, sandbox.node_id);
    }
}

#[test]
fn a_wake_never_starts_a_sandbox_of_a_lost_node_anew() {
    let on_node_loss = OnNodeLoss::Replace.into();
    let (mut world, sandbox) =
        running(v1::SandboxSpec { on_node_loss, ..spec(Default::default()) });
    let asleep = world.doze(&sandbox);
    lose_node_of(&mut world, &sandbox, 60_000);
    assert_remedy(&world.wake_as("ada", &sandbox).unwrap_err(), &Remedy::CheckStatus);
    assert_eq!(world.current(&sandbox), asleep);
    let name = world.node_name(&sandbox.node_id).to_owned();
    let lost = v1::DeclareNodeLostRequest { idempotency_key: world.key(), name };
    world.ask("root", Request::DeclareNodeLost(lost)).unwrap();
    assert_remedy(
        &world.wake_as("ada", &sandbox).unwrap_err(),
        &Remedy::RemoveSandbox { sandbox: "app".into() },
    );
}

#[test]
fn a_suspended_sandbox_waits_ten_minutes_for_its_node() {
    let on_node_loss = OnNodeLoss::Replace.into();
    for spec in [protected(), v1::SandboxSpec { on_node_loss, ..spec(Default::default()) }] {
        let (mut world, sandbox) = running(spec);
        world.work(8000);
        let mut suspended = world.current(&sandbox).observed.unwrap();
        suspended.set_phase(Phase::Unknown);
        suspended.set_cause(v1::Cause::Sleep);
        let home = NODES.into_iter().find(|(name, _)| *name == world.node_name(&sandbox.node_id));
        let batch = v1::ObservedBatch { sequence: 1, observed: vec![suspended] };
        world.input(Input::Observed(home.unwrap().1, batch));
        lose_node_of(&mut world, &sandbox, 590_000);
        assert_eq!(world.current(&sandbox).node_id, sandbox.node_id);
        lose_node_of(&mut world, &sandbox, 20_000);
        assert_ne!(world.current(&sandbox).node_id, sandbox.node_id);
    }
}
