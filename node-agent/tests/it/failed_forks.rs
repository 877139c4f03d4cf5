//! A fork that fails leaves its source running.
#![allow(clippy::unwrap_used, reason = "tests")]

use towline_proto::v1::{Desired, DesiredSandbox, ForkOrigin, Phase};

use crate::node_support::{SaveFault, TestNode, desired, eventually, sandbox};

/// Starts sandbox 1 and requests sandbox 2 as its fork.
async fn fork(fault: SaveFault) -> Option<TestNode> {
    let mut node = TestNode::new().await?;
    *node.hypervisor.save_fault.lock().unwrap() = fault;
    node.start();
    node.control.set_desired(vec![desired(1, 1, Desired::Running)]);
    node.control.until(1, 1, Phase::Running).await;
    let forked_from = Some(ForkOrigin { sandbox_id: sandbox(1).to_vec(), fork_id: vec![7; 16] });
    let copy = DesiredSandbox { forked_from, ..desired(2, 1, Desired::Running) };
    node.control.set_desired(vec![desired(1, 1, Desired::Running), copy]);
    Some(node)
}

/// Waits until the source's busy VMM has refused two more commands.
async fn assert_retries(node: &TestNode) {
    let hypervisor = &node.hypervisor;
    let wanted = hypervisor.refused_commands(0) + 2;
    eventually("a retry", || hypervisor.refused_commands(0) >= wanted || !hypervisor.is_running(0))
        .await;
    assert!(hypervisor.is_running(0), "the source was killed");
}

/// Checks that the fork failed with `reason` and that the source is still running.
async fn assert_only_copy_failed(node: &TestNode, reason: &str) {
    let failed = node.control.until(2, 1, Phase::Failed).await;
    assert!(failed.reason.contains(reason), "{}", failed.reason);
    eventually("the source resumes", || node.hypervisor.is_working(0)).await;
    let entries = std::fs::read_dir(node.data().join("forks")).into_iter().flatten();
    assert_eq!(entries.filter(|entry| entry.as_ref().unwrap().file_name() != "key").count(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_source_outlives_a_vmm_that_is_busy_with_its_snapshot() {
    let Some(node) = fork(SaveFault::Busy).await else { return };
    assert_retries(&node).await;
    node.hypervisor.finish_snapshot(0);
    assert_only_copy_failed(&node, "took too long").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_source_outlives_a_restart_of_the_node_agent_during_its_snapshot() {
    let Some(mut node) = fork(SaveFault::Busy).await else { return };
    assert_retries(&node).await;
    node.kill().await;
    *node.hypervisor.save_fault.lock().unwrap() = SaveFault::TooLarge;
    node.control.forget();
    node.start();
    assert_retries(&node).await;
    node.hypervisor.finish_snapshot(0);
    node.control.until(1, 1, Phase::Running).await;
    eventually("the source resumes", || node.hypervisor.is_working(0)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unfinished_migration_is_cancelled_before_the_source_resumes() {
    let Some(node) = fork(SaveFault::Migrating).await else { return };
    assert_only_copy_failed(&node, "took too long").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fork_that_is_too_large_is_refused_before_the_snapshot() {
    let Some(node) = fork(SaveFault::TooLarge).await else { return };
    assert_only_copy_failed(&node, "256 GiB").await;
}
