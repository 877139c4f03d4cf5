//! Scoped tokens: their limits, derivation and end.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use towline_control_core::raft::snapshot;
use towline_control_core::{Answer, Caller, Effect, Input, Refusal, Request, RequestId, Role};
use towline_proto::ids::TokenId;
use towline_proto::reason::Reason;
use towline_proto::v1::{self, Desired, Phase, TokenRole, TokenScope, Verb};

use crate::common::{World, sandbox};

pub(crate) const ALL: [Verb; 5] =
    [Verb::Create, Verb::Exec, Verb::Stop, Verb::Remove, Verb::Images];

pub(crate) fn scope(verbs: &[Verb], sandboxes_max: u32) -> TokenScope {
    let verbs = verbs.iter().map(|verb| (*verb).into()).collect();
    TokenScope { verbs, sandboxes_max, ..Default::default() }
}

/// Creates a token, and returns the name of its holder.
pub(crate) fn issue(
    world: &mut World,
    by: &str,
    scope: TokenScope,
    ttl_s: u64,
) -> Result<String, Refusal> {
    let idempotency_key = world.key();
    let scope = Some(scope);
    let id = TokenId::from_parts(world.key, [1; 10]);
    let request =
        v1::CreateScopedTokenRequest { idempotency_key, scope, ttl_s, ..Default::default() };
    let secret_sha256 = b"digest".to_vec();
    world.ask(by, Request::CreateScopedToken { request, id, secret_sha256 }).map(|_| id.to_string())
}

fn creation(world: &mut World, spec: v1::SandboxSpec) -> Request {
    let source = Some(v1::image_ref::Source::Local(v1::LocalImage::default()));
    let shape = Some(v1::Shape { memory_mib: 256, disk_mib: 1024, ..Default::default() });
    let spec = Some(v1::SandboxSpec { image: Some(v1::ImageRef { source }), shape, ..spec });
    Request::CreateSandbox(v1::CreateSandboxRequest { idempotency_key: world.key(), spec })
}

fn create(world: &mut World, by: &str) -> Result<v1::Sandbox, Refusal> {
    let request = creation(world, v1::SandboxSpec::default());
    world.ask(by, request).map(sandbox)
}

fn listed(world: &mut World, by: &str) -> Result<usize, Refusal> {
    match world.ask(by, Request::ListSandboxes(Default::default()))? {
        Answer::Sandboxes(page) => Ok(page.sandboxes.len()),
        other => panic!("not a page: {other:?}"),
    }
}

fn revocation(world: &mut World, holder: &str) -> Request {
    let token_id = holder.parse::<TokenId>().unwrap().to_vec();
    Request::RevokeScopedToken(v1::RevokeTokenRequest { idempotency_key: world.key(), token_id })
}

#[track_caller]
fn assert_ended(world: &mut World, holder: &str) {
    assert_eq!(listed(world, holder).unwrap_err().reason, Reason::NotLoggedIn);
    assert_eq!(create(world, holder).unwrap_err().reason, Reason::NotLoggedIn);
    assert!(world.enroll(holder.parse().unwrap(), holder).is_err());
    let names = |all: &[v1::Revocation]| all.iter().any(|it| it.name == holder);
    assert!(world.seen.iter().any(|it| matches!(it, Effect::Revoked(all) if names(all))));
}

#[test]
fn holder_touches_only_its_sandboxes_with_its_verbs() {
    let mut world = World::new();
    let given = create(&mut world, "ada").unwrap();
    let other = create(&mut world, "ada").unwrap();
    let scope = TokenScope { sandbox_ids: vec![given.id.clone()], ..scope(&ALL[..3], 1) };
    assert!(issue(&mut world, "bob", scope.clone(), 0).is_err(), "the sandbox is not his");
    let holder = issue(&mut world, "ada", scope, 0).unwrap();
    let own = create(&mut world, &holder).unwrap();
    assert_eq!(own.owner, "ada");
    assert_eq!((listed(&mut world, &holder), listed(&mut world, "ada")), (Ok(2), Ok(3)));
    for (id, refused) in [(own.id, None), (given.id, None), (other.id, Some(Reason::NotFound))] {
        let mut set = |desired: Desired| {
            let idempotency_key = world.key();
            let id = id.clone();
            let desired = desired.into();
            let set = v1::SetDesiredRequest {
                idempotency_key,
                id,
                desired,
                expect_generation: 0,
                knows_sleep: true,
                keep_disk: false,
            };
            world.ask(&holder, Request::SetDesired(set)).err().map(|it| it.reason)
        };
        assert_eq!(set(Desired::Stopped), refused);
        assert_eq!(set(Desired::Deleted), refused.or(Some(Reason::Forbidden)));
        let ticket = v1::IssueTicketRequest { sandbox_id: id, ..Default::default() };
        assert_eq!(
            world.ask(&holder, Request::IssueTicket(ticket)).err().map(|it| it.reason),
            refused
        );
    }
}

#[test]
fn holder_widens_nothing_even_for_an_operator() {
    let mut world = World::new();
    let allow = vec!["a.example".to_owned()];
    let scope = TokenScope { policy: "dev".into(), allow: allow.clone(), ..scope(&ALL, 9) };
    let holder = issue(&mut world, "root", scope, 0).unwrap();
    let request = creation(&mut world, v1::SandboxSpec { allow, ..Default::default() });
    let own = world.ask(&holder, request).map(sandbox).unwrap();
    assert_eq!(own.spec.unwrap().policy, "dev");
    let id = own.id;
    let pattern = "b.example".to_owned();
    let policy = v1::ResourceId { kind: v1::ResourceKind::Policy.into(), ..Default::default() };
    for request in [
        creation(&mut world, v1::SandboxSpec { policy: "public".into(), ..Default::default() }),
        creation(
            &mut world,
            v1::SandboxSpec { allow: vec![pattern.clone()], ..Default::default() },
        ),
        creation(&mut world, v1::SandboxSpec { secrets: vec!["KEY".into()], ..Default::default() }),
        Request::SetAllowance(v1::SetAllowanceRequest { id, pattern, ..Default::default() }),
        Request::PutResource(v1::PutResourceRequest { id: Some(policy), ..Default::default() }),
        Request::IssueTicket(v1::IssueTicketRequest { collect: true, ..Default::default() }),
        Request::CreateRunSet(Default::default()),
        Request::ListTokens,
    ] {
        let refusal = world.ask(&holder, request.clone()).unwrap_err();
        assert_eq!(refusal.reason, Reason::Forbidden, "{request:?}");
    }
}

#[test]
fn sandbox_count_covers_races_retries_and_derived_tokens() {
    let mut world = World::new();
    let parent = issue(&mut world, "ada", scope(&ALL, 2), 0).unwrap();
    let child = issue(&mut world, &parent, scope(&ALL, 2), 0).unwrap();
    let request = creation(&mut world, v1::SandboxSpec::default());
    let first = world.ask(&parent, request.clone()).map(sandbox).unwrap();
    let race = (1000..1003).map(|id| {
        let caller = Caller { role: Role::User, name: child.clone() };
        Input::Request(RequestId(id), caller, creation(&mut world, v1::SandboxSpec::default()))
    });
    let race = Input::Batch(race.collect());
    world.input(race);
    assert_eq!((listed(&mut world, &child), listed(&mut world, &parent)), (Ok(1), Ok(2)));
    assert_eq!(world.ask(&parent, request).map(sandbox).unwrap().id, first.id);
    let deleted = world.set(&first.id, Desired::Deleted).unwrap();
    world.report(&deleted, Phase::Gone);
    create(&mut world, &child).unwrap();
    let state = world.core.state();
    assert_eq!(snapshot::decode(1, &snapshot::encode(state)).unwrap(), *state);
}

#[test]
fn derived_token_is_never_wider() {
    let mut world = World::new();
    let other = create(&mut world, "ada").unwrap();
    let outer = TokenScope { policy: "dev".into(), ..scope(&ALL[..2], 2) };
    let parent = issue(&mut world, "ada", outer.clone(), 60).unwrap();
    for (wider, ttl_s) in [
        (outer.clone(), 61),
        (scope(&ALL[..3], 2), 0),
        (scope(&ALL[..2], 3), 0),
        (TokenScope { policy: "public".into(), ..outer.clone() }, 0),
        (TokenScope { allow: vec!["a.example".into()], ..outer.clone() }, 0),
        (TokenScope { secrets: vec!["KEY".into()], ..outer.clone() }, 0),
        (TokenScope { sandbox_ids: vec![other.id], ..outer.clone() }, 0),
    ] {
        assert!(issue(&mut world, &parent, wider.clone(), ttl_s).is_err(), "{wider:?}");
    }
    let child = issue(&mut world, &parent, scope(&ALL[..2], 1), 0).unwrap();
    assert_eq!(create(&mut world, &child).unwrap().spec.unwrap().policy, "dev");
    let request = revocation(&mut world, &parent);
    assert_eq!(world.ask(&child, request).unwrap_err().reason, Reason::NotFound);
}

#[test]
fn token_ends_with_its_lifetime_its_parent_and_its_user() {
    let ends: [fn(&mut World, &str); 4] = [
        |world, _| world.pass(3000),
        |world, parent| {
            let request = revocation(world, parent);
            world.ask("ada", request).unwrap();
        },
        |world, _| {
            let idempotency_key = world.key();
            let role = TokenRole::User.into();
            let revoke =
                v1::RevokeAccessRequest { idempotency_key, role, name: "ada".into(), force: true };
            world.ask("root", Request::RevokeAccess(revoke)).unwrap();
        },
        |world, _| {
            let token = world.token_in("other", TokenRole::User, "ada");
            world.enroll(token, "ada").unwrap();
        },
    ];
    for end in ends {
        let mut world = World::new();
        let parent = issue(&mut world, "ada", scope(&ALL, 2), 2).unwrap();
        let child = issue(&mut world, &parent, scope(&ALL, 2), 0).unwrap();
        world.enroll(child.parse().unwrap(), &child).unwrap();
        end(&mut world, &parent);
        assert_ended(&mut world, &parent);
        assert_ended(&mut world, &child);
    }
}

#[test]
fn only_the_secret_enrolls_a_holder() {
    let mut world = World::new();
    let holder = issue(&mut world, "ada", scope(&ALL, 1), 0).unwrap();
    let id: TokenId = holder.parse().unwrap();
    let join = world.token(TokenRole::User, "");
    assert!(world.enroll(join, &holder).is_err());
    assert!(world.enroll(id, "ada").is_err());
    let used = v1::UseTokenCommand { id: id.to_vec(), secret_sha256: b"x".into(), name: holder };
    let request = Request::UseToken { used, key_sha256: world.key(), is_back: false };
    assert!(world.ask("", request).is_err());
}
