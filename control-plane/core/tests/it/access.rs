//! Revoking identities, publishing revocations, and enrolling again.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use crate::common::{World, assert_remedy};
use prost::Message as _;
use towline_control_core::raft::snapshot;
use towline_control_core::{Answer, Effect, Refusal, RefusalKind, Request};
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, TokenRole, node_directive::Directive};

impl World {
    pub(crate) fn revoke(
        &mut self,
        role: TokenRole,
        name: &str,
        force: bool,
    ) -> Result<(), Refusal> {
        let idempotency_key = self.key();
        let role = role.into();
        let request = v1::RevokeAccessRequest { idempotency_key, role, name: name.into(), force };
        self.ask("root", Request::RevokeAccess(request)).map(drop)
    }

    /// Returns each identity and whether it is revoked.
    pub(crate) fn access(&mut self) -> Vec<(String, bool)> {
        let Answer::Access(all) = self.ask("root", Request::ListAccess).unwrap() else {
            panic!("not an access list")
        };
        all.into_iter().map(|access| (access.name, access.revoked_ms != 0)).collect()
    }

    /// Returns the snapshot format version of the state.
    pub(crate) fn layout(&self) -> u32 {
        let bytes = snapshot::encode(self.core.state());
        v1::StateSnapshot::decode(bytes.as_slice()).unwrap().version
    }
}

#[test]
fn identity_is_revoked_until_it_enrolls_again() {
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
    let sent = |effect: &Effect| matches!(effect, Effect::Revoked(all) if is_ada(all));
    assert!(world.seen.iter().any(sent), "the driver gets the revocation");
    let sent = |directive: &Directive| matches!(directive, Directive::Revoked(_));
    assert!(world.directives().iter().any(sent), "nodes get the revocation");
    let refused = world.enroll(token, "ada").unwrap_err();
    assert!(refused.message.contains("revoked"), "the earlier token is revoked: {refused}");

    let token = world.token(TokenRole::User, "ada");
    world.enroll(token, "ada").unwrap();
    assert_eq!(world.access(), list(false));
}

#[test]
fn unnamed_token_refuses_a_revoked_identity() {
    let mut world = World::new();
    let fleet = world.token(TokenRole::Node, "");
    world.revoke(TokenRole::Node, "n", false).unwrap();
    world.pass(20_000);
    let request = v1::DeclareNodeLostRequest { idempotency_key: world.key(), name: "n".into() };
    world.ask("root", Request::DeclareNodeLost(request)).unwrap();
    let refused = world.enroll(fleet, "n").unwrap_err();
    assert_remedy(&refused, &Remedy::CreateNodeToken { node: "n".into() });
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
        assert!(revoked_ms >= last + 1000, "it covers certificates issued since");
        last = revoked_ms;
    }
}

#[test]
fn likely_mistakes_are_refused() {
    let mut world = World::new();
    let kind = |result: Result<(), Refusal>| result.unwrap_err().kind;
    assert_eq!(kind(world.revoke(TokenRole::User, "adda", false)), RefusalKind::NotFound);
    assert_eq!(kind(world.revoke(TokenRole::User, "n", false)), RefusalKind::NotFound);
    assert_eq!(kind(world.revoke(TokenRole::Member, "m1", true)), RefusalKind::Invalid);
    let oneself = world.revoke(TokenRole::User, "root", false).unwrap_err();
    assert_remedy(&oneself, &Remedy::ForceSelfRevocation);
    world.revoke(TokenRole::User, "root", true).unwrap();
    let request = v1::RevokeAccessRequest { idempotency_key: world.key(), ..Default::default() };
    let denied = world.ask("ada", Request::RevokeAccess(request)).unwrap_err();
    assert_eq!(denied.kind, RefusalKind::Denied);
}

#[test]
fn revocations_survive_a_snapshot_in_a_newer_format() {
    let mut world = World::new();
    assert!(world.layout() < 10, "no newer feature is in use");
    world.revoke(TokenRole::Node, "n", false).unwrap();
    assert_eq!(world.layout(), 10);
    let bytes = snapshot::encode(world.core.state());
    assert_eq!(&snapshot::decode(1, &bytes).unwrap(), world.core.state());
}
