//! The audit log: what is recorded and when, who sees it, and its bounds.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use towline_control_core::raft::snapshot;
use towline_control_core::{
    Answer, Caller, ControlPlane, Effect, Input, Now, Recovered, Request, RequestId, Role,
};
use towline_proto::v1::{self, AuditEvent, AuditSettings, Desired, ListAuditRequest};

use crate::common::{SESSION, World, config, sandbox};

fn configure(world: &mut World, retention_s: u64, entries_max: u64) -> bool {
    let settings = Some(AuditSettings { retention_s, entries_max });
    let request = v1::ConfigureAuditRequest { idempotency_key: world.key(), settings };
    world.ask("root", Request::ConfigureAudit(request)).is_ok()
}

fn audited() -> World {
    let mut world = World::new();
    assert!(configure(&mut world, 0, 0));
    world
}

fn page(world: &mut World, caller: &str, request: ListAuditRequest) -> v1::ListAuditResponse {
    let Answer::Audit(page) = world.ask(caller, Request::ListAudit(request)).unwrap() else {
        panic!("not a page");
    };
    *page
}

fn events(world: &mut World, caller: &str) -> Vec<AuditEvent> {
    let entries = page(world, caller, ListAuditRequest::default()).entries;
    entries.into_iter().filter_map(|entry| entry.event).collect()
}

fn lines(world: &mut World, caller: &str) -> Vec<String> {
    let line = |it: AuditEvent| format!("{} {} {} {}", it.actor, it.action, it.target, it.refusal);
    events(world, caller).into_iter().map(|it| line(it).trim().to_owned()).collect()
}

fn ticket(sandbox: &v1::Sandbox) -> Request {
    let sandbox_id = sandbox.id.clone();
    let purpose = "exec".to_owned();
    Request::IssueTicket(v1::IssueTicketRequest { sandbox_id, purpose, ..Default::default() })
}

#[test]
fn an_initial_upload_never_rules_out_a_downgrade() {
    for (mut world, is_kept) in [(World::new(), false), (audited(), true)] {
        let spec = world.create("a", 256).unwrap().spec.unwrap();
        let spec = Some(v1::SandboxSpec { name: "b".into(), initial_upload: true, ..spec });
        let request = v1::CreateSandboxRequest { idempotency_key: world.key(), spec };
        let created = sandbox(world.ask("ada", Request::CreateSandbox(request)).unwrap());
        assert_eq!(created.spec.unwrap().initial_upload, is_kept);
    }
}

#[test]
fn only_a_new_cluster_starts_the_log_by_itself() {
    let mut upgraded = World::new();
    upgraded.core.audit_new_cluster();
    upgraded.create("a", 256).unwrap();
    assert!(!page(&mut upgraded, "root", ListAuditRequest::default()).status.unwrap().enabled);

    let mut core = ControlPlane::new(config(), Recovered::default()).unwrap();
    core.audit_new_cluster();
    let mut new = World { core, ..World::new() };
    new.input(Input::Tick);
    assert_eq!(lines(&mut new, "root"), ["cluster.create cluster_t"]);
}

#[test]
fn change_is_recorded_once_and_a_refusal_only_for_operators() {
    let mut world = audited();
    let key = world.key();
    let sandbox = world.create_with(key.clone(), "a", 256).unwrap();
    world.create_with(key, "a", 256).unwrap();
    world.create("a", 256).unwrap_err();
    world.get(&sandbox.id).unwrap();
    world.ask("eve", ticket(&sandbox)).unwrap_err();
    world.ask("root", ticket(&sandbox)).unwrap();
    world.set(&sandbox.id, Desired::Stopped).unwrap();
    let done = ["ada sandbox.create a", "root sandbox.enter a", "ada sandbox.stop a"];
    let refused = ["ada sandbox.create a ALREADY_EXISTS", "eve sandbox.enter a NOT_FOUND"];
    let all = ["root audit.configure", done[0], refused[0], refused[1], done[1], done[2]];
    assert_eq!(lines(&mut world, "root"), all);
    assert_eq!(lines(&mut world, "ada"), done);
    assert!(lines(&mut world, "eve").is_empty());
}

#[test]
fn each_fork_has_an_entry_and_a_reconnect_during_deletion_has_none() {
    let mut world = audited();
    let source = world.create("a", 256).unwrap();
    let phase = v1::Phase::Running.into();
    let driver = "vm".into();
    let observed = vec![v1::Observed { phase, driver, ..source.observed.clone().unwrap() }];
    world.input(Input::Observed(SESSION, v1::ObservedBatch { sequence: 1, observed }));
    let idempotency_key = world.key();
    let id = source.id.clone();
    let fork = v1::ForkSandboxRequest { idempotency_key, id, count: 2, name: "b".into() };
    world.ask("root", Request::ForkSandbox(fork)).unwrap();
    world.set(&source.id, Desired::Deleted).unwrap();
    world.ask("ada", ticket(&source)).unwrap_err();
    let expected = ["root sandbox.fork b-1", "root sandbox.fork b-2", "ada sandbox.delete a"];
    assert_eq!(lines(&mut world, "root")[2..], expected);
    assert_eq!(lines(&mut world, "ada")[1..], expected);
}

#[test]
fn only_a_ticket_for_another_users_sandbox_waits_for_the_disk() {
    let mut world = audited();
    let sandbox = world.create("a", 256).unwrap();
    for (role, name, waits) in [(Role::User, "ada", false), (Role::Operator, "root", true)] {
        let caller = Caller { role, name: name.into() };
        let now = Now { mono_ms: world.now, unix_ms: 1_000_000 + world.now };
        let effects =
            world.core.step(now, Input::Request(RequestId(999), caller, ticket(&sandbox)));
        let is_answer = |it: &Effect| matches!(it, Effect::Answer(RequestId(999), Ok(_)));
        assert_eq!(effects.iter().any(is_answer), !waits, "{name}");
        for effect in effects {
            if let Effect::Persist { number, .. } = effect {
                world.input(Input::Persisted(number));
            }
        }
        assert_eq!(world.seen.iter().any(is_answer), waits, "{name}");
        assert_eq!(lines(&mut world, "ada").pop().unwrap(), format!("{name} sandbox.enter a"));
    }
}

#[test]
fn flood_of_refusals_is_counted_and_hides_no_other_users() {
    let mut world = audited();
    for _ in 0..500 {
        world.ask_as(Role::Stranger, "", Request::ListNodes).unwrap_err();
    }
    world.ask("eve", Request::ListTokens).unwrap_err();
    world.pass(600_100);
    let events = events(&mut world, "root");
    let anonymous = events.iter().filter(|it| it.role == "anonymous").map(|it| it.count);
    assert_eq!(anonymous.collect::<Vec<_>>(), [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 490]);
    assert!(events.iter().any(|it| it.actor == "eve" && it.refusal == "FORBIDDEN"));
}

#[test]
fn log_is_bounded_and_its_chain_survives_a_snapshot() {
    let mut world = audited();
    assert!(!configure(&mut world, 3600, 0) && !configure(&mut world, 0, 999));
    assert!(configure(&mut world, 86_400, 1000));
    let event = AuditEvent { target: "é".repeat(5000), ..Default::default() };
    let member = Caller { role: Role::Member, name: "m2".into() };
    let record =
        |id| Input::Request(RequestId(id), member.clone(), Request::RecordAudit(event.clone()));
    world.input(Input::Batch((10_000..11_200).map(record).collect()));

    let state = world.core.state();
    assert_eq!(snapshot::decode(1, &snapshot::encode(state)).unwrap().audit, state.audit);
    let all = page(&mut world, "root", ListAuditRequest { checkpoint: true, ..Default::default() });
    let checkpoint = all.checkpoint.unwrap();
    assert_eq!((checkpoint.first_sequence, checkpoint.last_sequence), (205, 1204));
    let last = all.entries.iter().fold(checkpoint.previous_hash, |previous, entry| {
        assert!(entry.event.as_ref().unwrap().target.len() <= 128);
        towline_audit::entry_hash(&previous, entry)
    });
    assert_eq!(last, checkpoint.last_hash);

    let newest = ListAuditRequest { newest_first: true, limit: 2, ..Default::default() };
    assert_eq!(page(&mut world, "root", newest).next_sequence, 1204);
    world.now += 86_400_000;
    assert!(configure(&mut world, 0, 0));
    assert_eq!(world.core.state().audit.retained(), 1206..1207);
}
