//! Enrollment with unnamed join tokens, and node removal.

use crate::common::{World, assert_remedy};
use towline_control_core::{Refusal, Request};
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, Desired, TokenRole};

impl World {
    fn node_request(
        &mut self,
        request: impl FnOnce(Vec<u8>, String) -> Request,
    ) -> Result<(), Refusal> {
        let key = self.key();
        self.ask("root", request(key, "n".into())).map(drop)
    }
}

#[test]
fn unnamed_token_refuses_an_existing_name() {
    let mut world = World::new();
    let team = world.token(TokenRole::User, "");
    world.enroll(team, "ada").unwrap();
    world.enroll(team, "eve").unwrap();
    let refused = world.enroll(team, "ada").unwrap_err();
    assert_remedy(&refused, &Remedy::CreateUserToken { user: "ada".into() });
    let own = world.token(TokenRole::User, "ada");
    world.enroll(own, "ada").unwrap();
    let machines = world.token(TokenRole::Node, "");
    let refused = world.enroll(machines, "n").unwrap_err();
    assert_remedy(&refused, &Remedy::ReplaceNode { node: "n".into() });
    world.enroll(machines, "n2").unwrap();
}

#[test]
fn retry_and_returning_node_can_reuse_their_name() {
    let mut world = World::new();
    let team = world.token(TokenRole::User, "");
    let machines = world.token(TokenRole::Node, "");
    world.enroll(team, "eve").unwrap();
    let key = world.key();
    world.enroll_with(team, "ada", &key, false).unwrap();
    world.enroll_with(team, "ada", &key, false).unwrap();
    world.enroll_with(team, "eve", &key, false).expect_err("the key enrolled under another name");
    world.enroll_with(machines, "n", &key, true).unwrap();
}

#[test]
fn only_an_unresponsive_empty_node_is_removed() {
    let remove = |idempotency_key, name| {
        Request::RemoveNode(v1::RemoveNodeRequest { idempotency_key, name })
    };
    let mut world = World::new();
    let created = world.create("one", 1000).unwrap();
    assert!(world.node_request(remove).unwrap_err().message.contains("`n` is still responding"));
    world.pass(20_000);
    assert!(world.node_request(remove).unwrap_err().message.contains("still has 1 sandboxes"));
    let lost = |idempotency_key, name| {
        Request::DeclareNodeLost(v1::DeclareNodeLostRequest { idempotency_key, name })
    };
    world.node_request(lost).unwrap();
    world.set(&created.id, Desired::Deleted).unwrap();
    let before = world.core.state().nodes.id_of("n").unwrap();
    world.node_request(remove).unwrap();
    assert_eq!(world.core.state().nodes.iter().count(), 0);
    assert!(world.create("two", 1000).unwrap_err().message.contains("no node yet"));
    world.register(8192);
    assert_ne!(world.core.state().nodes.id_of("n"), Some(before), "it has a new id");
    world.create("two", 1000).unwrap();
}
