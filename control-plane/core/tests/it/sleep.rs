//! Falling asleep and waking, with timeouts, capacity, tokens, upgrades and recoveries.
//! `storage::sleep` covers moves and lost nodes, and the simulator covers the node's side.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

pub(crate) mod cluster;
mod restarts;
mod services;

use towline_control_core::{Caller, Input, Refusal, Request, RequestId, Role};
use towline_proto::limits::{IDLE_MAX, METADATA_BYTES_MAX, METADATA_ENTRIES_MAX};
use towline_proto::reason::Reason;
use towline_proto::remedy::Remedy;
use towline_proto::v1::resource_spec::Kind;
use towline_proto::v1::{
    self, Cause, Desired, NodeFeature, Phase, ResourceKind, SleepOptions, SleepTrigger, Use, Verb,
};

use self::cluster::{DISCARD, KEEP, UNTIL_STARTED, idle_spec};
use crate::common::{SESSION, World, assert_remedy, phase};
use crate::enrollment::recover;
use crate::policies::with_member;
use crate::resources::{id, reason};
use crate::scoped_tokens::{issue, scope};

fn name(sandbox: &v1::Sandbox) -> String {
    sandbox.spec.as_ref().unwrap().name.clone()
}

fn idle_s(sandbox: &v1::Sandbox) -> u64 {
    sandbox.spec.as_ref().unwrap().idle_s()
}

fn trigger(sandbox: &v1::Sandbox) -> Option<SleepTrigger> {
    sandbox.sleep.as_deref().map(v1::Sleep::trigger)
}

fn ordered(world: &World, of: &v1::Sandbox) -> (Desired, u64, bool) {
    let (_, order) = world.last_order(of);
    let sleep = order.sleep.unwrap_or_default();
    (order.desired(), sleep.memory_id, sleep.if_idle)
}

fn timed(remove_on_timeout: bool, at_timeout: Option<SleepOptions>) -> v1::SandboxSpec {
    let sleep = Some(Box::new(v1::SleepSpec { idle_s: Some(2), at_timeout }));
    v1::SandboxSpec { timeout_s: 10, remove_on_timeout, sleep, ..idle_spec() }
}

fn set_default(world: &mut World, default_idle_s: u64) -> Result<v1::Resource, Refusal> {
    let spec = Kind::Project(v1::ProjectSpec { default_idle_s, ..Default::default() });
    world.write("root", &id(ResourceKind::Project, "default"), spec, None)
}

#[test]
fn an_idle_sandbox_frees_its_room_and_wakes_with_its_memory() {
    let mut world = World::with_sleep();
    let running = world.boot(idle_spec()).unwrap();
    let falling = world.report_idle(&running);
    assert_eq!(
        (trigger(&falling), falling.desired_cause()),
        (Some(SleepTrigger::Idle), Cause::Sleep)
    );
    assert_eq!(ordered(&world, &running), (Desired::Stopped, falling.generation, true));
    assert_eq!(world.reserved().memory_mib, 1024, "the node may still refuse");
    world.settle(&running);
    assert_eq!((world.reserved().memory_mib, world.core.metrics().count().asleep), (0, 1));

    let woken = world.wake_as("ada", &running).unwrap();
    assert_eq!((phase(&woken), trigger(&woken)), (Phase::Placed, None));
    assert_eq!(ordered(&world, &running), (Desired::Running, falling.generation, false));
    assert_eq!(world.wake_as("ada", &running).unwrap(), woken, "a second caller only waits");
    let metrics = world.core.metrics().count();
    assert_eq!((world.reserved().memory_mib, metrics.asleep, metrics.wakes), (1024, 0, 1));
    assert_eq!(reason(world.sleep_as("ada", &running, KEEP)), Reason::FailedPrecondition);
    world.settle(&running);
    assert!(world.doze(&running).memory_id > falling.memory_id);
}

#[test]
fn only_a_current_report_of_use_has_an_effect() {
    let mut world = World::with_sleep();
    let first = world.boot(timed(false, None)).unwrap();
    assert_eq!(world.report_use(&first, Phase::Running, Use::Resumed).generation, first.generation);
    let falling = world.report_idle(&first);
    assert_eq!(world.report_use(&first, Phase::Running, Use::Idle), falling);
    assert_eq!(world.report_idle(&first).generation, falling.generation);

    world.pass_seconds(1);
    let awake = world.report_use(&falling, Phase::Running, Use::Resumed);
    assert_eq!(ordered(&world, &first), (Desired::Running, 0, false));
    assert_eq!(
        (phase(&awake), awake.since_ms, awake.expires_ms),
        (Phase::Running, first.since_ms, first.expires_ms)
    );
    for (stale, usage) in [(&falling, Use::Resumed), (&falling, Use::Idle), (&first, Use::Idle)] {
        assert_eq!(world.report_use(stale, Phase::Running, usage).generation, awake.generation);
    }

    // A request makes the sleep final, and the node's refusal comes too late.
    let falling = world.report_idle(&first);
    let asked = world.sleep_as("ada", &first, KEEP).unwrap();
    assert_eq!(ordered(&world, &first), (Desired::Stopped, falling.memory_id, false));
    for late in [&falling, &asked] {
        assert_eq!(
            world.report_use(late, Phase::Running, Use::Resumed).desired(),
            Desired::Stopped
        );
    }
    let never = world.boot(v1::SandboxSpec { sleep: None, ..idle_spec() }).unwrap();
    assert_eq!(world.report_idle(&never).desired(), Desired::Running);
}

#[test]
fn a_wake_during_the_hibernation_keeps_the_room() {
    let mut world = World::with_sleep();
    let running = world.boot(idle_spec()).unwrap();
    let falling = world.report_idle(&running);
    world.wake_as("ada", &running).unwrap();
    assert_eq!(ordered(&world, &running), (Desired::Running, falling.memory_id, false));
    assert_eq!(phase(&world.report_use(&falling, Phase::Stopped, Use::Unspecified)), Phase::Placed);
    assert_eq!(phase(&world.settle(&running)), Phase::Running);
    assert_eq!(world.reserved().memory_mib, 1024);
}

#[test]
fn only_a_start_runs_a_sandbox_that_its_owner_has_stopped() {
    let mut world = World::with_sleep();
    let sandbox = world.boot(idle_spec()).unwrap();
    let start = Remedy::StartSandbox { sandbox: name(&sandbox) };
    for has_stopped in [false, true] {
        world.report_idle(&sandbox);
        if has_stopped {
            world.settle(&sandbox);
        }
        assert_eq!(trigger(&world.set(&sandbox.id, Desired::Stopped).unwrap()), None);
        assert_eq!(ordered(&world, &sandbox), (Desired::Stopped, 0, false));
        assert_remedy(&world.wake_as("ada", &sandbox).unwrap_err(), &start);
        assert_remedy(&world.sleep_as("ada", &sandbox, KEEP).unwrap_err(), &start);
        world.set(&sandbox.id, Desired::Running).unwrap();
        world.settle(&sandbox);
    }
    world.set(&sandbox.id, Desired::Paused).unwrap();
    let resume = Remedy::ResumeSandbox { sandbox: name(&sandbox) };
    assert_remedy(&world.wake_as("ada", &sandbox).unwrap_err(), &resume);

    let asleep = world.sleep_as("ada", &sandbox, UNTIL_STARTED).unwrap();
    assert_remedy(&world.wake_as("ada", &sandbox).unwrap_err(), &start);
    world.set(&sandbox.id, Desired::Running).unwrap();
    assert_eq!(ordered(&world, &sandbox), (Desired::Running, asleep.generation, false));
}

#[test]
fn a_request_pauses_a_sandbox_whose_memory_cannot_be_saved() {
    let new: &[_] = &[NodeFeature::Sleep];
    let old: &[_] = &[];
    for (can_fork, features, has_gpu, options, expected) in [
        (true, new, false, KEEP, (Desired::Stopped, true)),
        (false, new, false, KEEP, (Desired::Paused, false)),
        (true, old, false, KEEP, (Desired::Paused, false)),
        (true, new, true, KEEP, (Desired::Paused, false)),
        (true, new, false, DISCARD, (Desired::Stopped, false)),
        (false, old, true, DISCARD, (Desired::Stopped, false)),
    ] {
        let mut world = World::new();
        world.register_for_sleep(can_fork, features);
        let gpus = has_gpu.then(v1::GpuRequest::default);
        let sandbox = world.boot(v1::SandboxSpec { gpus, ..idle_spec() }).unwrap();
        let asleep = world.sleep_as("ada", &sandbox, options).unwrap();
        assert_eq!((asleep.desired(), asleep.memory_id != 0), expected);
        world.settle(&sandbox);
        assert_eq!(world.reserved().memory_mib != 0, expected.0 == Desired::Paused);
        let woken = world.wake_as("ada", &sandbox).unwrap();
        assert_eq!((woken.desired(), woken.gpus.len()), (Desired::Running, usize::from(has_gpu)));
    }
}

#[test]
fn a_timeout_runs_on_through_idleness() {
    for (removes_on_timeout, end) in [(false, Desired::Stopped), (true, Desired::Deleted)] {
        let mut world = World::with_sleep();
        let sandbox = world.boot(timed(removes_on_timeout, None)).unwrap();
        for _ in 0..2 {
            world.pass_seconds(2);
            assert_eq!(world.doze(&sandbox).expires_ms, sandbox.expires_ms);
            world.pass_seconds(2);
            assert_eq!(world.wake_as("ada", &sandbox).unwrap().expires_ms, sandbox.expires_ms);
            world.settle(&sandbox);
        }
        world.doze(&sandbox);
        world.pass_seconds(3);
        let ended = world.current(&sandbox);
        assert_eq!((ended.desired(), trigger(&ended), ended.memory_id), (end, None, 0));
    }
}

#[test]
fn a_requested_sleep_suspends_a_timeout_and_a_wake_restarts_it() {
    for can_fork in [true, false] {
        let mut world = World::new();
        world.register_for_sleep(can_fork, &[NodeFeature::Sleep]);
        let sandbox = world.boot(timed(true, None)).unwrap();
        world.sleep_as("ada", &sandbox, KEEP).unwrap();
        world.settle(&sandbox);
        assert_eq!(world.expire(&sandbox.id, 5).unwrap().expires_ms, 0);
        world.pass_seconds(15);
        let woken = world.wake_as("ada", &sandbox).unwrap();
        assert_eq!(woken.expires_ms, world.core.state().now_ms + 5000);
    }
}

#[test]
fn a_sandbox_can_sleep_at_its_timeout_instead_of_ending() {
    let mut world = World::with_sleep();
    let [busy, idle, stopped] =
        [KEEP, UNTIL_STARTED, KEEP].map(|options| world.boot(timed(true, Some(options))).unwrap());
    let memory_id = world.doze(&idle).memory_id;
    world.set(&stopped.id, Desired::Stopped).unwrap();
    world.pass_seconds(25);
    let [busy, idle, stopped] = [busy, idle, stopped].map(|sandbox| world.settle(&sandbox));
    assert_eq!((trigger(&busy), busy.wakes_on_use()), (Some(SleepTrigger::Timeout), true));
    assert_eq!((idle.memory_id, idle.wakes_on_use()), (memory_id, false));
    assert_eq!((stopped.desired(), trigger(&stopped)), (Desired::Stopped, None));
    assert_ne!(world.wake_as("ada", &busy).unwrap().expires_ms, 0);
}

#[test]
fn a_timeout_does_not_let_a_wake_end_a_pause() {
    let mut world = World::with_sleep();
    let [by_user, by_rule] = [(); 2].map(|()| world.boot(timed(false, Some(KEEP))).unwrap());
    world.set(&by_user.id, Desired::Paused).unwrap();
    world.report_use(&by_rule, Phase::Paused, Use::Unspecified);
    world.pass_seconds(11);
    for sandbox in [by_user, by_rule] {
        assert_eq!(trigger(&world.settle(&sandbox)), Some(SleepTrigger::Timeout));
        assert_eq!(reason(world.wake_as("ada", &sandbox)), Reason::FailedPrecondition);
    }
}

#[test]
fn a_wake_beyond_the_quota_is_refused_until_there_is_room() {
    let mut world = World::with_sleep();
    let quota = Kind::Quota(v1::Amounts { memory_mib: Some(1024), ..Default::default() });
    world.write("root", &id(ResourceKind::Quota, "default"), quota, None).unwrap();
    let first = world.boot(idle_spec()).unwrap();
    let asleep = world.doze(&first);
    let second = world.boot(idle_spec()).unwrap();
    assert_eq!(reason(world.wake_as("ada", &first)), Reason::OverQuota);
    assert_eq!(world.current(&first), asleep);
    world.doze(&second);
    world.wake_as("ada", &first).unwrap();
}

#[test]
fn a_resize_or_a_preemption_ends_the_memory_but_not_the_sleep() {
    let mut world = World::with_sleep();
    let sandbox = world.boot(timed(false, None)).unwrap();
    world.doze(&sandbox);
    world.pass_seconds(1);
    let resized = world.resize(&sandbox.id, 2, 0).unwrap();
    assert_eq!((resized.wakes_on_use(), resized.expires_ms), (true, sandbox.expires_ms));
    assert_eq!(ordered(&world, &sandbox), (Desired::Stopped, 0, false));

    let priority = v1::Priority::Low.into();
    let gpus = Some(v1::GpuRequest::default());
    let low =
        world.boot(v1::SandboxSpec { priority, gpus: gpus.clone(), ..timed(true, None) }).unwrap();
    world.sleep_as("ada", &low, KEEP).unwrap();
    world.settle(&low);
    let spec = Some(v1::SandboxSpec { gpus, ..idle_spec() });
    let create =
        Request::CreateSandbox(v1::CreateSandboxRequest { idempotency_key: world.key(), spec });
    let ada = Caller { role: Role::User, name: "ada".into() };
    world.input(Input::Request(RequestId(0), ada, create));
    let low = world.settle(&low);
    assert_eq!(
        (low.desired_cause(), low.wakes_on_use(), low.expires_ms),
        (Cause::Preempted, true, 0)
    );
}

#[test]
fn a_fork_needs_an_awake_source_and_inherits_its_settings_but_no_shares() {
    let mut world = World::with_sleep();
    let metadata = [("team".to_owned(), "web".to_owned())].into();
    let source = world.boot(v1::SandboxSpec { metadata, ..idle_spec() }).unwrap();
    world.share("ada", &source, 80, 0).unwrap();
    world.doze(&source);
    let fork = v1::ForkSandboxRequest {
        idempotency_key: world.key(),
        id: source.id.clone(),
        count: 1,
        name: "copy".into(),
    };
    let refused = world.ask("ada", Request::ForkSandbox(fork.clone())).unwrap_err();
    assert!(refused.message.contains("is asleep"), "{refused}");
    assert_remedy(&refused, &Remedy::StartSandbox { sandbox: name(&source) });

    world.wake_as("ada", &source).unwrap();
    world.settle(&source);
    world.ask("ada", Request::ForkSandbox(fork)).unwrap();
    let (_, copy) = world.core.state().sandboxes.by_name("default", "copy").unwrap();
    let copy = copy.sandbox.clone().unwrap();
    assert_eq!((idle_s(&copy), copy.memory_id, copy.shares.len()), (60, 0, 0));
    assert_eq!(copy.spec.unwrap().metadata, source.spec.unwrap().metadata);
}

#[test]
fn a_new_idle_timeout_reaches_the_node_and_starts_nothing() {
    let mut world = World::with_sleep();
    let sandbox = world.boot(timed(false, None)).unwrap();
    world.pass_seconds(1);
    assert_eq!(world.set_idle_as("ada", &sandbox, 90).unwrap().expires_ms, sandbox.expires_ms);
    assert_eq!(world.last_order(&sandbox).1.spec.unwrap().idle_s(), 90);
    assert_eq!(world.report_use(&sandbox, Phase::Running, Use::Idle).desired(), Desired::Running);
    for bad in [1, IDLE_MAX.as_secs() + 1, u64::MAX] {
        assert_eq!(reason(world.set_idle_as("ada", &sandbox, bad)), Reason::InvalidArgument);
    }
    let exited = world.report_use(&world.current(&sandbox), Phase::Stopped, Use::Unspecified);
    let changed = world.set_idle_as("ada", &sandbox, 0).unwrap();
    assert_eq!((changed.generation, changed.spec.unwrap().sleep), (exited.generation, None));
}

#[test]
fn a_projects_default_applies_where_a_spec_has_no_idle_timeout() {
    let mut world = World::with_sleep();
    let before = world.read("root", &id(ResourceKind::Project, "default")).unwrap().version;
    assert_eq!(reason(set_default(&mut world, 1)), Reason::InvalidArgument);
    assert_ne!(set_default(&mut world, 600).unwrap().version, before);
    for (own, expected) in [(None, 600), (Some(0), 0), (Some(30), 30)] {
        let sleep = Some(Box::new(v1::SleepSpec { idle_s: own, at_timeout: None }));
        assert_eq!(
            idle_s(&world.boot(v1::SandboxSpec { sleep, ..idle_spec() }).unwrap()),
            expected
        );
    }
    assert_eq!(set_default(&mut world, 0).unwrap().version, before);
}

#[test]
fn idleness_is_no_change_for_the_declarative_api() {
    let mut world = World::with_sleep();
    let sandbox = world.boot(idle_spec()).unwrap();
    let resource = id(ResourceKind::Sandbox, &name(&sandbox));
    let before = world.read("ada", &resource).unwrap().version;
    world.doze(&sandbox);
    let stop = v1::SandboxSettings {
        desired: Desired::Stopped.into(),
        cpus: 1,
        memory_mib: 1024,
        timeout_s: 0,
    };
    world.write("ada", &resource, Kind::Sandbox(stop), Some(before)).unwrap();
    assert_eq!(trigger(&world.current(&sandbox)), None);
}

#[test]
fn metadata_has_limits() {
    let mut world = World::with_sleep();
    let mut create = |entries: Vec<(String, String)>| {
        world
            .boot(v1::SandboxSpec { metadata: entries.into_iter().collect(), ..idle_spec() })
            .map(drop)
    };
    let many = |count: usize| (0..count).map(|key| (key.to_string(), String::new())).collect();
    let one = |key: &str, value: &str| vec![(key.to_owned(), value.to_owned())];
    let long = "v".repeat(METADATA_BYTES_MAX - 1);
    for good in [many(METADATA_ENTRIES_MAX), one("k", &long), one("towline.a b", "two\nlines")] {
        create(good).unwrap();
    }
    for bad in [
        many(METADATA_ENTRIES_MAX + 1),
        one("kk", &long),
        one("", "v"),
        one("\u{1b}", "v"),
        one("k", "\0"),
    ] {
        assert_eq!(reason(create(bad)), Reason::InvalidArgument);
    }
}

#[test]
fn the_verb_exec_wakes_and_the_verb_stop_puts_to_sleep() {
    let mut world = World::with_sleep();
    let [given, other] = [(); 2].map(|()| world.boot(idle_spec()).unwrap());
    let [exec, stop] = [Verb::Exec, Verb::Stop].map(|verb| {
        let scope = v1::TokenScope { sandbox_ids: vec![given.id.clone()], ..scope(&[verb], 0) };
        issue(&mut world, "ada", scope, 0).unwrap()
    });
    assert_eq!(reason(world.sleep_as(&exec, &given, KEEP)), Reason::Forbidden);
    assert_eq!(reason(world.set_idle_as(&exec, &given, 0)), Reason::Forbidden);
    world.set_idle_as(&stop, &given, 0).unwrap();
    world.sleep_as(&stop, &given, KEEP).unwrap();
    assert_eq!(reason(world.wake_as(&stop, &given)), Reason::Forbidden);
    world.wake_as(&exec, &given).unwrap();
    world.doze(&other);
    for stranger in [&exec, "bob"] {
        assert_eq!(reason(world.wake_as(stranger, &other)), Reason::NotFound);
    }
    assert_eq!(reason(world.sleep_as("bob", &other, KEEP)), Reason::NotFound);
}

#[test]
fn a_sleeping_sandbox_follows_a_transfer_and_each_wake_is_audited_once() {
    let mut world = World::with_team();
    world.register_for_sleep(true, &[NodeFeature::Sleep]);
    let sandbox = world.boot(idle_spec()).unwrap();
    let memory_id = world.sleep_as("ada", &sandbox, KEEP).unwrap().memory_id;
    world.transfer(v1::transfer::Object::SandboxId(sandbox.id.clone()), "ada", "bob").unwrap();
    world.remove_user("ada").unwrap();
    for _ in 0..3 {
        assert_eq!(world.wake_as("bob", &sandbox).unwrap().memory_id, memory_id);
    }
    let events = world.audit_of("root").into_iter().filter_map(|entry| entry.event);
    let events = events.filter(|event| event.target == name(&sandbox));
    let actions: Vec<String> = events.map(|event| event.action).collect();
    assert_eq!(
        actions,
        ["create", "sleep", "transfer", "wake"].map(|verb| format!("sandbox.{verb}"))
    );
}

#[test]
fn an_older_member_prevents_sleep_but_no_creation() {
    let mut world = with_member(24);
    let sandbox = world.boot(idle_spec()).unwrap();
    assert_eq!(sandbox.spec.as_ref().unwrap().sleep, None);
    assert_eq!(phase(&world.report_idle(&sandbox)), Phase::Running);
    let metadata = [("k".to_owned(), String::new())].into();
    for refused in [
        world.sleep_as("ada", &sandbox, KEEP).map(drop),
        world.set_idle_as("ada", &sandbox, 60).map(drop),
        world.share("ada", &sandbox, 80, 0).map(drop),
        world.boot(timed(false, Some(KEEP))).map(drop),
        world.boot(v1::SandboxSpec { metadata, ..idle_spec() }).map(drop),
        set_default(&mut world, 60).map(drop),
    ] {
        assert!(refused.as_ref().unwrap_err().message.contains("`m2`"), "{refused:?}");
    }
    assert!(world.layout() < 24);
    let mut world = with_member(25);
    assert_eq!((idle_s(&world.boot(idle_spec()).unwrap()), world.layout()), (60, 24));
}

#[test]
fn a_recovery_keeps_sandboxes_asleep_with_the_memory_that_nodes_offer_and_without_shares() {
    let mut world = World::with_sleep();
    let known = world.boot(idle_spec()).unwrap();
    world.share("ada", &known, 80, 0).unwrap();
    world.doze(&known);
    let backup = world.core.state().clone();
    world.pass_seconds(1);
    let idle = world.boot(idle_spec()).unwrap();
    // Its timeout would remove it during the test, if the sleep did not suspend that.
    let paused = world.boot(timed(true, None)).unwrap();
    world.report_idle(&idle);
    world.sleep_as("ada", &paused, UNTIL_STARTED).unwrap();
    let offers = [&idle, &paused].map(|sandbox| v1::ForgottenSandbox {
        access: None,
        desired: Some(world.last_order(sandbox).1),
        observed: world.settle(sandbox).observed,
    });
    let [of_idle, of_paused] = [&idle, &paused].map(|sandbox| ordered(&world, sandbox).1);
    recover(&mut world, backup);
    for offer in offers {
        world.input(Input::Forgotten(SESSION, Box::new(offer)));
    }
    world.pass_seconds(12);
    for (sandbox, memory_id, wakes_on_use) in
        [(known, 0, true), (idle, of_idle, true), (paused, of_paused, false)]
    {
        let back = world.current(&sandbox);
        assert_eq!(
            (back.sleep.is_some(), back.wakes_on_use(), back.shares.len()),
            (true, wakes_on_use, 0)
        );
        assert_eq!(ordered(&world, &sandbox), (Desired::Stopped, memory_id, false));
    }
}
