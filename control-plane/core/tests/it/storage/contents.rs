//! The folders, named disks and commands that checkpoints keep.

use towline_control_core::raft::snapshot;
use towline_control_core::{RefusalKind, Request};
use towline_proto::v1::report_checkpoint_request::Outcome;
use towline_proto::v1::{self, Desired};

use super::cluster::{NODES, spec};
use super::{listed, mounting, protected};
use crate::common::World;

fn in_folder(inode: u64, storage: v1::StorageSpec) -> v1::SandboxSpec {
    let folder = v1::Folder { path: b"/work".to_vec(), device: 1, inode };
    v1::SandboxSpec { folder: Some(folder), ..spec(storage) }
}

#[test]
fn a_checkpoint_pays_for_old_content_and_keeps_its_folder_to_itself() {
    let mut world = World::with_storage();
    world.create_disk("ada", "data", "").unwrap();
    let writer = world.launch("ada", in_folder(1, mounting("data", false))).unwrap();
    let [first, second] = ["first", "second"].map(|name| {
        let ordered = world.order("ada", &writer, name).unwrap();
        world.work(1000);
        ordered.id
    });
    let charges =
        [&first, &second].map(|id| world.checkpoint_by_id("ada", id).unwrap().charged_bytes);
    assert_eq!(charges, [2000, 1000], "only the newest content is covered by the disk's size");

    for inode in [1, 2] {
        let storage = v1::StorageSpec {
            from_checkpoint: first.clone(),
            foreign_checkpoint: vec![9],
            ..Default::default()
        };
        let copy = world.launch("ada", in_folder(inode, storage)).unwrap();
        let foreign = copy.spec.unwrap().storage.unwrap().foreign_checkpoint;
        assert_eq!(foreign, if inode == 1 { Vec::new() } else { first.clone() });
    }
    let bytes = snapshot::encode(world.core.state());
    assert_eq!(snapshot::encode(&snapshot::decode(1, &bytes).unwrap()), bytes);
}

#[test]
fn only_its_own_node_brings_the_checkpoint_of_a_sandbox_forward() {
    let mut world = World::with_storage();
    let storage = v1::StorageSpec { checkpoint_every_s: 3600, ..Default::default() };
    let sandbox = world.launch("ada", spec(storage)).unwrap();
    world.work(2000);
    let home = world.node_name(&sandbox.node_id);
    let (other, _) = NODES.into_iter().find(|(name, _)| *name != home).unwrap();
    let outdated = || Outcome::OutdatedSandbox(sandbox.id.clone());
    let before = listed(&mut world, "ada").len();
    assert_eq!(world.report_duty(other, &[], outdated()).unwrap_err().kind, RefusalKind::NotFound);
    world.report_duty(home, &[], outdated()).unwrap();
    assert_eq!(listed(&mut world, "ada").len(), before + 1);
}

#[test]
fn a_drain_stops_a_paused_sandbox_at_its_deadline_even_if_it_is_protected() {
    let mut world = World::with_storage();
    let sandbox = world.launch("ada", protected()).unwrap();
    let pause = v1::SetDesiredRequest {
        idempotency_key: world.key(),
        id: sandbox.id.clone(),
        desired: Desired::Paused.into(),
        expect_generation: 0,
        knows_sleep: true,
        keep_disk: false,
    };
    world.ask("ada", Request::SetDesired(pause)).unwrap();
    let drain = v1::DrainNodesRequest {
        idempotency_key: world.key(),
        names: vec![world.node_name(&sandbox.node_id).to_owned()],
        moves_disks: true,
        stop_after_s: 2,
        ..Default::default()
    };
    world.ask("root", Request::DrainNodes(drain)).unwrap();
    world.work(8000);
    assert_eq!(world.get(&sandbox.id).unwrap().desired(), Desired::Stopped);
}
