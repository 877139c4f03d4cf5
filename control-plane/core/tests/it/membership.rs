//! Users who move, are revoked or are removed, and the transfer of what they own.

mod histories;
pub(crate) mod team;

use towline_control_core::raft::command::VERSION;
use towline_control_core::{Answer, Caller, Effect, Input, Request, RequestId, Role, WatchId};
use towline_proto::ids::TokenId;
use towline_proto::reason::Reason;
use towline_proto::remedy::Remedy;
use towline_proto::v1::resource_spec::Kind;
use towline_proto::v1::transfer::Object;
use towline_proto::v1::{self, ResourceKind, TokenRole, watch_event::Event};

use self::team::{in_project, spec_with_secret, ticket_for};
use crate::common::{SESSION, World, assert_remedy, sandbox};
use crate::resources::{id, reason};

fn person(name: &str) -> Caller {
    Caller { role: Role::User, name: name.into() }
}

#[test]
fn the_refusal_of_a_former_member_names_the_project_and_the_next_step() {
    let mut world = World::with_team();
    let left = world.start_with_secret("ada").unwrap();
    world.add_user("ml", "ada").unwrap();
    // A ticket without a purpose would open every stream.
    let refusal = world.ask("ada", ticket_for(&left, "")).unwrap_err();
    assert!(refusal.message.contains("no longer a member of project `web`"), "{refusal}");
    let name = left.spec.unwrap().name;
    let remedy = Remedy::LeaveSandbox { sandbox: format!("web/{name}") };
    assert_remedy(&refusal, &remedy);

    world.add_user("ml", "bob").unwrap();
    let which = Some(v1::get_sandbox_request::Which::Name(name));
    let mut look_up = |user| {
        world
            .ask(user, Request::GetSandbox(v1::GetSandboxRequest { which: which.clone() }))
            .unwrap_err()
    };
    assert_remedy(&look_up("ada"), &remedy);
    assert_eq!(look_up("bob").remedy, None);
}

#[test]
fn an_operator_keeps_their_sandboxes_until_they_are_demoted() {
    let mut world = World::with_team();
    let left = world.start_with_secret("ada").unwrap();
    for (role, has_value) in [(TokenRole::Operator, true), (TokenRole::User, false)] {
        let spec = Kind::User(v1::UserSpec { project: "ml".into(), role: role.into() });
        world.write("root", &id(ResourceKind::User, "ada"), spec, None).unwrap();
        assert_eq!(world.has_secret_value(&left), has_value);
    }
}

#[test]
fn a_sign_on_into_another_project_withdraws_the_secrets() {
    let mut world = World::with_team();
    let left = world.start_with_secret("ada").unwrap();
    let request = v1::SignOnRequest {
        idempotency_key: world.key(),
        user: "ada".into(),
        issuer: "https://id.example".into(),
        subject: "1".into(),
        project: "ml".into(),
        session_s: 60,
        adopt: true,
        ..Default::default()
    };
    let id = TokenId::from_parts(1, [1; 10]);
    let sign_on = Request::SignOn { request, id, secret_sha256: Vec::new() };
    world.ask_as(Role::Member, "m1", sign_on).unwrap();
    assert!(!world.has_secret_value(&left));
}

#[test]
fn a_former_member_reads_only_the_rules_that_bind_their_sandboxes() {
    let mut world = World::with_team();
    let document = v1::PolicySpec { document: "[egress]\nallow = [\"a.example\"]\n".into() };
    let [used, unused] =
        ["used", "unused"].map(|name| in_project(ResourceKind::Policy, "web", name));
    let ceiling = id(ResourceKind::Ceiling, "web");
    world.write("root", &used, Kind::Policy(document.clone()), None).unwrap();
    world.write("root", &unused, Kind::Policy(document.clone()), None).unwrap();
    world.write("root", &ceiling, Kind::Ceiling(document), None).unwrap();
    let spec = Some(v1::SandboxSpec { policy: "used".into(), ..spec_with_secret() });
    let create = v1::CreateSandboxRequest { idempotency_key: world.key(), spec };
    let left = sandbox(world.ask("ada", Request::CreateSandbox(create)).unwrap());
    world.add_user("ml", "ada").unwrap();
    let all = [used, ceiling, unused, in_project(ResourceKind::Secret, "web", "KEY")];
    assert_eq!(all.each_ref().map(|id| world.read("ada", id).is_ok()), [true, true, false, false]);
    world.destroy(&left);
    assert_eq!(all.each_ref().map(|id| world.read("ada", id).is_ok()), [false; 4]);
}

#[test]
fn a_transfer_takes_services_along_and_ends_the_previous_owners_tokens_and_watches() {
    let mut world = World::with_team();
    let given = world.start_with_secret("ada").unwrap();
    let service = v1::ServiceSpec {
        owner_id: given.id.clone(),
        name: "db".into(),
        ports: vec![5432],
        ..Default::default()
    };
    let spec = Some(v1::SandboxSpec { service: Some(service), ..spec_with_secret() });
    let create = v1::CreateSandboxRequest { idempotency_key: world.key(), spec };
    let service = sandbox(world.ask("ada", Request::CreateSandbox(create)).unwrap());
    let verbs = vec![v1::Verb::Exec.into()];
    let scope =
        Some(v1::TokenScope { verbs, sandbox_ids: vec![given.id.clone()], ..Default::default() });
    let request =
        v1::CreateScopedTokenRequest { idempotency_key: world.key(), scope, ..Default::default() };
    let id = TokenId::from_parts(1, [1; 10]);
    world.ask("ada", Request::CreateScopedToken { request, id, secret_sha256: vec![1] }).unwrap();
    let holder = id.to_string();
    world.ask(&holder, ticket_for(&given, "exec")).unwrap();
    let bookmark = world.core.state().revision;

    let object = |sandbox: &v1::Sandbox| Object::SandboxId(sandbox.id.clone());
    world.transfer(object(&service), "ada", "bob").expect_err("a service alone");
    world.transfer(object(&given), "eve", "bob").expect_err("another owner");
    world.transfer(object(&given), "ada", "eve").expect_err("an unknown user");
    world.transfer(object(&given), "ada", "bob").unwrap();

    world.ask("bob", ticket_for(&service, "exec")).unwrap();
    assert_eq!(reason(world.ask(&holder, ticket_for(&given, "exec"))), Reason::NotFound);
    let Ok(Answer::Inventory(inventory)) = world.ask(&holder, Request::GetInventory) else {
        panic!("not an inventory");
    };
    assert_eq!(inventory.sandboxes().count(), 0);
    world.input(Input::WatchAll(WatchId(1), person("ada"), bookmark));
    let first = world.seen.iter().find_map(|effect| match effect {
        Effect::WatchEvents(_, events) => events[0].event.clone(),
        _ => None,
    });
    assert_eq!(first, Some(Event::Everything(true)));
    let recorded = world.audit_of("bob").into_iter().filter_map(|entry| entry.event);
    assert_eq!(recorded.filter(|event| event.action == "sandbox.transfer").count(), 1);
}

#[test]
fn a_revoked_user_is_listed_until_they_are_removed() {
    let mut world = World::with_team();
    world.revoke(TokenRole::User, "ada", false).unwrap();
    assert!(world.access().contains(&("ada".into(), true)));
    world.remove_user("ada").unwrap();
    assert!(world.access().iter().all(|(name, _)| name != "ada"));
    assert_eq!(reason(world.remove_user("ada")), Reason::NotFound);
}

#[test]
fn a_creation_that_races_with_the_removal_leaves_nothing_to_inherit() {
    let mut world = World::with_team();
    let id = Some(id(ResourceKind::User, "ada"));
    let remove =
        v1::DeleteResourceRequest { idempotency_key: world.key(), id, ..Default::default() };
    let create =
        v1::CreateSandboxRequest { idempotency_key: world.key(), spec: Some(spec_with_secret()) };
    let root = Caller { role: Role::Operator, name: "root".into() };
    world.input(Input::Batch(vec![
        Input::Request(RequestId(1000), root, Request::DeleteResource(remove)),
        Input::Request(RequestId(1001), person("ada"), Request::CreateSandbox(create)),
    ]));
    assert!(world.core.state().sandboxes.is_empty());
}

#[test]
fn a_user_who_went_with_their_project_and_the_project_leave_no_history_behind() {
    let mut world = World::with_team();
    let news = |target: &str| {
        let role = "system".into();
        let project = "web".into();
        Request::RecordAudit(v1::AuditEvent {
            role,
            project,
            target: target.into(),
            ..Default::default()
        })
    };
    world.ask_as(Role::Member, "m1", news("old")).unwrap();
    let removed = world.start_with_secret("ada").unwrap();
    let removed = world.destroy(&removed);
    world.revoke(TokenRole::User, "ada", false).unwrap();
    world.add_user("ml", "bob").unwrap();
    world.erase("root", &in_project(ResourceKind::Secret, "web", "KEY"), None).unwrap();
    world.erase("root", &id(ResourceKind::Project, "web"), None).unwrap();

    world.log_in("ada", "web").unwrap();
    world.ask_as(Role::Member, "m1", news("new")).unwrap();
    let events = world.audit_of("ada").into_iter().filter_map(|entry| entry.event);
    assert_eq!(events.map(|event| event.target).collect::<Vec<_>>(), ["ada", "new"]);
    assert!(world.identity_revision("ada") > removed.revision);
}

#[test]
fn with_an_older_member_access_ends_but_no_name_is_reused() {
    let mut world = World::with_team();
    let removed = world.start_with_secret("ada").unwrap();
    let removed = world.destroy(&removed);
    let left = world.start_with_secret("bob").unwrap();
    world.with_member_of_version(20);
    world.add_user("ml", "bob").unwrap();
    assert!(!world.has_secret_value(&left));
    world.remove_user("ada").unwrap();
    let transfer = world.transfer(Object::SandboxId(left.id), "bob", "bob");
    for refused in [world.log_in("ada", "ml"), world.add_user("ml", "ada"), transfer] {
        assert!(refused.unwrap_err().message.contains("older version"));
    }
    assert!(world.layout() < 20);

    world.with_member_of_version(VERSION);
    world.log_in("ada", "ml").unwrap();
    assert_eq!(world.audit_of("ada").len(), 1);
    assert!(world.identity_revision("ada") > removed.revision);
    assert_eq!(world.layout(), 20);
}

#[test]
fn a_cause_alone_changes_no_revision_and_needs_no_version() {
    let mut world = World::with_team();
    let held = world.start_with_secret("ada").unwrap();
    let layout = world.layout();
    let revisions = [v1::Cause::Unspecified, v1::Cause::EventRule].map(|cause| {
        let observed = v1::Observed {
            phase: v1::Phase::Paused.into(),
            cause: cause.into(),
            ..held.observed.clone().unwrap()
        };
        let batch = v1::ObservedBatch { sequence: 2, observed: vec![observed] };
        world.input(Input::Observed(SESSION, batch));
        world.core.state().revision
    });
    assert_eq!((revisions[0], layout), (revisions[1], world.layout()));
    assert_eq!(world.get(&held.id).unwrap().observed.unwrap().cause(), v1::Cause::EventRule);
}
