//! Test fixture: one in-memory member with one node.
#![allow(dead_code, reason = "each test uses a part of it")]
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use towline_control_core::{
    Answer, Caller, Config, ControlPlane, Effect, Input, Now, Recovered, Refusal, Request,
    RequestId, Role, SessionId, invariants,
};
use towline_proto::ids::TokenId;
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, Desired, Phase, TokenRole, node_directive::Directive};

pub(crate) const SESSION: SessionId = SessionId(1);
/// The secret digest of every join token.
const SECRET: &[u8] = b"digest";

pub(crate) struct World {
    pub(crate) core: ControlPlane,
    pub(crate) now: u64,
    pub(crate) key: u64,
    pub(crate) sequence: u64,
    pub(crate) log: Vec<v1::LogEntry>,
    pub(crate) hard: v1::HardState,
    pub(crate) seen: Vec<Effect>,
}

pub(crate) fn config() -> Config {
    Config {
        member: 1,
        voters: vec![1],
        name: "m1".to_owned(),
        address: "127.0.0.1:1".to_owned(),
        cluster_id: "cluster_t".into(),
        seed: [1, 2],
        snapshot_entries: 1000,
    }
}

impl World {
    pub(crate) fn new() -> Self {
        let core = ControlPlane::new(config(), Recovered::default()).unwrap();
        let hard = v1::HardState::default();
        let log = Vec::new();
        let mut world = Self { core, now: 0, key: 0, sequence: 0, log, hard, seen: Vec::new() };
        world.input(Input::Tick);
        world.register(8192);
        world
    }

    /// Steps the core, completing its writes immediately.
    pub(crate) fn input(&mut self, input: Input) {
        let mut todo = vec![input];
        while let Some(input) = todo.pop() {
            let now = Now { mono_ms: self.now, unix_ms: 1_000_000 + self.now };
            for effect in self.core.step(now, input) {
                if let Effect::Persist { number, entries, hard_state, .. } = &effect {
                    self.log.extend(entries.clone());
                    self.hard = hard_state.unwrap_or(self.hard);
                    todo.insert(0, Input::Persisted(*number));
                }
                self.seen.push(effect);
            }
            invariants::check(self.core.state()).unwrap();
        }
    }

    pub(crate) fn register(&mut self, memory_mib: u64) {
        self.register_as(memory_mib, true);
    }

    pub(crate) fn register_as(&mut self, memory_mib: u64, enforces_policies: bool) {
        let driver = v1::Driver {
            name: "vm".into(),
            isolation: v1::Isolation::Vm.into(),
            fork: true,
            ..Default::default()
        };
        let node = v1::RegisterNode {
            name: "n".into(),
            capacity: Some(v1::Capacity { cpus: 16, memory_mib, disk_mib: 100_000 }),
            drivers: vec![driver],
            embedded: true,
            machine_cpus: 2,
            pool: String::new(),
            keeps_leases: true,
            enforces_policies,
            features: vec![v1::NodeFeature::Services.into()],
            ..Default::default()
        };
        self.input(Input::OpenSession(SESSION, node));
    }

    pub(crate) fn ask(&mut self, name: &str, request: Request) -> Result<Answer, Refusal> {
        self.ask_as(if name == "root" { Role::Operator } else { Role::User }, name, request)
    }

    pub(crate) fn ask_as(
        &mut self,
        role: Role,
        name: &str,
        request: Request,
    ) -> Result<Answer, Refusal> {
        self.key += 1;
        let id = RequestId(self.key);
        self.input(Input::Request(id, Caller { role, name: name.into() }, request));
        let answers = self.seen.iter().rev();
        let mut answers = answers.filter_map(|effect| match effect {
            Effect::Answer(to, answer) if *to == id => Some(answer.clone()),
            _ => None,
        });
        answers.next().expect("every request is answered")
    }

    pub(crate) fn key(&mut self) -> Vec<u8> {
        self.key += 1;
        [b"a key---".to_vec(), self.key.to_be_bytes().to_vec()].concat()
    }

    /// Creates a join token with ten uses and no project.
    pub(crate) fn token(&mut self, role: TokenRole, name: &str) -> TokenId {
        self.token_in("", role, name)
    }

    pub(crate) fn token_in(&mut self, project: &str, role: TokenRole, name: &str) -> TokenId {
        let id = TokenId::from_parts(1, [u8::try_from(self.key).unwrap(); 10]);
        let request = v1::CreateTokenRequest {
            idempotency_key: self.key(),
            role: role.into(),
            project: project.into(),
            ttl_s: 600,
            uses_max: 10,
            name: name.into(),
        };
        let secret_sha256 = SECRET.to_vec();
        self.ask("root", Request::CreateToken { request, id, secret_sha256 }).unwrap();
        id
    }

    pub(crate) fn enroll(&mut self, token: TokenId, name: &str) -> Result<(), Refusal> {
        let key = self.key();
        self.enroll_with(token, name, &key, false)
    }

    pub(crate) fn enroll_with(
        &mut self,
        token: TokenId,
        name: &str,
        key: &[u8],
        is_back: bool,
    ) -> Result<(), Refusal> {
        let id = token.to_vec();
        let secret_sha256 = SECRET.to_vec();
        let used = v1::UseTokenCommand { id, secret_sha256, name: name.into() };
        let key_sha256 = key.to_vec();
        self.ask("", Request::UseToken { used, key_sha256, is_back }).map(drop)
    }

    pub(crate) fn create(&mut self, name: &str, memory_mib: u64) -> Result<v1::Sandbox, Refusal> {
        let idempotency_key = self.key();
        self.create_with(idempotency_key, name, memory_mib)
    }

    pub(crate) fn create_with(
        &mut self,
        idempotency_key: Vec<u8>,
        name: &str,
        memory_mib: u64,
    ) -> Result<v1::Sandbox, Refusal> {
        let source = Some(v1::image_ref::Source::Local(v1::LocalImage::default()));
        let spec = v1::SandboxSpec {
            name: name.into(),
            image: Some(v1::ImageRef { source }),
            shape: Some(v1::Shape { memory_mib, ..Default::default() }),
            ..Default::default()
        };
        let request = v1::CreateSandboxRequest { idempotency_key, spec: Some(spec) };
        self.ask("ada", Request::CreateSandbox(request)).map(sandbox)
    }

    pub(crate) fn expire(&mut self, id: &[u8], ttl_s: u64) -> Result<v1::Sandbox, Refusal> {
        let idempotency_key = self.key();
        let request = v1::SetExpiryRequest { idempotency_key, id: id.to_vec(), ttl_s };
        self.ask("ada", Request::SetExpiry(request)).map(sandbox)
    }

    /// Advances time in ticks, as the driver does.
    pub(crate) fn pass(&mut self, ms: u64) {
        for _ in 0..ms / 100 {
            self.now += 100;
            self.input(Input::Tick);
        }
    }

    pub(crate) fn set(&mut self, id: &[u8], desired: Desired) -> Result<v1::Sandbox, Refusal> {
        let request = v1::SetDesiredRequest {
            idempotency_key: self.key(),
            id: id.to_vec(),
            desired: desired.into(),
            expect_generation: 0,
            knows_sleep: true,
            keep_disk: false,
        };
        self.ask("ada", Request::SetDesired(request)).map(sandbox)
    }

    pub(crate) fn resize(
        &mut self,
        id: &[u8],
        cpus: u32,
        memory_mib: u64,
    ) -> Result<v1::Sandbox, Refusal> {
        let idempotency_key = self.key();
        let id = id.to_vec();
        let request =
            v1::ResizeSandboxRequest { idempotency_key, id, cpus, memory_mib, gpus: None };
        self.ask("ada", Request::ResizeSandbox(request)).map(sandbox)
    }

    pub(crate) fn report(&mut self, of: &v1::Sandbox, phase: Phase) {
        self.sequence += 1;
        let observed = v1::Observed {
            sandbox_id: of.id.clone(),
            epoch: of.epoch,
            generation: of.generation,
            phase: phase.into(),
            ..Default::default()
        };
        let batch = v1::ObservedBatch { sequence: self.sequence, observed: vec![observed] };
        self.input(Input::Observed(SESSION, batch));
    }

    pub(crate) fn get(&mut self, id: &[u8]) -> Result<v1::Sandbox, Refusal> {
        let which = Some(v1::get_sandbox_request::Which::Id(id.to_vec()));
        self.ask("ada", Request::GetSandbox(v1::GetSandboxRequest { which })).map(sandbox)
    }

    pub(crate) fn reserved(&self) -> v1::Capacity {
        let (_, record) = self.core.state().nodes.iter().next().unwrap();
        record.node.as_ref().unwrap().reserved.unwrap()
    }

    pub(crate) fn directives(&self) -> Vec<Directive> {
        let sent = self.seen.iter().filter_map(|effect| match effect {
            Effect::Directives(_, directives) => Some(directives.clone()),
            _ => None,
        });
        sent.flatten().filter_map(|directive| directive.directive).collect()
    }
}

#[track_caller]
pub(crate) fn assert_remedy(refusal: &Refusal, remedy: &Remedy) {
    assert_eq!(refusal.remedy.as_deref(), Some(remedy), "{refusal}");
}

pub(crate) fn sandbox(answer: Answer) -> v1::Sandbox {
    match answer {
        Answer::Sandbox(sandbox) => *sandbox,
        other => panic!("not a sandbox: {other:?}"),
    }
}

pub(crate) fn phase(sandbox: &v1::Sandbox) -> Phase {
    sandbox.observed.as_ref().map(v1::Observed::phase).unwrap()
}
