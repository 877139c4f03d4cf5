//! Single sign-on: whose name it is, the role, revocation and the end of a session.

use towline_control_core::{Refusal, Request, Role};
use towline_proto::ids::TokenId;
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, SignOnRequest, TokenRole};

use crate::common::{World, assert_remedy};

fn ada() -> SignOnRequest {
    SignOnRequest {
        user: "ada".into(),
        issuer: "https://id.example".into(),
        subject: "1".into(),
        project: "default".into(),
        session_s: 60,
        ..Default::default()
    }
}

fn sign_on(world: &mut World, request: SignOnRequest) -> Result<(), Refusal> {
    let request = SignOnRequest { idempotency_key: world.key(), ..request };
    let id = TokenId::from_parts(world.key, [0; 10]);
    let ask = Request::SignOn { request, id, secret_sha256: vec![1] };
    world.ask_as(Role::Member, "m1", ask).map(drop)
}

#[test]
fn name_belongs_to_its_first_account() {
    let mut world = World::new();
    let token = world.token(TokenRole::User, "ada");
    world.enroll(token, "ada").unwrap();
    sign_on(&mut world, ada()).unwrap_err();
    sign_on(&mut world, SignOnRequest { adopt: true, ..ada() }).unwrap();
    sign_on(&mut world, ada()).unwrap();
    for wrong in [
        SignOnRequest { subject: "2".into(), adopt: true, ..ada() },
        SignOnRequest { issuer: "https://other.example".into(), ..ada() },
        SignOnRequest { project: "unknown".into(), ..ada() },
        SignOnRequest { user: "uid-0".into(), ..ada() },
        SignOnRequest { user: token.to_string(), ..ada() },
    ] {
        assert!(sign_on(&mut world, wrong.clone()).is_err(), "{wrong:?}");
    }
}

#[test]
fn each_sign_on_sets_the_role_and_the_end_of_the_session() {
    let mut world = World::new();
    sign_on(&mut world, SignOnRequest { is_operator: true, ..ada() }).unwrap();
    world.ask("ada", Request::ListTokens).unwrap();
    world.now += 60_000;
    assert_remedy(&world.ask("ada", Request::ListNodes).unwrap_err(), &Remedy::SignOn);
    assert_remedy(&world.create("a", 256).unwrap_err(), &Remedy::SignOn);
    sign_on(&mut world, ada()).unwrap();
    world.ask("ada", Request::ListNodes).unwrap();
    world.ask_as(Role::Operator, "ada", Request::ListTokens).unwrap_err();
}

#[test]
fn unused_codes_are_limited_until_they_expire() {
    let mut world = World::new();
    let for_tow = || SignOnRequest { wants_token: true, ..ada() };
    assert_eq!((0..30).filter(|_| sign_on(&mut world, for_tow()).is_ok()).count(), 20);
    world.now += 300_000;
    sign_on(&mut world, for_tow()).unwrap();
}

#[test]
fn revoked_user_cannot_sign_on_until_readmitted() {
    let mut world = World::new();
    sign_on(&mut world, ada()).unwrap();
    let idempotency_key = world.key();
    let role = TokenRole::User.into();
    let revoke =
        v1::RevokeAccessRequest { idempotency_key, role, name: "ada".into(), force: false };
    world.ask("root", Request::RevokeAccess(revoke)).unwrap();
    sign_on(&mut world, SignOnRequest { adopt: true, ..ada() }).unwrap_err();
    world.now += 60_000;
    let token = world.token(TokenRole::User, "ada");
    world.enroll(token, "ada").unwrap();
    world.ask("ada", Request::ListNodes).unwrap();
    sign_on(&mut world, ada()).unwrap();
}
