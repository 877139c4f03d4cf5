//! A sandbox that crashes the node agent is failed; its neighbours and innocent restarts are not.
#![allow(clippy::unwrap_used, reason = "tests")]

use towline_proto::v1::{Desired, OnNodeLoss, Phase};

use crate::node_support::{World, desired, eventually, sandbox};

/// Restarts the node agent, as after an abort while it worked for `culprit`, or after kill -9.
async fn restart(world: &mut World, culprit: Option<u8>) {
    world.kill().await;
    if let Some(culprit) = culprit {
        std::fs::write(world.data().join("crashes"), sandbox(culprit).as_bytes()).unwrap();
    }
    world.control.forget();
    world.start();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sandbox_is_quarantined_at_its_second_crash_and_can_be_started_and_removed() {
    let Some(mut world) = World::new().await else { return };
    world.start();
    let want = |world: &World, generation, wanted| {
        world.control.want(vec![desired(1, generation, wanted), desired(2, 1, Desired::Running)]);
    };
    want(&world, 1, Desired::Running);
    for culprit in [None, None, Some(1), None, Some(1)] {
        world.control.until(1, 1, Phase::Running).await;
        world.control.until(2, 1, Phase::Running).await;
        restart(&mut world, culprit).await;
    }
    for _ in 0..2 {
        let failed = world.control.until(1, 1, Phase::Failed).await;
        assert!(failed.reason.contains("quarantined"), "{}", failed.reason);
        world.control.until(2, 1, Phase::Running).await;
        assert_eq!((0..2).filter(|vm| world.doubles.is_running(*vm)).count(), 1);
        restart(&mut world, None).await;
    }
    want(&world, 2, Desired::Running);
    world.control.until(1, 2, Phase::Running).await;
    restart(&mut world, Some(1)).await;
    world.control.until(1, 2, Phase::Failed).await;
    want(&world, 3, Desired::Deleted);
    world.control.until(1, 3, Phase::Gone).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sandbox_that_could_move_to_another_node_is_quarantined_at_its_first_crash() {
    let Some(mut world) = World::new().await else { return };
    world.start();
    let mut movable = desired(1, 1, Desired::Running);
    movable.spec.as_mut().unwrap().set_on_node_loss(OnNodeLoss::Replace);
    world.control.want(vec![movable]);
    eventually("its vm starts", || !world.doubles.pids().is_empty()).await;
    restart(&mut world, Some(1)).await;
    world.control.until(1, 1, Phase::Failed).await;
    assert!(!world.doubles.is_running(0));
}
