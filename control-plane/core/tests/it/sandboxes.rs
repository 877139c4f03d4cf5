//! The sandbox lifecycle on one in-memory member: reservations, generations and idempotent retries.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use crate::common::{SESSION, World, assert_remedy, config, phase, sandbox};
use towline_control_core::raft::snapshot;
use towline_control_core::{
    Answer, Caller, Config, ControlPlane, Effect, Input, Recovered, Refusal, RefusalKind, Request,
    RequestId, Role, SessionId, WatchId,
};
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, Desired, Phase, node_directive::Directive};

#[test]
fn stopping_gives_cpu_and_memory_back_and_keeps_the_disk() {
    let mut world = World::new();
    let created = world.create("one", 6000).unwrap();
    assert_eq!(created.spec.as_ref().unwrap().shape.unwrap().cpus, 2, "min(4, the machine's)");
    assert_eq!((world.reserved().memory_mib, world.reserved().disk_mib), (6000, 20 << 10));
    world.report(&created, Phase::Running);
    let stopped = world.set(&created.id, Desired::Stopped).unwrap();
    assert_eq!(world.reserved().memory_mib, 6000, "it still runs");
    world.report(&stopped, Phase::Stopped);
    assert_eq!((world.reserved().memory_mib, world.reserved().disk_mib), (0, 20 << 10));
    world.create("two", 6000).unwrap();
    let refused = world.set(&created.id, Desired::Running).unwrap_err();
    assert!(refused.message.contains("needs 5.8 GiB of memory and node `n`"), "{refused}");
    assert_eq!(phase(&world.get(&created.id).unwrap()), Phase::Stopped);
}

#[test]
fn local_image_uses_a_remote_node_only_if_exported() {
    let mut world = World::new();
    let driver = v1::Driver { isolation: v1::Isolation::Vm.into(), ..Default::default() };
    let elsewhere = v1::RegisterNode {
        name: "elsewhere".into(),
        capacity: Some(v1::Capacity { cpus: 16, memory_mib: 64_000, disk_mib: 100_000 }),
        drivers: vec![driver],
        ..Default::default()
    };
    world.input(Input::OpenSession(SessionId(2), elsewhere));
    let refused = world.create("large", 32_000).unwrap_err();
    assert!(refused.message.contains("the largest has 8 GiB"), "{refused}");
    let image = |lent| {
        let local = v1::LocalImage { lent, ..Default::default() };
        Some(v1::ImageRef { source: Some(v1::image_ref::Source::Local(local)) })
    };
    let spec = v1::SandboxSpec {
        image: image(true),
        shape: Some(v1::Shape { memory_mib: 32_000, ..Default::default() }),
        ..Default::default()
    };
    let request = v1::CreateSandboxRequest { idempotency_key: world.key(), spec: Some(spec) };
    let created = world.ask("ada", Request::CreateSandbox(request)).map(sandbox).unwrap();
    assert_eq!(created.spec.unwrap().image, image(false), "older members would drop `lent`");
}

#[test]
fn a_sandbox_prefers_the_node_that_has_its_owners_folder() {
    let mut world = World::new();
    for (session, memory_mib) in [(2, 16_000), (3, 64_000)] {
        let node = v1::RegisterNode {
            name: format!("node-{session}"),
            capacity: Some(v1::Capacity { cpus: 16, memory_mib, disk_mib: 1_000_000 }),
            drivers: vec![v1::Driver { isolation: v1::Isolation::Vm.into(), ..Default::default() }],
            ..Default::default()
        };
        world.input(Input::OpenSession(SessionId(session), node));
    }
    world.create("fills-the-local-node", 8000).unwrap();
    let mut place = |owner: &str, path: &str, memory_mib| {
        let local = v1::LocalImage { lent: true, ..Default::default() };
        let spec = v1::SandboxSpec {
            image: Some(v1::ImageRef { source: Some(v1::image_ref::Source::Local(local)) }),
            shape: Some(v1::Shape { cpus: 1, memory_mib, ..Default::default() }),
            folder: Some(v1::Folder { path: path.into(), ..Default::default() }),
            ..Default::default()
        };
        let request = v1::CreateSandboxRequest { idempotency_key: world.key(), spec: Some(spec) };
        sandbox(world.ask(owner, Request::CreateSandbox(request)).unwrap()).node_id
    };
    let large = place("ada", "/app", 20_000);
    assert_ne!(place("ada", "/other", 1000), large, "the small node is the best fit");
    assert_ne!(place("root", "/app", 1000), large, "caches are private");
    assert_eq!(place("ada", "/app", 1000), large);
    assert_eq!(place("ada", "/app", 42_500), large);
    assert_ne!(place("ada", "/app", 1000), large, "it is full");
}

#[test]
fn resize_is_reserved_by_the_next_start() {
    let mut world = World::new();
    let created = world.create("one", 1000).unwrap();
    world.report(&created, Phase::Running);
    let same = world.resize(&created.id, 0, 1000).unwrap();
    assert_eq!(same.generation, created.generation, "the shape is unchanged");
    let running = world.resize(&created.id, 0, 2000).unwrap_err();
    assert_remedy(&running, &Remedy::StopAndResize { sandbox: "one".into() });
    let stopped = world.set(&created.id, Desired::Stopped).unwrap();
    world.resize(&created.id, 0, 2000).expect_err("its node has not stopped it yet");
    world.report(&stopped, Phase::Stopped);
    let resized = world.resize(&created.id, 0, 6000).unwrap();
    let shape = resized.spec.as_ref().unwrap().shape.unwrap();
    assert_eq!((shape.cpus, shape.memory_mib, shape.disk_mib), (2, 6000, 20 << 10));
    assert_eq!((world.reserved().memory_mib, world.reserved().disk_mib), (0, 20 << 10));
    let sent = world.directives().into_iter().rev().find_map(|directive| match directive {
        Directive::Desired(desired) => desired.spec.and_then(|spec| spec.shape),
        _ => None,
    });
    assert_eq!(sent, Some(shape));
    world.report(&resized, Phase::Stopped);
    let started = world.set(&created.id, Desired::Running).unwrap();
    assert_eq!((world.reserved().memory_mib, world.reserved().cpus), (6000, 2));
    world.report(&started, Phase::Running);
    let stopped = world.set(&created.id, Desired::Stopped).unwrap();
    world.report(&stopped, Phase::Stopped);
    assert_eq!(world.reserved().memory_mib, 0);
}

#[test]
fn resize_beyond_node_capacity_is_refused() {
    let mut world = World::new();
    let created = world.create("one", 1000).unwrap();
    world.report(&created, Phase::Failed);
    assert_eq!(world.resize(&created.id, 0, 0).unwrap_err().kind, RefusalKind::Invalid);
    assert_eq!(world.resize(&created.id, 0, 1).unwrap_err().kind, RefusalKind::Invalid);
    let large = world.resize(&created.id, 0, 9000).unwrap_err();
    assert!(large.message.contains("has 8 GiB of memory in total"), "{large}");
    let many = world.resize(&created.id, 17, 0).unwrap_err();
    assert!(many.message.contains("has 16 CPUs in total; 17 CPUs requested"), "{many}");
    // The desired state was `Running`. A new generation would start the sandbox without a
    // reservation.
    let resized = world.resize(&created.id, 1, 0).unwrap();
    assert_eq!(resized.desired(), Desired::Stopped);
    assert_eq!(world.reserved().memory_mib, 0);
    let idempotency_key = world.key();
    let id = created.id.clone();
    let request =
        v1::ResizeSandboxRequest { idempotency_key, id, cpus: 2, memory_mib: 0, gpus: None };
    let other = world.ask("eve", Request::ResizeSandbox(request)).unwrap_err();
    assert_eq!(other.kind, RefusalKind::NotFound);
    world.set(&created.id, Desired::Deleted).unwrap();
    assert_eq!(world.resize(&created.id, 2, 0).unwrap_err().kind, RefusalKind::Precondition);
}

#[test]
fn a_vm_that_ended_by_itself_starts_again_only_by_a_new_generation() {
    let mut world = World::new();
    let created = world.create("one", 1000).unwrap();
    world.report(&created, Phase::Running);
    let same = world.set(&created.id, Desired::Running).unwrap();
    assert_eq!(same.generation, 1, "the desired state is unchanged");
    world.report(&created, Phase::Stopped);
    world.report(&created, Phase::Running);
    assert_eq!(
        phase(&world.get(&created.id).unwrap()),
        Phase::Stopped,
        "not at the same generation"
    );
    let again = world.set(&created.id, Desired::Running).unwrap();
    assert_eq!((again.generation, phase(&again)), (2, Phase::Placed));
    world.report(&created, Phase::Stopped);
    assert_eq!(phase(&world.get(&created.id).unwrap()), Phase::Placed, "stale reports are ignored");
    assert_eq!(world.reserved().memory_mib, 1000);
}

#[test]
fn removal_frees_the_name_at_once_and_the_disk_on_confirmation() {
    let mut world = World::new();
    let created = world.create("one", 1000).unwrap();
    world.input(Input::Watch(
        WatchId(9),
        Caller { role: Role::User, name: "ada".into() },
        v1::GetSandboxRequest {
            which: Some(v1::get_sandbox_request::Which::Id(created.id.clone())),
        },
    ));
    let deleted = world.set(&created.id, Desired::Deleted).unwrap();
    assert!(matches!(world.directives().last(), Some(Directive::Bookmark(_))));
    let refused = world.set(&created.id, Desired::Running).unwrap_err();
    assert!(refused.message.contains("is being deleted"));
    world.create("one", 1000).unwrap();
    world.report(&deleted, Phase::Gone);
    assert_eq!(world.get(&created.id).unwrap_err().kind, RefusalKind::NotFound);
    assert_eq!(world.reserved().memory_mib, 1000);
    assert!(world.seen.contains(&Effect::WatchEnd(WatchId(9), None)));
}

#[test]
fn a_repeated_request_gets_the_first_answer_even_after_a_restart() {
    let mut world = World::new();
    let key = world.key();
    let created = world.create_with(key.clone(), "", 1000).unwrap();
    assert_eq!(world.create_with(key.clone(), "", 1000).unwrap(), created);
    let recovered =
        Recovered { snapshot: None, hard_state: world.hard, entries: world.log.clone() };
    world.core = ControlPlane::new(config(), recovered).unwrap();
    assert_eq!(world.create_with(key.clone(), "", 1000).unwrap(), created);
    let refused = world.create_with(key, "", 2000).unwrap_err();
    assert!(refused.message.contains("used for another request"));
    assert_eq!(world.core.state().sandboxes.len(), 1);
}

#[test]
fn many_requests_at_once_share_an_entry_and_do_not_oversell() {
    let mut world = World::new();
    let before = world.log.len();
    let source = Some(v1::image_ref::Source::Local(v1::LocalImage::default()));
    let inputs = (0..20u64).map(|n| {
        let spec = v1::SandboxSpec {
            image: Some(v1::ImageRef { source: source.clone() }),
            shape: Some(v1::Shape { cpus: 1, memory_mib: 1000, ..Default::default() }),
            ..Default::default()
        };
        let idempotency_key = [b"burst---".to_vec(), n.to_be_bytes().to_vec()].concat();
        let request = v1::CreateSandboxRequest { idempotency_key, spec: Some(spec) };
        let caller = Caller { role: Role::User, name: "ada".into() };
        Input::Request(RequestId(1000 + n), caller, Request::CreateSandbox(request))
    });
    world.input(Input::Batch(inputs.collect()));
    assert_eq!(world.log.len(), before + 1, "one entry for all");
    let answers = world.seen.iter().filter_map(|effect| match effect {
        Effect::Answer(_, answer) => Some(answer.is_ok()),
        _ => None,
    });
    assert_eq!(answers.filter(|ok| *ok).count(), 4, "4 × 20 GiB of disk fit");
}

#[test]
fn sandboxes_of_an_unresponsive_node_are_unknown() {
    let mut world = World::new();
    let created = world.create("one", 1000).unwrap();
    world.report(&created, Phase::Running);
    for _ in 0..120 {
        world.now += 100;
        world.input(Input::Tick);
    }
    let lost = world.get(&created.id).unwrap();
    assert_eq!(phase(&lost), Phase::Unknown);
    assert!(lost.observed.unwrap().reason.contains("node `n` is silent; it last said running"));
    let refused = world.create("two", 1000).unwrap_err();
    assert_remedy(&refused, &Remedy::CheckStatus);
    world.input(Input::Heartbeat(SESSION, v1::Heartbeat::default()));
    world.input(Input::Tick);
    assert_eq!(phase(&world.get(&created.id).unwrap()), Phase::Running);
}

#[test]
fn others_sandboxes_do_not_exist_and_operators_see_all() {
    let mut world = World::new();
    let created = world.create("one", 1000).unwrap();
    let which = Some(v1::get_sandbox_request::Which::Id(created.id.clone()));
    let get = Request::GetSandbox(v1::GetSandboxRequest { which });
    assert_eq!(world.ask("bob", get.clone()).unwrap_err().kind, RefusalKind::NotFound);
    assert!(world.ask("root", get).is_ok());
    let list = Request::ListSandboxes(v1::ListSandboxesRequest::default());
    let Ok(Answer::Sandboxes(page)) = world.ask("bob", list) else { panic!("a page") };
    assert!(page.sandboxes.is_empty());
}

#[test]
fn the_whole_state_survives_a_snapshot() {
    let mut world = World::new();
    world.create("one", 1000).unwrap();
    let created = world.create("", 1000).unwrap();
    world.set(&created.id, Desired::Deleted).unwrap();
    let bytes = towline_control_core::raft::snapshot::encode(world.core.state());
    let again = towline_control_core::raft::snapshot::decode(1, &bytes).unwrap();
    assert_eq!(&again, world.core.state());
    assert!(towline_control_core::raft::snapshot::decode(1, &bytes[..bytes.len() - 3]).is_err());
}

#[test]
fn timeout_stops_a_sandbox_and_restarts_with_it() {
    let mut world = World::new();
    let created = world.create("a", 1024).unwrap();
    world.report(&created, Phase::Running);
    assert_eq!(world.core.next_deadline_unix_ms(), None);
    let set = world.expire(&created.id, 60).unwrap();
    assert_eq!(set.spec.unwrap().timeout_s, 60);
    assert_eq!(world.core.next_deadline_unix_ms(), Some(set.expires_ms));
    world.pass(59_000);
    assert_eq!(world.get(&created.id).unwrap().desired(), Desired::Running);
    world.pass(1_500);
    let expired = world.get(&created.id).unwrap();
    assert_eq!(expired.desired(), Desired::Stopped);
    assert_eq!((expired.desired_reason.as_str(), expired.expires_ms), ("timeout 1m", 0));
    assert_eq!(expired.desired_cause(), v1::Cause::Timeout);
    let sent = world.directives().into_iter().rev().find_map(|directive| match directive {
        Directive::Desired(desired) => Some((desired.desired(), desired.reason)),
        _ => None,
    });
    assert_eq!(sent, Some((Desired::Stopped, "timeout 1m".to_owned())));
    world.report(&expired, Phase::Stopped);
    world.pass(120_000);
    assert_eq!(world.get(&created.id).unwrap().desired(), Desired::Stopped);

    let started = world.set(&created.id, Desired::Running).unwrap();
    assert_eq!(started.desired_reason, "");
    assert!(started.expires_ms > world.now + 1_000_000 + 59_000, "the timeout restarts");
    world.expire(&created.id, 0).unwrap();
    world.pass(120_000);
    assert_eq!(world.get(&created.id).unwrap().desired(), Desired::Running);
}

#[test]
fn timeout_ignores_an_exited_sandbox() {
    let mut world = World::new();
    let created = world.create("a", 1024).unwrap();
    world.expire(&created.id, 10).unwrap();
    let now = world.get(&created.id).unwrap();
    world.report(&now, Phase::Stopped);
    assert_eq!(world.core.next_deadline_unix_ms(), None);
    let generation = world.get(&created.id).unwrap().generation;
    world.pass(20_000);
    assert_eq!(world.get(&created.id).unwrap().generation, generation);
}

#[test]
fn a_timeout_that_is_not_renewed_removes_a_sandbox_in_any_phase() {
    for phase in [Phase::Running, Phase::Failed] {
        let mut world = World::new();
        let plain = world.create("plain", 256).unwrap().spec.unwrap();
        let name = "timed".into();
        let timeout_s = 10;
        let spec = v1::SandboxSpec { name, timeout_s, remove_on_timeout: true, ..plain };
        let create = v1::CreateSandboxRequest { idempotency_key: world.key(), spec: Some(spec) };
        let timed = world.ask("ada", Request::CreateSandbox(create)).map(sandbox).unwrap();
        world.report(&timed, phase);
        world.pass(9_000);
        world.expire(&timed.id, 10).unwrap();
        world.pass(9_000);
        assert_eq!(world.get(&timed.id).unwrap().desired(), Desired::Running);
        world.pass(1_500);
        assert_eq!(world.get(&timed.id).unwrap().desired(), Desired::Deleted);
    }
}

#[test]
fn timeout_is_bounded_and_set_only_by_the_owner() {
    let mut world = World::new();
    let created = world.create("a", 1024).unwrap();
    let idempotency_key = world.key();
    let request = v1::SetExpiryRequest { idempotency_key, id: created.id.clone(), ttl_s: 1 };
    let refusal = world.ask("eve", Request::SetExpiry(request)).unwrap_err();
    assert_eq!(refusal.kind, RefusalKind::NotFound);
    assert_eq!(world.expire(&created.id, u64::MAX).unwrap_err().kind, RefusalKind::Invalid);
    world.set(&created.id, Desired::Deleted).unwrap();
    assert_eq!(world.expire(&created.id, 5).unwrap_err().kind, RefusalKind::Precondition);
}

#[test]
fn timeouts_survive_a_snapshot() {
    let mut world = World::new();
    let created = world.create("a", 1024).unwrap();
    let set = world.expire(&created.id, 60).unwrap();
    let bytes = towline_control_core::raft::snapshot::encode(world.core.state());
    let state = towline_control_core::raft::snapshot::decode(9, &bytes).unwrap();
    assert_eq!(&state, world.core.state());
    assert_eq!(state.sandboxes.next_expiry_ms(), Some(set.expires_ms));
}

#[test]
fn a_ticket_to_collect_images_names_all_that_are_used() {
    let mut world = World::new();
    let digest = |n: u8| format!("sha256:{}", char::from(n).to_string().repeat(64));
    for (name, number) in [("named:1", b'a'), ("used:1", b'b')] {
        let image = v1::Image {
            name: name.into(),
            digest: digest(number),
            sandboxes: 9,
            ..Default::default()
        };
        let put =
            v1::PutImageRequest { idempotency_key: world.key(), image: Some(image), shared: false };
        world.ask("root", Request::PutImage(put)).unwrap();
    }
    let source = Some(v1::image_ref::Source::Oci("used:1".into()));
    let spec = v1::SandboxSpec {
        image: Some(v1::ImageRef { source }),
        shape: Some(v1::Shape { memory_mib: 256, ..Default::default() }),
        ..Default::default()
    };
    let create = v1::CreateSandboxRequest { idempotency_key: world.key(), spec: Some(spec) };
    let created = sandbox(world.ask("ada", Request::CreateSandbox(create)).unwrap());
    let Ok(Answer::Images(images)) = world.ask("eve", Request::ListImages) else { panic!() };
    let used: Vec<_> = images.iter().map(|image| image.sandboxes).collect();
    assert_eq!(used, [0, 1], "other users' sandboxes count too");
    let delete = v1::DeleteImageRequest {
        idempotency_key: world.key(),
        name: "used:1".into(),
        project: None,
    };
    world.ask("ada", Request::DeleteImage(delete)).unwrap();

    let request = |collect| v1::IssueTicketRequest {
        node_id: created.node_id.clone(),
        collect,
        ..Default::default()
    };
    let answer = world.ask("ada", Request::IssueTicket(request(true)));
    let Ok(Answer::Ticket { keep: Some(keep), .. }) = answer else { panic!("{answer:?}") };
    assert_eq!(keep, [digest(b'a'), digest(b'b')]);
    let answer = world.ask("ada", Request::IssueTicket(request(false)));
    assert!(matches!(answer, Ok(Answer::Ticket { keep: None, .. })), "{answer:?}");
}

#[test]
fn directive_reports_whether_a_sandbox_has_run() {
    let mut world = World::new();
    let created = world.create("a", 1024).unwrap();
    let sent = |world: &World| {
        let last = world.directives().into_iter().rev().find_map(|directive| match directive {
            Directive::Desired(desired) => Some(desired.ran),
            _ => None,
        });
        last.unwrap()
    };
    assert!(!sent(&world));
    world.sequence += 1;
    let observed = v1::Observed {
        sandbox_id: created.id.clone(),
        epoch: 1,
        generation: 1,
        phase: Phase::Running.into(),
        driver: "qemu".into(),
        ..Default::default()
    };
    let batch = v1::ObservedBatch { sequence: world.sequence, observed: vec![observed] };
    world.input(Input::Observed(SESSION, batch));
    let stopped = world.set(&created.id, Desired::Stopped).unwrap();
    assert!(sent(&world));
    // A restarted node agent reports no driver, but the record retains it.
    world.report(&stopped, Phase::Stopped);
    world.set(&created.id, Desired::Running).unwrap();
    assert!(sent(&world));
}

impl World {
    /// Creates a sandbox and reports it as running on this driver.
    fn running(&mut self, name: &str, memory_mib: u64, driver: &str) -> v1::Sandbox {
        let created = self.create(name, memory_mib).unwrap();
        self.report_by(&created, Phase::Running, driver);
        self.get(&created.id).unwrap()
    }

    fn report_by(&mut self, of: &v1::Sandbox, phase: Phase, driver: &str) {
        self.sequence += 1;
        let observed = v1::Observed {
            sandbox_id: of.id.clone(),
            epoch: of.epoch,
            generation: of.generation,
            phase: phase.into(),
            driver: driver.into(),
            ..Default::default()
        };
        let batch = v1::ObservedBatch { sequence: self.sequence, observed: vec![observed] };
        self.input(Input::Observed(SESSION, batch));
    }

    fn fork(&mut self, id: &[u8], count: u32, name: &str) -> Result<Vec<v1::Sandbox>, Refusal> {
        let idempotency_key = self.key();
        self.fork_with(idempotency_key, id, count, name)
    }

    fn fork_with(
        &mut self,
        idempotency_key: Vec<u8>,
        id: &[u8],
        count: u32,
        name: &str,
    ) -> Result<Vec<v1::Sandbox>, Refusal> {
        let request =
            v1::ForkSandboxRequest { idempotency_key, id: id.to_vec(), count, name: name.into() };
        self.ask("ada", Request::ForkSandbox(request)).map(|answer| match answer {
            Answer::Several(created) => created,
            other => panic!("{other:?}"),
        })
    }

    fn reserved_mib(&self) -> u64 {
        let mut nodes = self.core.state().nodes.iter();
        nodes.next().unwrap().1.node.as_ref().unwrap().reserved.unwrap().memory_mib
    }
}

fn named(sandbox: &v1::Sandbox) -> &str {
    &sandbox.spec.as_ref().unwrap().name
}

#[test]
fn a_paused_sandbox_keeps_its_memory_its_main_exit_and_its_timeout() {
    let mut world = World::new();
    let created = world.running("a", 1024, "vm");
    world.expire(&created.id, 60).unwrap();
    let paused = world.set(&created.id, Desired::Paused).unwrap();
    assert_eq!((paused.desired(), paused.generation), (Desired::Paused, 2));
    assert_eq!(paused.observed.as_ref().unwrap().phase(), Phase::Running, "it still runs");
    world.report_by(&paused, Phase::Paused, "vm");
    let paused = world.get(&created.id).unwrap();
    assert_eq!((paused.observed.unwrap().phase(), world.reserved_mib()), (Phase::Paused, 1024));
    let resumed = world.set(&created.id, Desired::Running).unwrap();
    assert_eq!(resumed.observed.as_ref().unwrap().phase(), Phase::Paused, "until the node reports");
    assert_eq!(resumed.expires_ms, paused.expires_ms);
    world.set(&created.id, Desired::Paused).unwrap();
    world.pass(61_000);
    let stopped = world.get(&created.id).unwrap();
    assert_eq!(
        (stopped.desired(), stopped.desired_reason.as_str()),
        (Desired::Stopped, "timeout 1m")
    );
}

#[test]
fn only_a_running_sandbox_can_be_paused() {
    let mut world = World::new();
    let created = world.running("a", 1024, "vm");
    let stopped = world.set(&created.id, Desired::Stopped).unwrap();
    let refused = world.set(&created.id, Desired::Paused).unwrap_err();
    assert_remedy(&refused, &Remedy::StartSandbox { sandbox: "a".into() });
    world.report(&stopped, Phase::Stopped);
    // A sandbox whose VM exited while paused restarts with a new reservation.
    let running = world.set(&created.id, Desired::Running).unwrap();
    world.report_by(&running, Phase::Running, "vm");
    let paused = world.set(&created.id, Desired::Paused).unwrap();
    world.report_by(&paused, Phase::Stopped, "vm");
    assert_eq!(world.reserved_mib(), 0);
    let again = world.set(&created.id, Desired::Running).unwrap();
    assert_eq!((again.observed.unwrap().phase(), world.reserved_mib()), (Phase::Placed, 1024));
}

#[test]
fn fork_is_atomic_and_uses_the_source_node() {
    let mut world = World::new();
    let created = world.running("a", 1536, "vm");
    let copies = world.fork(&created.id, 2, "b").unwrap();
    assert_eq!(copies.iter().map(named).collect::<Vec<_>>(), ["b-1", "b-2"]);
    let origins: Vec<_> = copies.iter().map(|copy| copy.forked_from.clone().unwrap()).collect();
    assert!(origins.iter().all(|origin| *origin == origins[0] && origin.sandbox_id == created.id));
    assert!(copies.iter().all(|copy| copy.node_id == created.node_id && copy.owner == "ada"));
    assert_eq!(world.reserved_mib(), 3 * 1536);
    // The node receives each clone's origin.
    let sent = world.seen.iter().rev().find_map(|effect| match effect {
        Effect::Directives(_, directives) => Some(directives),
        _ => None,
    });
    let sent = sent.unwrap().iter().filter_map(|one| match &one.directive {
        Some(Directive::Desired(desired)) => Some(desired.forked_from.clone()),
        _ => None,
    });
    assert_eq!(sent.collect::<Vec<_>>(), vec![Some(origins[0].clone()); 2]);

    let refused = world.fork(&created.id, 5, "").unwrap_err();
    assert_eq!(refused.kind, RefusalKind::Exhausted);
    assert!(refused.message.contains("5 copies need 7.5 GiB of memory"), "{refused:?}");
    let refused = world.fork(&created.id, 2, "b").unwrap_err();
    assert_eq!(refused.kind, RefusalKind::AlreadyExists);
    assert_eq!(world.reserved_mib(), 3 * 1536);
    let unnamed = world.fork(&created.id, 1, "").unwrap();
    assert!(!named(&unnamed[0]).is_empty());
    let refused = world.fork(&created.id, 1, "").unwrap_err();
    assert!(refused.message.contains("20 GiB of disk"), "{refused:?}");
}

#[test]
fn a_repeated_fork_makes_no_more_copies() {
    let mut world = World::new();
    let created = world.running("a", 1024, "vm");
    let key = world.key();
    let first = world.fork_with(key.clone(), &created.id, 2, "").unwrap();
    assert_eq!(world.fork_with(key, &created.id, 2, "").unwrap(), first);
    assert_eq!(world.core.state().sandboxes.len(), 3);
}

#[test]
fn invalid_forks_change_nothing() {
    let mut world = World::new();
    let created = world.running("a", 1024, "process");
    let refused = world.fork(&created.id, 1, "").unwrap_err();
    assert!(refused.message.contains("the driver `process`"), "{refused:?}");
    let other = world.running("b", 1024, "vm");
    assert_eq!(world.fork(&other.id, 0, "").unwrap_err().kind, RefusalKind::Invalid);
    assert_eq!(world.fork(&other.id, 65, "").unwrap_err().kind, RefusalKind::Invalid);
    assert_eq!(world.fork(&other.id, 1, "sbx_x").unwrap_err().kind, RefusalKind::Invalid);
    let paused = world.set(&other.id, Desired::Paused).unwrap();
    world.report_by(&paused, Phase::Paused, "vm");
    let refused = world.fork(&other.id, 1, "").unwrap_err();
    assert_remedy(&refused, &Remedy::ResumeSandbox { sandbox: "b".into() });
    assert_eq!(world.core.state().sandboxes.len(), 2);
}

/// Continues from an earlier state, as `recover` does.
fn recover(world: &mut World, known: towline_control_core::State) {
    let own = v1::MemberRecord { id: 1, name: "m1".to_owned(), ..Default::default() };
    let (state, member) = known.recovered(1_000_000 + world.now + 1000, own);
    assert_eq!(member, 2, "the recovered member has a new id");
    let group = v1::ConfState { voters: vec![member], ..Default::default() };
    let state = snapshot::encode(&state);
    let snapshot = v1::SnapshotRecord { index: 100, term: 9, conf_state: Some(group), state };
    let hard_state = v1::HardState { term: 9, vote: 0, commit: 100 };
    let recovered = Recovered { snapshot: Some(snapshot), hard_state, entries: Vec::new() };
    let config = Config { member, voters: vec![member], ..config() };
    world.core = ControlPlane::new(config, recovered).unwrap();
    world.seen.clear();
    world.pass(1000);
}

#[test]
fn a_member_that_joins_during_a_recovery_does_not_hide_what_nodes_report() {
    let mut world = World::new();
    let known = world.core.state().clone();
    recover(&mut world, known);
    let request = v1::JoinRequest {
        idempotency_key: world.key(),
        address: "127.0.0.1:2".into(),
        stays_learner: true,
        ..Default::default()
    };
    world.ask_as(Role::Member, "m2", Request::AddMember { name: "m2".into(), request }).unwrap();
    world.register_for_sleep(true, &[v1::NodeFeature::Inventory]);
    let (_, record) = world.core.state().nodes.iter().next().unwrap();
    let features = &record.node.as_ref().unwrap().features;
    assert!(features.contains(&v1::NodeFeature::Inventory.into()), "{features:?}");
}

#[test]
fn recovered_control_plane_adopts_lost_sandboxes() {
    let mut world = World::new();
    let token = world.token(v1::TokenRole::User, "ada");
    world.enroll(token, "ada").unwrap();
    let old = world.create("old", 1000).unwrap();
    world.report(&old, Phase::Running);
    let ended = world.create("ended", 1000).unwrap();
    world.report(&ended, Phase::Failed);
    let known = world.core.state().clone();
    world.now += 1000;
    let new = world.create("new", 5000).unwrap();
    let desired_of = |world: &World, id: &[u8]| {
        world.directives().into_iter().rev().find_map(|directive| match directive {
            Directive::Desired(desired) if desired.sandbox_id == id => Some(desired),
            _ => None,
        })
    };
    let mut sent = desired_of(&world, &new.id).unwrap();
    sent.spec.as_mut().unwrap().secrets = vec!["TOKEN".into()];

    recover(&mut world, known);
    // The node registers less capacity than its sandboxes use.
    world.register(2048);
    let forgotten = world.directives().into_iter().find_map(|directive| match directive {
        Directive::Registered(registered) => Some(registered.forgotten),
        _ => None,
    });
    assert_eq!(forgotten.map_or(0, |times| times.len()), 1);
    let of_old = desired_of(&world, &old.id);
    let of_ended = desired_of(&world, &ended.id);
    let of_old = of_old.unwrap();
    let of_ended = of_ended.unwrap();
    assert!(of_old.generation > old.generation + 1000, "newer than any lost generation");
    assert_eq!((of_old.desired(), of_ended.desired()), (Desired::Running, Desired::Stopped));

    let observed = v1::Observed {
        sandbox_id: new.id.clone(),
        epoch: new.epoch,
        generation: new.generation,
        phase: Phase::Running.into(),
        ..Default::default()
    };
    let offered =
        v1::ForgottenSandbox { desired: Some(sent), observed: Some(observed), access: None };
    let namesake = world.create("new", 500).unwrap();
    for _ in 0..2 {
        world.input(Input::Forgotten(SESSION, Box::new(offered.clone())));
        assert_eq!(world.core.state().sandboxes.len(), 4, "old, ended, new and its namesake");
    }
    let back = world.get(&new.id).unwrap();
    assert_eq!((phase(&back), &back.owner, back.epoch), (Phase::Running, &new.owner, new.epoch));
    assert_ne!(named(&back), named(&namesake));
    assert!(back.spec.as_ref().unwrap().secrets.is_empty(), "a node cannot claim a secret");
    assert_eq!(world.reserved().memory_mib, 6500, "adoption can exceed capacity");
    let wanted = desired_of(&world, &new.id).unwrap();
    assert!(wanted.generation > new.generation && wanted.desired() == Desired::Running);
    world.create("one more", 500).unwrap_err();

    // Another node with the same sandbox is directed to delete it.
    let other = v1::RegisterNode { name: "n2".to_owned(), ..Default::default() };
    world.input(Input::OpenSession(SessionId(2), other));
    world.input(Input::Forgotten(SessionId(2), Box::new(offered.clone())));
    assert_eq!(desired_of(&world, &new.id).unwrap().desired(), Desired::Deleted);
    assert_eq!(world.get(&new.id).unwrap(), back);

    // A sandbox created outside the data-loss window is not adopted.
    world.set(&new.id, Desired::Deleted).unwrap();
    let mut other = offered;
    for id in [
        &mut other.desired.as_mut().unwrap().sandbox_id,
        &mut other.observed.as_mut().unwrap().sandbox_id,
    ] {
        id[..6].fill(0);
    }
    world.input(Input::Forgotten(SESSION, Box::new(other)));
    assert_eq!(world.core.state().sandboxes.len(), 4);
}

#[test]
fn a_sandbox_that_was_removed_after_a_recovery_is_not_adopted_after_the_next_one() {
    let mut world = World::new();
    let backup = world.core.state().clone();
    world.now += 1000;
    let lost = world.create("lost", 1000).unwrap();
    let desired = world.directives().into_iter().find_map(|directive| match directive {
        Directive::Desired(desired) if desired.sandbox_id == lost.id => Some(desired),
        _ => None,
    });
    let offer = Box::new(v1::ForgottenSandbox { desired, ..Default::default() });

    crate::enrollment::recover(&mut world, backup);
    world.input(Input::Forgotten(SESSION, offer.clone()));
    let deleted = world.set(&lost.id, Desired::Deleted).unwrap();
    world.report(&deleted, Phase::Gone);
    assert_eq!(world.core.state().sandboxes.len(), 0);

    let backup = world.core.state().clone();
    crate::enrollment::recover(&mut world, backup);
    world.input(Input::Forgotten(SESSION, offer));
    assert_eq!(world.core.state().sandboxes.len(), 0);
}
