//! Tests of moving sandboxes off drained nodes.

use towline_proto::v1::{
    Capacity, Command, CommandBatch, CordonNodeCommand, CreateSandboxCommand, DrainNodesCommand,
    LeaveNodeCommand, Observed, OnNodeLoss, RegisterNode, RegisterNodeCommand,
    ReportObservedCommand, SandboxSpec, SetDesiredCommand, Shape, command::What,
};

use super::*;
use crate::invariants;

const OLD: [u8; 16] = [1; 16];
const NEW: [u8; 16] = [2; 16];

/// Two nodes, with all sandboxes on the first.
struct Cluster(State);

impl Cluster {
    fn new(sandboxes: u8) -> Self {
        let mut cluster = Self(State::default());
        for (id, name) in [(OLD, "old"), (NEW, "new")] {
            let capacity = Some(Capacity { cpus: 16, memory_mib: 4096, disk_mib: 4096 });
            let node = RegisterNode { name: name.into(), capacity, ..Default::default() };
            let command = RegisterNodeCommand { id: id.to_vec(), node: Some(node) };
            cluster.apply(What::RegisterNode(command)).unwrap();
        }
        for n in 0..sandboxes {
            let image =
                v1::ImageRef { source: Some(v1::image_ref::Source::Local(Default::default())) };
            let spec = SandboxSpec {
                name: format!("s{n}"),
                image: Some(image),
                shape: Some(Shape { cpus: 1, memory_mib: 512, disk_mib: 512, processes_max: 0 }),
                on_node_loss: OnNodeLoss::Replace.into(),
                ..Default::default()
            };
            let id = vec![100 + n; 16];
            let node_id = OLD.to_vec();
            let create =
                CreateSandboxCommand { id, node_id, spec: Some(spec), ..Default::default() };
            cluster.apply(What::CreateSandbox(create)).unwrap();
            cluster.report(n, OLD, 1, 1, Phase::Running);
        }
        cluster
    }

    fn apply(&mut self, what: What) -> Result<Changes, Refusal> {
        self.apply_at(0, what)
    }

    fn apply_at(&mut self, now_ms: u64, what: What) -> Result<Changes, Refusal> {
        let commands = vec![Command { idempotency: None, what: Some(what) }];
        let (mut results, changes) =
            self.0.apply(&CommandBatch { version: 7, now_ms, commands, audit: vec![] });
        invariants::check(&self.0).unwrap();
        results.remove(0).map(|_| changes)
    }

    fn drain(&mut self, at_once: u32, stop_after_s: u64) {
        let names = vec!["old".to_owned()];
        let drain = DrainNodesCommand { names, at_once, stop_after_s, ..Default::default() };
        self.apply(What::DrainNodes(drain)).unwrap();
    }

    fn leave(&mut self, n: u8, to: &[u8]) -> Result<Changes, Refusal> {
        let id = vec![100 + n; 16];
        let node_id = to.to_vec();
        self.apply_at(60_000, What::LeaveNode(LeaveNodeCommand { id, expect_epoch: 1, node_id }))
    }

    fn report(
        &mut self,
        n: u8,
        node: [u8; 16],
        epoch: u64,
        generation: u64,
        phase: Phase,
    ) -> Changes {
        let sandbox_id = vec![100 + n; 16];
        let phase = phase.into();
        let observed = Observed { sandbox_id, epoch, generation, phase, ..Default::default() };
        let node_id = node.to_vec();
        let observed = vec![observed];
        let report = ReportObservedCommand { node_id, node_epoch: 1, observed };
        self.apply(What::ReportObserved(report)).unwrap()
    }

    fn sandbox(&self, n: u8) -> v1::Sandbox {
        let id = SandboxId::from_bytes([100 + n; 16]);
        self.0.sandboxes.get(id).and_then(|record| record.sandbox.clone()).unwrap()
    }
}

#[test]
fn sandbox_moves_only_after_its_node_stopped_it() {
    let mut cluster = Cluster::new(1);
    cluster.drain(1, 0);
    cluster.leave(0, &NEW).unwrap();
    assert_eq!(cluster.sandbox(0).node_id, OLD, "it may still run on the old node");
    assert!(cluster.leave(0, &NEW).is_err(), "it is already moving");
    let changes = cluster.report(0, OLD, 1, 2, Phase::Stopped);
    let moved = cluster.sandbox(0);
    assert_eq!((&moved.node_id[..], moved.epoch), (&NEW[..], 2));
    assert_eq!(moved.desired(), Desired::Running);
    let [left] = &changes.left[..] else { panic!("expected a deletion: {changes:?}") };
    assert_eq!((&left.node_id[..], left.epoch, left.desired()), (&OLD[..], 1, Desired::Deleted));
}

#[test]
fn concurrent_moves_are_limited() {
    let mut cluster = Cluster::new(3);
    cluster.drain(1, 0);
    cluster.leave(0, &NEW).unwrap();
    assert!(cluster.leave(1, &NEW).is_err());
    cluster.report(0, OLD, 1, 2, Phase::Stopped);
    assert!(cluster.leave(1, &NEW).is_err(), "the first is not running yet");
    cluster.report(0, NEW, 2, 3, Phase::Running);
    cluster.leave(1, &NEW).unwrap();
}

#[test]
fn stop_cancels_a_move_and_releases_its_reservation() {
    let mut cluster = Cluster::new(1);
    cluster.drain(1, 0);
    cluster.leave(0, &NEW).unwrap();
    let id = vec![100; 16];
    let desired = Desired::Stopped.into();
    cluster
        .apply(What::SetDesired(SetDesiredCommand { id, desired, ..Default::default() }))
        .unwrap();
    cluster.report(0, OLD, 1, 3, Phase::Stopped);
    let stopped = cluster.sandbox(0);
    assert_eq!((&stopped.node_id[..], stopped.desired()), (&OLD[..], Desired::Stopped));
}

#[test]
fn sandbox_is_stopped_at_the_drain_deadline() {
    let mut cluster = Cluster::new(2);
    cluster.drain(1, 60);
    cluster.leave(0, &[]).unwrap();
    cluster.drain(1, 0);
    assert!(cluster.leave(1, &[]).is_err(), "the drain has no deadline");
    let stopped = cluster.sandbox(0);
    assert_eq!(stopped.desired(), Desired::Stopped);
    assert_eq!(stopped.desired_reason, "node `old` was drained");
}

#[test]
fn uncordon_ends_the_drain() {
    let mut cluster = Cluster::new(1);
    cluster.drain(1, 0);
    let cordon = CordonNodeCommand { name: "old".into(), cordoned: false };
    cluster.apply(What::CordonNode(cordon)).unwrap();
    assert!(cluster.leave(0, &NEW).is_err());
}
