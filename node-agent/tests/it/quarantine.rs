//! A sandbox that crashes the node agent is quarantined. Other sandboxes and unrelated restarts are
//! unaffected.
#![allow(clippy::unwrap_used, reason = "tests")]

use towline_proto::v1::{Desired, OnNodeLoss, Phase};

use crate::node_support::{TestNode, desired, eventually, sandbox};

/// Restarts the node agent, simulating an abort while it handled `culprit`, or else SIGKILL.
async fn restart(node: &mut TestNode, culprit: Option<u8>) {
    node.kill().await;
    if let Some(culprit) = culprit {
        std::fs::write(node.data().join("crashes"), sandbox(culprit).as_bytes()).unwrap();
    }
    node.control.forget();
    node.start();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sandbox_is_quarantined_at_its_second_crash_and_can_be_started_and_removed() {
    let Some(mut node) = TestNode::new().await else { return };
    node.start();
    let set_desired = |node: &TestNode, generation, wanted| {
        node.control
            .set_desired(vec![desired(1, generation, wanted), desired(2, 1, Desired::Running)]);
    };
    set_desired(&node, 1, Desired::Running);
    for culprit in [None, None, Some(1), None, Some(1)] {
        node.control.until(1, 1, Phase::Running).await;
        node.control.until(2, 1, Phase::Running).await;
        restart(&mut node, culprit).await;
    }
    for _ in 0..2 {
        let failed = node.control.until(1, 1, Phase::Failed).await;
        assert!(failed.reason.contains("quarantin"), "{}", failed.reason);
        node.control.until(2, 1, Phase::Running).await;
        assert_eq!((0..2).filter(|vm| node.hypervisor.is_running(*vm)).count(), 1);
        restart(&mut node, None).await;
    }
    set_desired(&node, 2, Desired::Running);
    node.control.until(1, 2, Phase::Running).await;
    restart(&mut node, Some(1)).await;
    node.control.until(1, 2, Phase::Failed).await;
    set_desired(&node, 3, Desired::Deleted);
    node.control.until(1, 3, Phase::Gone).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sandbox_that_could_move_to_another_node_is_quarantined_at_its_first_crash() {
    let Some(mut node) = TestNode::new().await else { return };
    node.start();
    let mut movable = desired(1, 1, Desired::Running);
    movable.spec.as_mut().unwrap().set_on_node_loss(OnNodeLoss::Replace);
    node.control.set_desired(vec![movable]);
    eventually("the VM starts", || !node.hypervisor.pids().is_empty()).await;
    restart(&mut node, Some(1)).await;
    node.control.until(1, 1, Phase::Failed).await;
    assert!(!node.hypervisor.is_running(0));
}
