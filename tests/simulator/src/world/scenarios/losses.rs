//! Scenarios in which a node with copies of checkpoints fails or is lost.

use towline_control_core::{Request, StorageRequest};
use towline_proto::v1::report_checkpoint_request::Outcome as Report;
use towline_proto::v1::{Desired, RestoreSandboxRequest};

use super::{Outcome, Scenario, disk_content, passes, record};
use crate::event::Event;
use crate::plan::{Action, NewSandbox, NodeFault, Use, WhichNode};

const DESTROY: NodeFault = NodeFault::Destroy { is_removed: false };

#[test]
fn a_sandbox_stops_counting_as_protected_when_the_holder_of_its_copy_is_lost() {
    passes(protection_follows_a_lost_holder());
}

fn protection_follows_a_lost_holder() -> Outcome {
    let mut scenario = Scenario::with_storage(|_| {})?;
    scenario.create(0, NewSandbox::default())?;
    scenario.copied_checkpoint(0)?;
    assert_ne!(protected_ms(&scenario), 0);

    // While its own node is away, nothing else updates the sandbox's status.
    let holder = scenario.world.find_node(WhichNode::Holder(0)).expect("a node has the copy");
    scenario.fail_node(scenario.node_of(0), NodeFault::Partition, 40_000)?;
    scenario.wait(12_000)?;
    scenario.fail_node(holder, DESTROY, 1000)?;
    scenario.wait_until("the holder is declared lost", |world| {
        let mut nodes = world.ledger.state.nodes.iter().flat_map(|(_, record)| &record.node);
        nodes.any(|node| node.declared_lost)
    })?;
    scenario.wait(800)?;

    assert_eq!(protected_ms(&scenario), 0, "the only other copy is on a lost node");
    scenario.finish()
}

fn protected_ms(scenario: &Scenario) -> u64 {
    scenario.sandbox(0).1.storage.as_ref().map_or(0, |status| status.protected_ms)
}

#[test]
fn a_late_answer_to_a_withdrawn_request_makes_no_holder() {
    passes(late_answer());
}

fn late_answer() -> Outcome {
    let mut scenario = Scenario::with_storage(|setup| setup.nodes = 2)?;
    scenario.create(0, NewSandbox::default())?;
    let peer = 1 - scenario.node_of(0);
    let id = scenario.checkpoint(0)?;

    // The peer fetches its copy, and is cut off while its answer is on the way.
    scenario.wait_until("the peer has its copy", |world| !world.nodes[peer].store.is_empty())?;
    let answer = scenario.world.queue.take(is_report_of_copy).expect("the peer has answered");
    scenario.fail_node(peer, NodeFault::Partition, 15_000)?;

    // The request is withdrawn, so the peer deletes the copy. The answer arrives after a new request.
    scenario.wait_until("the peer deletes its copy", |world| world.nodes[peer].store.is_empty())?;
    scenario.fail_all_copies(true);
    scenario
        .wait_until("the peer is asked again", |world| !record(world, &id).fetchers.is_empty())?;
    scenario.world.queue.at(scenario.world.now, answer);
    scenario.wait(1000)?;

    scenario.finish()
}

fn is_report_of_copy(event: &Event) -> bool {
    let Event::Call { asked, .. } = event else { return false };
    let Request::Storage(StorageRequest::Report(report)) = &asked.1 else { return false };
    matches!(report.outcome, Some(Report::Held(_)))
}

#[test]
fn a_whole_copy_survives_a_check_that_fails() {
    passes(failed_check());
}

fn failed_check() -> Outcome {
    let mut scenario = Scenario::with_storage(|_| {})?;
    scenario.create(0, NewSandbox::default())?;
    let id = scenario.copied_checkpoint(0)?;

    // After its reboot, the sandbox's node checks its copy. The other one is gone, but still on record.
    let holder = scenario.world.find_node(WhichNode::Holder(0)).expect("a node has the copy");
    scenario.fail_all_copies(true);
    scenario.fail_node(holder, DESTROY, 20_000)?;
    scenario.fail_node(scenario.node_of(0), NodeFault::Reboot, 1000)?;
    scenario.wait(5000)?;

    scenario.finish()?;
    assert_eq!(record(&scenario.world, &id).holders.len(), 2);
    Ok(())
}

#[test]
fn a_named_disk_keeps_its_copied_content_when_its_lost_node_is_removed() {
    passes(disk_falls_back(NodeFault::Destroy { is_removed: true }));
}

#[test]
fn a_named_disk_keeps_its_copied_content_when_an_empty_machine_replaces_its_node() {
    passes(disk_falls_back(DESTROY));
}

fn disk_falls_back(destroy: NodeFault) -> Outcome {
    let mut scenario = Scenario::with_storage(|_| {})?;
    scenario.create_writer(0)?;
    scenario.copied_checkpoint(0)?;
    let copied_content = disk_content(&scenario.world);

    // The newest content is only on the writer's node. No copy succeeds until that has been replaced.
    scenario.fail_all_copies(true);
    scenario.wait(1000)?;
    scenario.checkpoint(0)?;
    scenario.remove(0)?;
    scenario.act(Action::Node(WhichNode::LastHolder, destroy, 1000))?;
    scenario.wait_until("the machine is replaced", |world| !world.losses.is_in_progress())?;
    scenario.wait(5000)?;

    scenario.fail_all_copies(false);
    scenario.wait_until("the older content has two copies again", |world| {
        let holders = &record(world, &copied_content).holders;
        holders.iter().filter_map(|holder| world.node_with_id(holder)).count() == 2
    })?;
    scenario.create_writer(1)?;
    scenario.finish()
}

#[test]
fn a_named_disk_survives_in_the_checkpoint_of_its_moved_writer() {
    passes(disk_follows_its_writer());
}

fn disk_follows_its_writer() -> Outcome {
    let mut scenario = Scenario::with_storage(|_| {})?;
    scenario.create_writer(0)?;
    let first_node = scenario.node_of(0);
    scenario.fail_all_copies(true);
    scenario.act(Action::Sandbox(0, Use::SetDesired(Desired::Stopped)))?;
    scenario.wait(3000)?;

    // The writer moves, but no node ever reports a copy of the disk's own record.
    scenario.fail_all_copies(false);
    scenario.act(Action::Sandbox(0, Use::Move(None)))?;
    let end_ms = scenario.world.now + 10_000;
    while scenario.world.now < end_ms {
        let content = disk_content(&scenario.world);
        while scenario.world.queue.take(|event| is_report_about(event, &content)).is_some() {}
        scenario.world.advance().map_err(|what| scenario.world.failure(&what))?;
    }
    assert_eq!(scenario.sandbox(0).1.epoch, 2);
    assert_eq!(record(&scenario.world, &disk_content(&scenario.world)).holders.len(), 2);

    // The next writer must still get everything that this one has written.
    scenario.fail_all_copies(true);
    scenario.fail_node(first_node, DESTROY, 1000)?;
    scenario.remove(0)?;
    scenario.wait_until("the machine is replaced", |world| !world.losses.is_in_progress())?;
    scenario.fail_all_copies(false);
    scenario.create_writer(1)?;
    scenario.finish()
}

fn is_report_about(event: &Event, checkpoint_id: &[u8]) -> bool {
    let Event::Call { asked, .. } = event else { return false };
    let Request::Storage(StorageRequest::Report(report)) = &asked.1 else { return false };
    report.checkpoint_id == checkpoint_id
}

#[test]
fn a_named_disk_gains_no_false_copy_from_a_checkpoint_that_was_lost() {
    passes(restore_of_a_lost_checkpoint());
}

fn restore_of_a_lost_checkpoint() -> Outcome {
    // A node without an inventory keeps its copies on record when it returns after being declared lost.
    let mut scenario = Scenario::with_storage(|setup| setup.has_inventory = false)?;
    scenario.create_writer(0)?;
    let node = scenario.node_of(0);

    // The disk's content gets a second copy, but the writer's checkpoint does not.
    let lost_checkpoint = scenario.checkpoint(0)?;
    let content = disk_content(&scenario.world);
    let end_ms = scenario.world.now + 10_000;
    while scenario.world.now < end_ms && record(&scenario.world, &content).holders.len() < 2 {
        while scenario.world.queue.take(|event| is_opening(event, &lost_checkpoint)).is_some() {}
        scenario.world.advance().map_err(|what| scenario.world.failure(&what))?;
    }
    assert_eq!(record(&scenario.world, &content).holders.len(), 2);

    // An empty machine replaces the node. It stays on record only for the checkpoint, as its last holder.
    scenario.fail_all_copies(true);
    scenario.fail_node(node, DESTROY, 1000)?;
    scenario.wait_until("the machine is replaced", |world| !world.losses.is_in_progress())?;
    scenario
        .wait_until("the disk has one copy", |world| record(world, &content).holders.len() == 1)?;
    assert_eq!(record(&scenario.world, &lost_checkpoint).holders.len(), 1);

    // The sandbox's disk cannot be built, so its next checkpoint passes that holder on to the disk.
    let restore = RestoreSandboxRequest {
        idempotency_key: b"restore the lost one".to_vec(),
        id: scenario.sandbox(0).1.id.clone(),
        checkpoint_id: lost_checkpoint,
        discard: true,
    };
    scenario.world.send_as_keeper(&Request::Storage(StorageRequest::Restore(restore)));
    scenario.wait(3000)?;
    scenario.checkpoint(0)?;
    assert_eq!(record(&scenario.world, &content).holders.len(), 2);

    scenario.fail_all_copies(false);
    scenario.finish()
}

fn is_opening(event: &Event, checkpoint_id: &[u8]) -> bool {
    let Event::Call { asked, .. } = event else { return false };
    let Request::Storage(StorageRequest::Open(open)) = &asked.1 else { return false };
    open.checkpoint_id == checkpoint_id
}
