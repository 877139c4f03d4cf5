//! The simulated cluster: its processes, the messages in flight, and the checks after each event.

mod access;
mod duties;
mod ending;
mod faults;
mod jobs;
mod machines;
mod nodes;
mod pressure;
mod rollbacks;
mod setup;
mod sleep;
mod storage;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use towline_control_core::raft::snapshot;
use towline_control_core::{
    Answer, Caller, ControlPlane, Effect, Input, Refusal, RefusalKind, Request, RequestId, Role,
    SessionId, WatchId, invariants, planted,
};
use towline_proto::v1::{self, node_directive::Directive};

pub use self::setup::{Bug, Failure, Report, Setup};
use crate::client::Client;
use crate::event::{Event, Queue};
use crate::keeper::Keeper;
use crate::ledger::Ledger;
use crate::member::{CLOCK_SKEW_MS, Member, true_ms};
use crate::node::Node;
use crate::operator::Operator;
use crate::rng::Rng;
use crate::watcher::Watcher;

/// The duration of fault injection, and the time allowed afterwards for settling.
const FAULTS_MS: u64 = 40_000;
const LONG_FAULTS_MS: u64 = 120_000;
const STORAGE_FAULTS_MS: u64 = 80_000;
const SETTLE_MS: u64 = 600_000;
/// With checkpoints, the members' states are compared only at multiples of this index.
const COMPARED_INDEXES: u64 = 64;
/// A client's timeout for one attempt.
const TIMEOUT_MS: u64 = 1500;

#[derive(Debug)]
struct Session {
    node: usize,
    node_life: u64,
    member: usize,
    member_life: u64,
    /// The latest delivery time in each direction. Later messages never arrive before it.
    up_at: u64,
    down_at: u64,
    /// The messages in flight. A stream preserves order, even while its receiver is paused.
    up: VecDeque<Input>,
    down: VecDeque<Vec<v1::NodeDirective>>,
}

#[derive(Debug)]
struct World {
    setup: Setup,
    rng: Rng,
    /// A separate generator for the faults of members' machines.
    machines_rng: Rng,
    now: u64,
    events: u64,
    trace: u64,
    queue: Queue,
    members: Vec<Member>,
    nodes: Vec<Node>,
    clients: Vec<Client>,
    operator: Operator,
    watcher: Watcher,
    sessions: BTreeMap<u64, Session>,
    next_session: u64,
    /// Blocked links between members, as (from, to).
    cut: BTreeSet<(usize, usize)>,
    /// Pending client requests, as (client, attempt) by request id.
    asked: BTreeMap<u64, (usize, u64)>,
    /// Pending operator requests, as the attempt by request id.
    operator_requests: BTreeMap<u64, u64>,
    next_request: u64,
    /// The hash of the state after applying each index.
    agreed: BTreeMap<u64, u64>,
    /// The time at which each term first had a leader.
    led: BTreeMap<u64, u64>,
    crashes: u64,
    ailments: u64,
    read_elsewhere: u64,
    /// The node of each sandbox, by epoch.
    placed: BTreeMap<(Vec<u8>, u64), usize>,
    /// The latest access that each node has received, by sandbox and node.
    access: BTreeMap<(Vec<u8>, usize), v1::SandboxAccess>,
    /// Every job that a node has started, by id.
    jobs: BTreeMap<Vec<u8>, jobs::Started>,
    keeper: Keeper,
    ledger: Ledger,
    work: duties::Work,
    sleep: sleep::SleepHistory,
    rollbacks: rollbacks::Rollbacks,
    /// A node whose machine was destroyed, until an empty one takes its name.
    awaits_verdict: Option<usize>,
}

/// Runs one setup to completion.
pub fn run(setup: Setup) -> Result<Report, Failure> {
    planted::plant(if let Bug::Core(bug) = setup.bug { Some(bug) } else { None });
    let mut world = World::new(setup);
    let result = world.play();
    planted::plant(None);
    result.map_err(|what| Failure { seed: setup.seed, event: world.events, what })
}

pub(crate) fn hash(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

impl World {
    fn new(setup: Setup) -> Self {
        let mut queue = Queue::default();
        for member in 0..setup.members {
            queue.at(0, Event::StartMember(member));
        }
        for node in 0..setup.nodes {
            queue.at(1, Event::StartNode(node));
        }
        for client in 0..setup.clients {
            queue.at(2000, Event::Attempt { client, operation: 1, attempt: 0 });
        }
        queue.at(1500, Event::Rewatch);
        if setup.faults {
            queue.at(3000, Event::Nemesis);
        }
        if setup.ailing {
            queue.at(10_000, Event::MachineFault);
        }
        if setup.storage {
            queue.at(3000, Event::Keep);
        }
        if setup.changes || setup.losses {
            queue.at(2000, Event::Operate { attempt: 0 });
        }
        Self {
            setup,
            rng: Rng::new(setup.seed),
            machines_rng: Rng::new(setup.seed ^ 0x6169_6c73),
            now: 0,
            events: 0,
            trace: 0,
            queue,
            members: (1..=setup.members as u64).map(Member::new).collect(),
            nodes: (0..setup.nodes).map(|number| Node::new(number, &setup)).collect(),
            clients: (0..setup.clients).map(|number| Client::new(number, &setup)).collect(),
            operator: Operator::new(&setup),
            watcher: Watcher::default(),
            sessions: BTreeMap::new(),
            next_session: 0,
            cut: BTreeSet::new(),
            asked: BTreeMap::new(),
            operator_requests: BTreeMap::new(),
            next_request: 0,
            agreed: BTreeMap::new(),
            led: BTreeMap::new(),
            crashes: 0,
            ailments: 0,
            read_elsewhere: 0,
            placed: BTreeMap::new(),
            access: BTreeMap::new(),
            jobs: BTreeMap::new(),
            keeper: Keeper::new(&setup),
            ledger: Ledger::default(),
            work: duties::Work::default(),
            sleep: sleep::SleepHistory::default(),
            rollbacks: rollbacks::Rollbacks::default(),
            awaits_verdict: None,
        }
    }

    fn play(&mut self) -> Result<Report, String> {
        let end = self.setup.faults_end();
        while let Some((time, event)) = self.queue.pop() {
            self.now = time;
            self.events += 1;
            self.trace = self.trace.rotate_left(7) ^ hash(&time.to_le_bytes());
            self.handle(event)?;
            if self.now > end && self.events.is_multiple_of(256) && self.settled()? {
                return Ok(self.report());
            }
            if self.now > end + SETTLE_MS {
                return Err(format!("the cluster does not settle: {}", self.unsettled()));
            }
        }
        Err("the event queue is empty".to_owned())
    }

    fn report(&self) -> Report {
        Report {
            trace: self.trace,
            events: self.events,
            time_ms: self.now,
            acknowledged: self.clients.iter().map(|client| client.acknowledged.len()).sum(),
            crashes: self.crashes,
            changes: self.operator.changes,
            replaced: self.placed.keys().filter(|(_, epoch)| *epoch > 1).count(),
            ailments: self.ailments,
            read_elsewhere: self.read_elsewhere,
            attempts: self.attempts(),
            disks: self.ledger.checked.clone(),
            sleeps: self.sleep.outcomes.clone(),
            rollbacks: self.rollbacks.counts.clone(),
        }
    }

    fn handle(&mut self, event: Event) -> Result<(), String> {
        let member = member_of(&event, &self.sessions).and_then(|member| self.members.get(member));
        if let Some(later) = member.map(|member| member.paused_until)
            && later > self.now
        {
            // After a pause, messages from different connections are read in any order.
            let after = if let Event::Raft(_) = event { self.rng.range(0, 50) } else { 0 };
            self.queue.at(later + after, event);
            return Ok(());
        }
        let node = node_of(&event, &self.sessions).and_then(|node| self.nodes.get(node));
        if let Some(later) = node.map(|node| node.stalled_until)
            && later > self.now
        {
            self.queue.at(later, event);
            return Ok(());
        }
        match event {
            Event::Tick { member, life } => {
                if self.members[member].life == life {
                    self.queue.at(self.now + 100, Event::Tick { member, life });
                    self.member_input(member, Input::Tick)?;
                    self.check_slow_leader(member)?;
                }
            }
            Event::Written { member, life, sync, input } => {
                if self.members[member].life == life && !(sync && self.fails_to_sync(member)) {
                    if sync && self.setup.bug != Bug::SyncIgnored {
                        self.members[member].sync()?;
                    }
                    if !(sync && self.setup.bug == Bug::AckBeforePersist) {
                        self.member_input(member, input)?;
                    }
                }
            }
            Event::Raft(message) => self.deliver(message)?,
            Event::Failover { member, input } => self.member_input(member, input)?,
            Event::SnapshotSent { member, to, arrived } => {
                self.member_input(member, Input::SnapshotSent { to, arrived })?;
            }
            Event::Attempt { client, operation, attempt } => {
                self.attempt(client, operation, attempt);
            }
            Event::Ask { member, client, attempt, request } => {
                self.next_request += 1;
                self.asked.insert(self.next_request, (client, attempt));
                self.ask(member, client, *request)?;
            }
            Event::Reply { client, attempt, answer } => {
                let client_state = &mut self.clients[client];
                if client_state.attempt == attempt {
                    let done = client_state.answered(&answer)?;
                    let operation = client_state.operation + u64::from(done);
                    let most = if self.setup.is_long() { 6000 } else { 400 };
                    let pause = self.rng.range(1, most);
                    self.queue.at(self.now + pause, Event::Attempt { client, operation, attempt });
                }
            }
            Event::Operate { attempt } => self.operate(attempt),
            Event::OperatorRequest { member, attempt, asked } => {
                self.next_request += 1;
                self.operator_requests.insert(self.next_request, attempt);
                let (caller, request) = *asked;
                let id = RequestId(self.next_request);
                self.member_input(member, Input::Request(id, caller, request))?;
            }
            Event::OperatorReply { attempt, answer } => self.operator_answered(attempt, &answer)?,
            Event::Keep => self.keep()?,
            Event::Call { member, id, asked } => {
                let (caller, request) = *asked;
                self.sleep.asked(id, &request);
                self.member_input(member, Input::Request(RequestId(id), caller, request))?;
            }
            Event::Called { id, answer, .. } => self.called(id, *answer)?,
            Event::Work { job, .. } => self.work_on(job)?,
            Event::Connect { node, life } => self.connect(node, life),
            Event::ToMember { session } => {
                if let Some(open) = self.sessions.get_mut(&session)
                    && let Some(input) = open.up.pop_front()
                    && self.members[open.member].life == open.member_life
                {
                    let member = open.member;
                    self.member_input(member, input)?;
                }
            }
            Event::ToNode { session } => self.directed(session)?,
            Event::Cut { session } => self.cut_session(session)?,
            Event::Beat { node, life } => self.beat(node, life)?,
            Event::Done { node, life, input } => {
                if self.nodes[node].life == life {
                    self.node_input(node, *input)?;
                }
            }
            Event::JobExits { node, life, run, job } => self.job_exits(node, life, run, job)?,
            Event::Rewatch => self.rewatch()?,
            Event::WatchBatch { watch, events } => {
                if self.watcher.watch == watch {
                    self.watcher.see(events);
                }
            }
            Event::Nemesis => self.nemesis(),
            Event::MachineFault => self.inject_machine_fault(),
            Event::StartMember(member) if self.members[member].is_lost => {}
            Event::StartMember(member) => self.start_member(member)?,
            Event::StartNode(node) => {
                let life = self.nodes[node].life;
                let found = self.nodes[node].start();
                self.node_input(node, found)?;
                self.queue.at(self.now + 5, Event::Connect { node, life });
                self.queue.at(self.now + 500, Event::Beat { node, life });
            }
            Event::Heal(a, b) => {
                self.cut.remove(&(a, b));
                self.cut.remove(&(b, a));
            }
        }
        Ok(())
    }

    // Members.

    fn start_member(&mut self, member: usize) -> Result<(), String> {
        let seed = self.setup.seed;
        let bug = self.setup.bug;
        let state = &mut self.members[member];
        // Restart bugs do not apply to a first start.
        let bug = if state.life == 0 { Bug::None } else { bug };
        state.start(seed, self.setup.members as u64, bug)?;
        let life = state.life;
        self.queue.at(self.now + 100, Event::Tick { member, life });
        self.member_input(member, Input::Batch(Vec::new()))
    }

    fn member_input(&mut self, member: usize, input: Input) -> Result<(), String> {
        let full = self.known_full(member);
        let effects = self.members[member].step(self.now, input);
        self.check_targets(member, &full, &effects)?;
        let core = self.members[member].core.as_ref();
        if let Some(core) = core.filter(|core| core.leads()) {
            self.led.entry(core.term()).or_insert(self.now);
        }
        for effect in effects {
            self.member_effect(member, effect)?;
        }
        self.check_member(member)
    }

    fn check_member(&mut self, member: usize) -> Result<(), String> {
        let apart_ms = self.members.len() as u64 * CLOCK_SKEW_MS;
        let state = &mut self.members[member];
        // The state changes only when an entry is applied.
        let Some(index) = state.new_index() else { return Ok(()) };
        let Some(core) = &state.core else { return Ok(()) };
        invariants::check(core.state())
            .map_err(|violation| format!("member {}: {violation}", state.id))?;
        let ahead_ms = core.state().now_ms.saturating_sub(true_ms(self.now));
        if ahead_ms > apart_ms {
            return Err(format!("replicated time is {ahead_ms} ms ahead of the true one"));
        }
        if self.setup.storage {
            self.ledger.follow(index, core.state())?;
            self.rollbacks.follow(&self.ledger.state)?;
            // Checkpoints make the log long and the state large, and a divergence persists.
            if !index.is_multiple_of(COMPARED_INDEXES) {
                return Ok(());
            }
        }
        let digest = hash(&snapshot::encode(core.state()));
        self.trace = self.trace.rotate_left(7) ^ digest;
        match self.agreed.insert(index, digest) {
            Some(other) if other != digest => {
                Err(format!("members do not agree on the state at index {index}"))
            }
            _ => Ok(()),
        }
    }

    fn member_effect(&mut self, member: usize, effect: Effect) -> Result<(), String> {
        match effect {
            Effect::Send(messages) => messages.into_iter().for_each(|m| self.send(member, m)),
            Effect::Answer(RequestId(id), answer) => {
                if let Some(attempt) = self.operator_requests.remove(&id) {
                    // The driver's response to a join lists all members, so the list must be
                    // published first. A late response may refer to a member that was already
                    // removed.
                    let state = &self.members[member];
                    if let Ok(Answer::Member(record)) = &answer
                        && state.is_member(record.id)
                        && !state.published_members.iter().any(|known| known.id == record.id)
                    {
                        return Err(format!(
                            "`{}` joined before the member list was published",
                            record.name
                        ));
                    }
                    let at = self.now + self.rng.range(1, 20);
                    self.queue.at(at, Event::OperatorReply { attempt, answer: Box::new(answer) });
                } else if let Some((client, attempt)) = self.asked.remove(&id) {
                    self.read_elsewhere += u64::from(answer.is_ok() && self.follows(member));
                    let at = self.now + self.rng.range(1, 20);
                    self.queue.at(at, Event::Reply { client, attempt, answer: Box::new(answer) });
                } else {
                    self.sleep.answered(id, &answer);
                    self.respond(id, answer);
                }
            }
            Effect::Directives(SessionId(session), mut directives) => {
                self.fill_access(member, &mut directives);
                self.check_leases(member, &directives)?;
                let at = self.now + self.rng.range(1, 20);
                if let Some(open) = self.sessions.get_mut(&session) {
                    let reached = self.nodes[open.node].cut_until;
                    open.down_at = open.down_at.max(at).max(reached);
                    open.down.push_back(directives);
                    self.queue.at(open.down_at, Event::ToNode { session });
                }
            }
            Effect::EndSession(SessionId(session), _) => {
                let at = self.now + self.rng.range(1, 20);
                let at = self
                    .sessions
                    .get(&session)
                    .map_or(at, |open| open.down_at.max(at).max(self.nodes[open.node].cut_until));
                self.queue.at(at, Event::Cut { session });
            }
            Effect::Halt(why) => return Err(format!("a member halts: {why}")),
            Effect::Members(members) => self.members[member].published_members = members,
            Effect::WatchEvents(WatchId(watch), events) if watch == self.watcher.watch => {
                let at = self.watcher.seen_at.max(self.now + self.rng.range(1, 20));
                self.watcher.seen_at = at;
                self.queue.at(at, Event::WatchBatch { watch, events });
            }
            Effect::WatchUpdate(..) | Effect::WatchEnd(..) | Effect::WatchEvents(..) => {}
            write => self.write(member, write)?,
        }
        Ok(())
    }

    /// Checks that no member grants a lease for a heartbeat sent after a later leader was elected.
    fn check_leases(&self, member: usize, directives: &[v1::NodeDirective]) -> Result<(), String> {
        let term = self.members[member].core.as_ref().map_or(0, ControlPlane::term);
        let Some((_, since)) = self.led.range(term + 1..).next() else { return Ok(()) };
        let late = directives.iter().any(|directive| match &directive.directive {
            // Nodes' clocks run slow, so the real send time is even later.
            Some(Directive::Heartbeat(answer)) => answer.sent_boottime_ms > *since,
            _ => false,
        });
        if late { Err(format!("member {member} was deposed and grants leases")) } else { Ok(()) }
    }

    fn write(&mut self, member: usize, effect: Effect) -> Result<(), String> {
        let Some(writing) = self.members[member].write(effect)? else { return Ok(()) };
        let takes = if writing.sync { self.rng.range(1, 25) } else { 0 };
        let at = self.members[member].written_at(self.now + takes);
        let at = self.disk_done_at(member, at, &writing);
        let life = self.members[member].life;
        let input = writing.input;
        let sync = writing.sync;
        if sync && self.setup.bug == Bug::AckBeforePersist {
            let early = input.clone();
            self.queue.at(self.now, Event::Written { member, life, sync: false, input: early });
        }
        self.queue.at(at, Event::Written { member, life, sync, input });
        Ok(())
    }

    fn send(&mut self, from: usize, message: v1::RaftMessage) {
        let to = usize::try_from(message.to).unwrap_or(1) - 1;
        let cut = self.cut.contains(&(from, to));
        let lost = cut || (self.now < self.setup.faults_end() && self.rng.percent(2));
        // Delay about a third of the messages, so that they are reordered.
        let delay =
            if self.rng.percent(30) { self.rng.range(1, 150) } else { self.rng.range(1, 5) };
        if message.snapshot.is_some() {
            let sent = Event::SnapshotSent { member: from, to: message.to, arrived: !lost };
            self.queue.at(self.now + delay + 1, sent);
        }
        if !lost {
            self.queue.at(self.now + delay, Event::Raft(message));
        }
    }

    fn deliver(&mut self, message: v1::RaftMessage) -> Result<(), String> {
        let to = usize::try_from(message.to).unwrap_or(1) - 1;
        // A member that was added but has not started receives nothing.
        if to >= self.members.len() {
            return Ok(());
        }
        self.member_input(to, Input::Received(message))
    }

    // The operator.

    fn operate(&mut self, attempt: u64) {
        if self.operator.attempt != attempt {
            return;
        }
        let may_begin = !self.setup.faults || self.now < self.setup.faults_end();
        let Some(asked) = self.operator.next(may_begin) else { return };
        let attempt = self.operator.attempt;
        let member = self.rng.index(self.members.len());
        if !self.rng.percent(5) {
            let at = self.now + self.rng.range(1, 20);
            self.queue.at(at, Event::OperatorRequest { member, attempt, asked: Box::new(asked) });
        }
        self.queue.at(self.now + TIMEOUT_MS, Event::Operate { attempt });
    }

    fn operator_answered(
        &mut self,
        attempt: u64,
        answer: &Result<Answer, Refusal>,
    ) -> Result<(), String> {
        if self.operator.attempt != attempt {
            return Ok(());
        }
        if let Some(id) = self.operator.answered(answer)? {
            for id in self.members.len() as u64 + 1..=id {
                self.members.push(Member::new(id));
            }
            let member = usize::try_from(id).unwrap_or(1) - 1;
            self.queue.at(self.now + self.rng.range(1, 500), Event::StartMember(member));
        }
        let pause = if self.operator.is_done() { self.rng.range(200, 6000) } else { 100 };
        self.operator.attempt += 1;
        let attempt = self.operator.attempt;
        self.queue.at(self.now + pause, Event::Operate { attempt });
        Ok(())
    }

    /// Starts the watcher's next watch, on a random member.
    fn rewatch(&mut self) -> Result<(), String> {
        self.queue.at(self.now + self.rng.range(500, 4000), Event::Rewatch);
        self.watcher.watch += 1;
        let member = self.rng.index(self.members.len());
        if self.members[member].paused_until > self.now {
            return Ok(());
        }
        let caller = Caller { role: Role::Operator, name: "watcher".to_owned() };
        let watch = WatchId(self.watcher.watch);
        self.member_input(member, Input::WatchAll(watch, caller, self.watcher.revision))
    }

    // Clients.

    fn attempt(&mut self, client: usize, operation: u64, attempt: u64) {
        let state = &mut self.clients[client];
        // Ignore superseded events: a response cancels the timeout of its attempt.
        if state.attempt != attempt || operation < state.operation {
            return;
        }
        if operation == state.operation {
            state.missed();
        }
        let Some(request) = state.next() else { return };
        let operation = state.operation;
        let attempt = state.attempt;
        let member = self.rng.index(self.members.len());
        let at = self.now + self.rng.range(1, 20);
        let lost = self.now < self.setup.faults_end() && self.rng.percent(5);
        if !lost {
            self.queue.at(at, Event::Ask { member, client, attempt, request: Box::new(request) });
        }
        self.queue.at(self.now + TIMEOUT_MS, Event::Attempt { client, operation, attempt });
    }

    fn ask(&mut self, member: usize, client: usize, request: Request) -> Result<(), String> {
        let id = RequestId(self.next_request);
        let is_read = matches!(request, Request::GetSandbox(_));
        if is_read && !self.setup.reads_anywhere && self.follows(member) {
            let kind = RefusalKind::NotLeader { leader: 0 };
            let refusal = Refusal::new(kind, "another member is the leader");
            return self.member_effect(member, Effect::Answer(id, Err(refusal)));
        }
        let caller = self.clients[client].caller(&request);
        self.member_input(member, Input::Request(id, caller, request))
    }

    fn follows(&self, member: usize) -> bool {
        self.members[member].core.as_ref().is_some_and(|core| !core.leads())
    }
}

/// Returns the member that an event is for, so that it can be deferred while the member is paused.
fn member_of(event: &Event, sessions: &BTreeMap<u64, Session>) -> Option<usize> {
    match event {
        Event::Tick { member, .. }
        | Event::Written { member, .. }
        | Event::SnapshotSent { member, .. }
        | Event::Failover { member, .. }
        | Event::Ask { member, .. }
        | Event::OperatorRequest { member, .. }
        | Event::Call { member, .. }
        | Event::StartMember(member) => Some(*member),
        Event::Raft(message) => usize::try_from(message.to).ok().map(|to| to - 1),
        Event::ToMember { session } => sessions.get(session).map(|open| open.member),
        _ => None,
    }
}

/// Returns the node that an event is for, so that it can be deferred while the node agent is
/// frozen.
fn node_of(event: &Event, sessions: &BTreeMap<u64, Session>) -> Option<usize> {
    match event {
        Event::Connect { node, .. }
        | Event::Beat { node, .. }
        | Event::Done { node, .. }
        | Event::Called { node, .. }
        | Event::Work { node, .. }
        | Event::JobExits { node, .. } => Some(*node),
        Event::ToNode { session } => sessions.get(session).map(|open| open.node),
        _ => None,
    }
}

fn wrong(error: impl std::fmt::Display) -> String {
    error.to_string()
}
