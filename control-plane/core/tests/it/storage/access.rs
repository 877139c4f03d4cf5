//! Tests of access to checkpoints and named disks, by users and by nodes.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use towline_control_core::{
    Answer, Refusal, RefusalKind, Request, Role, StorageAnswer, StorageRequest,
};
use towline_proto::reason::Reason;
use towline_proto::v1::get_checkpoint_request::Which;
use towline_proto::v1::report_checkpoint_request::Outcome;
use towline_proto::v1::{self, TransitAction, Verb};

use super::cluster::{NODES, spec};
use super::{leave, listed, mounting};
use crate::common::World;
use crate::scoped_tokens::{ALL, issue, scope};

/// A cluster in which `ada` has a running sandbox, with the ready checkpoint `good`.
fn with_checkpoint() -> (World, v1::Sandbox, v1::Checkpoint) {
    let mut world = World::with_storage();
    let sandbox = world.launch("ada", spec(Default::default())).unwrap();
    let checkpoint = world.order("ada", &sandbox, "good").unwrap();
    world.work(2000);
    (world, sandbox, checkpoint)
}

const USES: [&str; 9] =
    ["get", "name", "delete", "from", "checkpoint", "restore", "move", "leave", "leave-ticket"];

/// Makes one of [`USES`] of a sandbox or its checkpoint.
fn attempt(
    world: &mut World,
    user: &str,
    action: &str,
    (sandbox, checkpoint): (&v1::Sandbox, &v1::Checkpoint),
) -> Result<(), Refusal> {
    let idempotency_key = world.key();
    let id = sandbox.id.clone();
    let checkpoint_id = checkpoint.id.clone();
    let get =
        |which| StorageRequest::GetCheckpoint(v1::GetCheckpointRequest { which: Some(which) });
    let request = match action {
        "get" => get(Which::Id(checkpoint_id)),
        "name" => get(Which::Name("web/good".into())),
        "delete" => StorageRequest::DeleteCheckpoint(v1::DeleteCheckpointRequest {
            idempotency_key,
            id: checkpoint_id,
        }),
        "restore" => StorageRequest::Restore(v1::RestoreSandboxRequest {
            idempotency_key,
            id,
            checkpoint_id,
            discard: true,
        }),
        "move" => StorageRequest::Move(v1::MoveSandboxRequest {
            idempotency_key,
            id,
            ..Default::default()
        }),
        "leave" => leave(world, sandbox, TransitAction::Leave),
        "checkpoint" => return world.order(user, sandbox, "").map(drop),
        "from" => {
            let storage = v1::StorageSpec { from_checkpoint: checkpoint_id, ..Default::default() };
            return world
                .launch(user, v1::SandboxSpec { image: None, shape: None, ..spec(storage) })
                .map(drop);
        }
        _ => {
            return world.ask(user, crate::membership::team::ticket_for(sandbox, "move")).map(drop);
        }
    };
    world.storage(user, request).map(drop)
}

#[test]
fn only_the_owner_and_operators_find_a_checkpoint() {
    for action in USES {
        let (mut world, sandbox, checkpoint) = with_checkpoint();
        for stranger in ["bob", "eve"] {
            let refusal =
                attempt(&mut world, stranger, action, (&sandbox, &checkpoint)).unwrap_err();
            assert_eq!(refusal.kind, RefusalKind::NotFound, "{stranger} {action}: {refusal}");
            assert_eq!(listed(&mut world, stranger), [""; 0]);
        }
        assert_eq!(listed(&mut world, "root"), ["good"]);
        let outcome = attempt(&mut world, "ada", action, (&sandbox, &checkpoint));
        assert_eq!(outcome, Ok(()), "{action}");
    }
}

#[test]
fn a_sandbox_is_not_restored_from_the_checkpoint_of_another() {
    let (mut world, _, checkpoint) = with_checkpoint();
    for stranger in ["bob", "eve"] {
        let own = world.launch(stranger, spec(Default::default())).unwrap();
        let refusal = attempt(&mut world, stranger, "restore", (&own, &checkpoint)).unwrap_err();
        assert!(!refusal.message.contains("good"), "{refusal}");
        assert_eq!(refusal.kind, RefusalKind::NotFound, "{refusal}");
    }
}

#[test]
fn a_former_member_only_reads_and_deletes_checkpoints() {
    for action in USES {
        let (mut world, sandbox, checkpoint) = with_checkpoint();
        world.add_user("ml", "ada").unwrap();
        let outcome = attempt(&mut world, "ada", action, (&sandbox, &checkpoint));
        let is_permitted = matches!(action, "get" | "name" | "delete");
        assert_eq!(outcome.is_ok(), is_permitted, "{action}: {outcome:?}");
    }
}

#[test]
fn the_next_user_of_a_name_inherits_no_checkpoint_and_no_disk() {
    let (mut world, sandbox, checkpoint) = with_checkpoint();
    let disk = world.create_disk("ada", "data", "").unwrap();
    world.set(&sandbox.id, v1::Desired::Deleted).unwrap();
    world.work(1000);
    assert_eq!(world.remove_user("ada").unwrap_err().reason, Reason::InUse);
    attempt(&mut world, "root", "delete", (&sandbox, &checkpoint)).unwrap();
    world.remove_user("ada").unwrap();
    world.log_in("ada", "web").unwrap();
    assert_eq!(listed(&mut world, "ada"), [""; 0]);
    let delete = v1::DeleteDiskRequest { idempotency_key: world.key(), id: disk.id };
    world.storage("ada", StorageRequest::DeleteDisk(delete)).unwrap_err();
}

#[test]
fn a_holder_needs_the_sandbox_and_a_verb() {
    let verbs = [
        ("delete", Some(Verb::Remove)),
        ("from", Some(Verb::Create)),
        ("checkpoint", Some(Verb::Create)),
        ("restore", Some(Verb::Stop)),
        ("move", Some(Verb::Stop)),
        ("get", None),
        ("name", None),
    ];
    for (action, verb) in verbs {
        let (mut world, sandbox, checkpoint) = with_checkpoint();
        let given = |verbs: &[Verb]| v1::TokenScope {
            sandbox_ids: vec![sandbox.id.clone()],
            ..scope(verbs, verbs.contains(&Verb::Create).into())
        };
        let target = (&sandbox, &checkpoint);

        let outsider = issue(&mut world, "ada", scope(&ALL, 1), 0).unwrap();
        let refusal = attempt(&mut world, &outsider, action, target).unwrap_err();
        assert_eq!(refusal.kind, RefusalKind::NotFound, "{action}: {refusal}");
        assert_eq!(listed(&mut world, &outsider), [""; 0]);

        let others: Vec<_> = ALL.into_iter().filter(|other| Some(*other) != verb).collect();
        let weak = issue(&mut world, "ada", given(&others), 0).unwrap();
        assert_eq!(listed(&mut world, &weak), ["good"]);
        let outcome = attempt(&mut world, &weak, action, target).map_err(|refusal| refusal.reason);
        assert_eq!(outcome.err(), verb.map(|_| Reason::Forbidden), "{action}");

        let strong = issue(&mut world, "ada", given(&ALL), 0).unwrap();
        let refusal = attempt(&mut world, &strong, "leave", target).unwrap_err();
        assert_eq!(refusal.reason, Reason::Forbidden);
        assert_eq!(attempt(&mut world, &strong, action, target), Ok(()), "{action}");
    }
}

fn disk_names(world: &mut World, user: &str) -> Vec<String> {
    match world.storage(user, StorageRequest::ListDisks).unwrap() {
        Answer::Storage(StorageAnswer::Disks(disks)) => {
            disks.into_iter().map(|disk| disk.name).collect()
        }
        other => panic!("not a list of disks: {other:?}"),
    }
}

#[test]
fn a_disk_belongs_to_its_project() {
    let mut world = World::with_storage();
    let disk = world.create_disk("ada", "data", "").unwrap();
    assert_eq!(world.create_disk("ada", "spy", "ml").unwrap_err().reason, Reason::Forbidden);
    assert_eq!(world.create_disk("root", "x", "none").unwrap_err().kind, RefusalKind::NotFound);
    world.create_disk("root", "models", "ml").unwrap();
    assert_eq!(disk_names(&mut world, "bob"), ["data"]);
    assert_eq!(disk_names(&mut world, "eve"), ["models"]);
    assert_eq!(disk_names(&mut world, "root").len(), 2);

    let mut by_id = mounting("data", true);
    by_id.disks[0].disk_id.clone_from(&disk.id);
    assert_eq!(world.launch("eve", spec(by_id)).unwrap_err().kind, RefusalKind::NotFound);

    let holder = issue(&mut world, "ada", scope(&ALL, 1), 0).unwrap();
    assert_eq!(disk_names(&mut world, &holder), ["data"]);
    let mount = world.launch(&holder, spec(mounting("data", true)));
    assert_eq!(mount.unwrap_err().reason, Reason::Forbidden);
    assert_eq!(world.create_disk(&holder, "more", "").unwrap_err().reason, Reason::Forbidden);

    world.add_user("ml", "ada").unwrap();
    for user in ["ada", "eve"] {
        let delete = v1::DeleteDiskRequest { idempotency_key: world.key(), id: disk.id.clone() };
        let refusal = world.storage(user, StorageRequest::DeleteDisk(delete)).unwrap_err();
        assert_eq!(refusal.kind, RefusalKind::NotFound, "{user}");
    }
    world.launch("bob", spec(mounting("data", false))).unwrap();
}

/// Returns the lineages whose keys a node gets, and the nodes for which it gets tickets.
fn open(world: &mut World, node: &str, id: &[u8]) -> Result<(Vec<Vec<u8>>, Vec<String>), Refusal> {
    let request = StorageRequest::Open(v1::OpenCheckpointRequest { checkpoint_id: id.to_vec() });
    match world.ask_as(Role::Node, node, Request::Storage(request))? {
        Answer::Storage(StorageAnswer::Opened { keyed, sources, .. }) => {
            Ok((keyed, sources.into_iter().map(|source| source.name).collect()))
        }
        other => panic!("not an opened checkpoint: {other:?}"),
    }
}

#[test]
fn a_node_gets_no_key_and_no_ticket_beyond_its_duties() {
    let mut world = World::with_storage();
    let sandbox = world.launch("ada", spec(Default::default())).unwrap();
    let home = world.node_name(&sandbox.node_id);
    let id = world.order("ada", &sandbox, "").unwrap().id;
    assert_eq!(open(&mut world, home, &id), Ok((vec![sandbox.id.clone()], Vec::new())));
    for other in ["a", "b", "c", "n", "unknown"].into_iter().filter(|name| *name != home) {
        open(&mut world, other, &id).unwrap_err();
        for outcome in [Outcome::NoDisk(true), Outcome::Held(true), Outcome::Failed("no".into())] {
            world.report_duty(other, &id, outcome).unwrap_err();
        }
    }

    world.work(2000);
    let holders = world.checkpoint_by_id("ada", &id).unwrap().holders;
    let holders: Vec<_> = holders.iter().map(|holder| world.node_name(holder)).collect();
    assert_eq!(holders.len(), 2);
    for (node, _) in NODES.into_iter().filter(|(name, _)| *name != home) {
        let opened = open(&mut world, node, &id).ok();
        // A node that only keeps a copy cannot read it.
        assert_eq!(opened, holders.contains(&node).then(|| (Vec::new(), vec![home.to_owned()])));
        assert_eq!(
            world.report_duty(node, &id, Outcome::Held(true)).is_ok(),
            holders.contains(&node)
        );
    }
}
