//! Who is let in by a join token, and which nodes are forgotten.

use crate::common::World;
use towline_control_core::{Refusal, Request};
use towline_proto::v1::{self, Desired, TokenRole};

impl World {
    fn judge(&mut self, request: impl FnOnce(Vec<u8>, String) -> Request) -> Result<(), Refusal> {
        let key = self.key();
        self.ask("root", request(key, "n".into())).map(drop)
    }
}

#[test]
fn a_token_for_anybody_lets_nobody_in_as_somebody_else() {
    let mut world = World::new();
    let team = world.token(TokenRole::User, "");
    world.enroll(team, "ada").unwrap();
    world.enroll(team, "eve").unwrap();
    let refused = world.enroll(team, "ada").unwrap_err();
    assert!(refused.message.contains("tow token create --name ada"), "{refused}");
    let own = world.token(TokenRole::User, "ada");
    world.enroll(own, "ada").unwrap();
    let machines = world.token(TokenRole::Node, "");
    let refused = world.enroll(machines, "n").unwrap_err();
    assert!(refused.message.contains("there is a node `n` already"), "{refused}");
    world.enroll(machines, "n2").unwrap();
}

#[test]
fn whoever_lost_the_answer_or_is_back_is_no_newcomer() {
    let mut world = World::new();
    let (team, machines) = (world.token(TokenRole::User, ""), world.token(TokenRole::Node, ""));
    world.enroll(team, "eve").unwrap();
    let key = world.key();
    world.enroll_with(team, "ada", &key, false).unwrap();
    world.enroll_with(team, "ada", &key, false).unwrap();
    world.enroll_with(team, "eve", &key, false).expect_err("it came as somebody else");
    world.enroll_with(machines, "n", &key, true).unwrap();
}

#[test]
fn a_node_is_forgotten_once_it_is_gone_and_has_nothing() {
    let remove = |idempotency_key, name| {
        Request::RemoveNode(v1::RemoveNodeRequest { idempotency_key, name })
    };
    let mut world = World::new();
    let made = world.create("one", 1000).unwrap();
    assert!(world.judge(remove).unwrap_err().message.contains("`n` answers"));
    world.pass(20_000);
    assert!(world.judge(remove).unwrap_err().message.contains("still has 1 sandboxes"));
    let lost = |idempotency_key, name| {
        Request::DeclareNodeLost(v1::DeclareNodeLostRequest { idempotency_key, name })
    };
    world.judge(lost).unwrap();
    world.set(&made.id, Desired::Deleted).unwrap();
    let before = world.core.state().nodes.id_of("n").unwrap();
    world.judge(remove).unwrap();
    assert_eq!(world.core.state().nodes.iter().count(), 0);
    assert!(world.create("two", 1000).unwrap_err().message.contains("no node yet"));
    world.register(8192);
    assert_ne!(world.core.state().nodes.id_of("n"), Some(before), "it is a new one");
    world.create("two", 1000).unwrap();
}
