//! Tests of the rules for checkpoints and named disks. The simulator covers faults and races.

use prost::Message as _;
use towline_proto::ids::NodeId;
use towline_proto::v1::Phase;
use towline_proto::v1::report_checkpoint_request::Outcome;
use towline_proto::v1::{CheckpointPart, Command, CommandBatch, SandboxSpec, command};

use super::*;
use crate::formats::snapshot;
use crate::invariants;

const NODES: [[u8; 16]; 2] = [[1; 16], [2; 16]];
const SANDBOX: [u8; 16] = [100; 16];
const MIB: u64 = 1 << 20;

/// Two nodes, which do at once whatever they are told.
struct Cluster(State);

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self(State::default());
        cluster.apply(command::What::InitCluster("test".into())).unwrap();
        for id in NODES {
            let node = v1::RegisterNode {
                name: format!("n{}", id[0]),
                capacity: Some(v1::Capacity { cpus: 16, memory_mib: 4096, disk_mib: 40_960 }),
                features: vec![NodeFeature::Checkpoints.into(), NodeFeature::RemovedDisks.into()],
                ..Default::default()
            };
            let register = v1::RegisterNodeCommand { id: id.to_vec(), node: Some(node) };
            cluster.apply(command::What::RegisterNode(register)).unwrap();
        }
        cluster
    }

    fn apply(&mut self, what: command::What) -> Result<ApplyResult, Refusal> {
        let commands = vec![Command { idempotency: None, what: Some(what) }];
        let batch =
            CommandBatch { version: 24, now_ms: self.0.now_ms + 1, commands, audit: vec![] };
        let (mut results, _) = self.0.apply(&batch);
        invariants::check(&self.0).unwrap();
        results.remove(0)
    }

    fn storage(&mut self, what: What) -> Result<ApplyResult, Refusal> {
        self.apply(command::What::Storage(v1::StorageCommand {
            owner: String::new(),
            what: Some(what),
            ..Default::default()
        }))
    }

    fn create(&mut self, id: [u8; 16], storage: v1::StorageSpec) -> Result<ApplyResult, Refusal> {
        let source = Some(v1::image_ref::Source::Local(v1::LocalImage::default()));
        let mut spec = SandboxSpec {
            image: Some(v1::ImageRef { source }),
            shape: Some(v1::Shape { cpus: 1, memory_mib: 512, disk_mib: 0, processes_max: 0 }),
            storage: Some(Box::new(storage)),
            ..Default::default()
        };
        self.0.resolve_storage("default", "ada", &mut spec)?;
        self.apply(command::What::CreateSandbox(v1::CreateSandboxCommand {
            id: id.to_vec(),
            project: "default".into(),
            owner: "ada".into(),
            spec: Some(spec),
            node_id: NODES[0].to_vec(),
        }))
    }

    fn sandbox(&self) -> &v1::Sandbox {
        self.0.sandbox(&SANDBOX).unwrap()
    }

    fn on_node(&self) -> v1::DesiredSandbox {
        let record = self.0.sandboxes.get(SandboxId::from_bytes(SANDBOX)).unwrap();
        self.0.desired_on_node(record).unwrap()
    }

    fn observe(&mut self, phase: Phase) {
        let observed = vec![v1::Observed {
            sandbox_id: SANDBOX.to_vec(),
            epoch: self.sandbox().epoch,
            generation: self.sandbox().generation,
            phase: phase.into(),
            driver: "process".into(),
            ..Default::default()
        }];
        let report =
            v1::ReportObservedCommand { node_id: NODES[0].to_vec(), node_epoch: 1, observed };
        self.apply(command::What::ReportObserved(report)).unwrap();
    }

    fn report(&mut self, node: &str, id: &[u8], outcome: Outcome) -> Result<ApplyResult, Refusal> {
        let report = v1::ReportCheckpointRequest {
            checkpoint_id: id.to_vec(),
            outcome: Some(outcome),
            fetch_id: 0,
        };
        self.storage(What::Report(v1::ReportCheckpointCommand {
            node: node.into(),
            report: Some(report),
        }))
    }

    /// Completes the pending checkpoint and all copies. Each part has `content` MiB, and adds one.
    fn take(&mut self, content: u8) -> Vec<u8> {
        let order = self.0.checkpoint_duties(NodeId::from_bytes(NODES[0])).take.remove(0);
        let stored_bytes = u64::from(content) * MIB;
        let part = |disk_id: &[u8], lineage: &[u8]| CheckpointPart {
            disk_id: disk_id.to_vec(),
            lineage: lineage.to_vec(),
            manifest: vec![content; 32],
            stored_bytes,
            added_bytes: if order.parents.is_empty() { stored_bytes } else { MIB },
        };
        let named =
            mounts_of(self.sandbox()).iter().map(|mount| part(&mount.disk_id, &mount.disk_id));
        let parts = std::iter::once(part(&[], &SANDBOX)).chain(named).collect();
        let taken = v1::CheckpointTaken { parts, ..Default::default() };
        self.report("n1", &order.checkpoint_id, Outcome::Taken(taken)).unwrap();
        let copies = self.0.checkpoint_duties(NodeId::from_bytes(NODES[1])).hold;
        for copy in copies.iter().filter(|copy| copy.fetch) {
            self.report("n2", &copy.checkpoint_id, Outcome::Held(true)).unwrap();
        }
        order.checkpoint_id
    }

    fn order(&mut self, kind: CheckpointKind) {
        let order = v1::OrderCheckpointCommand {
            sandbox_id: SANDBOX.to_vec(),
            kind: kind.into(),
            ..Default::default()
        };
        self.storage(What::Order(order)).unwrap();
    }

    fn checkpoint(&mut self, kind: CheckpointKind, content: u8) -> Vec<u8> {
        self.order(kind);
        self.take(content)
    }

    fn remove(&mut self) {
        let set = v1::SetDesiredCommand {
            id: SANDBOX.to_vec(),
            desired: Desired::Deleted.into(),
            ..Default::default()
        };
        self.apply(command::What::SetDesired(set)).unwrap();
    }
}

fn periodic() -> Cluster {
    let mut cluster = Cluster::new();
    cluster
        .create(SANDBOX, v1::StorageSpec { checkpoint_every_s: 30, ..Default::default() })
        .unwrap();
    cluster.observe(Phase::Running);
    cluster
}

fn mounting(path: &str, clone: bool) -> v1::StorageSpec {
    let mount =
        v1::DiskMount { name: "data".into(), path: path.into(), clone, ..Default::default() };
    v1::StorageSpec { disks: vec![mount], ..Default::default() }
}

fn with_disk() -> Cluster {
    let mut cluster = Cluster::new();
    let disk = v1::Disk {
        name: "data".into(),
        project: "default".into(),
        size_mib: 64,
        ..Default::default()
    };
    cluster.storage(What::CreateDisk(disk)).unwrap();
    cluster
}

#[test]
fn automatic_checkpoints_and_their_charge_stay_bounded_and_go_with_the_sandbox() {
    let mut cluster = periodic();
    let manual = cluster.checkpoint(CheckpointKind::Manual, 10);
    for _ in 0..100 {
        cluster.checkpoint(CheckpointKind::Automatic, 10);
    }
    assert_eq!(cluster.0.checkpoints.len(), 3);
    assert_eq!(cluster.0.checkpoints.disk_mib("default"), 21);
    cluster.remove();
    cluster.observe(Phase::Gone);
    assert_eq!(cluster.0.checkpoints.disk_mib("default"), 10);
    cluster.storage(What::DeleteCheckpoint(manual)).unwrap();
    assert_eq!(cluster.0.checkpoints, crate::state::data::checkpoints::Checkpoints::default());
}

#[test]
fn a_recovery_after_a_restore_never_returns_to_the_abandoned_disk() {
    let mut cluster = periodic();
    let restore_id = cluster.checkpoint(CheckpointKind::Manual, 1);
    cluster.checkpoint(CheckpointKind::Manual, 2);
    let restore = v1::RelocateCommand {
        id: SANDBOX.to_vec(),
        expect_epoch: 1,
        restore_id,
        ..Default::default()
    };
    cluster.storage(What::Relocate(restore)).unwrap();
    assert_eq!(cluster.on_node().desired(), Desired::Stopped);
    cluster.observe(Phase::Stopped);
    let replaced = cluster.take(3);
    assert_eq!((cluster.on_node().desired(), cluster.sandbox().epoch), (Desired::Running, 2));
    assert_eq!(
        cluster.0.checkpoints.find(&replaced).unwrap().kind(),
        CheckpointKind::BeforeRestore
    );
    let newest = cluster.0.newest_off_node(cluster.sandbox()).unwrap();
    assert_eq!(newest.parts[0].manifest, [1; 32]);
    assert_eq!(source_ids(cluster.sandbox()), std::slice::from_ref(&newest.id));
    cluster.storage(What::DeleteCheckpoint(newest.id.clone())).unwrap_err();
}

#[test]
fn a_node_cannot_claim_another_lineage_or_another_nodes_order() {
    let mut cluster = periodic();
    cluster.order(CheckpointKind::Manual);
    let id = cluster.0.checkpoints.after(None).next().unwrap().id.clone();
    let taken = |lineage: [u8; 16]| {
        let part = CheckpointPart {
            lineage: lineage.to_vec(),
            manifest: vec![0; 32],
            ..Default::default()
        };
        Outcome::Taken(v1::CheckpointTaken { parts: vec![part], ..Default::default() })
    };
    cluster.report("n1", &id, taken([7; 16])).unwrap_err();
    cluster.report("n2", &id, taken(SANDBOX)).unwrap_err();
    cluster.report("n1", &id, taken(SANDBOX)).unwrap();
}

#[test]
fn a_node_cannot_build_a_disk_from_a_failed_checkpoint() {
    let mut cluster = periodic();
    cluster.order(CheckpointKind::Manual);
    let id = cluster.0.checkpoints.after(None).next().unwrap().id.clone();
    let node = NodeId::from_bytes(NODES[0]);
    assert!(cluster.0.open_checkpoint(node, &id).is_ok());

    cluster.report("n1", &id, Outcome::Failed("the store is full".to_owned())).unwrap();

    assert!(cluster.0.checkpoints.find(&id).is_some());
    let refusal = cluster.0.open_checkpoint(node, &id).err().unwrap();
    assert_eq!(refusal.kind, crate::refusal::RefusalKind::NotFound);
}

#[test]
fn a_writer_is_removed_only_after_its_disk_is_saved() {
    let mut cluster = with_disk();
    cluster.create(SANDBOX, mounting("/data", false)).unwrap();
    cluster.observe(Phase::Running);
    cluster.remove();
    assert_eq!(cluster.on_node().desired(), Desired::Stopped);
    cluster.observe(Phase::Stopped);
    cluster.create([101; 16], mounting("/data", false)).unwrap_err();
    assert_eq!(cluster.on_node().desired(), Desired::Stopped);
    cluster.take(5);
    assert_eq!(cluster.on_node().desired(), Desired::Deleted);
    cluster.observe(Phase::Gone);
    cluster.create([101; 16], mounting("/other", false)).unwrap();
    let source = &source_ids(cluster.0.sandbox(&[101; 16]).unwrap())[0];
    assert_eq!(cluster.0.checkpoints.find(source).unwrap().parts[0].manifest, [5; 32]);
}

#[test]
fn a_sandbox_cannot_leave_with_a_disk_that_it_mounted_after_the_leaders_check() {
    let mut cluster = with_disk();
    cluster.create(SANDBOX, mounting("/data", false)).unwrap();
    cluster.observe(Phase::Running);
    let record = cluster.0.sandboxes.by_id.get_mut(&SandboxId::from_bytes(SANDBOX)).unwrap();
    record.sandbox.as_mut().unwrap().spec.as_mut().unwrap().changed_revision = 1;

    let leave = v1::SetTransitRequest {
        id: SANDBOX.to_vec(),
        action: v1::TransitAction::Leave.into(),
        transit: Some(v1::Transit { move_id: vec![1], ..Default::default() }),
        ..Default::default()
    };
    cluster.storage(What::Transit(leave)).unwrap_err();

    assert!(cluster.sandbox().transit().is_none());
}

#[test]
fn a_last_holder_that_failed_its_check_does_not_count_as_a_second_copy() {
    let mut cluster = periodic();
    cluster.storage(What::ReviseRules(true)).unwrap();
    let id = cluster.checkpoint(CheckpointKind::Manual, 1);

    let missing = || Outcome::Failed("no copy can be reached".to_owned());
    for (name, node) in [("n2", NODES[1]), ("n1", NODES[0])] {
        cluster.0.recheck_copies(NodeId::from_bytes(node), &mut Changes::default());
        cluster.report(name, &id, missing()).unwrap();
    }
    assert_eq!(cluster.0.checkpoints.find(&id).unwrap().holders, [NODES[0]]);

    let add = v1::CopyCheckpointCommand {
        checkpoint_id: id.clone(),
        add: NODES[1].to_vec(),
        ..Default::default()
    };
    cluster.storage(What::Copy(add)).unwrap();
    cluster.report("n2", &id, Outcome::Held(true)).unwrap();
    cluster.report("n1", &id, missing()).unwrap();
    assert_eq!(cluster.0.checkpoints.find(&id).unwrap().holders, [NODES[1]]);
}

#[test]
fn a_mount_needs_a_plain_path_of_its_own() {
    let mut cluster = with_disk();
    for path in ["", "/", "data", "/data/", "/a//b", "/a/../b", "/dev/x", "/run", "/a\nb"] {
        assert!(cluster.create(SANDBOX, mounting(path, true)).is_err(), "{path:?}");
    }
    cluster.create(SANDBOX, mounting("/devices", true)).unwrap();
}

#[test]
fn a_log_has_the_effects_of_its_release_until_it_revises_the_rules() {
    let mut cluster = with_disk();
    cluster.create(SANDBOX, mounting("/data", false)).unwrap();
    cluster.observe(Phase::Running);
    cluster.checkpoint(CheckpointKind::Manual, 1);
    let silence = v1::SetNodeStateCommand {
        node_id: NODES[1].to_vec(),
        expect_epoch: 1,
        state: v1::NodeState::Suspect.into(),
        disk_pressure: None,
    };
    cluster.apply(command::What::SetNodeState(silence)).unwrap();
    cluster.apply(command::What::DeclareNodeLost("n2".into())).unwrap();

    // A member of release 0.4.0 has this state too, and can read its snapshot.
    assert_ne!(cluster.sandbox().storage.as_ref().unwrap().protected_ms, 0);
    assert!(cluster.0.checkpoints.after(None).all(|checkpoint| checkpoint.writer_id.is_empty()));
    assert!(snapshot_version(&cluster.0) <= 26);
    assert!(cluster.0.needs_revised_rules());

    cluster.storage(What::ReviseRules(true)).unwrap();
    assert_eq!(cluster.sandbox().storage.as_ref().unwrap().protected_ms, 0);
    cluster.checkpoint(CheckpointKind::Manual, 2);
    assert!(cluster.0.checkpoints.after(None).any(|checkpoint| checkpoint.writer_id == SANDBOX));
    assert_eq!(snapshot_version(&cluster.0), 27);
}

fn snapshot_version(state: &State) -> u32 {
    v1::StateSnapshot::decode(snapshot::encode(state).as_slice()).unwrap().version
}

/// Removes a running sandbox and keeps its disk. Returns the record of that disk.
fn remove_keeping_disk(cluster: &mut Cluster) -> v1::Checkpoint {
    let set = v1::SetDesiredCommand {
        id: SANDBOX.to_vec(),
        desired: Desired::Deleted.into(),
        keep_disk: true,
        ..Default::default()
    };
    cluster.apply(command::What::SetDesired(set)).unwrap();
    assert!(cluster.on_node().storage.unwrap().keep_disk);
    assert!(capture_removed(cluster, "ada").is_err(), "the node has not set the disk aside yet");

    let name = cluster.sandbox().storage.as_ref().unwrap().kept_as.clone();
    cluster.observe(Phase::Gone);
    cluster.0.checkpoints.named("default", &name).unwrap().clone()
}

fn capture_removed(cluster: &mut Cluster, owner: &str) -> Result<ApplyResult, Refusal> {
    cluster.apply(command::What::Storage(v1::StorageCommand {
        owner: owner.into(),
        what: Some(What::CaptureRemoved(SANDBOX.to_vec())),
        ..Default::default()
    }))
}

#[test]
fn only_its_owner_recovers_a_removed_disk_and_nobody_pays_for_it() {
    let mut cluster = periodic();
    let record = remove_keeping_disk(&mut cluster);
    let node = NodeId::from_bytes(NODES[0]);
    let duties = cluster.0.checkpoint_duties(node);
    assert_eq!(
        duties,
        v1::CheckpointDuties { removed_disks: vec![SANDBOX.to_vec()], ..Default::default() }
    );
    assert!(capture_removed(&mut cluster, "eve").is_err());

    // A failed capture can be repeated.
    capture_removed(&mut cluster, "ada").unwrap();
    cluster.report("n1", &record.id, Outcome::Failed("no space".into())).unwrap();
    assert_eq!(cluster.0.checkpoint_duties(node), duties);
    capture_removed(&mut cluster, "ada").unwrap();
    assert!(cluster.0.checkpoint_duties(node).take[0].displaced);

    let part = CheckpointPart {
        lineage: SANDBOX.to_vec(),
        manifest: vec![1; 32],
        stored_bytes: MIB,
        added_bytes: MIB,
        ..Default::default()
    };
    let taken = v1::CheckpointTaken { parts: vec![part], ..Default::default() };
    cluster.report("n1", &record.id, Outcome::Taken(taken)).unwrap();
    assert!(cluster.0.checkpoint_duties(node).removed_disks.is_empty());
    assert_eq!(cluster.0.checkpoints.disk_mib("default"), 0);

    let storage = v1::StorageSpec { from_checkpoint: record.id, ..Default::default() };
    cluster.create([101; 16], storage).unwrap();
}

#[test]
fn a_removed_disk_expires_after_a_day() {
    let mut cluster = periodic();
    let record = remove_keeping_disk(&mut cluster);
    let prune = What::Prune(v1::PruneCheckpointsCommand { ids: vec![record.id] });

    cluster.0.now_ms += 23 * 3600 * 1000;
    cluster.storage(prune.clone()).unwrap();
    assert_eq!(cluster.0.checkpoints.len(), 1);

    cluster.0.now_ms += 3600 * 1000;
    assert!(capture_removed(&mut cluster, "ada").is_err());
    cluster.storage(prune).unwrap();
    assert!(cluster.0.checkpoints.is_empty());
}
