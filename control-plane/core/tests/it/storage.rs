//! The requests for checkpoints, moves and named disks: retries, pages, the audit log, nodes'
//! sessions, metrics and upgrades. The simulator checks what happens to the data.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

mod access;
mod changes;
mod cluster;
mod contents;
mod lifecycle;
mod operations;
mod sleep;

use prost::Message as _;
use towline_control_core::raft::snapshot;
use towline_control_core::{
    Answer, Effect, RefusalKind, Request, StorageAnswer, StorageMetrics, StorageOperation,
    StorageRequest,
};
use towline_proto::v1::node_directive::Directive;
use towline_proto::v1::report_checkpoint_request::Outcome;
use towline_proto::v1::{self, Desired, OnNodeLoss, TransitAction};

use self::cluster::{IMAGE_DIGEST, NODES, spec};
use crate::common::{SESSION, World};
use crate::membership::team::ticket_for;

const MOVE_ID: [u8; 16] = [7; 16];

fn page(
    world: &mut World,
    user: &str,
    request: v1::ListCheckpointsRequest,
) -> v1::ListCheckpointsResponse {
    match world.storage(user, StorageRequest::ListCheckpoints(request)).unwrap() {
        Answer::Storage(StorageAnswer::Checkpoints(page)) => page,
        other => panic!("not a page: {other:?}"),
    }
}

fn listed(world: &mut World, user: &str) -> Vec<String> {
    let all = page(world, user, Default::default()).checkpoints;
    all.into_iter().map(|checkpoint| checkpoint.name).collect()
}

fn mounting(name: &str, clone: bool) -> v1::StorageSpec {
    let mount =
        v1::DiskMount { name: name.into(), path: "/data".into(), clone, ..Default::default() };
    v1::StorageSpec { disks: vec![mount], ..Default::default() }
}

fn protected() -> v1::SandboxSpec {
    let storage = v1::StorageSpec { checkpoint_every_s: 5, ..Default::default() };
    v1::SandboxSpec {
        name: "train".into(),
        on_node_loss: OnNodeLoss::Restore.into(),
        ..spec(storage)
    }
}

/// Returns a step of the move [`MOVE_ID`] to another cluster.
fn leave(world: &mut World, sandbox: &v1::Sandbox, action: TransitAction) -> StorageRequest {
    let transit = v1::Transit {
        move_id: MOVE_ID.to_vec(),
        cluster_id: "cluster_far".into(),
        sandbox_id: vec![1; 16],
        context: "far".into(),
        ..Default::default()
    };
    StorageRequest::SetTransit(v1::SetTransitRequest {
        idempotency_key: world.key(),
        id: sandbox.id.clone(),
        action: action.into(),
        transit: Some(transit),
    })
}

fn relocation(world: &mut World, sandbox: &v1::Sandbox) -> StorageRequest {
    let id = sandbox.id.clone();
    StorageRequest::Move(v1::MoveSandboxRequest {
        idempotency_key: world.key(),
        id,
        ..Default::default()
    })
}

fn restoration(world: &mut World, checkpoint: &v1::Checkpoint) -> StorageRequest {
    StorageRequest::Restore(v1::RestoreSandboxRequest {
        idempotency_key: world.key(),
        id: checkpoint.sandbox_id.clone(),
        checkpoint_id: checkpoint.id.clone(),
        discard: false,
    })
}

/// Lets every node work but the sandbox's own, for longer than a lease.
fn lose_node_of(world: &mut World, sandbox: &v1::Sandbox, ms: u64) {
    let lost = world.get(&sandbox.id).unwrap().node_id;
    let others: Vec<_> =
        NODES.into_iter().filter(|(name, _)| *name != world.node_name(&lost)).collect();
    world.work_on(&others, ms);
}

fn metrics(world: &World) -> StorageMetrics {
    world.core.metrics().count().storage
}

#[test]
fn a_retry_gets_the_first_response_whatever_has_happened_since() {
    let mut world = World::with_storage();
    let sandbox = world.launch("ada", spec(Default::default())).unwrap();
    let checkpoint = world.order("ada", &sandbox, "first").unwrap();
    let create = v1::CreateCheckpointRequest {
        idempotency_key: world.key(),
        sandbox_id: sandbox.id.clone(),
        name: "second".into(),
        ..Default::default()
    };
    let disk = v1::CreateDiskRequest {
        idempotency_key: world.key(),
        name: "data".into(),
        size_mib: 64,
        project: String::new(),
        grows: false,
    };
    let delete =
        v1::DeleteCheckpointRequest { idempotency_key: world.key(), id: checkpoint.id.clone() };
    let requests = [
        StorageRequest::CreateCheckpoint(create),
        StorageRequest::CreateDisk(disk),
        restoration(&mut world, &checkpoint),
        relocation(&mut world, &sandbox),
        StorageRequest::DeleteCheckpoint(delete),
    ];
    for request in requests {
        world.work(3000);
        let first = world.storage("ada", request.clone()).unwrap();
        assert_eq!(world.storage("ada", request.clone()).as_ref(), Ok(&first), "{request:?}");
        world.work(3000);
        assert_eq!(world.storage("ada", request.clone()).as_ref(), Ok(&first), "{request:?}");
    }
    assert_eq!(world.get(&sandbox.id).unwrap().epoch, 3);
    let bytes = snapshot::encode(world.core.state());
    assert_eq!(snapshot::encode(&snapshot::decode(1, &bytes).unwrap()), bytes);
}

#[test]
fn pages_list_each_checkpoint_once_and_oldest_first() {
    let mut world = World::with_storage();
    let owners = ["ada", "bob", "ada"];
    let sandboxes = owners.map(|owner| world.launch(owner, spec(Default::default())).unwrap());
    for number in 0..6 {
        world.order(owners[number % 3], &sandboxes[number % 3], &format!("c{number}")).unwrap();
        world.work(500);
    }
    for (sandbox_id, expected) in [(Vec::new(), "c0 c2 c3 c5"), (sandboxes[2].id.clone(), "c2 c5")]
    {
        for limit in 1..=5 {
            let mut request = v1::ListCheckpointsRequest {
                sandbox_id: sandbox_id.clone(),
                limit,
                page: Vec::new(),
            };
            let mut names = Vec::new();
            loop {
                let page = page(&mut world, "ada", request.clone());
                assert!((1..=limit as usize).contains(&page.checkpoints.len()));
                names.extend(page.checkpoints.into_iter().map(|checkpoint| checkpoint.name));
                if page.next_page.is_empty() {
                    break;
                }
                request.page = page.next_page;
            }
            assert_eq!(names.join(" "), expected);
        }
    }
}

#[test]
fn progress_is_shown_but_not_replicated_and_reports_are_bounded() {
    let mut world = World::with_storage();
    let sandbox = world.launch("ada", spec(Default::default())).unwrap();
    let home = world.node_name(&sandbox.node_id);
    let id = world.order("ada", &sandbox, "").unwrap().id;
    let progress = |done_bytes| v1::TransferProgress { done_bytes, total_bytes: 9 };
    let entries = world.log.len();
    world.report_duty(home, &id, Outcome::Progress(progress(1))).unwrap();
    world.report_duty("n", &id, Outcome::Progress(progress(2))).unwrap();
    assert_eq!(world.checkpoint_by_id("ada", &id).unwrap().progress, Some(progress(1)));
    let malformed = v1::CheckpointTaken { parts: vec![Default::default()], ..Default::default() };
    let refusal = world.report_duty(home, &id, Outcome::Taken(malformed)).unwrap_err();
    assert_eq!(refusal.kind, RefusalKind::Invalid);
    assert_eq!(world.log.len(), entries);

    world.report_duty(home, &id, Outcome::Failed("é".repeat(100_000))).unwrap();
    assert!(world.log.last().unwrap().encoded_len() < 1000);
    assert_eq!(world.checkpoint_by_id("ada", &id).unwrap().progress, None);
}

#[test]
fn duties_open_each_session_and_follow_their_records() {
    let mut world = World::with_storage();
    let is_duties = |directive: &Directive| matches!(directive, Directive::CheckpointDuties(_));
    for (_, session) in NODES {
        assert!(world.sent_to(session).contains(&Directive::CheckpointDuties(Default::default())));
    }
    let sandbox = world.launch("ada", spec(Default::default())).unwrap();
    world.order("ada", &sandbox, "").unwrap();
    assert!(!world.sent_to(SESSION).iter().any(is_duties), "that node lacks the feature");

    world.seen.clear();
    world.register_storage_nodes();
    let home = NODES.into_iter().find(|(name, _)| *name == world.node_name(&sandbox.node_id));
    let sent = world.sent_to(home.unwrap().1);
    let is_bookmark = |directive: &Directive| matches!(directive, Directive::Bookmark(_));
    let opening = sent.split(is_bookmark).next().unwrap();
    let [.., Directive::Desired(_), Directive::CheckpointDuties(duties)] = opening else {
        panic!("{sent:?}");
    };
    assert_eq!(sent.iter().filter(|directive| is_duties(directive)).count(), 1);
    assert_eq!(duties.take.len(), 1);
}

#[test]
fn the_audit_log_has_requests_and_decisions_but_no_routine() {
    let mut world = World::with_storage();
    let sandbox = world.launch("ada", protected()).unwrap();
    let start = world.audit_of("root").len();
    let checkpoint = world.order("ada", &sandbox, "good").unwrap();
    let disk = world.create_disk("ada", "data", "").unwrap();
    let from = v1::StorageSpec { from_checkpoint: checkpoint.id.clone(), ..Default::default() };
    world.work(6000);
    let copy = world.launch("ada", v1::SandboxSpec { name: "copy".into(), ..spec(from) }).unwrap();
    let delete_checkpoint =
        v1::DeleteCheckpointRequest { idempotency_key: world.key(), id: checkpoint.id.clone() };
    let delete_disk = v1::DeleteDiskRequest { idempotency_key: world.key(), id: disk.id };
    let requests = [
        ("ada", restoration(&mut world, &checkpoint)),
        ("ada", relocation(&mut world, &sandbox)),
        ("ada", leave(&mut world, &copy, TransitAction::Leave)),
        ("ada", leave(&mut world, &copy, TransitAction::Finish)),
        ("root", StorageRequest::DeleteCheckpoint(delete_checkpoint)),
        ("root", StorageRequest::DeleteDisk(delete_disk)),
    ];
    for (user, request) in requests {
        world.storage(user, request).unwrap();
        world.work(3000);
    }
    let home = world.get(&sandbox.id).unwrap().node_id;
    let names = vec![world.node_name(&home).to_owned()];
    let drain = v1::DrainNodesRequest {
        idempotency_key: world.key(),
        names,
        moves_disks: true,
        ..Default::default()
    };
    world.ask("root", Request::DrainNodes(drain)).unwrap();
    world.work(6000);
    lose_node_of(&mut world, &sandbox, 15_000);

    let events = world.audit_of("root").into_iter().skip(start).filter_map(|entry| entry.event);
    let events: Vec<_> = events.filter(|event| event.owner == "ada").collect();
    let line = |event: &v1::AuditEvent| format!("{} {} {}", event.role, event.action, event.target);
    let expected = [
        "user checkpoint.create good",
        "user disk.create data",
        "user sandbox.create copy",
        "user sandbox.restore train",
        "user sandbox.move train",
        "user sandbox.transit copy",
        "user sandbox.transit copy",
        "operator checkpoint.delete good",
        "operator disk.delete data",
        "system sandbox.move train",
        "system sandbox.recover train",
    ];
    assert_eq!(events.iter().map(line).collect::<Vec<_>>(), expected);
    assert!(events[2].detail.contains(&format!("from={}", events[0].target_id)), "{events:?}");
    assert_eq!([&events[5].detail, &events[6].detail], ["leave for cluster_far", "finish"]);

    let operations = metrics(&world).operations;
    let count = |operation| operations[&(operation, true)];
    let relocations =
        [StorageOperation::Restore, StorageOperation::Move, StorageOperation::Recovery];
    assert_eq!(relocations.map(count), [1, 2, 1]);
    assert!(count(StorageOperation::Checkpoint) > 5 && count(StorageOperation::Copy) > 5);
}

#[test]
fn the_age_grows_only_while_something_could_be_lost() {
    let mut world = World::with_storage();
    let sandbox = world.launch("ada", protected()).unwrap();
    let age_s = |world: &World| metrics(world).protected[0].age_s;
    world.work(20_000);
    assert!(age_s(&world) <= 7, "{:?}", metrics(&world));

    let home = NODES.into_iter().filter(|(name, _)| *name == world.node_name(&sandbox.node_id));
    let home: Vec<_> = home.collect();
    world.work_on(&home, 80_000);
    assert!(age_s(&world) >= 80);
    assert_eq!(metrics(&world).overdue, 1);

    world.register_storage_nodes();
    world.set(&sandbox.id, Desired::Stopped).unwrap();
    world.work(10_000);
    assert_eq!((age_s(&world), metrics(&world).overdue), (0, 0));
}

#[test]
fn a_rebooted_node_proves_its_copies_but_never_gives_up_the_last() {
    let mut world = World::with_storage();
    let sandbox = world.launch("ada", spec(Default::default())).unwrap();
    let id = world.order("ada", &sandbox, "").unwrap().id;
    world.work(2000);
    world.register_storage_nodes();
    let before = world.checkpoint_by_id("ada", &id).unwrap();
    assert_eq!((before.holders.len(), before.fetchers.len()), (2, 0));

    world.boot_storage_nodes("another boot");
    for holder in &before.holders {
        let node = world.node_name(holder);
        world.report_duty(node, &id, Outcome::Failed("it is missing".into())).unwrap();
    }
    assert_eq!(world.checkpoint_by_id("ada", &id).unwrap().holders, before.holders[1..]);
}

#[test]
fn the_removal_of_a_writer_does_not_wait_for_a_disk_that_is_gone() {
    let mut world = World::with_storage();
    world.create_disk("ada", "data", "").unwrap();
    let writer = world.launch("ada", spec(mounting("data", false))).unwrap();
    world.set(&writer.id, Desired::Deleted).unwrap();
    world.work(0);
    let last = page(&mut world, "ada", Default::default()).checkpoints.remove(0);
    let home = world.node_name(&writer.node_id);
    world.report_duty(home, &last.id, Outcome::NoDisk(true)).unwrap();
    world.work(1000);
    assert_eq!(world.get(&writer.id).unwrap_err().kind, RefusalKind::NotFound);
}

#[test]
fn a_checkpoint_keeps_its_image() {
    let mut world = World::with_storage();
    let sandbox = world.launch("ada", spec(Default::default())).unwrap();
    world.order("ada", &sandbox, "").unwrap();
    world.work(1000);
    world.set(&sandbox.id, Desired::Deleted).unwrap();
    world.work(1000);
    let digest = IMAGE_DIGEST.replace('1', "2");
    let image = Some(v1::Image { name: "base".into(), digest, ..Default::default() });
    let put = v1::PutImageRequest { idempotency_key: world.key(), image, shared: true };
    world.ask("root", Request::PutImage(put)).unwrap();
    let prune =
        v1::IssueTicketRequest { node_id: sandbox.node_id, collect: true, ..Default::default() };
    let answer = world.ask("root", Request::IssueTicket(prune));
    let Ok(Answer::Ticket { keep: Some(keep), .. }) = answer else { panic!("{answer:?}") };
    assert!(keep.iter().any(|digest| digest == IMAGE_DIGEST), "{keep:?}");
}

#[test]
fn both_ends_of_a_transit_get_tickets() {
    let mut world = World::with_storage();
    let source = world.launch("ada", spec(Default::default())).unwrap();
    let request = leave(&mut world, &source, TransitAction::Leave);
    world.storage("ada", request).unwrap();
    let arriving = v1::StorageSpec { arriving_move_id: MOVE_ID.to_vec(), ..Default::default() };
    let destination = world.launch("ada", spec(arriving)).unwrap();
    for sandbox in [source, destination] {
        assert_eq!(world.get(&sandbox.id).unwrap().desired(), Desired::Stopped);
        world.ask("ada", ticket_for(&sandbox, "move")).unwrap();
    }
}

#[test]
fn a_sandbox_with_a_named_disk_cannot_leave_its_cluster() {
    let mut world = World::with_storage();
    world.create_disk("ada", "data", "").unwrap();
    let writer = world.launch("ada", spec(mounting("data", false))).unwrap();

    let request = leave(&mut world, &writer, TransitAction::Leave);
    assert_eq!(world.storage("ada", request).unwrap_err().kind, RefusalKind::Precondition);
    assert_eq!(world.get(&writer.id).unwrap().desired(), Desired::Running);
}

#[test]
fn a_prepared_source_stays_only_for_a_mover_that_knows_of_it() {
    let mut world = World::with_storage();
    let source = world.launch("ada", spec(Default::default())).unwrap();
    for action in [TransitAction::Leave, TransitAction::Prepare] {
        let request = leave(&mut world, &source, action);
        world.storage("ada", request).unwrap();
    }
    for prepared in [false, true] {
        let mut request = leave(&mut world, &source, TransitAction::Stay);
        if let StorageRequest::SetTransit(set) = &mut request {
            set.transit.get_or_insert_default().prepared = prepared;
        }
        assert_eq!(world.storage("ada", request).is_ok(), prepared);
        assert_eq!(world.get(&source.id).unwrap().transit().is_none(), prepared);
    }
}

#[test]
fn the_feature_waits_for_all_members() {
    let version = |world: &World| {
        v1::StateSnapshot::decode(&snapshot::encode(world.core.state())[..]).unwrap().version
    };
    let has_duties = |world: &World| {
        world
            .directives()
            .iter()
            .any(|directive| matches!(directive, Directive::CheckpointDuties(_)))
    };
    let mut world = World::with_storage();
    world.with_member_of_version(23);
    world.seen.clear();
    world.register_storage_nodes();
    let sandbox = world.launch("ada", spec(Default::default())).unwrap();
    let request = relocation(&mut world, &sandbox);
    let refusals = [
        world.storage("ada", request).map(drop),
        world.order("ada", &sandbox, "").map(drop),
        world.create_disk("ada", "data", "").map(drop),
        world.launch("ada", protected()).map(drop),
    ];
    for refusal in refusals.map(Result::unwrap_err) {
        assert!(refusal.message.contains("member `m2`"), "{refusal}");
    }
    let names = vec![world.node_name(&sandbox.node_id).to_owned()];
    let drain = v1::DrainNodesRequest {
        idempotency_key: world.key(),
        names,
        moves_disks: true,
        ..Default::default()
    };
    world.ask("root", Request::DrainNodes(drain)).unwrap();
    world.work(3000);
    assert!(!has_duties(&world) && version(&world) < 23);

    world.with_member_of_version(24);
    for (_, session) in NODES {
        let ends =
            |effect: &Effect| matches!(effect, Effect::EndSession(ended, _) if *ended == session);
        assert!(world.seen.iter().any(ends), "the node registers again");
    }
    world.register_storage_nodes();
    assert!(has_duties(&world) && version(&world) < 23);
    world.work(5000);
    assert_eq!(world.get(&sandbox.id).unwrap().epoch, 2, "the drain moves the sandbox now");
    assert_eq!(version(&world), 23);
}
