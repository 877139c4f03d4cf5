//! Scenarios in which the control plane is restored from a backup.

use towline_control_core::state::recovery::RecoveryProblem;
use towline_proto::v1::{self, Desired, OnNodeLoss};

use super::{Outcome, Scenario, disk_content, passes, record};
use crate::ledger::sandboxes;
use crate::plan::{
    Action, Content, Edit, MountEdit, NewSandbox, NodeFault, Operate, RightsChange, Use, WhichNode,
};

const BACKUP: Action = Action::Operator(Operate::Backup);

#[test]
fn a_late_registration_does_not_end_the_offers_that_it_has_voided() {
    // The registration must be logged just before the offers, and the delays decide that.
    for seed in 1..=10 {
        passes(late_registration(seed));
    }
}

fn late_registration(seed: u64) -> Outcome {
    let mut scenario = Scenario::with_storage(|setup| setup.seed = seed)?;
    scenario.act(BACKUP)?;
    scenario.wait(1000)?;
    scenario.create(0, NewSandbox::default())?;

    scenario.fail_node(scenario.node_of(0), NodeFault::LateRegistration, 0)?;
    scenario.roll_back()?;
    scenario.finish()
}

#[test]
fn a_checkpoint_survives_although_its_node_was_never_sent_its_record() {
    passes(checkpoint_missing_from_catalog());
}

fn checkpoint_missing_from_catalog() -> Outcome {
    let mut scenario = Scenario::with_storage(|_| {})?;
    scenario.create_writer(0)?;

    // The node takes the checkpoint, and freezes before it is told that this is ready.
    let id = scenario.checkpoint(0)?;
    scenario.fail_node(scenario.node_of(0), NodeFault::Freeze, 5000)?;
    scenario.act(BACKUP)?;
    scenario.roll_back()?;
    scenario.finish()?;

    for id in [id, disk_content(&scenario.world)] {
        assert_eq!(record(&scenario.world, &id).holders.len(), 2);
    }
    Ok(())
}

#[test]
fn a_writer_keeps_its_disk_although_its_last_checkpoint_was_removed() {
    passes(writer_without_checkpoint());
}

fn writer_without_checkpoint() -> Outcome {
    let mut scenario = Scenario::with_storage(|_| {})?;
    scenario.create_writer(0)?;
    scenario.act(BACKUP)?;

    // After a move, only the former node and a peer have the disk's content.
    let former = scenario.node_of(0);
    scenario.copied_checkpoint(0)?;
    let holders = record(&scenario.world, &disk_content(&scenario.world)).holders.clone();
    let is_peer =
        |node: &usize| holders.iter().any(|id| scenario.world.node_with_id(id) == Some(*node));
    let target = (0..4).find(|node| *node != former && !is_peer(node));
    scenario.act(Action::Sandbox(0, Use::Move(target)))?;
    scenario.wait_until_running(0, 2)?;

    let (id, _) = scenario.sandbox(0);
    while scenario.state().checkpoints.of_sandbox(id).next().is_some() {
        scenario.act(Action::Sandbox(0, Use::DeleteCheckpoint { age: 0 }))?;
        scenario.wait(1000)?;
    }
    scenario.roll_back()?;
    scenario.finish()?;

    let disk = scenario.state().disks.iter().next().expect("the disk exists");
    assert_eq!(disk.writer_id, id.to_vec());
    Ok(())
}

/// Takes a backup, moves the sandbox 0 to another node, and restores the backup while that is away.
fn roll_back_past_move(scenario: &mut Scenario, away_ms: u64) -> Outcome {
    scenario.act(BACKUP)?;
    scenario.wait_until_running(0, 1)?;
    scenario.act(Action::Sandbox(0, Use::Move(None)))?;
    scenario.wait_until_running(0, 2)?;

    scenario.fail_node(scenario.node_of(0), NodeFault::Partition, away_ms)?;
    scenario.roll_back()?;
    scenario.wait(3000)
}

/// Creates the sandbox 0, and returns before its node has created its disk.
fn place(scenario: &mut Scenario, sandbox: NewSandbox) -> Outcome {
    scenario.act(Action::Sandbox(0, Use::Create(sandbox)))?;
    scenario
        .wait_until("the sandbox is placed", |world| sandboxes(&world.ledger.state).count() == 1)
}

#[test]
fn a_timeout_during_the_hold_does_not_start_a_moved_sandbox_on_its_former_node() {
    passes(timeout_during_hold());
}

fn timeout_during_hold() -> Outcome {
    let mut scenario = Scenario::with_storage(|setup| setup.has_sleep = true)?;
    // At its timeout, a sandbox that cannot hibernate is paused, which needs a VM.
    let sleep = v1::SleepSpec { idle_s: None, at_timeout: Some(v1::SleepOptions::default()) };
    place(
        &mut scenario,
        NewSandbox { timeout_s: 15, sleep: Some(sleep), ..NewSandbox::default() },
    )?;

    roll_back_past_move(&mut scenario, 30_000)?;
    scenario.finish()
}

#[test]
fn a_moved_sandbox_gets_no_empty_disk_while_its_node_misses_the_hold() {
    passes(node_misses_hold());
}

fn node_misses_hold() -> Outcome {
    let mut scenario = Scenario::with_storage(|_| {})?;
    place(&mut scenario, NewSandbox::default())?;

    roll_back_past_move(&mut scenario, 90_000)?;
    scenario.finish()?;
    assert_eq!(scenario.sandbox(0).1.epoch, 2);
    Ok(())
}

#[test]
fn a_restart_during_the_hold_does_not_reach_the_former_node() {
    passes(restart_during_hold());
}

fn restart_during_hold() -> Outcome {
    let mut scenario = Scenario::with_storage(|_| {})?;
    scenario.create(0, NewSandbox::default())?;
    roll_back_past_move(&mut scenario, 30_000)?;

    for desired in [Desired::Stopped, Desired::Running] {
        scenario.act(Action::Sandbox(0, Use::SetDesired(desired)))?;
        scenario.wait(2000)?;
        assert_eq!(scenario.sandbox(0).1.desired(), Desired::Running, "the stop must be refused");
    }
    scenario.finish()
}

#[test]
fn a_sandbox_that_is_removed_during_the_hold_is_removed_from_the_node_that_has_it() {
    passes(removal_during_hold());
}

fn removal_during_hold() -> Outcome {
    let mut scenario = Scenario::with_storage(|_| {})?;
    scenario.create(0, NewSandbox::default())?;
    roll_back_past_move(&mut scenario, 30_000)?;

    scenario.remove(0)?;
    scenario.finish()?;
    assert!(scenario.world.nodes.iter().all(|node| node.disks.is_empty()));
    Ok(())
}

#[test]
fn a_new_record_does_not_keep_a_holder_that_only_the_backup_has_named() {
    passes(inherited_holder());
}

fn inherited_holder() -> Outcome {
    let mut scenario = Scenario::with_storage(|_| {})?;
    scenario.create(0, NewSandbox::default())?;
    scenario.copied_checkpoint(0)?;
    let holder = scenario.world.find_node(WhichNode::Holder(0)).expect("a node has the copy");
    scenario.act(BACKUP)?;
    scenario.act(Action::Sandbox(0, Use::DeleteCheckpoint { age: 0 }))?;
    scenario.wait(1000)?;

    // The removed checkpoint comes back, and seems to have a copy until its holder reports.
    scenario.fail_node(holder, NodeFault::Partition, 30_000)?;
    scenario.roll_back()?;
    scenario.wait(15_000)?;
    let copy = NewSandbox { content: Content::Checkpoint(0), ..NewSandbox::default() };
    scenario.act(Action::Sandbox(1, Use::Create(copy)))?;
    scenario.finish()
}

#[test]
fn a_removed_checkpoint_that_no_node_finds_is_no_problem_of_its_sandbox() {
    passes(search_for_removed_checkpoint());
}

fn search_for_removed_checkpoint() -> Outcome {
    let mut scenario = Scenario::with_storage(|_| {})?;
    scenario.create(0, NewSandbox::default())?;
    let id = scenario.copied_checkpoint(0)?;
    scenario.act(BACKUP)?;
    scenario.act(Action::Sandbox(0, Use::DeleteCheckpoint { age: 0 }))?;
    scenario.wait(1000)?;
    scenario.roll_back()?;
    scenario.finish()?;

    assert!(record(&scenario.world, &id).holders.is_empty());
    let status = scenario.sandbox(0).1.storage.clone().unwrap_or_default();
    assert_eq!(status.problem, "");
    Ok(())
}

#[test]
fn a_missing_writer_waits_for_its_node_and_comes_back_whole() {
    passes(missing_writer());
}

fn missing_writer() -> Outcome {
    let mut scenario = Scenario::with_storage(|_| {})?;
    scenario.create_writer(0)?;
    roll_back_past_move(&mut scenario, 90_000)?;
    scenario.wait_until("the sandbox counts as missing", |world| {
        world.ledger.state.recovery.iter().any(|recovery| !recovery.notes.is_empty())
    })?;

    scenario.act(Action::Sandbox(0, Use::SetDesired(Desired::Running)))?;
    scenario.wait(2000)?;
    assert_eq!(scenario.sandbox(0).1.desired(), Desired::Stopped, "the start must be refused");

    // These nodes store no rights, which is all that remains to be told.
    scenario.finish()?;
    let problems = scenario.state().recovery_problems(scenario.state().now_ms);
    assert_eq!(problems, [RecoveryProblem::UnverifiedRights]);
    Ok(())
}

#[test]
fn a_writer_that_a_recovery_demotes_before_its_first_start_moves_like_a_new_clone() {
    passes(move_of_demoted_writer());
}

fn move_of_demoted_writer() -> Outcome {
    let mut scenario = Scenario::with_storage(|_| {})?;
    scenario.create(0, NewSandbox::default())?;
    scenario.act(Action::Sandbox(0, Use::SetDesired(Desired::Stopped)))?;
    scenario.wait(3000)?;
    scenario.act(BACKUP)?;

    // The sandbox stays stopped, so its node does not build the disk with the new mount.
    let mount = Edit { mount: Some((0, MountEdit::Write)), ..Edit::default() };
    scenario.act(Action::Sandbox(0, Use::Change(mount)))?;
    scenario.wait(5000)?;
    assert!(scenario.sandbox(0).1.awaits_disk());

    // Another sandbox takes over the named disk while the first one's node is away.
    scenario.fail_node(scenario.node_of(0), NodeFault::Partition, 100_000)?;
    scenario.roll_back()?;
    scenario.wait(70_000)?;
    scenario.create_writer(1)?;
    scenario.wait(3000)?;
    scenario.checkpoint(1)?;
    scenario.wait(40_000)?;

    let (_, demoted) = scenario.sandbox(0);
    assert!(demoted.spec.as_ref().is_some_and(|spec| spec.disk_mounts()[0].clone));
    let moved_epoch = demoted.epoch + 1;
    scenario.act(Action::Sandbox(0, Use::Move(None)))?;
    scenario.wait(5000)?;
    scenario.act(Action::Sandbox(0, Use::SetDesired(Desired::Running)))?;
    scenario.wait_until_running(0, moved_epoch)?;
    scenario.finish()
}

/// Returns a sandbox that is restored on another node when its own does not respond.
fn restorable(content: Content) -> NewSandbox {
    NewSandbox {
        checkpoint_every_s: 4,
        on_node_loss: OnNodeLoss::Restore,
        content,
        ..NewSandbox::default()
    }
}

/// Restores the backup while the node of the sandbox 0 is away, until the sandbox runs on another.
fn roll_back_without_node(scenario: &mut Scenario) -> Outcome {
    let node = scenario.node_of(0);
    scenario.fail_node(node, NodeFault::Partition, 100_000)?;
    scenario.roll_back()?;
    scenario.wait(80_000)?;
    scenario.wait_until_running(0, 1)?;
    assert_ne!(scenario.node_of(0), node);
    Ok(())
}

/// Takes a backup of a restorable sandbox that runs, and then stops the sandbox.
fn stop_after_backup() -> Outcome<Scenario> {
    let mut scenario = Scenario::with_storage(|setup| setup.has_sleep = true)?;
    scenario.create(0, restorable(Content::Empty))?;
    scenario.wait(6000)?;
    scenario.act(BACKUP)?;

    scenario.act(Action::Sandbox(0, Use::SetDesired(Desired::Stopped)))?;
    scenario.wait(3000)?;
    assert!(scenario.sandbox(0).1.has_ended());
    Ok(scenario)
}

#[test]
fn a_stop_is_lost_if_the_only_node_that_knows_of_it_misses_the_recovery() {
    passes(unreported_stop());
}

fn unreported_stop() -> Outcome {
    let mut scenario = stop_after_backup()?;
    roll_back_without_node(&mut scenario)?;

    // The record tells the owner why the sandbox runs again.
    let status = scenario.sandbox(0).1.storage.clone().unwrap_or_default();
    assert!(status.restored.is_some_and(|restored| !restored.lost_node.is_empty()));
    scenario.finish()
}

#[test]
fn a_stop_that_was_reported_after_a_recovery_survives_the_loss_of_its_node() {
    passes(reported_stop());
}

fn reported_stop() -> Outcome {
    let mut scenario = stop_after_backup()?;
    scenario.roll_back()?;
    scenario.wait(15_000)?;

    let node = scenario.node_of(0);
    scenario.fail_node(node, NodeFault::Partition, 100_000)?;
    scenario.wait(80_000)?;
    assert!(scenario.sandbox(0).1.epoch > 1, "the sandbox must have been restored");
    assert_eq!(scenario.sandbox(0).1.desired(), Desired::Stopped);
    scenario.finish()
}

#[test]
fn a_named_disk_keeps_its_content_when_a_recovery_undoes_its_unmounting() {
    passes(roll_back_past_unmounting());
}

fn roll_back_past_unmounting() -> Outcome {
    let mut scenario = Scenario::with_storage(|_| {})?;
    scenario.create(0, restorable(Content::Disk(0)))?;
    scenario.wait(6000)?;
    scenario.act(BACKUP)?;

    // The sandbox's later checkpoints lack the disk that it mounts according to the backup.
    let unmount = Edit { mount: Some((0, MountEdit::Toggle)), ..Edit::default() };
    scenario.act(Action::Sandbox(0, Use::Change(unmount)))?;
    scenario.wait_until_running(0, 2)?;
    scenario.wait(10_000)?;

    roll_back_without_node(&mut scenario)?;
    scenario.finish()
}

#[test]
fn a_restriction_survives_a_recovery_although_the_policy_allows_nothing() {
    passes(roll_back_past_restriction());
}

fn roll_back_past_restriction() -> Outcome {
    let mut scenario = Scenario::with_storage(|setup| setup.has_rights = true)?;
    scenario.create(0, restorable(Content::Empty))?;
    let close = Edit { policy: Some("none"), ..Edit::default() };
    scenario.act(Action::Sandbox(0, Use::Change(close)))?;
    scenario.wait(6000)?;
    scenario.act(BACKUP)?;

    scenario.act(Action::Rights(RightsChange::ToggleRestriction(0)))?;
    scenario.wait(2000)?;
    roll_back_without_node(&mut scenario)?;

    let spec = scenario.sandbox(0).1.spec.clone().unwrap_or_default();
    assert!(spec.restriction.is_some());
    scenario.finish()
}

#[test]
fn a_sandbox_starts_from_a_checkpoint_that_is_larger_than_the_backup_knows() {
    passes(roll_back_past_growth());
}

fn roll_back_past_growth() -> Outcome {
    let mut scenario = Scenario::with_storage(|_| {})?;
    scenario.create(0, restorable(Content::Empty))?;
    scenario.wait(6000)?;
    scenario.act(BACKUP)?;

    scenario
        .act(Action::Sandbox(0, Use::Change(Edit { toggles_docker: true, ..Edit::default() })))?;
    scenario.wait_until_running(0, 2)?;
    scenario.wait(10_000)?;

    roll_back_without_node(&mut scenario)?;
    assert!(scenario.sandbox(0).1.spec.as_ref().is_some_and(|spec| spec.docker.is_some()));
    scenario.finish()
}

#[test]
fn a_removed_sandbox_is_not_adopted_again_from_a_late_node() {
    passes(late_offer_of_removed_sandbox());
}

fn late_offer_of_removed_sandbox() -> Outcome {
    // A first recovery adopts the sandbox, which is newer than the backup.
    let mut scenario = Scenario::with_storage(|_| {})?;
    scenario.act(BACKUP)?;
    scenario.wait(1000)?;
    scenario.create(0, restorable(Content::Empty))?;
    scenario.roll_back()?;
    scenario.wait(20_000)?;

    // After a second one, it continues on another node, and is removed there.
    scenario.act(BACKUP)?;
    roll_back_without_node(&mut scenario)?;
    let (id, _) = scenario.sandbox(0);
    scenario.remove(0)?;

    scenario.finish()?;
    assert_eq!(scenario.state().sandboxes.get(id), None);
    Ok(())
}

#[test]
fn a_checkpoint_of_an_unbuilt_disk_gets_the_copy_that_a_search_finds() {
    // The checkpoint must be taken while the node searches for its source, and the delays decide that.
    for seed in 1..=10 {
        passes(checkpoint_during_search(seed));
    }
}

fn checkpoint_during_search(seed: u64) -> Outcome {
    let mut scenario = Scenario::with_storage(|setup| setup.seed = seed)?;
    scenario.create(0, NewSandbox { checkpoint_every_s: 4, ..NewSandbox::default() })?;
    scenario.act(Action::Sandbox(0, Use::SetDesired(Desired::Stopped)))?;
    scenario.wait(6000)?;

    // The change gives the sandbox a new source, of which its node is never told.
    scenario.fail_all_copies(true);
    let mount = Edit { mount: Some((0, MountEdit::Toggle)), ..Edit::default() };
    scenario.act(Action::Sandbox(0, Use::Change(mount)))?;
    scenario.wait_until("the sandbox is changed", |world| {
        sandboxes(&world.ledger.state).any(|(_, sandbox)| sandbox.epoch > 1)
    })?;
    scenario.fail_node(scenario.node_of(0), NodeFault::Reboot, 20_000)?;

    scenario.wait(1000)?;
    scenario.act(BACKUP)?;
    scenario.roll_back()?;
    scenario.fail_all_copies(false);
    scenario.finish()?;

    let (_, sandbox) = scenario.sandbox(0);
    assert!(scenario.state().is_protected(sandbox));
    Ok(())
}
