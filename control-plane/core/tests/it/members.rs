//! Address updates from members.

use crate::common::World;
use towline_control_core::{Answer, Caller, Effect, Input, Refusal, Request, RequestId, Role};
use towline_proto::v1;

impl World {
    /// Sends a join request with this name, Raft id (0 for a new member) and address.
    fn join(&mut self, name: &str, member: u64, address: &str) -> Result<Answer, Refusal> {
        let request = v1::JoinRequest {
            address: address.into(),
            member,
            idempotency_key: self.key(),
            ..Default::default()
        };
        let id = RequestId(self.key);
        let name = name.to_owned();
        let caller = Caller { role: Role::Member, name: name.clone() };
        self.input(Input::Request(id, caller, Request::AddMember { name, request }));
        let answer = self.seen.iter().find_map(|effect| match effect {
            Effect::Answer(to, answer) if *to == id => Some(answer.clone()),
            _ => None,
        });
        answer.expect("every request is answered")
    }
}

#[test]
fn renamed_member_can_update_its_address() {
    let mut world = World::new();
    world.join("m2", 0, "127.0.0.1:2").unwrap();
    world.join("m3", 0, "127.0.0.1:3").unwrap();
    let Answer::Member(moved) = world.join("cp2", 2, "127.0.0.1:22").unwrap() else {
        panic!("not a member")
    };
    assert_eq!((moved.name.as_str(), moved.address.as_str()), ("m2", "127.0.0.1:22"));
    world.join("m3", 2, "127.0.0.1:3").expect_err("the id of another member");
    world.join("m4", 4, "127.0.0.1:4").expect_err("an unknown id");
}
