//! Simulates single failovers on a sound network, to bound their duration and their terms.

use std::collections::BTreeMap;

use towline_control_core::{Caller, ControlPlane, Effect, Input, Request, RequestId, Role};
use towline_proto::v1;

use crate::bugs::Bug;
use crate::event::{Event, Queue};
use crate::member::Member;
use crate::rng::Rng;

/// Members whose ticks are out of phase, and whose messages and syncs take a few milliseconds.
struct Group {
    members: Vec<Member>,
    rng: Rng,
    queue: Queue,
    now: u64,
    /// The latest arrival on each connection, which preserves order.
    arrivals: BTreeMap<(u64, u64), u64>,
    /// Whether each answered request succeeded.
    answers: BTreeMap<RequestId, bool>,
    requests: u64,
}

impl Group {
    fn new(seed: u64, size: u64) -> Self {
        let mut group = Self {
            members: (1..=size).map(Member::new).collect(),
            rng: Rng::new(seed),
            queue: Queue::default(),
            now: 0,
            arrivals: BTreeMap::new(),
            answers: BTreeMap::new(),
            requests: 0,
        };
        for (member, state) in group.members.iter_mut().enumerate() {
            state.start(seed, size, Bug::None).unwrap();
            group.queue.at(group.rng.range(1, 100), Event::Tick { member, life: 0 });
        }
        group.pass(8000);
        group
    }

    fn input(&mut self, member: usize, input: Input) {
        for effect in self.members[member].step(self.now, input) {
            match effect {
                Effect::Send(messages) => {
                    for message in messages {
                        let at = self.arrivals.entry((message.from, message.to)).or_default();
                        *at = (self.now + self.rng.range(1, 8)).max(*at);
                        self.queue.at(*at, Event::Raft(message));
                    }
                }
                Effect::Persist { number, sync, .. } => {
                    let takes = if sync { self.rng.range(1, 8) } else { 0 };
                    let at = self.members[member].written_at(self.now + takes);
                    let input = Input::Persisted(number);
                    self.queue.at(at, Event::Written { member, life: 0, sync, input });
                }
                Effect::Answer(id, answer) => drop(self.answers.insert(id, answer.is_ok())),
                _ => {}
            }
        }
    }

    fn pass(&mut self, ms: u64) {
        // Any event that the loop does not handle ends it.
        self.queue.at(self.now + ms, Event::Keep);
        while let Some((now, event)) = self.queue.pop() {
            self.now = now;
            match event {
                Event::Tick { member, .. } => {
                    self.queue.at(now + 100, event);
                    self.input(member, Input::Tick);
                }
                Event::Written { member, input, .. } | Event::Failover { member, input } => {
                    self.input(member, input);
                }
                Event::Raft(message) => {
                    let index = |id| usize::try_from(id).unwrap() - 1;
                    // A crash loses some of the last messages, so that the logs differ.
                    if self.members[index(message.from)].core.is_some() || self.rng.percent(50) {
                        self.input(index(message.to), Input::Received(message));
                    }
                }
                _ => return,
            }
        }
    }

    /// Returns the leader and its term.
    fn leader(&self) -> Option<(usize, u64)> {
        self.members.iter().enumerate().find_map(|(index, member)| {
            let core = member.core.as_ref().filter(|core| core.leads());
            Some((index, core.map(ControlPlane::term)?))
        })
    }

    fn write(&mut self, member: usize) -> RequestId {
        self.requests += 1;
        let digest = format!("sha256:{:064}", 1);
        let request = Request::PutImage(v1::PutImageRequest {
            idempotency_key: self.requests.to_be_bytes().repeat(2),
            image: Some(v1::Image { name: "image".into(), digest, ..Default::default() }),
            shared: true,
        });
        let caller = Caller { role: Role::Operator, name: "operator".into() };
        let id = RequestId(self.requests);
        self.input(member, Input::Request(id, caller, request));
        id
    }

    /// Reports to `member` that `down` is down, repeatedly as the driver does.
    fn report_down(&mut self, member: usize, down: usize) {
        let first = self.now + self.rng.range(1, 20);
        for probe in 0..5 {
            let input = Input::MemberDown(self.members[down].id);
            self.queue.at(first + probe * 50, Event::Failover { member, input });
        }
    }
}

/// Returns groups of three and five members, each with its seed.
fn groups() -> impl Iterator<Item = (u64, Group)> {
    let seeds = std::env::var("TOWLINE_SIM_SEEDS").ok().and_then(|text| text.parse().ok());
    (0..seeds.unwrap_or(100)).map(|seed| (seed, Group::new(seed, 3 + seed % 2 * 2)))
}

#[test]
fn a_crashed_leader_is_replaced_before_any_timeout_and_nearly_always_in_one_term() {
    let mut extra_terms = 0;
    for (seed, mut group) in groups() {
        let (crashed, term) = group.leader().unwrap();
        group.write(crashed);
        group.pass(seed % 7);
        group.members[crashed].crash();
        for member in 0..group.members.len() {
            group.report_down(member, crashed);
        }
        group.pass(350);
        let (leader, next_term) = group.leader().unwrap_or_else(|| panic!("seed {seed}"));
        extra_terms += next_term - term - 1;
        assert!(extra_terms <= 1 + seed / 200, "seed {seed}");
        let write = group.write(leader);
        group.pass(100);
        assert_eq!(group.answers.get(&write), Some(&true), "seed {seed}");
    }
}

#[test]
fn wrong_reports_to_a_minority_depose_no_leader() {
    for (seed, mut group) in groups() {
        let (leader, term) = group.leader().unwrap();
        let size = group.members.len();
        for _ in 0..10 {
            for offset in 1..=size / 2 {
                group.report_down((leader + offset) % size, leader);
            }
            let write = group.write(leader);
            group.pass(200 + seed % 100);
            assert_eq!(group.answers.get(&write), Some(&true), "seed {seed}");
        }
        assert_eq!(group.leader(), Some((leader, term)), "seed {seed}");
    }
}

#[test]
fn a_resigning_leader_passes_over_a_member_that_is_down() {
    for (seed, mut group) in groups() {
        let (leader, term) = group.leader().unwrap();
        let down = (leader + 1) % group.members.len();
        group.members[down].crash();
        group.report_down(leader, down);
        group.pass(100);
        group.input(leader, Input::Resign);
        group.pass(100);
        assert!(group.members[leader].core.as_ref().unwrap().follows(), "seed {seed}");
        assert_eq!(group.leader().unwrap().1, term + 1, "seed {seed}");
    }
}

#[test]
fn a_request_waits_for_an_early_election_but_not_for_ever() {
    for has_majority in [true, false] {
        let mut group = Group::new(1, 3);
        let (crashed, _) = group.leader().unwrap();
        group.members[crashed].crash();
        let survivors = if has_majority { 2 } else { 1 };
        if !has_majority {
            group.members[(crashed + 2) % 3].crash();
        }
        for offset in 1..=survivors {
            let member = (crashed + offset) % 3;
            group.input(member, Input::MemberDown(group.members[crashed].id));
            group.write(member);
        }
        assert!(group.answers.is_empty());
        group.pass(1000);
        assert_eq!(group.answers.len(), survivors);
        assert_eq!(group.answers.values().any(|succeeded| *succeeded), has_majority);
    }
}
