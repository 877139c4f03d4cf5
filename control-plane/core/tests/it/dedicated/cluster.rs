//! Test fixture: the pool `rented` with process isolation, and the projects `web` and `ml`.

use std::collections::BTreeMap;

use towline_control_core::raft::snapshot;
use towline_control_core::{
    Answer, Config, ControlPlane, Effect, Input, Recovered, Refusal, Request, Role, SessionId,
    State,
};
use towline_proto::v1::node_directive::Directive;
use towline_proto::v1::resource_spec::Kind;
use towline_proto::v1::{self, Desired, Isolation, NodeFeature, Phase, ResourceKind, TokenRole};

use crate::common::{World, config, sandbox};
use crate::resources::id;

pub(super) const POOL: &str = "rented";
/// The only users of the projects `web` and `ml`.
pub(super) const WEB: &str = "wes";
pub(super) const ML: &str = "mia";

pub(super) struct Cluster {
    pub(super) world: World,
    /// The current session of each node that responds.
    sessions: BTreeMap<String, SessionId>,
}

/// Returns the digest of the image whose manifest is this one byte.
pub(super) fn digest(number: u8) -> String {
    let hash = ring::digest::digest(&ring::digest::SHA256, &[number]);
    let mut digest = "sha256:".to_owned();
    digest.extend(hash.as_ref().iter().map(|byte| format!("{byte:02x}")));
    digest
}

pub(super) fn pool(isolation: Isolation) -> v1::PoolSpec {
    v1::PoolSpec { isolation: isolation.into(), ..Default::default() }
}

/// Returns the registration of a machine with one GPU, or of one without GPUs outside the pools.
pub(super) fn machine(name: &str, pool: &str) -> v1::RegisterNode {
    use NodeFeature::{Checkpoints, ImageTickets, Inventory, Jobs, Rights, SubmittedJobs};
    let driver = |isolation: Isolation| v1::Driver {
        isolation: isolation.into(),
        gpu: isolation == Isolation::Process,
        ..Default::default()
    };
    let gpu = v1::Gpu { id: "0".into(), model: "L4".into(), ..Default::default() };

    v1::RegisterNode {
        name: name.into(),
        boot_id: "first".into(),
        pool: pool.into(),
        capacity: Some(v1::Capacity { cpus: 8, memory_mib: 8192, disk_mib: 100_000 }),
        drivers: vec![driver(Isolation::Vm), driver(Isolation::Process)],
        gpus: if pool.is_empty() { Vec::new() } else { vec![gpu] },
        keeps_leases: true,
        enforces_policies: true,
        features: [Checkpoints, ImageTickets, Inventory, Jobs, Rights, SubmittedJobs]
            .map(i32::from)
            .to_vec(),
        ..Default::default()
    }
}

/// Returns the spec of a sandbox of the shared image in the pool, without an isolation.
pub(super) fn spec() -> v1::SandboxSpec {
    v1::SandboxSpec {
        image: Some(v1::ImageRef { source: Some(v1::image_ref::Source::Oci("base".into())) }),
        shape: Some(v1::Shape { cpus: 1, memory_mib: 512, disk_mib: 1000, processes_max: 0 }),
        pool: POOL.into(),
        ..Default::default()
    }
}

impl Cluster {
    /// Returns a cluster with these nodes in the pool.
    pub(super) fn new(names: &[&str]) -> Self {
        let mut cluster = Self { world: World::new(), sessions: BTreeMap::new() };
        cluster.put_pool(POOL, pool(Isolation::Process)).unwrap();
        cluster.world.join_project("web", TokenRole::User, WEB);
        cluster.world.join_project("ml", TokenRole::User, ML);
        cluster.name_image("root", "base", &digest(1));

        for name in names {
            cluster.register(machine(name, POOL)).unwrap();
        }
        cluster
    }

    pub(super) fn put_pool(&mut self, name: &str, spec: v1::PoolSpec) -> Result<(), Refusal> {
        self.world.write("root", &id(ResourceKind::Pool, name), Kind::Pool(spec), None).map(drop)
    }

    /// Opens a node's session without any further report.
    pub(super) fn connect(&mut self, node: v1::RegisterNode) -> Result<SessionId, Refusal> {
        self.world.key += 1;
        self.world.now += 1;
        let session = SessionId(100 + self.world.key);
        let name = node.name.clone();
        self.world.input(Input::OpenSession(session, node));

        for effect in &self.world.seen {
            if let Effect::EndSession(ended, refusal) = effect
                && *ended == session
            {
                return Err(refusal.clone());
            }
        }
        self.sessions.insert(name, session);
        Ok(session)
    }

    /// Opens a node's session, and reports an empty inventory.
    pub(super) fn register(&mut self, node: v1::RegisterNode) -> Result<(), Refusal> {
        let name = node.name.clone();
        self.connect(node)?;
        self.report_inventory(&name, v1::NodeInventory { is_last: true, ..Default::default() })
    }

    pub(super) fn report_inventory(
        &mut self,
        node: &str,
        inventory: v1::NodeInventory,
    ) -> Result<(), Refusal> {
        self.report(node, Vec::new(), v1::report_checkpoint_request::Outcome::Inventory(inventory))
    }

    pub(super) fn report(
        &mut self,
        node: &str,
        checkpoint_id: Vec<u8>,
        outcome: v1::report_checkpoint_request::Outcome,
    ) -> Result<(), Refusal> {
        let report =
            v1::ReportCheckpointRequest { checkpoint_id, outcome: Some(outcome), fetch_id: 0 };
        let request = Request::Storage(towline_control_core::StorageRequest::Report(report));
        self.as_node(node, request).map(drop)
    }

    pub(super) fn as_node(&mut self, node: &str, request: Request) -> Result<Answer, Refusal> {
        self.world.ask_as(Role::Node, node, request)
    }

    pub(super) fn power_off(&mut self, name: &str) {
        let session = self.sessions.remove(name).unwrap();
        self.world.input(Input::CloseSession(session));
    }

    /// Advances time, while the nodes send heartbeats.
    pub(super) fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.world.pass(1000);
            for session in self.sessions.clone().into_values() {
                self.world.input(Input::Heartbeat(session, v1::Heartbeat::default()));
            }
        }
    }

    pub(super) fn node(&self, name: &str) -> v1::Node {
        let nodes = &self.world.core.state().nodes;
        nodes.get(nodes.id_of(name).unwrap()).unwrap().node.clone().unwrap()
    }

    pub(super) fn dedication(&self, name: &str) -> v1::Dedication {
        self.node(name).dedication.unwrap()
    }

    pub(super) fn node_of(&self, sandbox: &v1::Sandbox) -> String {
        let mut names = self.sessions.keys();
        names.find(|name| self.node(name).id == sandbox.node_id).unwrap().clone()
    }

    /// Returns all that a node has been told in its current session.
    pub(super) fn directives(&self, node: &str) -> Vec<Directive> {
        let mut all = Vec::new();
        for effect in &self.world.seen {
            if let Effect::Directives(session, directives) = effect
                && *session == self.sessions[node]
            {
                all.extend(directives.iter().filter_map(|it| it.directive.clone()));
            }
        }
        all
    }

    pub(super) fn create(
        &mut self,
        user: &str,
        spec: v1::SandboxSpec,
    ) -> Result<v1::Sandbox, Refusal> {
        let idempotency_key = self.world.key();
        let request = v1::CreateSandboxRequest { idempotency_key, spec: Some(spec) };
        self.world.ask(user, Request::CreateSandbox(request)).map(sandbox)
    }

    pub(super) fn observe(&mut self, sandbox: &v1::Sandbox, phase: Phase) {
        let observed = v1::Observed {
            sandbox_id: sandbox.id.clone(),
            epoch: sandbox.epoch,
            generation: sandbox.generation,
            phase: phase.into(),
            driver: "process".into(),
            ..Default::default()
        };
        let session = self.sessions[&self.node_of(sandbox)];
        let batch = v1::ObservedBatch { sequence: 1, observed: vec![observed] };
        self.world.input(Input::Observed(session, batch));
    }

    pub(super) fn remove(&mut self, created: &v1::Sandbox) {
        let request = v1::SetDesiredRequest {
            idempotency_key: self.world.key(),
            id: created.id.clone(),
            desired: Desired::Deleted.into(),
            ..Default::default()
        };
        let deleted = sandbox(self.world.ask("root", Request::SetDesired(request)).unwrap());
        self.observe(&deleted, Phase::Gone);
    }

    /// Reports that a node has received an image from a user.
    pub(super) fn upload(&mut self, node: &str, user: &str, image: u8) -> Result<(), Refusal> {
        self.claim(node, user, &digest(image), vec![image])
    }

    /// Reports an upload with any manifest.
    pub(super) fn claim(
        &mut self,
        node: &str,
        user: &str,
        digest: &str,
        manifest: Vec<u8>,
    ) -> Result<(), Refusal> {
        let upload = v1::RecordImageUploadRequest {
            user: user.into(),
            digest: digest.into(),
            manifest,
            ..Default::default()
        };
        self.as_node(node, Request::RecordImageUpload(upload)).map(drop)
    }

    /// Names an image in a user's project. The operator's names are shared.
    pub(super) fn name_image(&mut self, user: &str, name: &str, digest: &str) {
        let request = v1::PutImageRequest {
            idempotency_key: self.world.key(),
            image: Some(v1::Image {
                name: name.into(),
                digest: digest.into(),
                ..Default::default()
            }),
            shared: user == "root",
        };
        self.world.ask(user, Request::PutImage(request)).unwrap();
    }

    /// Replaces the member by one that is recovered from a backup. No node has connected to it yet.
    pub(super) fn recover(&mut self, backup: State) {
        self.world.now += 1000;
        let own = v1::MemberRecord { id: 1, name: "m1".to_owned(), ..Default::default() };
        let (state, member) = backup.recovered(1_000_000 + self.world.now, own);

        let conf_state = Some(v1::ConfState { voters: vec![member], ..Default::default() });
        let state = snapshot::encode(&state);
        let snapshot = Some(v1::SnapshotRecord { index: 100, term: 9, conf_state, state });
        let hard_state = v1::HardState { term: 9, vote: 0, commit: 100 };
        let recovered = Recovered { snapshot, hard_state, entries: Vec::new() };

        let config = Config { member, voters: vec![member], ..config() };
        self.world.core = ControlPlane::new(config, recovered).unwrap();
        self.world.seen.clear();
        self.sessions.clear();
        self.world.pass(1000);
    }
}
