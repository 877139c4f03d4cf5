//! A leader, a learner and a snapshot transfer that takes minutes. The entries after the snapshot
//! stay in the log, and no second snapshot is sent.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use std::collections::VecDeque;

use towline_control_core::{
    Caller, Config, ControlPlane, Effect, Input, Now, Recovered, Request, RequestId, Role,
    SessionId,
};
use towline_proto::v1;

/// A member whose writes complete immediately.
struct Member {
    core: ControlPlane,
    now: u64,
    /// The index up to which the log was compacted.
    compacted: u64,
    outbox: Vec<v1::RaftMessage>,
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
        Self { core, now: 0, compacted: 0, outbox: Vec::new() }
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
                    Effect::Send(messages) => self.outbox.extend(messages),
                    _ => {}
                }
            }
        }
    }

    fn tick(&mut self) {
        self.now += 100;
        self.input(Input::Tick);
    }

    /// Appends one entry to the log.
    fn write(&mut self) {
        let node = v1::RegisterNode { name: "n".into(), ..Default::default() };
        self.input(Input::OpenSession(SessionId(1), node));
    }
}

/// Advances 100 ms and delivers all messages except snapshots, which are returned.
fn pass(leader: &mut Member, learner: &mut Member) -> Vec<v1::RaftMessage> {
    leader.tick();
    learner.tick();
    let mut snapshots = Vec::new();
    loop {
        let mut outbox = std::mem::take(&mut leader.outbox);
        outbox.append(&mut learner.outbox);
        if outbox.is_empty() {
            return snapshots;
        }
        for message in outbox {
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
fn log_is_retained_during_a_snapshot_transfer() {
    let mut leader = Member::new(1);
    let mut learner = Member::new(2);
    leader.tick();
    (0..50).for_each(|_| leader.write());
    assert!(leader.compacted > 0, "the log has been compacted");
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
    let sent = sent.expect("the learner is sent a snapshot");
    let index = sent.snapshot.as_ref().unwrap().index;

    for _ in 0..1000 {
        leader.write();
        let more = pass(&mut leader, &mut learner);
        assert!(more.is_empty(), "a second snapshot was sent during the first");
    }
    assert_eq!(leader.compacted, index, "the entries after the snapshot are retained");

    learner.input(Input::Received(sent));
    leader.input(Input::SnapshotSent { to: 2, arrived: true });
    for _ in 0..10 {
        assert!(pass(&mut leader, &mut learner).is_empty(), "no further snapshot is needed");
    }
    assert_eq!(learner.core.applied_index(), leader.core.applied_index());
}
