//! The queue: jobs and waiting creations, their order, and the room that is reserved for them.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use towline_control_core::raft::snapshot;
use towline_control_core::{Answer, Refusal, Request};
use towline_proto::reason::Reason;
use towline_proto::v1::AttemptState::{Cancelled, Error, Failed, Pending, Running, TimedOut};
use towline_proto::v1::{
    self, AttemptState, Desired, Phase, Priority, QueueObstacle, RunSetKind, TokenRole,
    exit_status::How, resource_spec::Kind,
};

use super::cluster::{Cluster, DIGEST};
use super::set_quota;
use crate::common::sandbox;

/// Returns a cluster without sandboxes, whose nodes have this many GiB. `ada` is in the default project,
/// and `bob` in `other`.
fn empty(gib: &[u64]) -> Cluster {
    let mut cluster = Cluster::new(gib);
    cluster.world.set(&cluster.source.id, Desired::Deleted).unwrap();
    let token = cluster.world.token_in("other", TokenRole::User, "");
    cluster.world.enroll(token, "bob").unwrap();
    cluster.pass(200);
    cluster
}

fn sized(name: &str, gib: u64) -> v1::SandboxSpec {
    let shape = v1::Shape { cpus: 1, memory_mib: gib * 1024, disk_mib: 1024, ..Default::default() };
    v1::SandboxSpec { shape: Some(shape), ..Cluster::sandbox_spec(name) }
}

fn job(name: &str, gib: u64) -> v1::RunSetSpec {
    job_in(sized(name, gib))
}

fn job_in(sandbox: v1::SandboxSpec) -> v1::RunSetSpec {
    v1::RunSetSpec {
        name: sandbox.name.clone(),
        kind: RunSetKind::Job.into(),
        items: vec![v1::RunSetItem { argv: vec![b"work".to_vec()], ..Default::default() }],
        sandbox: Some(Box::new(sandbox)),
        ..Default::default()
    }
}

fn with_priority(name: &str, priority: Priority) -> v1::RunSetSpec {
    job_in(v1::SandboxSpec { priority: priority.into(), ..sized(name, 1) })
}

impl Cluster {
    fn submit(&mut self, user: &str, spec: v1::RunSetSpec) {
        self.try_fan(user, spec).unwrap();
        self.pass(500);
    }

    fn listed(&mut self) -> Vec<v1::RunSet> {
        let request = Request::ListRunSets(v1::ListRunSetsRequest::default());
        match self.world.ask("root", request).unwrap() {
            Answer::RunSets(page) => page.run_sets,
            other => panic!("not a page: {other:?}"),
        }
    }

    fn job(&mut self, name: &str) -> v1::RunSet {
        self.listed().into_iter().find(|set| set.spec.as_ref().unwrap().name == name).unwrap()
    }

    fn state_of(&mut self, name: &str) -> AttemptState {
        self.job(name).attempts[0].state()
    }

    fn place_of(&mut self, name: &str) -> (u64, QueueObstacle) {
        let status = self.job(name).queue.unwrap();
        (status.position, status.waits_for())
    }

    fn named(&self, name: &str) -> v1::Sandbox {
        self.sandboxes().into_iter().find(|it| it.spec.as_ref().unwrap().name == name).unwrap()
    }

    fn running(&mut self) -> Vec<String> {
        let running = self.listed().into_iter().filter(|set| set.attempts[0].state() == Running);
        running.map(|set| set.spec.unwrap().name).collect()
    }

    fn finish(&mut self, name: &str, code: i32) {
        let exit = Some(v1::ExitStatus { how: Some(How::Code(code)), ..Default::default() });
        let status = v1::JobStatus { exit, ..Default::default() };
        self.report(&self.named(name), Phase::Running, status);
        self.pass(1000);
    }

    /// Ends the jobs one at a time, and returns the order in which they ran.
    fn run_all(&mut self) -> Vec<String> {
        let mut order = Vec::new();
        while let Some(name) = self.running().pop() {
            self.pass(3000);
            self.finish(&name, 0);
            order.push(name);
        }
        order
    }

    fn cancel(&mut self, set: &v1::RunSet) {
        let id = set.id.clone();
        let cancel = v1::CancelRunSetRequest { idempotency_key: self.world.key(), id };
        self.ask("ada", Request::CancelRunSet(cancel)).unwrap();
        self.pass(500);
    }

    /// Sends a waiting client's request once more, and lets a second pass.
    fn repeat(&mut self, spec: &v1::SandboxSpec) -> Result<v1::Sandbox, Refusal> {
        let idempotency_key = format!("waiting {}", spec.name).into_bytes();
        let create = v1::CreateSandboxRequest { idempotency_key, spec: Some(spec.clone()) };
        let answer = self.world.ask("ada", Request::CreateSandbox(create)).map(sandbox);
        self.pass(1000);
        answer
    }

    fn put_project(&mut self, spec: v1::ProjectSpec) {
        let id = v1::ResourceId {
            kind: v1::ResourceKind::Project.into(),
            name: "default".into(),
            ..Default::default()
        };
        let put = v1::PutResourceRequest {
            idempotency_key: self.world.key(),
            id: Some(id),
            spec: Some(v1::ResourceSpec { kind: Some(Kind::Project(spec)) }),
            ..Default::default()
        };
        self.world.ask("root", Request::PutResource(put)).unwrap();
    }
}

#[test]
fn a_job_runs_once_and_then_keeps_only_its_disk() {
    let mut cluster = empty(&[2]);
    cluster.submit("ada", job("train", 2));
    assert_eq!(cluster.state_of("train"), Running);
    assert_eq!(cluster.job("train").spec.unwrap().image_digest, DIGEST);
    assert_eq!(cluster.named("train").job.unwrap().argv, [b"work"]);

    cluster.finish("train", 3);
    let attempt = cluster.job("train").attempts.remove(0);
    assert_eq!(attempt.state(), Failed);
    assert_eq!(attempt.command_exit.unwrap().how, Some(How::Code(3)));

    let reserved = cluster.world.reserved();
    assert_eq!((reserved.cpus, reserved.memory_mib, reserved.disk_mib), (0, 0, 1024));
}

#[test]
fn a_queued_job_keeps_its_image_and_its_place_through_a_restart() {
    let mut cluster = empty(&[1]);
    let plain = cluster.create(sized("plain", 1)).unwrap();
    for name in ["first", "second"] {
        cluster.submit("ada", job(name, 1));
    }
    let name = "base".into();
    let idempotency_key = cluster.world.key();
    let delete = v1::DeleteImageRequest { idempotency_key, name, project: Some(String::new()) };
    cluster.world.set(&plain.id, Desired::Deleted).unwrap();
    cluster.report(&cluster.named("plain"), Phase::Gone, v1::JobStatus::default());
    cluster.world.ask("root", Request::DeleteImage(delete)).unwrap();

    let state = cluster.world.core.state();
    assert_eq!(snapshot::decode(1, &snapshot::encode(state)).unwrap().run_sets, state.run_sets);

    cluster.restart();
    cluster.pass(500);
    assert_eq!(cluster.place_of("second"), (1, QueueObstacle::Capacity));
    assert_eq!(cluster.run_all(), ["first", "second"]);
}

#[test]
fn projects_take_turns_and_each_keeps_its_order() {
    let mut cluster = empty(&[1]);
    for name in ["a1", "a2", "a3", "a4"] {
        cluster.submit("ada", job(name, 1));
    }
    for name in ["b1", "b2"] {
        cluster.submit("bob", job(name, 1));
    }

    // `a2` had the reservation before the other project came.
    assert_eq!(cluster.place_of("a2"), (1, QueueObstacle::Capacity));
    assert_eq!(cluster.place_of("b1"), (2, QueueObstacle::Turn));
    assert_eq!(cluster.run_all(), ["a1", "a2", "b1", "a3", "b2", "a4"]);
}

#[test]
fn priority_comes_first_within_the_projects_limit() {
    let mut cluster = empty(&[1]);
    let refusal = cluster.try_fan("ada", with_priority("high", Priority::High)).unwrap_err();
    assert_eq!(refusal.reason, Reason::Forbidden);

    cluster
        .put_project(v1::ProjectSpec { max_priority: Priority::High.into(), ..Default::default() });
    cluster.submit("ada", job("first", 1));
    cluster.submit("ada", with_priority("low", Priority::Low));
    cluster.submit("bob", job("normal", 1));
    cluster.submit("ada", with_priority("high", Priority::High));
    assert_eq!(cluster.place_of("low"), (3, QueueObstacle::Turn));
    assert_eq!(cluster.run_all(), ["first", "high", "normal", "low"]);
}

#[test]
fn nothing_takes_the_room_of_the_first_job_that_does_not_fit() {
    let mut cluster = empty(&[4]);
    let stopped = cluster.create(sized("stopped", 1)).unwrap();
    cluster.world.set(&stopped.id, Desired::Stopped).unwrap();
    let plain = cluster.create(sized("plain", 1)).unwrap();
    cluster.submit("ada", job("large", 4));
    cluster.submit("bob", job("small", 1));

    let fork = v1::ForkSandboxRequest {
        idempotency_key: cluster.world.key(),
        id: plain.id.clone(),
        count: 1,
        ..Default::default()
    };
    let refusals = [
        cluster.create(sized("later", 1)).unwrap_err(),
        cluster.world.set(&stopped.id, Desired::Running).unwrap_err(),
        cluster.world.ask("ada", Request::ForkSandbox(fork)).unwrap_err(),
    ];
    assert!(refusals.iter().all(|refusal| refusal.reason == Reason::NoCapacity), "{refusals:?}");
    assert_eq!(cluster.state_of("small"), Pending);

    cluster.world.set(&plain.id, Desired::Deleted).unwrap();
    cluster.pass(1000);
    assert_eq!(cluster.run_all(), ["large", "small"]);
}

#[test]
fn later_work_passes_beside_the_reservation_or_if_it_ends_soon() {
    let mut cluster = empty(&[4, 1]);
    cluster.submit("ada", job("first", 2));
    cluster.submit("ada", job("large", 4));
    cluster.submit("ada", job("beside", 1));
    cluster.submit("ada", v1::RunSetSpec { timeout_s: 3600, ..job("long", 1) });
    cluster.submit("ada", v1::RunSetSpec { timeout_s: 60, ..job("short", 1) });
    assert_eq!(cluster.running(), ["first", "beside", "short"]);

    // Short jobs cannot take turns in the reserved room for ever.
    cluster.pass(10 * 60 * 1000);
    assert_eq!(cluster.state_of("short"), TimedOut);
    assert_eq!(cluster.named("short").desired_cause(), v1::Cause::Timeout);
    cluster.submit("ada", v1::RunSetSpec { timeout_s: 60, ..job("late", 1) });
    assert_eq!(cluster.state_of("late"), Pending);
}

#[test]
fn room_is_reserved_where_the_sandboxes_will_end() {
    let mut cluster = empty(&[4, 4]);
    cluster.submit("ada", job("ending", 4));
    cluster.create(sized("lasting", 1)).unwrap();
    cluster.submit("ada", job("large", 4));

    cluster.create(sized("beside", 3)).unwrap();
    cluster.finish("ending", 0);
    assert_eq!(cluster.running(), ["large"]);
}

#[test]
fn a_restart_keeps_its_room() {
    let mut cluster = empty(&[1]);
    let plain = cluster.create(sized("plain", 1)).unwrap();
    cluster.submit("ada", job("waiting", 1));

    let step = |cluster: &mut Cluster| v1::RestartStepRequest {
        idempotency_key: cluster.world.key(),
        id: plain.id.clone(),
        ..Default::default()
    };
    let stop = step(&mut cluster);
    cluster.world.ask("ada", Request::StopForRestart(stop)).unwrap();
    cluster.pass(2000);
    let boot = step(&mut cluster);
    cluster.world.ask("ada", Request::BootSandbox(boot)).unwrap();
    cluster.pass(1000);
    assert_eq!(cluster.state_of("waiting"), Pending);

    // An ordinary stop afterwards gives the room up at once.
    cluster.world.set(&plain.id, Desired::Stopped).unwrap();
    cluster.pass(1000);
    assert_eq!(cluster.state_of("waiting"), Running);
}

#[test]
fn a_job_over_its_quota_holds_no_room_and_is_not_overtaken_by_its_project() {
    let mut cluster = empty(&[4]);
    set_quota(&mut cluster, v1::Amounts { memory_mib: Some(2048), ..Default::default() });
    cluster.submit("ada", job("first", 1));
    cluster.submit("ada", job("large", 2));
    cluster.submit("ada", job("small", 1));
    cluster.submit("bob", job("other", 3));

    assert_eq!(cluster.running(), ["first", "other"]);
    assert_eq!(cluster.place_of("small").1, QueueObstacle::Quota);
    cluster.finish("other", 0);
    assert_eq!(cluster.create(sized("plain", 1)).unwrap_err().reason, Reason::OverQuota);
    assert_eq!(cluster.run_all(), ["first", "large", "small"]);
}

#[test]
fn a_job_over_its_quota_is_not_overtaken_by_its_projects_work_of_a_lower_priority() {
    let mut cluster = empty(&[4]);
    set_quota(&mut cluster, v1::Amounts { memory_mib: Some(2048), ..Default::default() });
    cluster.submit("ada", job("first", 1));
    cluster.submit("ada", job("large", 2));
    cluster.submit("ada", with_priority("low", Priority::Low));

    assert_eq!(cluster.running(), ["first"]);
    assert_eq!(cluster.run_all(), ["first", "large", "low"]);
}

#[test]
fn a_reservation_includes_the_quota_that_its_holder_needs() {
    let mut cluster = empty(&[4, 1]);
    set_quota(&mut cluster, v1::Amounts { memory_mib: Some(4096), ..Default::default() });
    cluster.submit("bob", job("other", 3));
    cluster.submit("ada", job("large", 4));

    // Both would fit on the small node.
    cluster.submit("ada", job("small", 1));
    assert_eq!(cluster.create(sized("plain", 1)).unwrap_err().reason, Reason::OverQuota);
    assert_eq!(cluster.run_all(), ["other", "large", "small"]);
}

#[test]
fn a_job_that_cannot_start_or_has_no_place_is_refused_at_once() {
    let mut cluster = empty(&[4]);
    set_quota(&mut cluster, v1::Amounts { cpus: Some(2), ..Default::default() });
    cluster.put_project(v1::ProjectSpec { max_queued: Some(1), ..Default::default() });

    let mut many_cpus = sized("cpus", 1);
    many_cpus.shape.as_mut().unwrap().cpus = 3;
    let local = v1::image_ref::Source::Local(v1::LocalImage::default());
    let foreign = v1::image_ref::Source::Oci(DIGEST.replace('1', "2"));
    let with_image = |source| v1::SandboxSpec {
        image: Some(v1::ImageRef { source: Some(source) }),
        ..sized("image", 1)
    };
    let cases = [
        (job("huge", 5), Reason::NoCapacity),
        (
            job_in(v1::SandboxSpec { pool: "missing".into(), ..sized("pool", 1) }),
            Reason::NoCapacity,
        ),
        (job_in(many_cpus), Reason::OverQuota),
        (job_in(with_image(local)), Reason::InvalidArgument),
        (job_in(with_image(foreign)), Reason::NotFound),
        (
            v1::RunSetSpec { kind: RunSetKind::Creation.into(), ..job("place", 1) },
            Reason::InvalidArgument,
        ),
    ];
    for (spec, reason) in cases {
        let refusal = cluster.try_fan("ada", spec).unwrap_err();
        assert_eq!(refusal.reason, reason, "{refusal}");
    }

    cluster.submit("ada", job("runs", 4));
    cluster.submit("ada", job("waits", 4));
    assert_eq!(cluster.try_fan("ada", job("more", 1)).unwrap_err().reason, Reason::OverQuota);
    cluster.submit("bob", job("more", 1));
}

#[test]
fn cancelling_keeps_results_and_frees_the_name_of_a_job_without_any() {
    let mut cluster = empty(&[1]);
    cluster.submit("ada", job("runs", 1));
    cluster.submit("ada", job("waits", 1));
    assert_eq!(cluster.create(sized("waits", 1)).unwrap_err().reason, Reason::NoCapacity);
    assert_eq!(cluster.try_fan("ada", job("waits", 1)).unwrap_err().reason, Reason::AlreadyExists);

    for name in ["waits", "runs"] {
        let set = cluster.job(name);
        cluster.cancel(&set);
        assert_eq!(cluster.state_of(name), Cancelled);
    }
    assert_eq!(cluster.names(), ["runs"]);
    assert_eq!(cluster.named("runs").desired(), Desired::Stopped);

    assert_eq!(cluster.try_fan("ada", job("runs", 1)).unwrap_err().reason, Reason::AlreadyExists);
    cluster.submit("ada", job("waits", 1));
    assert_eq!(cluster.running(), ["waits"]);
}

#[test]
fn a_job_gives_up_after_its_wait() {
    let mut cluster = empty(&[1]);
    cluster.submit("ada", job("runs", 1));
    cluster.submit("ada", v1::RunSetSpec { wait_s: 10, ..job("hasty", 1) });
    cluster.submit("ada", job("patient", 1));

    cluster.pass(11 * 60 * 1000);
    assert_eq!((cluster.state_of("hasty"), cluster.state_of("patient")), (Error, Pending));
}

#[test]
fn a_waiting_creation_has_a_place_while_its_client_repeats_it() {
    let mut cluster = empty(&[4]);
    let small = cluster.create(sized("small", 1)).unwrap();
    let large = sized("large", 4);

    cluster.repeat(&large).unwrap_err();
    assert_eq!(cluster.listed(), [], "a single request does not wait");
    cluster.repeat(&large).unwrap_err();
    assert_eq!(cluster.listed()[0].kind(), RunSetKind::Creation);

    // The place outlasts the leader, and a later job waits behind it.
    cluster.restart();
    cluster.submit("ada", job("later", 1));
    cluster.world.set(&small.id, Desired::Deleted).unwrap();
    cluster.pass(1000);
    assert_eq!(cluster.names(), [""; 0]);

    let created = cluster.repeat(&large).unwrap();
    assert!(created.run_set.is_empty());
    assert_eq!(cluster.listed().len(), 1, "only the job is left");
}

#[test]
fn a_waiting_creation_is_not_overtaken_in_its_projects_quota() {
    let mut cluster = empty(&[3, 3]);
    set_quota(&mut cluster, v1::Amounts { memory_mib: Some(4096), ..Default::default() });
    let smalls = ["first", "second"].map(|name| cluster.create(sized(name, 2)).unwrap());
    let large = sized("large", 3);
    for _ in 0..3 {
        assert_eq!(cluster.repeat(&large).unwrap_err().reason, Reason::NoCapacity);
    }

    // A node is empty now, but the quota is still too small.
    cluster.world.set(&smalls[0].id, Desired::Deleted).unwrap();
    cluster.pass(1000);
    assert_eq!(cluster.create(sized("later", 2)).unwrap_err().reason, Reason::OverQuota);
    assert_eq!(cluster.repeat(&large).unwrap_err().reason, Reason::NoCapacity);

    cluster.world.set(&smalls[1].id, Desired::Deleted).unwrap();
    cluster.pass(1000);
    cluster.repeat(&large).unwrap();
}

#[test]
fn a_waiting_creation_beyond_the_whole_quota_holds_up_nothing() {
    let mut cluster = empty(&[4]);
    set_quota(&mut cluster, v1::Amounts { memory_mib: Some(2048), ..Default::default() });
    let small = cluster.create(sized("small", 1)).unwrap();
    let large = sized("large", 4);
    for _ in 0..3 {
        cluster.repeat(&large).unwrap_err();
    }
    let later = cluster.create(sized("later", 1)).unwrap();

    cluster.world.set(&small.id, Desired::Deleted).unwrap();
    cluster.world.set(&later.id, Desired::Deleted).unwrap();
    cluster.pass(1000);
    assert_eq!(cluster.repeat(&large).unwrap_err().reason, Reason::OverQuota);
}

#[test]
fn a_waiting_creation_ends_when_its_client_goes_or_it_is_cancelled() {
    let mut cluster = empty(&[4]);
    cluster.create(sized("small", 1)).unwrap();
    let large = sized("large", 4);

    for _ in 0..30 {
        cluster.repeat(&large).unwrap_err();
    }
    cluster.create(sized("later", 1)).unwrap_err();
    cluster.pass(10_000);
    assert_eq!(cluster.listed(), []);
    cluster.create(sized("later", 1)).unwrap();

    cluster.repeat(&large).unwrap_err();
    cluster.repeat(&large).unwrap_err();
    let place = cluster.listed().remove(0);
    cluster.cancel(&place);
    assert_eq!(cluster.repeat(&large).unwrap_err().reason, Reason::FailedPrecondition);
    assert_eq!(cluster.listed(), []);
}

#[test]
fn the_attempts_of_a_run_set_wait_in_the_same_queue() {
    let mut cluster = Cluster::new(&[3]);
    cluster.fan(cluster.spec(2));
    assert_eq!(cluster.states(), [Running, Pending]);
    cluster.submit("ada", job("later", 1));
    assert_eq!(cluster.place_of("fan"), (1, QueueObstacle::Capacity));

    cluster.exit(1, 0);
    assert_eq!(cluster.states()[1], Running);
    assert_eq!(cluster.state_of("later"), Pending);
}
