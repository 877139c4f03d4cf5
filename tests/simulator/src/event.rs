//! Simulation events and their queue.

use std::collections::BTreeMap;

use towline_control_core::{Answer, Caller, Input, Refusal, Request};
use towline_node_core::{Input as NodeInput, Run};
use towline_proto::v1;

/// A simulation event. `life` counts the restarts of a process, and an event for an earlier life is
/// dropped.
#[derive(Debug, Clone)]
pub(crate) enum Event {
    /// A member's timer tick.
    Tick { member: usize, life: u64 },
    /// A member's disk completes its writes up to this one.
    Written { member: usize, life: u64, sync: bool, input: Input },
    /// A raft message arrives.
    Raft(v1::RaftMessage),
    /// A member learns the outcome of a snapshot transfer.
    SnapshotSent { member: usize, to: u64, arrived: bool },
    /// A member's driver reports that another is down, or asks it to resign.
    Failover { member: usize, input: Input },
    /// A client starts its next operation or retries the current one.
    Attempt { client: usize, operation: u64, attempt: u64 },
    /// A client's request arrives.
    Ask { member: usize, client: usize, attempt: u64, request: Box<Request> },
    /// A response reaches a client.
    Reply { client: usize, attempt: u64, answer: Box<Result<Answer, Refusal>> },
    /// The operator starts its next change or retries the current one.
    Operate { attempt: u64 },
    /// The operator's request arrives.
    OperatorRequest { member: usize, attempt: u64, asked: Box<(Caller, Request)> },
    /// A response reaches the operator.
    OperatorReply { attempt: u64, answer: Box<Result<Answer, Refusal>> },
    /// The keeper sends its next requests.
    Keep,
    /// A request of a node or of the keeper arrives.
    Call { member: usize, id: u64, asked: Box<(Caller, Request)> },
    /// A node's call ends with a response or a timeout.
    Called { node: usize, id: u64, answer: Box<Result<Answer, Refusal>> },
    /// A node continues to work on a checkpoint.
    Work { node: usize, job: u64 },
    /// A node tries to open a session.
    Connect { node: usize, life: u64 },
    /// A session's next report reaches the member.
    ToMember { session: u64 },
    /// A session's next directives reach the node.
    ToNode { session: u64 },
    /// A session's connection closes.
    Cut { session: u64 },
    /// A node's timer tick.
    Beat { node: usize, life: u64 },
    /// A node's disk, VM or guest completes an operation.
    Done { node: usize, life: u64, input: Box<NodeInput> },
    /// A job that a node agent watches is due to exit.
    JobExits { node: usize, life: u64, run: Run, job: Vec<u8> },
    /// The watcher starts a new watch.
    Rewatch,
    /// Events reach the watcher.
    WatchBatch { watch: u64, events: Vec<v1::WatchEvent> },
    /// Injects a crash, pause or partition.
    Nemesis,
    /// Injects a clock, disk or one-way network fault on a member's machine.
    MachineFault,
    /// A member starts or restarts.
    StartMember(usize),
    /// A node starts or restarts.
    StartNode(usize),
    /// The partition between two members heals.
    Heal(usize, usize),
}

/// Events ordered by time, then by insertion.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    events: BTreeMap<(u64, u64), Event>,
    next: u64,
}

impl Queue {
    pub(crate) fn at(&mut self, time: u64, event: Event) {
        self.next += 1;
        self.events.insert((time, self.next), event);
    }

    pub(crate) fn pop(&mut self) -> Option<(u64, Event)> {
        self.events.pop_first().map(|((time, _), event)| (time, event))
    }
}
