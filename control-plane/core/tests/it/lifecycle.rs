//! Drains that a node starts itself, members that replace themselves, and the key ring.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use towline_control_core::raft::command::VERSION;
use towline_control_core::{Answer, Input, Refusal, RefusalKind, Request, Role, SessionId};
use towline_proto::v1::{self, DrainAction, MemberRole};

use crate::common::World;

fn drain(world: &mut World, action: DrainAction) {
    let idempotency_key = world.key();
    let action = action.into();
    let request = v1::DrainSelfRequest { idempotency_key, action, stop_after_s: 10 };
    world.ask_as(Role::Node, "n", Request::DrainSelf(request)).unwrap();
}

fn cordon(world: &mut World, cordoned: bool) {
    let request =
        v1::CordonNodeRequest { idempotency_key: world.key(), name: "n".into(), cordoned };
    world.ask("root", Request::CordonNode(request)).unwrap();
}

fn register(world: &mut World, boot_id: &str) {
    world.key += 1;
    let node = v1::RegisterNode { name: "n".into(), boot_id: boot_id.into(), ..Default::default() };
    world.input(Input::OpenSession(SessionId(100 + world.key), node));
}

fn is_drained(world: &World) -> bool {
    let node = world.core.state().nodes.iter().next().unwrap().1.node.as_ref().unwrap();
    assert_eq!(node.cordoned, node.drain.is_some());
    node.cordoned
}

#[test]
fn a_nodes_own_drain_outlasts_a_restart_and_ends_with_a_reboot() {
    let mut world = World::new();
    register(&mut world, "first");
    drain(&mut world, DrainAction::Start);
    drain(&mut world, DrainAction::Start);
    register(&mut world, "first");
    assert!(is_drained(&world));
    register(&mut world, "second");
    assert!(!is_drained(&world));
    drain(&mut world, DrainAction::Start);
    drain(&mut world, DrainAction::Cancel);
    assert!(!is_drained(&world));
}

#[test]
fn a_node_cannot_undo_an_operators_cordon() {
    for is_cordoned_first in [true, false] {
        let mut world = World::new();
        cordon(&mut world, is_cordoned_first);
        drain(&mut world, DrainAction::Start);
        if !is_cordoned_first {
            cordon(&mut world, true);
        }
        drain(&mut world, DrainAction::Cancel);
        register(&mut world, "rebooted");
        assert!(is_drained(&world), "{is_cordoned_first}");
    }
}

fn join(world: &mut World, name: &str, key: &[u8], replaces: bool) -> Result<u64, Refusal> {
    let address = "127.0.0.1:2".to_owned();
    let idempotency_key = key.to_vec();
    let request = v1::JoinRequest { address, idempotency_key, replaces, ..Default::default() };
    let answer =
        world.ask_as(Role::Member, name, Request::AddMember { name: name.into(), request });
    world.input(Input::Tick);
    let Answer::Member(member) = answer? else { panic!("not a member") };
    Ok(member.id)
}

#[test]
fn a_member_replaces_its_silent_predecessor_once_under_a_new_id() {
    let mut world = World::new();
    assert_eq!(join(&mut world, "m2", b"first key", true), Ok(2));
    assert_eq!(join(&mut world, "m2", b"first key", true), Ok(2));
    join(&mut world, "m2", b"plain key", false).expect_err("the name is taken");
    assert_eq!(join(&mut world, "m2", b"second key", true), Ok(3));
    assert_eq!(join(&mut world, "m2", b"second key", true), Ok(3));
    join(&mut world, "m1", b"third key", true).expect_err("the leader is alive");
    let wanted: Vec<_> = world.core.state().members.iter().map(|it| it.wanted()).collect();
    assert_eq!(wanted, [MemberRole::Voter, MemberRole::Removed, MemberRole::Voter]);
}

/// Returns the role and the recorded version of the second member.
fn newcomer(world: &World) -> (MemberRole, u32) {
    let member = world.core.members().remove(1);
    (member.role(), member.record.unwrap().understands)
}

#[test]
fn a_new_member_votes_only_after_its_version_is_recorded() {
    // The leader checks versions periodically, so the member first responds at each point of a period.
    for ticks_before_response in 0..20 {
        let mut world = World::new();
        let id = join(&mut world, "m2", b"first key", false).unwrap();
        for _ in 0..ticks_before_response {
            world.input(Input::Tick);
        }
        assert_eq!(newcomer(&world), (MemberRole::Learner, 0));

        world.input(Input::Received(v1::RaftMessage {
            kind: 9, // MsgHeartbeatResponse
            to: 1,
            from: id,
            term: world.core.term(),
            understands: VERSION,
            ..Default::default()
        }));
        world.input(Input::Tick);
        assert_eq!(newcomer(&world), (MemberRole::Learner, VERSION), "{ticks_before_response}");

        world.input(Input::Tick);
        assert_eq!(newcomer(&world), (MemberRole::Voter, VERSION), "{ticks_before_response}");
    }
}

#[test]
fn only_one_of_two_concurrent_key_changes_is_applied() {
    let mut world = World::new();
    let ring =
        |sealed: u8| v1::KeyRing { generation: 1, sealed: vec![sealed], ..Default::default() };
    world.ask("root", Request::SetKeyRing(ring(1))).unwrap();
    let refused = world.ask("root", Request::SetKeyRing(ring(2))).unwrap_err();
    assert_eq!(refused.kind, RefusalKind::Raced);
    assert_eq!(world.core.state().key_ring, Some(ring(1)));
}
