//! Every spec either starts or fails its own sandbox: those that admission accepts, and the larger ones
//! that older control planes stored.
#![allow(clippy::unwrap_used, reason = "tests")]

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use prost::Message;
use towline_proto::limits::{ARGV_ENV_MAX, FRAME_BODY_MAX, SPEC_BYTES_MAX};
use towline_proto::v1::{Desired, DesiredSandbox, Folder, Phase, SandboxSpec, User};

use crate::node_support::{TestNode, desired, eventually};

const GENERATED: usize = 8;

/// A spec with about `env_bytes` of environment, in values of `len` bytes.
fn spec(env_bytes: usize, len: usize, groups: usize, path_len: usize) -> SandboxSpec {
    let entry = |n: usize| format!("V{n}={}", "x".repeat(len)).into_bytes();
    let path = vec![b'/'; path_len];
    SandboxSpec {
        env: (0..env_bytes / (len + 10)).map(entry).collect(),
        user: Some(User { groups: vec![u32::MAX; groups], home: path.clone(), ..User::default() }),
        folder: Some(Folder { path, ..Folder::default() }),
        ..desired(0, 1, Desired::Running).spec.unwrap()
    }
}

/// Returns the largest spec that admission accepts, made of many small variables.
fn largest() -> SandboxSpec {
    let mut spec = spec(700_000, 1, 65_536, 4096);
    let missing = SPEC_BYTES_MAX - spec.encoded_len();
    spec.env[0].extend(vec![b'x'; missing - 2]);
    assert_eq!(spec.encoded_len(), SPEC_BYTES_MAX);
    spec
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_spec_starts_unless_it_is_oversized_and_then_fails_alone() {
    let Some(mut node) = TestNode::new().await else { return };
    node.start();
    let neighbour = desired(1, 1, Desired::Running);
    node.control.set_desired(vec![neighbour.clone()]);
    node.control.until(1, 1, Phase::Running).await;

    let len = prop_oneof![8usize..64, 1000usize..130_000];
    let sizes = (0..ARGV_ENV_MAX, len, 0usize..=65_536, 0usize..=4096);
    let mut runner = TestRunner::default();
    let mut cases = vec![(1_100_110, 100_000, 0, 0)];
    cases.extend((0..GENERATED).map(|_| sizes.new_tree(&mut runner).unwrap().current()));
    let specs = cases.iter().map(|&(env, len, groups, path)| spec(env, len, groups, path));
    for (n, spec) in (2..).zip(specs.chain([largest()])) {
        let size = spec.encoded_len();
        let sandbox = DesiredSandbox { spec: Some(spec), ..desired(n, 1, Desired::Running) };
        node.control.set_desired(vec![neighbour.clone(), sandbox.clone()]);
        let is_settled = |phase: &Phase| matches!(phase, Phase::Running | Phase::Failed);
        eventually("the sandbox starts or fails", || {
            node.control.history(n).iter().any(is_settled)
        })
        .await;
        if node.control.history(n).contains(&Phase::Failed) {
            let reason = node.control.until(n, 1, Phase::Failed).await.reason;
            assert!(size > SPEC_BYTES_MAX, "{reason} in {cases:?}");
            assert!(reason.contains(&FRAME_BODY_MAX.to_string()), "{reason}");
        }
        let removed = DesiredSandbox { generation: 2, desired: Desired::Deleted.into(), ..sandbox };
        node.control.set_desired(vec![neighbour.clone(), removed]);
        node.control.until(n, 2, Phase::Gone).await;
    }
    assert!(node.control.history(2).contains(&Phase::Failed), "eleven values of 100 kB");
    let laptop = node.laptop().await;
    node.ping(&laptop, &node.ticket(&laptop, 1)).await.unwrap();
}
