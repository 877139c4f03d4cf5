//! Three in-memory members with skewed clocks, stalled disks and partitions.

use std::collections::VecDeque;

use towline_control_core::{
    Answer, Caller, Config, ControlPlane, Effect, Input, Now, Recovered, Refusal, RefusalKind,
    Request, RequestId, Role,
};
use towline_proto::v1;

const TRUE_MS: u64 = 1_800_000_000_000;
const HOUR_MS: i64 = 3600 * 1000;

struct Member {
    core: ControlPlane,
    /// The offset of the member's clock.
    ahead_ms: i64,
    /// Whether the member's disk is stalled.
    stalled: bool,
    /// Whether the member is partitioned from the others.
    partitioned: bool,
}

struct Group {
    members: Vec<Member>,
    now: u64,
    asked: u64,
    answer: Option<Result<Answer, Refusal>>,
}

impl Group {
    /// Creates three members and elects a leader.
    fn new() -> Self {
        let member = |id: u64| {
            let config = Config {
                member: id,
                voters: vec![1, 2, 3],
                cluster_id: "cluster_t".into(),
                name: format!("m{id}"),
                address: format!("127.0.0.1:{id}"),
                seed: [id, id + 10],
                snapshot_entries: 1000,
            };
            let core = ControlPlane::new(config, Recovered::default()).expect("an empty disk");
            Member { core, ahead_ms: 0, stalled: false, partitioned: false }
        };
        let members = (1..=3).map(member).collect();
        let mut group = Self { members, now: 0, asked: 0, answer: None };
        group.pass(5000);
        group
    }

    /// Steps one member and delivers the resulting messages immediately.
    fn input(&mut self, to: usize, input: Input) {
        let mut todo = VecDeque::from([(to, input)]);
        while let Some((to, input)) = todo.pop_front() {
            let member = &mut self.members[to];
            if member.partitioned && matches!(input, Input::Received(_)) {
                continue;
            }
            let unix_ms = (TRUE_MS + self.now).saturating_add_signed(member.ahead_ms);
            for effect in member.core.step(Now { mono_ms: self.now, unix_ms }, input) {
                match effect {
                    Effect::Persist { number, .. } if !member.stalled => {
                        todo.push_back((to, Input::Persisted(number)));
                    }
                    Effect::Send(_) if member.partitioned => {}
                    Effect::Send(messages) => todo.extend(messages.into_iter().map(|message| {
                        let to = usize::try_from(message.to).expect("one of three") - 1;
                        (to, Input::Received(message))
                    })),
                    Effect::Answer(id, answer) if id == RequestId(self.asked) => {
                        self.answer = Some(answer);
                    }
                    _ => {}
                }
            }
        }
    }

    fn pass(&mut self, ms: u64) {
        for _ in 0..ms / 100 {
            self.now += 100;
            (0..self.members.len()).for_each(|member| self.input(member, Input::Tick));
        }
    }

    fn leader(&self) -> usize {
        let leads = |member: &usize| self.members[*member].core.leads();
        (0..self.members.len()).find(leads).expect("a leader")
    }

    /// Sends a write to a member. Returns `None` if it does not respond immediately.
    fn write(&mut self, member: usize) -> Option<Result<Answer, Refusal>> {
        let name = format!("image-{}", self.asked);
        let digest = format!("sha256:{:064}", 1);
        let request = Request::PutImage(v1::PutImageRequest {
            idempotency_key: format!("key-{:012}", self.asked).into_bytes(),
            image: Some(v1::Image { name, digest, ..Default::default() }),
            shared: true,
        });
        self.ask(member, request)
    }

    /// Sends a request to a member. Returns `None` if it does not respond immediately.
    fn ask(&mut self, member: usize, request: Request) -> Option<Result<Answer, Refusal>> {
        self.asked += 1;
        self.answer = None;
        let caller = Caller { role: Role::Operator, name: "ada".into() };
        self.input(member, Input::Request(RequestId(self.asked), caller, request));
        self.answer.take()
    }
}

#[test]
fn leader_with_a_stalled_disk_transfers_leadership() {
    let mut group = Group::new();
    let slow = group.leader();
    group.pass(5000);
    assert_eq!(group.leader(), slow, "a healthy leader stays");
    group.members[slow].stalled = true;
    assert_eq!(group.write(slow), None);
    group.pass(5000);
    let next = group.leader();
    assert_ne!(next, slow);
    assert!(matches!(group.write(next), Some(Ok(_))));
}

#[test]
fn leader_stays_if_a_majority_of_disks_stall() {
    let mut group = Group::new();
    let leader = group.leader();
    let term = group.members[leader].core.term();
    group.members[leader].stalled = true;
    group.members[(leader + 1) % 3].stalled = true;
    assert_eq!(group.write(leader), None);
    group.pass(10_000);
    assert_eq!((group.leader(), group.members[leader].core.term()), (leader, term));
}

#[test]
fn leader_clock_skew_does_not_affect_cluster_time() {
    for ahead_ms in [HOUR_MS, -HOUR_MS] {
        let mut group = Group::new();
        let leader = group.leader();
        group.members[leader].ahead_ms = ahead_ms;
        group.pass(1000);
        assert!(matches!(group.write(leader), Some(Ok(_))));
        assert_eq!(group.members[leader].core.state().now_ms, TRUE_MS + group.now);
    }
}

/// Returns the number of images in a response.
fn images(answer: Option<Result<Answer, Refusal>>) -> usize {
    match answer {
        Some(Ok(Answer::Images(images))) => images.len(),
        other => panic!("no images: {other:?}"),
    }
}

#[test]
fn follower_reads_are_not_stale() {
    let mut group = Group::new();
    let leader = group.leader();
    let follower = (leader + 1) % 3;
    group.members[follower].partitioned = true;
    assert!(matches!(group.write(leader), Some(Ok(_))));
    assert_eq!(group.ask(follower, Request::ListImages), None, "the follower is partitioned");
    group.members[follower].partitioned = false;
    group.pass(900);
    assert_eq!(images(group.answer.take()), 1, "the read index was requested again");
    assert!(matches!(group.write(leader), Some(Ok(_))));
    assert_eq!(images(group.ask(follower, Request::ListImages)), 2);
}

#[test]
fn read_on_a_partitioned_follower_is_redirected() {
    let mut group = Group::new();
    let follower = (group.leader() + 1) % 3;
    group.members[follower].partitioned = true;
    assert_eq!(group.ask(follower, Request::ListImages), None);
    group.pass(1000);
    assert_eq!(group.answer, None);
    group.pass(1500);
    let refusal = group.answer.take().expect("the read times out").expect_err("it is refused");
    assert!(matches!(refusal.kind, RefusalKind::NotLeader { .. }), "{refusal:?}");
}

#[test]
fn only_a_confirmed_leader_says_that_the_object_of_a_write_does_not_exist() {
    let change = Request::ChangeSandbox(v1::ChangeSandboxRequest {
        idempotency_key: vec![1; 16],
        id: vec![1; 16],
        change: Some(v1::SandboxChange { cpus: Some(2), ..Default::default() }),
        ..Default::default()
    });
    let mut group = Group::new();
    let leader = group.leader();
    let refusal = group.ask(leader, change.clone()).expect("the leader is confirmed at once");
    assert_eq!(refusal.expect_err("there is no sandbox").kind, RefusalKind::NotFound);

    group.members[leader].partitioned = true;
    assert_eq!(group.ask(leader, change), None);
    group.pass(6000);
    let refusal = group.answer.take().expect("the leader steps down").expect_err("it is refused");
    assert_eq!(refusal.kind, RefusalKind::Unavailable);
}

/// Returns the revision of a response.
fn revision(answer: Option<Result<Answer, Refusal>>) -> u64 {
    match answer {
        Some(Ok(Answer::Sandboxes(page))) => page.revision,
        other => panic!("no sandboxes: {other:?}"),
    }
}

#[test]
fn minimum_revision_read_is_served_locally() {
    let list = |minimum: u64| {
        let minimum_revision = Some(minimum);
        Request::ListSandboxes(v1::ListSandboxesRequest { minimum_revision, ..Default::default() })
    };
    let mut group = Group::new();
    let leader = group.leader();
    let follower = (leader + 1) % 3;
    group.members[follower].partitioned = true;
    assert!(matches!(group.write(leader), Some(Ok(_))));
    let old = revision(group.ask(follower, list(0)));
    let new = revision(group.ask(leader, list(0)));
    assert!(old < new);
    assert_eq!(group.ask(follower, list(new)), None);
    group.members[follower].partitioned = false;
    group.pass(900);
    assert!(revision(group.answer.take()) >= new);

    assert_eq!(group.ask(leader, list(u64::MAX)), None);
    group.pass(2500);
    let refusal = group.answer.take().expect("the read times out").expect_err("it is refused");
    assert_eq!(refusal.kind, RefusalKind::Unavailable);
}

#[test]
fn a_member_answers_the_ingress_alone_only_while_it_knows_a_leader() {
    let mut group = Group::new();
    let read = |group: &mut Group, member: usize, confirmed: bool| {
        let sandbox = towline_proto::ids::SandboxId::from_bytes([1; 16]);
        group.asked += 1;
        group.answer = None;
        let caller = Caller { role: Role::Member, name: String::new() };
        let request = Request::GetShared { sandbox, confirmed };
        group.input(member, Input::Request(RequestId(group.asked), caller, request));
        matches!(&group.answer, Some(Err(refusal)) if refusal.kind == RefusalKind::NotFound)
    };
    for offset in [1, 0] {
        let member = (group.leader() + offset) % 3;
        assert!(read(&mut group, member, true));
        group.members[member].partitioned = true;
        assert!(read(&mut group, member, false) && !read(&mut group, member, true));
        group.pass(5000);
        assert!(!read(&mut group, member, false));
        group.members[member].partitioned = false;
        group.pass(5000);
    }
}
