//! A leader and a learner in memory, and a snapshot that is on its way for minutes: meanwhile what
//! follows it stays in the log, and no second one is made.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use std::collections::VecDeque;

use towline_control_core::{
    Caller, Config, ControlPlane, Effect, Input, Now, Recovered, Request, RequestId, Role,
    SessionId,
};
use towline_proto::v1;

/// A member whose disk is done at once.
struct Member {
    core: ControlPlane,
    now: u64,
    /// Index up to which its log was compacted.
    compacted: u64,
    said: Vec<v1::RaftMessage>,
}

impl Member {
    fn new(id: u64) -> Self {
        let config = Config {
            member: id,
            voters: vec![1],
            cluster_id: "cluster_t".into(),
            name: format!("m{id}"),
            address: format!("127.0.0.1:{id}"),
            seed: [id, 2],
            snapshot_entries: 20,
        };
        let core = ControlPlane::new(config, Recovered::default()).unwrap();
        Self { core, now: 0, compacted: 0, said: Vec::new() }
    }

    fn input(&mut self, input: Input) {
        let mut todo = VecDeque::from([input]);
        while let Some(input) = todo.pop_front() {
            let now = Now { mono_ms: self.now, unix_ms: 1_000_000 + self.now };
            for effect in self.core.step(now, input) {
                match effect {
                    Effect::Persist { number, .. } | Effect::InstallSnapshot { number, .. } => {
                        todo.push_back(Input::Persisted(number));
                    }
                    Effect::SaveSnapshot(snapshot) => {
                        todo.push_back(Input::SnapshotSaved(snapshot.encode().index));
                    }
                    Effect::EncodeSnapshot(snapshot) => {
                        todo.push_back(Input::SnapshotEncoded(snapshot.encode()));
                    }
                    Effect::Compact(through) => self.compacted = through,
                    Effect::Send(messages) => self.said.extend(messages),
                    _ => {}
                }
            }
        }
    }

    fn tick(&mut self) {
        self.now += 100;
        self.input(Input::Tick);
    }

    /// One more entry in its log.
    fn write(&mut self) {
        let node = v1::RegisterNode { name: "n".into(), ..Default::default() };
        self.input(Input::OpenSession(SessionId(1), node));
    }
}

/// 100 ms go by, and each hears all that the other says, but for snapshots: those are given back.
fn pass(leader: &mut Member, learner: &mut Member) -> Vec<v1::RaftMessage> {
    leader.tick();
    learner.tick();
    let mut snapshots = Vec::new();
    loop {
        let mut said = std::mem::take(&mut leader.said);
        said.append(&mut learner.said);
        if said.is_empty() {
            return snapshots;
        }
        for message in said {
            if message.snapshot.is_some() {
                snapshots.push(message);
            } else if message.to == 1 {
                leader.input(Input::Received(message));
            } else {
                learner.input(Input::Received(message));
            }
        }
    }
}

#[test]
fn what_follows_a_snapshot_is_kept_for_as_long_as_it_is_on_its_way() {
    let (mut leader, mut learner) = (Member::new(1), Member::new(2));
    leader.tick();
    (0..50).for_each(|_| leader.write());
    assert!(leader.compacted > 0, "the log does not begin at its beginning any more");
    let request = v1::JoinRequest {
        address: "127.0.0.1:2".into(),
        stays_learner: true,
        idempotency_key: b"a key---".to_vec(),
        ..Default::default()
    };
    let caller = Caller { role: Role::Member, name: "m2".into() };
    let add = Request::AddMember { name: "m2".into(), request };
    leader.input(Input::Request(RequestId(1), caller, add));
    let sent = (0..100).find_map(|_| pass(&mut leader, &mut learner).pop());
    let sent = sent.expect("who lacks what is compacted is sent the state");
    let index = sent.snapshot.as_ref().unwrap().index;

    for _ in 0..1000 {
        leader.write();
        let more = pass(&mut leader, &mut learner);
        assert!(more.is_empty(), "a second one is sent while the first is on its way");
    }
    assert_eq!(leader.compacted, index, "what the learner needs next is there");

    learner.input(Input::Received(sent));
    leader.input(Input::SnapshotSent { to: 2, arrived: true });
    for _ in 0..10 {
        assert!(pass(&mut leader, &mut learner).is_empty(), "it needs no other one");
    }
    assert_eq!(learner.core.applied_index(), leader.core.applied_index());
}
