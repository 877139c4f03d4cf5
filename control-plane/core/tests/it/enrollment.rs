//! A user's project across further join tokens and a recovery.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use towline_control_core::raft::snapshot;
use towline_control_core::{
    Answer, Config, ControlPlane, Input, Recovered, RefusalKind, Request, State,
};
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, Phase, TokenRole, node_directive::Directive};

use crate::common::{SESSION, World, assert_remedy, config};

/// Returns a user's project from the access list.
fn project_of(world: &mut World, user: &str) -> Option<String> {
    let Answer::Access(all) = world.ask("root", Request::ListAccess).unwrap() else {
        panic!("not an access list")
    };
    all.into_iter().find(|access| access.name == user).map(|access| access.project)
}

fn enroll_in(world: &mut World, project: &str, role: TokenRole, user: &str) {
    let token = world.token_in(project, role, user);
    world.enroll(token, user).unwrap();
}

/// Replaces the member by one recovered from `backup`.
pub(crate) fn recover(world: &mut World, backup: State) {
    let own = v1::MemberRecord { id: 1, name: "m1".to_owned(), ..Default::default() };
    let (state, member) = backup.recovered(1_000_000 + world.now, own);
    let conf_state = Some(v1::ConfState { voters: vec![member], ..Default::default() });
    let state = snapshot::encode(&state);
    let snapshot = Some(v1::SnapshotRecord { index: 100, term: 9, conf_state, state });
    let hard_state = v1::HardState { term: 9, vote: 0, commit: 100 };
    let config = Config { member, voters: vec![member], ..config() };
    let recovered = Recovered { snapshot, hard_state, entries: Vec::new() };
    world.core = ControlPlane::new(config, recovered).unwrap();
    world.pass(1000);
    world.register(8192);
}

/// Creates project `web` with a quota of one sandbox.
fn world_with_quota() -> World {
    let mut world = World::new();
    world.token_in("web", TokenRole::User, "");
    let quota = Some(v1::Amounts { sandboxes: Some(1), ..Default::default() });
    let request =
        v1::SetQuotaRequest { idempotency_key: world.key(), project: "web".into(), quota };
    world.ask("root", Request::SetQuota(request)).unwrap();
    world
}

#[test]
fn a_second_token_keeps_the_project_and_its_quota() {
    let mut world = world_with_quota();
    enroll_in(&mut world, "web", TokenRole::User, "ada");
    world.create("one", 500).unwrap();
    for (role, name) in
        [(TokenRole::User, "ada"), (TokenRole::Operator, "ada"), (TokenRole::Operator, "")]
    {
        let token = world.token(role, name);
        world.enroll(token, "ada").unwrap();
        assert_eq!(project_of(&mut world, "ada").unwrap(), "web", "{role:?} for `{name}`");
        assert_eq!(world.create("two", 500).unwrap_err().kind, RefusalKind::Exhausted);
    }
}

#[test]
fn tokens_created_before_the_first_login_do_not_undo_the_project() {
    let mut world = World::new();
    let before = world.token(TokenRole::User, "ada");
    let first = world.token_in("web", TokenRole::User, "ada");
    let second = world.token(TokenRole::User, "ada");
    world.enroll(first, "ada").unwrap();
    world.enroll(second, "ada").unwrap();
    world.enroll(before, "ada").expect_err("it is for the default project");
    assert_eq!(project_of(&mut world, "ada").unwrap(), "web");
}

#[test]
fn an_explicit_project_moves_the_user() {
    let mut world = World::new();
    for project in ["web", "ml", "default"] {
        enroll_in(&mut world, project, TokenRole::User, "ada");
        assert_eq!(project_of(&mut world, "ada").unwrap(), project);
    }
}

#[test]
fn a_user_lost_in_a_recovery_is_refused_until_enrolled_again() {
    let mut world = world_with_quota();
    let backup = world.core.state().clone();
    enroll_in(&mut world, "web", TokenRole::User, "ada");
    recover(&mut world, backup);

    let refused = world.create("one", 500).unwrap_err();
    assert_remedy(&refused, &Remedy::EnrollAgain { user: "ada".into() });
    enroll_in(&mut world, "web", TokenRole::User, "ada");
    assert_eq!(world.create("one", 500).unwrap().project, "web");
    assert_eq!(project_of(&mut world, "root").unwrap(), "default", "an operator is recorded");
}

#[test]
fn a_user_lost_in_a_recovery_is_restored_with_her_sandbox() {
    let mut world = world_with_quota();
    let backup = world.core.state().clone();
    world.pass(1000);
    enroll_in(&mut world, "web", TokenRole::User, "ada");
    let sandbox = world.create("one", 500).unwrap();
    let desired = world.directives().into_iter().rev().find_map(|directive| match directive {
        Directive::Desired(desired) => Some(desired),
        _ => None,
    });
    recover(&mut world, backup);

    let observed = Some(v1::Observed { phase: Phase::Running.into(), ..sandbox.observed.unwrap() });
    let offer = v1::ForgottenSandbox { desired, observed, access: None };
    world.input(Input::Forgotten(SESSION, Box::new(offer)));
    assert_eq!(project_of(&mut world, "ada").unwrap(), "web");
    assert_eq!(world.create("two", 500).unwrap_err().kind, RefusalKind::Exhausted);
    let Answer::Tokens(tokens) = world.ask("root", Request::ListTokens).unwrap() else {
        panic!("not a token list")
    };
    assert!(tokens.iter().all(|token| token.name.is_empty()), "{tokens:?}");
}

/// The state of a cluster that an older build recovered: sandboxes whose owner is not enrolled.
#[test]
fn an_unrecorded_owner_is_restored_by_her_next_request() {
    let mut world = World::new();
    world.create("one", 500).unwrap();
    let backup = world.core.state().clone();
    recover(&mut world, backup);

    assert_eq!(world.create("two", 500).unwrap_err().kind, RefusalKind::Unavailable);
    world.create("two", 500).unwrap();
    assert_eq!(project_of(&mut world, "ada").unwrap(), "default");
}
