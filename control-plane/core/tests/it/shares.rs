//! Scheduling of shared resources: GPUs, gangs, quotas and preemption.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use crate::common::{SESSION, World, assert_remedy, sandbox};
use towline_control_core::raft::snapshot;
use towline_control_core::{
    Answer, Caller, Effect, Input, Refusal, RefusalKind, Request, RequestId, Role, SessionId,
};
use towline_proto::ids::TokenId;
use towline_proto::reason::Reason;
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, Amounts, Desired, Phase};

fn spec(memory_mib: u64, gpus: Option<v1::GpuRequest>) -> v1::SandboxSpec {
    let source = Some(v1::image_ref::Source::Local(v1::LocalImage::default()));
    let shape = v1::Shape { cpus: 1, memory_mib, disk_mib: 1000, ..Default::default() };
    v1::SandboxSpec {
        image: Some(v1::ImageRef { source }),
        shape: Some(shape),
        gpus,
        ..Default::default()
    }
}

fn whole(count: u32) -> Option<v1::GpuRequest> {
    Some(v1::GpuRequest { count, ..Default::default() })
}

fn half() -> Option<v1::GpuRequest> {
    Some(v1::GpuRequest { share_milli: 500, ..Default::default() })
}

impl World {
    fn create_spec(&mut self, spec: v1::SandboxSpec) -> Result<v1::Sandbox, Refusal> {
        let request = v1::CreateSandboxRequest { idempotency_key: self.key(), spec: Some(spec) };
        self.ask("ada", Request::CreateSandbox(request)).map(sandbox)
    }

    fn gang(&mut self, specs: Vec<v1::SandboxSpec>) -> Result<Vec<v1::Sandbox>, Refusal> {
        let request = v1::CreateGangRequest { idempotency_key: self.key(), specs };
        self.ask("ada", Request::CreateGang(request)).map(|answer| match answer {
            Answer::Several(created) => created,
            other => panic!("no gang: {other:?}"),
        })
    }

    fn quota(&mut self, quota: Amounts) -> Result<v1::Project, Refusal> {
        let idempotency_key = self.key();
        let project = "default".to_owned();
        let request = v1::SetQuotaRequest { idempotency_key, project, quota: Some(quota) };
        self.ask("root", Request::SetQuota(request)).map(|answer| match answer {
            Answer::Project(project) => project,
            other => panic!("no project: {other:?}"),
        })
    }

    /// Registers the node with these GPUs.
    fn with_gpus(&mut self, ids: &[&str]) {
        self.with_broken_gpu(ids, "");
    }

    /// Registers the node with these GPUs, of which `broken` has a problem.
    fn with_broken_gpu(&mut self, ids: &[&str], broken: &str) {
        let isolation = v1::Isolation::Vm.into();
        let driver = v1::Driver { isolation, gpu: true, fork: true, ..Default::default() };
        let gpu = |id: &&str| v1::Gpu {
            id: (*id).to_owned(),
            model: "h100".to_owned(),
            shared: true,
            problem: if *id == broken { "reset failed".into() } else { String::new() },
            ..Default::default()
        };
        let node = v1::RegisterNode {
            name: "n".into(),
            capacity: Some(v1::Capacity { cpus: 16, memory_mib: 8192, disk_mib: 100_000 }),
            drivers: vec![driver],
            embedded: true,
            keeps_leases: true,
            gpus: ids.iter().map(gpu).collect(),
            ..Default::default()
        };
        self.input(Input::CloseSession(SESSION));
        self.input(Input::OpenSession(SESSION, node));
    }

    fn resize_gpus(
        &mut self,
        id: &[u8],
        gpus: Option<v1::GpuRequest>,
    ) -> Result<v1::Sandbox, Refusal> {
        let idempotency_key = self.key();
        let id = id.to_vec();
        let request = v1::ResizeSandboxRequest { idempotency_key, id, gpus, ..Default::default() };
        self.ask("ada", Request::ResizeSandbox(request)).map(sandbox)
    }

    fn stop(&mut self, id: &[u8]) {
        let stopped = self.set(id, Desired::Stopped).unwrap();
        self.report(&stopped, Phase::Stopped);
    }

    fn milli(&self) -> Vec<u32> {
        let (_, record) = self.core.state().nodes.iter().next().unwrap();
        record.node.as_ref().unwrap().gpus.iter().map(|gpu| gpu.reserved_milli).collect()
    }
}

fn ids(sandbox: &v1::Sandbox) -> Vec<&str> {
    sandbox.gpus.iter().map(|part| part.id.as_str()).collect()
}

#[test]
fn gpu_is_exclusive_while_its_sandbox_runs() {
    let mut world = World::new();
    let none = world.create_spec(spec(500, whole(1))).unwrap_err();
    assert_eq!(none.message, "no node has GPUs; a GPU requested");
    world.with_gpus(&["a", "b"]);
    let one = world.create_spec(spec(500, whole(1))).unwrap();
    assert_eq!(ids(&one), ["a"]);
    let first = world.create_spec(spec(500, half())).unwrap();
    let second = world.create_spec(spec(500, half())).unwrap();
    assert_eq!((ids(&first), ids(&second)), (vec!["b"], vec!["b"]));
    assert_eq!(world.milli(), [1000, 1000]);
    let full = world.create_spec(spec(500, half())).unwrap_err();
    assert!(full.message.starts_with("no node has 0.5 of a GPU free"), "{full}");
    // A stopped sandbox releases its GPU and is assigned one again when it starts.
    world.report(&one, Phase::Running);
    let stopped = world.set(&one.id, Desired::Stopped).unwrap();
    assert_eq!(world.milli(), [1000, 1000], "it still runs");
    world.report(&stopped, Phase::Stopped);
    assert_eq!(world.milli(), [0, 1000]);
    let other = world.create_spec(spec(500, whole(1))).unwrap();
    assert_eq!(ids(&other), ["a"]);
    let refused = world.set(&one.id, Desired::Running).unwrap_err();
    assert!(refused.message.contains("it needs a GPU, and node `n`"), "{refused}");
    let forked = world.set(&other.id, Desired::Deleted).unwrap();
    world.report(&forked, Phase::Gone);
    assert_eq!(ids(&world.set(&one.id, Desired::Running).unwrap()), ["a"]);
}

#[test]
fn unhealthy_gpu_keeps_its_reservation_and_is_not_assigned_again() {
    let mut world = World::new();
    world.with_gpus(&["a", "b"]);
    let both = world.create_spec(spec(500, whole(2))).unwrap();
    world.with_broken_gpu(&["a", "b"], "a");
    assert_eq!(world.milli(), [1000, 1000]);
    world.stop(&both.id);
    let refused = world.set(&both.id, Desired::Running).unwrap_err();
    assert!(refused.message.contains("only 1 matching GPU (a is unhealthy: reset"), "{refused}");
    let all = Some(v1::GpuRequest { all: true, ..Default::default() });
    let healthy = world.create_spec(spec(500, all.clone())).unwrap();
    assert_eq!(ids(&healthy), ["b"]);
    world.with_gpus(&["a", "b"]);
    let busy = world.create_spec(spec(500, all)).unwrap_err();
    assert!(busy.message.starts_with("no node has all GPUs free"), "{busy}");
    world.stop(&healthy.id);
    assert_eq!(ids(&world.set(&healthy.id, Desired::Running).unwrap()), ["a", "b"]);
}

#[test]
fn resize_moves_a_stopped_sandbox_on_and_off_gpus() {
    let mut world = World::new();
    let id = world.create_spec(spec(500, None)).unwrap().id;
    let running = world.resize_gpus(&id, whole(1)).unwrap_err();
    assert_eq!(running.kind, RefusalKind::Precondition);
    world.stop(&id);
    let none = world.resize_gpus(&id, whole(1)).unwrap_err();
    assert!(none.message.contains("disk, has no GPUs: save it as an image"), "{none}");
    world.with_gpus(&["a", "b"]);
    let many = world.resize_gpus(&id, whole(3)).unwrap_err();
    assert!(many.message.ends_with("3 GPUs requested: request at most 2"), "{many}");
    world.resize_gpus(&id, whole(2)).unwrap();
    assert_eq!(world.resize(&id, 2, 0).unwrap().spec.unwrap().gpus, whole(2));
    assert_eq!(world.milli(), [0, 0]);
    assert_eq!(ids(&world.set(&id, Desired::Running).unwrap()), ["a", "b"]);
    world.stop(&id);
    assert_eq!(world.resize_gpus(&id, whole(0)).unwrap().spec.unwrap().gpus, None);
    assert!(world.set(&id, Desired::Running).unwrap().gpus.is_empty());
}

#[test]
fn removed_gpus_are_not_assigned() {
    let mut world = World::new();
    world.with_gpus(&["a", "b"]);
    let one = world.create_spec(spec(500, whole(1))).unwrap();
    world.with_gpus(&["b", "c"]);
    assert_eq!(world.milli(), [1000, 0, 0]);
    let two = world.create_spec(spec(500, whole(2))).unwrap();
    assert_eq!(ids(&two), ["b", "c"]);
    world.create_spec(spec(500, half())).unwrap_err();
    let restored = snapshot::decode(1, &snapshot::encode(world.core.state())).unwrap();
    assert_eq!(&restored, world.core.state());
    let gone = world.set(&one.id, Desired::Deleted).unwrap();
    world.report(&gone, Phase::Gone);
    world.create_spec(spec(500, half())).unwrap_err();
}

#[test]
fn gang_creation_is_atomic() {
    let mut world = World::new();
    let created = world.gang(vec![spec(1900, None); 4]).unwrap();
    assert_eq!((created.len(), world.reserved().memory_mib), (4, 7600));
    let revision = world.core.state().revision;
    let before = world.core.state().clone();
    let refused = world.gang(vec![spec(350, None); 2]).unwrap_err();
    assert!(refused.message.starts_with("only 1 of 2 fit together: no node has"), "{refused}");
    assert_eq!(world.core.state().revision, revision);
    // A name conflict at apply time also refuses the whole gang.
    let named = |name: &str| v1::SandboxSpec { name: name.into(), ..spec(128, None) };
    let twice = world.gang(vec![named("a"), named("a")]).unwrap_err();
    assert_eq!(twice.kind, RefusalKind::AlreadyExists);
    assert_eq!(world.core.state().sandboxes, before.sandboxes);
    assert_eq!(world.core.state().nodes, before.nodes);
    assert_eq!(world.gang(vec![]).unwrap_err().kind, RefusalKind::Invalid);
    assert_eq!(world.gang(vec![named("a")]).unwrap().len(), 1);
}

#[test]
fn a_project_has_no_more_than_its_quota() {
    let mut world = World::new();
    let quota = Amounts { sandboxes: Some(3), memory_mib: Some(3000), ..Default::default() };
    let project = world.quota(quota).unwrap();
    assert_eq!(project.quota, Some(quota));
    let one = world.create_spec(spec(2000, None)).unwrap();
    let refused = world.create_spec(spec(2000, None)).unwrap_err();
    assert_eq!(refused.kind, RefusalKind::Exhausted);
    assert_eq!(refused.reason, Reason::OverQuota);
    let amounts = "quota of 2.9 GiB of memory; 1.9 GiB in use, 1.9 GiB more requested";
    assert!(refused.message.contains(amounts), "{refused}");
    world.create_spec(spec(1000, None)).unwrap();
    world.gang(vec![spec(128, None); 2]).unwrap_err();
    // A stopped sandbox counts only with its disk, and its next start is checked again.
    world.report(&one, Phase::Stopped);
    world.create_spec(spec(2000, None)).unwrap();
    let used = world.quota(Amounts::default()).unwrap().used.unwrap();
    assert_eq!((used.sandboxes, used.memory_mib, used.disk_mib), (Some(3), Some(3000), Some(3000)));
    let refused = world.set(&one.id, Desired::Running).unwrap_err();
    assert_remedy(&refused, &Remedy::RaiseQuota { project: "default".into() });
    assert_eq!(world.reserved().memory_mib, 3000);
    let many = world.create_spec(spec(128, None)).unwrap_err();
    assert!(many.message.contains("quota of 3 sandboxes; 3 in use, 1 more"), "{many}");
    // Removing one limit leaves the others unchanged.
    let quota = Amounts { memory_mib: Some(u64::MAX), ..Default::default() };
    let quota = world.quota(quota).unwrap().quota.unwrap();
    assert_eq!((quota.sandboxes, quota.memory_mib), (Some(3), None));
    world.set(&one.id, Desired::Running).unwrap();
    let restored = snapshot::decode(1, &snapshot::encode(world.core.state())).unwrap();
    assert_eq!(&restored, world.core.state());
    let idempotency_key = world.key();
    let project = "default".to_owned();
    let request = v1::SetQuotaRequest { idempotency_key, project, quota: None };
    let denied = world.ask("ada", Request::SetQuota(request)).unwrap_err();
    assert_eq!(denied.kind, RefusalKind::Denied);
}

fn low(memory_mib: u64) -> v1::SandboxSpec {
    v1::SandboxSpec { priority: v1::Priority::Low.into(), ..spec(memory_mib, None) }
}

impl World {
    /// Sends a creation without waiting for its response.
    fn begin(&mut self, name: &str, spec: v1::SandboxSpec) -> RequestId {
        let request = v1::CreateSandboxRequest { idempotency_key: self.key(), spec: Some(spec) };
        self.key += 1;
        let id = RequestId(self.key);
        let caller = Caller { role: Role::User, name: name.to_owned() };
        self.input(Input::Request(id, caller, Request::CreateSandbox(request)));
        id
    }

    fn answer(&self, id: RequestId) -> Option<Result<Answer, Refusal>> {
        self.seen.iter().find_map(|effect| match effect {
            Effect::Answer(to, answer) if *to == id => Some(answer.clone()),
            _ => None,
        })
    }

    /// Enrolls a user in another project.
    fn admit(&mut self, name: &str, project: &str) {
        let id = TokenId::from_bytes([7; 16]);
        let request = v1::CreateTokenRequest {
            idempotency_key: self.key(),
            role: v1::TokenRole::User.into(),
            project: project.to_owned(),
            ttl_s: 60,
            uses_max: 1,
            name: String::new(),
        };
        let secret_sha256 = vec![1; 32];
        let created = Request::CreateToken { request, id, secret_sha256: secret_sha256.clone() };
        self.ask("root", created).unwrap();
        let id = id.to_vec();
        let name = name.to_owned();
        let used = v1::UseTokenCommand { id, secret_sha256, name };
        let key_sha256 = self.key();
        self.ask("x", Request::UseToken { used, key_sha256, is_back: false }).unwrap();
    }
}

#[test]
fn low_priority_sandboxes_are_preempted() {
    let mut world = World::new();
    let old = world.create_spec(low(3000)).unwrap();
    world.now += 1000;
    let young = world.create_spec(low(3000)).unwrap();
    world.report(&old, Phase::Running);
    world.report(&young, Phase::Running);
    let asked = world.begin("ada", spec(4000, None));
    assert_eq!(world.answer(asked), None, "it waits");
    let stopped = world.get(&young.id).unwrap();
    assert_eq!(stopped.desired(), Desired::Stopped);
    assert_eq!(stopped.desired_reason, "made room for a sandbox of a higher priority");
    assert_eq!(stopped.desired_cause(), v1::Cause::Preempted);
    assert_eq!(world.get(&old.id).unwrap().desired(), Desired::Running, "one is enough");
    // The freed resources are reserved for the waiting creation.
    world.report(&stopped, Phase::Stopped);
    world.create_spec(low(2000)).unwrap_err();
    world.pass(100);
    assert!(matches!(world.answer(asked), Some(Ok(Answer::Sandbox(_)))));
    // Equal priorities do not preempt each other, and nothing is preempted for a sandbox that can
    // never fit.
    for refused in [low(4000), spec(9000, None)] {
        let asked = world.begin("ada", refused);
        assert!(world.answer(asked).unwrap().is_err());
    }
    assert_eq!(world.get(&old.id).unwrap().desired(), Desired::Running);
}

#[test]
fn smaller_share_preempts_the_largest() {
    let mut world = World::new();
    world.admit("eve", "other");
    let many = [0; 4].map(|_| world.create_spec(low(2000)).unwrap());
    let first = world.begin("eve", low(2000));
    assert_eq!(world.answer(first), None, "it waits");
    let gives = |world: &mut World| {
        let gone =
            many.iter().filter(|it| world.get(&it.id).unwrap().desired() == Desired::Stopped);
        gone.cloned().collect::<Vec<_>>()
    };
    let gone = gives(&mut world);
    assert_eq!(gone.len(), 1);
    let now = world.get(&gone[0].id).unwrap();
    world.report(&now, Phase::Stopped);
    world.pass(100);
    assert!(world.answer(first).unwrap().is_ok());
    // Another preemption would only equalize the shares, so it is refused.
    let second = world.begin("eve", low(2000));
    assert!(world.answer(second).unwrap().is_err());
    assert_eq!(gives(&mut world).len(), 1);
}

#[test]
fn request_over_quota_preempts_nothing() {
    let mut world = World::new();
    let low = world.create_spec(low(6000)).unwrap();
    world.quota(Amounts { sandboxes: Some(1), ..Default::default() }).unwrap();
    let refused = world.create_spec(spec(4000, None)).unwrap_err();
    assert_eq!(refused.reason, Reason::OverQuota);
    assert_eq!(world.get(&low.id).unwrap().desired(), Desired::Running);
}

#[test]
fn retry_takes_over_a_waiting_creation() {
    let mut world = World::new();
    let low = world.create_spec(low(6000)).unwrap();
    world.report(&low, Phase::Running);
    let key = world.key();
    let caller = Caller { role: Role::User, name: "ada".into() };
    let ask = |world: &mut World, id: RequestId| {
        let idempotency_key = key.clone();
        let spec = Some(spec(4000, None));
        let request = v1::CreateSandboxRequest { idempotency_key, spec };
        world.input(Input::Request(id, caller.clone(), Request::CreateSandbox(request)));
    };
    let first = RequestId(1001);
    let second = RequestId(1002);
    ask(&mut world, first);
    ask(&mut world, second);
    assert_eq!(world.answer(first).unwrap().unwrap_err().kind, RefusalKind::Unknown);
    let stopped = world.get(&low.id).unwrap();
    world.report(&stopped, Phase::Stopped);
    world.pass(100);
    assert!(world.answer(second).unwrap().is_ok());
    assert_eq!(world.core.state().sandboxes.len(), 2);
}

#[test]
fn abandoned_creation_is_dropped() {
    let mut world = World::new();
    let caller = Caller { role: Role::User, name: "ada".into() };
    let ask = |world: &mut World, key: &[u8], id: u64| {
        let idempotency_key = key.to_vec();
        let spec = Some(spec(4000, None));
        let request = v1::CreateSandboxRequest { idempotency_key, spec };
        let request = Request::CreateSandbox(request);
        world.input(Input::Request(RequestId(id), caller.clone(), request));
    };
    let leave = |world: &mut World, id: u64, ms: u64| {
        let before = world.create_spec(low(6000)).unwrap();
        world.report(&before, Phase::Running);
        let key = world.key();
        ask(world, &key, id);
        world.input(Input::Abandon(RequestId(id)));
        let stopped = world.get(&before.id).unwrap();
        world.report(&stopped, Phase::Stopped);
        world.pass(ms);
        key
    };
    leave(&mut world, 1001, 6000);
    assert_eq!(world.core.state().sandboxes.len(), 1);
    // The reservation is held briefly, in case the caller only lost its connection.
    let key = leave(&mut world, 1002, 2000);
    world.create_spec(spec(6000, None)).unwrap_err();
    ask(&mut world, &key, 1003);
    world.pass(100);
    assert!(world.answer(RequestId(1003)).unwrap().is_ok());
    assert_eq!(world.core.state().sandboxes.len(), 3);
}

#[test]
fn waiting_for_preemption_times_out() {
    let mut world = World::new();
    let low = world.create_spec(low(6000)).unwrap();
    world.report(&low, Phase::Running);
    let key = world.key();
    let caller = Caller { role: Role::User, name: "ada".into() };
    let ask = |world: &mut World, id: u64| {
        let idempotency_key = key.clone();
        let spec = Some(spec(4000, None));
        let request = v1::CreateSandboxRequest { idempotency_key, spec };
        let request = Request::CreateSandbox(request);
        world.input(Input::Request(RequestId(id), caller.clone(), request));
    };
    ask(&mut world, 1001);
    world.pass(59_000);
    assert_eq!(world.answer(RequestId(1001)), None);
    // A retry does not extend the deadline.
    ask(&mut world, 1002);
    world.pass(2000);
    let refused = world.answer(RequestId(1002)).unwrap().unwrap_err();
    assert_eq!(refused.kind, RefusalKind::Exhausted);
    assert_eq!(world.reserved().memory_mib, 6000, "its node still has not stopped it");
}

#[test]
fn offers_count_sandboxes_that_fit() {
    let mut world = World::new();
    world.with_gpus(&["a", "b"]);
    world.create_spec(spec(1000, half())).unwrap();
    let mut fit = |spec| {
        let request = v1::ListOffersRequest { spec: Some(spec) };
        match world.ask("ada", Request::ListOffers(request)).unwrap() {
            Answer::Offers(offers) => offers[0].sandboxes,
            other => panic!("no offers: {other:?}"),
        }
    };
    assert_eq!(fit(spec(1000, None)), 7);
    assert_eq!(fit(spec(1000, half())), 3);
    let small = Some(v1::GpuRequest { share_milli: 300, ..Default::default() });
    assert_eq!(fit(spec(128, small)), 4, "three of one GPU, and one of the other");
    assert_eq!(fit(spec(1000, whole(1))), 1);
    assert_eq!(fit(spec(8000, None)), 0);
}

#[test]
fn labels_wait_until_every_member_knows_them() {
    let mut world = World::new();
    let caller = Caller { role: Role::Member, name: "m2".into() };
    let address = "127.0.0.1:2".to_owned();
    let idempotency_key = world.key();
    let request =
        v1::JoinRequest { address, idempotency_key, stays_learner: true, ..Default::default() };
    let join = Request::AddMember { name: "m2".into(), request };
    world.input(Input::Request(RequestId(1001), caller, join));
    let Some(Ok(Answer::Member(member))) = world.answer(RequestId(1001)) else { panic!("joined") };
    let register = |world: &mut World, session| {
        let node = v1::RegisterNode {
            name: "rack".into(),
            labels: vec!["zone=a".into()],
            capacity: Some(v1::Capacity { cpus: 1, memory_mib: 1, disk_mib: 1 }),
            ..Default::default()
        };
        world.input(Input::OpenSession(SessionId(session), node));
        let state = world.core.state();
        let record = state.nodes.get(state.nodes.id_of("rack").unwrap()).unwrap();
        record.node.as_ref().unwrap().labels.len()
    };
    assert_eq!(register(&mut world, 7), 0, "the new member has advertised no version");
    let response = v1::RaftMessage {
        kind: 9, // MsgHeartbeatResponse
        to: 1,
        from: member.id,
        term: world.core.term(),
        understands: u32::MAX,
        ..Default::default()
    };
    world.input(Input::Received(response));
    world.pass(2000);
    let ended = |effect: &Effect| matches!(effect, Effect::EndSession(SessionId(7), _));
    assert!(world.seen.iter().any(ended), "the node must register again");
    assert_eq!(register(&mut world, 8), 1);
}
