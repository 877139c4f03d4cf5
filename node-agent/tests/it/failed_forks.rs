//! A fork that fails leaves its source running.
#![allow(clippy::unwrap_used, reason = "tests")]

use towline_proto::v1::{Desired, DesiredSandbox, ForkOrigin, Phase};

use crate::node_support::{SaveFault, World, desired, eventually, sandbox};

/// Starts sandbox 1, and asks for sandbox 2 as its copy.
async fn fork(fault: SaveFault) -> Option<World> {
    let mut world = World::new().await?;
    *world.doubles.save_fault.lock().unwrap() = fault;
    world.start();
    world.control.want(vec![desired(1, 1, Desired::Running)]);
    world.control.until(1, 1, Phase::Running).await;
    let forked_from = Some(ForkOrigin { sandbox_id: sandbox(1).to_vec(), fork_id: vec![7; 16] });
    let copy = DesiredSandbox { forked_from, ..desired(2, 1, Desired::Running) };
    world.control.want(vec![desired(1, 1, Desired::Running), copy]);
    Some(world)
}

/// Waits until the source's busy VMM has refused two more orders.
async fn assert_retries(world: &World) {
    let doubles = &world.doubles;
    let wanted = doubles.refused_orders(0) + 2;
    eventually("a retry", || doubles.refused_orders(0) >= wanted || !doubles.is_running(0)).await;
    assert!(doubles.is_running(0), "the source was killed");
}

/// Checks that the copy failed for this reason, and that the source works.
async fn assert_only_copy_failed(world: &World, reason: &str) {
    let failed = world.control.until(2, 1, Phase::Failed).await;
    assert!(failed.reason.contains(reason), "{}", failed.reason);
    eventually("the source goes on", || world.doubles.is_working(0)).await;
    assert_eq!(std::fs::read_dir(world.data().join("forks")).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_source_outlives_a_vmm_that_is_busy_with_its_snapshot() {
    let Some(world) = fork(SaveFault::Busy).await else { return };
    assert_retries(&world).await;
    world.doubles.finish_snapshot(0);
    assert_only_copy_failed(&world, "took too long").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_source_outlives_a_restart_of_the_node_agent_during_its_snapshot() {
    let Some(mut world) = fork(SaveFault::Busy).await else { return };
    assert_retries(&world).await;
    world.kill().await;
    *world.doubles.save_fault.lock().unwrap() = SaveFault::TooLarge;
    world.control.forget();
    world.start();
    assert_retries(&world).await;
    world.doubles.finish_snapshot(0);
    world.control.until(1, 1, Phase::Running).await;
    eventually("the source goes on", || world.doubles.is_working(0)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unfinished_migration_is_cancelled_before_the_source_resumes() {
    let Some(world) = fork(SaveFault::Migrating).await else { return };
    assert_only_copy_failed(&world, "took too long").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fork_that_is_too_large_is_refused_before_the_snapshot() {
    let Some(world) = fork(SaveFault::TooLarge).await else { return };
    assert_only_copy_failed(&world, "limit for a fork is 256 GiB").await;
}
