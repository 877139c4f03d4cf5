//! The one task that owns the core. It gathers what arrived, steps once, and carries the effects
//! out in their order: writes to the log's thread, answers to callers, directives to nodes.
//!
//! Nothing here decides. The invariant: an effect that follows a write is only ever made by the
//! core after it was told of the write's end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::sync::{mpsc, oneshot, watch};
use towline_control_core::{
    Answer, Caller, ControlPlane, Effect, Input, Metrics, Now, Refusal, Request, RequestId,
    SessionId, WatchId,
};
use towline_link::identity::Identity;
use towline_link::peer::Peer;
use towline_link::revoked::{self, Revoked};
use towline_link::trace;
use towline_proto::v1::{self, MemberRole, SnapshotRecord, node_directive::Directive};
use tracing::{debug, error, info, warn};

use crate::api::status;
use crate::keys::unix_ms;
use crate::log_store::{LogStore, Write, Written};
use crate::metrics::Durations;
use crate::peers::Peers;
use crate::traces::Traces;

/// Raft's tick.
const TICK: Duration = Duration::from_millis(100);
/// Messages that may wait for the driver; senders wait beyond it.
const INBOX_MAX: usize = 4096;
/// Inputs taken into one step.
const GATHER_MAX: usize = 1024;
/// Batches of directives that a node may be behind before its session is ended.
const SESSION_QUEUE_MAX: usize = 256;
/// Batches of events that a watcher of all may be behind before it is cut off.
const EVENTS_MAX: usize = 256;
/// Ticks between two looks for watchers that left.
const SWEEP_TICKS: u64 = 50;
/// Most watches and most sessions at once.
const WATCHES_MAX: usize = 20_000;
const SESSIONS_MAX: usize = 20_000;

/// What a watcher sees: the newest view, and whether it was the last.
#[derive(Debug, Clone, Default)]
pub struct Watched {
    /// The newest view.
    pub sandbox: Option<v1::Sandbox>,
    /// How it ended.
    pub end: Option<Result<(), Refusal>>,
}

/// A node's end of its session.
pub type Directives = mpsc::Receiver<Result<Vec<v1::NodeDirective>, tonic::Status>>;

/// What a watcher of all is told, in order.
type Events = mpsc::Sender<Result<Vec<v1::WatchEvent>, tonic::Status>>;

/// Who waits for an answer, and the step of a trace that they ask from, if there is one.
#[derive(Debug)]
struct Asker {
    reply: oneshot::Sender<Result<Answer, Refusal>>,
    traceparent: String,
}

#[derive(Debug)]
enum Message {
    Request(Caller, Request, Asker),
    Watch(Caller, v1::GetSandboxRequest, watch::Sender<Watched>),
    WatchAll(Caller, u64, Events),
    Open(Box<v1::RegisterNode>, oneshot::Sender<(SessionId, Directives)>),
    Report(Input),
    Hello(v1::CarryHello),
    Metrics(oneshot::Sender<Metrics>),
    Time(oneshot::Sender<u64>),
}

/// Speaks to the driver.
#[derive(Debug, Clone)]
pub struct Handle {
    inbox: mpsc::Sender<Message>,
    durations: Durations,
    members: watch::Receiver<Vec<v1::MemberRecord>>,
    removed: watch::Receiver<BTreeSet<u64>>,
    revoked: watch::Receiver<Revoked>,
    revocations: watch::Receiver<Vec<v1::Revocation>>,
}

impl Handle {
    /// Asks and waits for the answer.
    pub async fn request(&self, caller: Caller, request: Request) -> Result<Answer, tonic::Status> {
        let began = Instant::now();
        let answer = self.ask(caller, request).await;
        let outcome = match answer.as_ref().map_err(tonic::Status::code) {
            Ok(_) => "done",
            Err(tonic::Code::Unavailable) => "unavailable",
            Err(_) => "refused",
        };
        self.durations.requests.count(outcome, began.elapsed());
        answer
    }

    async fn ask(&self, caller: Caller, request: Request) -> Result<Answer, tonic::Status> {
        let (reply, answer) = oneshot::channel();
        let makes = matches!(request, Request::CreateSandbox(_));
        let most = if makes { PREEMPTION_TIMEOUT } else { REQUEST_TIMEOUT };
        // Who only looks has nothing done.
        let looks = matches!(request, Request::GetSandbox(_));
        let traceparent = if looks { String::new() } else { trace::traceparent() };
        self.send(Message::Request(caller, request, Asker { reply, traceparent })).await?;
        match tokio::time::timeout(most, answer).await {
            Ok(Ok(Ok(answer))) => Ok(answer),
            Ok(Ok(Err(refusal))) => Err(status(&refusal)),
            Ok(Err(_)) => Err(stopping()),
            Err(_) => Err(tonic::Status::unavailable(
                "the control plane did not commit it in time; it may yet be done: repeat the \
                 request with the same key",
            )),
        }
    }

    /// Watches one sandbox.
    pub async fn watch(
        &self,
        caller: Caller,
        which: v1::GetSandboxRequest,
    ) -> Result<watch::Receiver<Watched>, tonic::Status> {
        let (sender, receiver) = watch::channel(Watched::default());
        self.send(Message::Watch(caller, which, sender)).await?;
        Ok(receiver)
    }

    /// Watches all that the caller may see. One that does not keep up is cut off, and goes on from its
    /// last bookmark.
    pub async fn watch_all(
        &self,
        caller: Caller,
        after: u64,
    ) -> Result<mpsc::Receiver<Result<Vec<v1::WatchEvent>, tonic::Status>>, tonic::Status> {
        let (sender, receiver) = mpsc::channel(EVENTS_MAX);
        self.send(Message::WatchAll(caller, after, sender)).await?;
        Ok(receiver)
    }

    /// Opens a node's session.
    pub async fn open_session(
        &self,
        node: v1::RegisterNode,
    ) -> Result<(SessionId, Directives), tonic::Status> {
        let (reply, opened) = oneshot::channel();
        self.send(Message::Open(Box::new(node), reply)).await?;
        opened.await.map_err(|_| stopping())
    }

    /// The members that belong to the group, as far as this one knows. Empty where there has only
    /// ever been one.
    pub fn members(&self) -> Vec<v1::MemberRecord> {
        let known = self.members.borrow();
        known.iter().filter(|member| member.wanted() != MemberRole::Removed).cloned().collect()
    }

    /// Whether a member of this name may speak as the one with this id. One that is not known yet may:
    /// this member may lack just the log entry that lets it in. So may one that was given another name
    /// since it joined, unless that is another's.
    pub fn may_speak_as(&self, name: &str, id: u64) -> bool {
        let members = self.members.borrow();
        let Some(known) = members.iter().find(|member| member.id == id) else {
            return !self.removed.borrow().contains(&id);
        };
        let is_it = |member: &v1::MemberRecord| {
            member.name == name && member.wanted() != MemberRole::Removed
        };
        known.name == name || !members.iter().any(is_it)
    }

    /// Whether somebody was shut out after their certificate had been issued.
    pub fn refuses(&self, peer: &Peer) -> bool {
        self.revoked.borrow().refuses(peer)
    }

    /// Returns once that is so.
    pub async fn refusal(&self, peer: &Peer) {
        revoked::refusal(self.revoked.clone(), peer).await;
    }

    /// A directive as a node takes it: who was shut out is filled in only then.
    pub fn complete(&self, mut directive: v1::NodeDirective) -> v1::NodeDirective {
        if let Some(Directive::Revoked(revoked)) = &mut directive.directive {
            revoked.revocations.clone_from(&self.revocations.borrow());
        }
        directive
    }

    /// As of when a certificate is issued, so that it is good for somebody who was shut out before.
    pub fn issue_at(&self, identity: &Identity, now: SystemTime) -> SystemTime {
        self.revoked.borrow().issue_at(identity, now)
    }

    /// The time of the newest log entry that this member has applied, but none that its clock has yet to
    /// reach. Who was shut out until then is known once this has returned.
    pub async fn time(&self) -> Result<SystemTime, tonic::Status> {
        let ask = async {
            let (reply, time) = oneshot::channel();
            self.send(Message::Time(reply)).await?;
            time.await.map_err(|_| stopping())
        };
        let time = tokio::time::timeout(REQUEST_TIMEOUT, ask).await.map_err(|_| {
            tonic::Status::unavailable("this member does not get on: try again, or ask another one")
        })??;
        Ok(SystemTime::now().min(UNIX_EPOCH + Duration::from_millis(time)))
    }

    /// What operators watch, as this member sees it now.
    pub async fn figures(&self) -> Result<Metrics, tonic::Status> {
        let (reply, figures) = oneshot::channel();
        self.send(Message::Metrics(reply)).await?;
        figures.await.map_err(|_| stopping())
    }

    /// How long things took.
    pub fn durations(&self) -> &Durations {
        &self.durations
    }

    /// Hands in what a node or another member says.
    pub async fn report(&self, input: Input) -> Result<(), tonic::Status> {
        self.send(Message::Report(input)).await
    }

    /// Another member says where it is.
    pub async fn heard_member(&self, hello: v1::CarryHello) -> Result<(), tonic::Status> {
        self.send(Message::Hello(hello)).await
    }

    async fn send(&self, message: Message) -> Result<(), tonic::Status> {
        self.inbox.send(message).await.map_err(|_| stopping())
    }
}

#[cfg(test)]
impl Handle {
    /// One without a driver, which knows who was shut out.
    pub(crate) fn knowing(revoked: Revoked) -> Self {
        Self {
            inbox: mpsc::channel(1).0,
            durations: Durations::default(),
            members: watch::channel(Vec::new()).1,
            removed: watch::channel(BTreeSet::new()).1,
            revoked: watch::channel(revoked).1,
            revocations: watch::channel(Vec::new()).1,
        }
    }
}

/// Longest wait for an answer. Longer than raft's own bounds, which say more.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The same for a new sandbox: others may have to stop for it first, and the core bounds that.
const PREEMPTION_TIMEOUT: Duration = Duration::from_secs(90);

fn stopping() -> tonic::Status {
    tonic::Status::unavailable("the control plane is stopping: try again when it is back")
}

/// The task's state.
#[derive(Debug)]
pub struct Driver {
    core: ControlPlane,
    log: LogStore,
    inbox: mpsc::Receiver<Message>,
    /// Never more than the writes in flight, which the log bounds.
    written: mpsc::UnboundedReceiver<Written>,
    /// Snapshots for other members, one at a time.
    encoded: (mpsc::UnboundedSender<SnapshotRecord>, mpsc::UnboundedReceiver<SnapshotRecord>),
    ticket_keys: Arc<[v1::TicketKey]>,
    members: watch::Sender<Vec<v1::MemberRecord>>,
    /// Ids of those that do not belong to the group any more.
    removed: watch::Sender<BTreeSet<u64>>,
    revoked: watch::Sender<Revoked>,
    /// The same, as nodes are told.
    revocations: watch::Sender<Vec<v1::Revocation>>,
    callers: BTreeMap<RequestId, Asker>,
    traces: Traces,
    sessions: BTreeMap<SessionId, mpsc::Sender<Result<Vec<v1::NodeDirective>, tonic::Status>>>,
    watches: BTreeMap<WatchId, watch::Sender<Watched>>,
    overviews: BTreeMap<WatchId, Events>,
    /// Watchers that were cut off, for the core to forget.
    left: Vec<WatchId>,
    next: u64,
    started: Instant,
    ticks: u64,
}

impl Driver {
    /// Makes the driver of a core whose log is open, and the handle to it.
    pub fn new(
        core: ControlPlane,
        log: LogStore,
        written: mpsc::UnboundedReceiver<Written>,
        ticket_keys: Vec<v1::TicketKey>,
        durations: Durations,
    ) -> (Self, Handle) {
        let (sender, inbox) = mpsc::channel(INBOX_MAX);
        let (members, known) = watch::channel(Vec::new());
        let (removed, gone) = watch::channel(BTreeSet::new());
        let known_revoked: Vec<_> = core.state().revoked.iter().cloned().collect();
        let (revoked, refused) = watch::channel(Revoked::new(&known_revoked));
        let (revocations, told) = watch::channel(known_revoked);
        let driver = Self {
            core,
            log,
            inbox,
            written,
            encoded: mpsc::unbounded_channel(),
            ticket_keys: ticket_keys.into(),
            members,
            removed,
            revoked,
            revocations,
            callers: BTreeMap::new(),
            traces: Traces::default(),
            sessions: BTreeMap::new(),
            watches: BTreeMap::new(),
            overviews: BTreeMap::new(),
            left: Vec::new(),
            next: 0,
            started: Instant::now(),
            ticks: 0,
        };
        let handle = Handle {
            inbox: sender,
            durations,
            members: known,
            removed: gone,
            revoked: refused,
            revocations: told,
        };
        (driver, handle)
    }

    /// Runs until `stop`; an error means that the process must end now.
    pub async fn run(
        mut self,
        mut peers: Peers,
        stop: impl Future<Output = ()>,
    ) -> anyhow::Result<()> {
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        tokio::pin!(stop);
        loop {
            let mut inputs = Vec::new();
            tokio::select! {
                biased;
                () = &mut stop => break,
                Some(written) = self.written.recv() => self.take_written(written, &mut inputs)?,
                Some(snapshot) = self.encoded.1.recv() => {
                    inputs.push(Input::SnapshotEncoded(snapshot));
                }
                _ = tick.tick() => self.tick(&mut inputs),
                message = self.inbox.recv() => match message {
                    Some(message) => self.take(message, &mut inputs, &mut peers),
                    None => break,
                },
            }
            self.gather(&mut inputs, &mut peers)?;
            self.step(Input::Batch(inputs), &mut peers)?;
        }
        // What was accepted and not answered is answered by the connections' end; what was handed
        // to the log is written.
        self.sessions.clear();
        self.watches.clear();
        self.overviews.clear();
        self.callers.clear();
        let log = self.log;
        tokio::task::spawn_blocking(move || log.finish()).await?;
        Ok(())
    }

    /// Takes in whatever else has arrived, so that it shares log entries and syncs.
    fn gather(&mut self, inputs: &mut Vec<Input>, peers: &mut Peers) -> anyhow::Result<()> {
        while inputs.len() < GATHER_MAX {
            if let Ok(written) = self.written.try_recv() {
                self.take_written(written, inputs)?;
            } else if let Ok(message) = self.inbox.try_recv() {
                self.take(message, inputs, peers);
            } else {
                break;
            }
        }
        Ok(())
    }

    fn step(&mut self, input: Input, peers: &mut Peers) -> anyhow::Result<()> {
        let mono_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.traces.begin();
        let effects = self.core.step(Now { mono_ms, unix_ms: unix_ms() }, input);
        for effect in effects {
            self.perform(effect, peers)?;
        }
        Ok(())
    }

    fn tick(&mut self, inputs: &mut Vec<Input>) {
        self.ticks += 1;
        inputs.push(Input::Tick);
        inputs.extend(self.left.drain(..).map(Input::Unwatch));
        let gone = self.callers.extract_if(.., |_, asker| asker.reply.is_closed());
        inputs.extend(gone.map(|(id, _)| Input::Abandon(id)));
        if self.ticks.is_multiple_of(SWEEP_TICKS) {
            let gone = self.watches.iter().filter(|(_, sender)| sender.is_closed());
            let left = self.overviews.iter().filter(|(_, events)| events.is_closed());
            let gone = gone.map(|(id, _)| *id).chain(left.map(|(id, _)| *id));
            let gone: Vec<WatchId> = gone.collect();
            for id in gone {
                self.watches.remove(&id);
                self.overviews.remove(&id);
                inputs.push(Input::Unwatch(id));
            }
        }
    }

    fn take_written(&mut self, written: Written, inputs: &mut Vec<Input>) -> anyhow::Result<()> {
        match written {
            Written::Persisted(number) => inputs.push(Input::Persisted(number)),
            Written::Saved(index) => {
                debug!(index, "snapshot saved");
                self.log.write(Write::Saved(index))?;
                inputs.push(Input::SnapshotSaved(index));
            }
            Written::Failed(error) => {
                return Err(anyhow::Error::new(error).context(
                    "the log cannot be written any more; nothing unacknowledged was answered",
                ));
            }
        }
        Ok(())
    }

    fn take(&mut self, message: Message, inputs: &mut Vec<Input>, peers: &mut Peers) {
        self.next += 1;
        match message {
            Message::Request(caller, request, asker) => {
                let id = RequestId(self.next);
                self.callers.insert(id, asker);
                inputs.push(Input::Request(id, caller, request));
            }
            Message::Watch(caller, which, sender) => {
                let id = WatchId(self.next);
                if self.watches.len() >= WATCHES_MAX {
                    return; // the dropped sender ends the stream
                }
                self.watches.insert(id, sender);
                inputs.push(Input::Watch(id, caller, which));
            }
            Message::WatchAll(caller, after, events) => {
                let id = WatchId(self.next);
                if self.overviews.len() >= WATCHES_MAX {
                    return; // as above
                }
                self.overviews.insert(id, events);
                inputs.push(Input::WatchAll(id, caller, after));
            }
            Message::Open(node, reply) => {
                let id = SessionId(self.next);
                let (sender, receiver) = mpsc::channel(SESSION_QUEUE_MAX);
                if self.sessions.len() >= SESSIONS_MAX || reply.send((id, receiver)).is_err() {
                    return;
                }
                info!(node = node.name, session = id.0, "node session opens");
                self.sessions.insert(id, sender);
                inputs.push(Input::OpenSession(id, *node));
            }
            Message::Metrics(reply) => {
                let figures = self.core.metrics();
                tokio::task::spawn_blocking(move || drop(reply.send(figures.count())));
            }
            Message::Time(reply) => {
                let _ = reply.send(self.core.state().now_ms);
            }
            Message::Hello(hello) => peers.heard(hello.member, &hello.address),
            Message::Report(input) => {
                if let Input::CloseSession(id) = input {
                    self.sessions.remove(&id);
                }
                inputs.push(input);
            }
        }
    }

    fn perform(&mut self, effect: Effect, peers: &mut Peers) -> anyhow::Result<()> {
        match effect {
            Effect::Persist { number, entries, hard_state, sync } => {
                self.log.write(Write::Persist { number, entries, hard_state, sync })?;
            }
            Effect::InstallSnapshot { number, snapshot, hard_state, entries } => {
                self.log.write(Write::Install { number, snapshot, hard_state, entries })?;
            }
            Effect::SaveSnapshot(snapshot) => self.log.write(Write::Save(snapshot))?,
            Effect::EncodeSnapshot(snapshot) => {
                let encoded = self.encoded.0.clone();
                tokio::task::spawn_blocking(move || drop(encoded.send(snapshot.encode())));
            }
            Effect::Compact(through) => self.log.write(Write::Compact(through))?,
            Effect::Send(messages) => peers.send(messages),
            Effect::Members(members) => {
                peers.set(&members);
                let ever = self.core.state().members.iter().map(|member| member.id);
                let removed = ever.filter(|id| members.iter().all(|member| member.id != *id));
                self.removed.send_replace(removed.collect());
                self.members.send_replace(members);
            }
            Effect::Revoked(revocations) => {
                self.revoked.send_replace(Revoked::new(&revocations));
                self.revocations.send_replace(revocations);
            }
            Effect::Answer(id, answer) => {
                if let Some(Asker { reply, traceparent }) = self.callers.remove(&id) {
                    self.traces.answered(&traceparent, &answer);
                    let _ = reply.send(answer);
                }
            }
            Effect::Directives(id, directives) => self.direct(id, directives),
            Effect::EndSession(id, refusal) => {
                if let Some(session) = self.sessions.remove(&id) {
                    info!(session = id.0, reason = %refusal, "node session ends");
                    let _ = session.try_send(Err(status(&refusal)));
                }
            }
            Effect::WatchUpdate(id, sandbox) => {
                if let Some(watch) = self.watches.get(&id) {
                    watch.send_modify(|watched| watched.sandbox = Some(*sandbox));
                }
            }
            Effect::WatchEvents(id, events) => {
                let slow =
                    self.overviews.get(&id).is_some_and(|to| to.try_send(Ok(events)).is_err());
                if slow {
                    self.overviews.remove(&id);
                    self.left.push(id);
                }
            }
            Effect::WatchEnd(id, refusal) => {
                if let (Some(events), Some(refusal)) = (self.overviews.remove(&id), &refusal) {
                    let _ = events.try_send(Err(status(refusal)));
                }
                if let Some(watch) = self.watches.remove(&id) {
                    let end = refusal.map_or(Ok(()), Err);
                    watch.send_modify(|watched| watched.end = Some(end));
                }
            }
            Effect::Halt(reason) => {
                error!(%reason, "this member halts");
                anyhow::bail!("this member halts: {reason}");
            }
        }
        Ok(())
    }

    /// Hands directives to a node. One that does not take them is cut off: when it comes back it
    /// gets everything anew.
    fn direct(&mut self, id: SessionId, mut directives: Vec<v1::NodeDirective>) {
        for directive in &mut directives {
            if let Some(Directive::Registered(registered)) = &mut directive.directive {
                registered.ticket_keys = self.ticket_keys.to_vec();
            }
            self.traces.name(directive);
        }
        let Some(session) = self.sessions.get(&id) else { return };
        if session.try_send(Ok(directives)).is_err() {
            warn!(session = id.0, "node does not read its directives: session cut");
            self.sessions.remove(&id);
            // The reader of its reports sees the end and closes the session in the core.
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_speak_for_themselves_and_those_that_were_removed_for_nobody() {
        let record = |id, name: &str| {
            let name = name.to_owned();
            v1::MemberRecord { id, name, ..Default::default() }
        };
        let handle = Handle {
            members: watch::channel(vec![record(1, "m1"), record(4, "m2")]).1,
            removed: watch::channel(BTreeSet::from([2, 3])).1,
            ..Handle::knowing(Revoked::default())
        };
        assert!(handle.may_speak_as("m1", 1) && handle.may_speak_as("m2", 4));
        assert!(!handle.may_speak_as("m1", 4), "that is another one");
        assert!(!handle.may_speak_as("m2", 2), "that was removed");
        assert!(handle.may_speak_as("m5", 5), "this member may not have heard of it yet");
        assert!(handle.may_speak_as("cp1", 1), "it was given another name since");
    }
}
