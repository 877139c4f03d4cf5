//! Who is shut out, who is told of it, and how they come in again.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use crate::common::World;
use prost::Message as _;
use towline_control_core::{Answer, Effect, Refusal, RefusalKind, Request, snapshot};
use towline_proto::v1::{self, TokenRole, node_directive::Directive};

impl World {
    fn revoke(&mut self, role: TokenRole, name: &str, force: bool) -> Result<(), Refusal> {
        let (idempotency_key, role) = (self.key(), role.into());
        let request = v1::RevokeAccessRequest { idempotency_key, role, name: name.into(), force };
        self.ask("root", Request::RevokeAccess(request)).map(drop)
    }

    /// Who there is, and whether they are shut out.
    fn access(&mut self) -> Vec<(String, bool)> {
        let Answer::Access(all) = self.ask("root", Request::ListAccess).unwrap() else {
            panic!("not a list of who has access")
        };
        all.into_iter().map(|access| (access.name, access.revoked_ms != 0)).collect()
    }

    /// The layout that the state is written in.
    fn layout(&self) -> u32 {
        let bytes = snapshot::encode(self.core.state());
        v1::StateSnapshot::decode(bytes.as_slice()).unwrap().version
    }
}

#[test]
fn somebody_is_shut_out_until_a_new_token_lets_them_in() {
    let mut world = World::new();
    let token = world.token(TokenRole::Operator, "ada");
    world.enroll(token, "ada").unwrap();
    let list = |ada: bool| {
        let all = [("ada", ada), ("n", false), ("m1", false)];
        all.map(|(name, revoked)| (name.to_owned(), revoked))
    };
    assert_eq!(world.access(), list(false));

    world.revoke(TokenRole::User, "ada", false).unwrap();
    assert_eq!(world.access(), list(true));
    let is_ada = |revocations: &[v1::Revocation]| revocations.iter().any(|it| it.name == "ada");
    let told = |effect: &Effect| matches!(effect, Effect::Revoked(all) if is_ada(all));
    assert!(world.seen.iter().any(told), "the driver refuses her certificates");
    let told = |directive: &Directive| matches!(directive, Directive::Revoked(_));
    assert!(world.directives().iter().any(told), "nodes end her links");
    let refused = world.enroll(token, "ada").unwrap_err();
    assert!(refused.message.contains("revoked"), "what is left of her token is void: {refused}");

    let token = world.token(TokenRole::User, "ada");
    world.enroll(token, "ada").unwrap();
    assert_eq!(world.access(), list(false));
}

#[test]
fn a_token_for_anybody_lets_nobody_in_who_was_shut_out() {
    let mut world = World::new();
    let fleet = world.token(TokenRole::Node, "");
    world.revoke(TokenRole::Node, "n", false).unwrap();
    world.pass(20_000);
    let request = v1::DeclareNodeLostRequest { idempotency_key: world.key(), name: "n".into() };
    world.ask("root", Request::DeclareNodeLost(request)).unwrap();
    let refused = world.enroll(fleet, "n").unwrap_err();
    assert!(refused.message.contains("tow token create --role node --name n"), "{refused}");
    let own = world.token(TokenRole::Node, "n");
    world.enroll(own, "n").unwrap();
}

#[test]
fn each_revocation_is_later_than_the_one_before() {
    let mut world = World::new();
    let mut last = 0;
    for _ in 0..3 {
        world.revoke(TokenRole::Node, "n", false).unwrap();
        let revoked_ms = world.core.state().revoked.iter().next().unwrap().revoked_ms;
        assert!(revoked_ms >= last + 1000, "no time passed, but whoever was let in since is meant");
        last = revoked_ms;
    }
}

#[test]
fn what_may_be_a_mistake_is_refused() {
    let mut world = World::new();
    let kind = |result: Result<(), Refusal>| result.unwrap_err().kind;
    assert_eq!(kind(world.revoke(TokenRole::User, "adda", false)), RefusalKind::NotFound);
    assert_eq!(kind(world.revoke(TokenRole::User, "n", false)), RefusalKind::NotFound);
    assert_eq!(kind(world.revoke(TokenRole::Member, "m1", true)), RefusalKind::Invalid);
    let oneself = world.revoke(TokenRole::User, "root", false).unwrap_err();
    assert!(oneself.message.contains("--admin-socket"), "{oneself}");
    world.revoke(TokenRole::User, "root", true).unwrap();
    let request = v1::RevokeAccessRequest { idempotency_key: world.key(), ..Default::default() };
    let denied = world.ask("ada", Request::RevokeAccess(request)).unwrap_err();
    assert_eq!(denied.kind, RefusalKind::Denied);
}

#[test]
fn who_was_shut_out_survives_a_snapshot_that_older_builds_refuse() {
    let mut world = World::new();
    assert!(world.layout() < 10, "it holds nothing that is new");
    world.revoke(TokenRole::Node, "n", false).unwrap();
    assert_eq!(world.layout(), 10);
    let bytes = snapshot::encode(world.core.state());
    assert_eq!(&snapshot::decode(1, &bytes).unwrap(), world.core.state());
}
