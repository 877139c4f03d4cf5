//! Reads that wait until Raft has confirmed that this member is still the leader.

use towline_proto::v1;

use super::{Config, ControlPlane};
use crate::caller::Caller;
use crate::input::{Effect, Request, RequestId, SessionId, WatchId};
use crate::random::mix;
use crate::refusal::Refusal;

/// Ticks after which a read that Raft dropped is retried, and after which it fails.
pub(crate) const READ_RETRY_TICKS: u64 = 3;
const READ_TIMEOUT_TICKS: u64 = 50;

/// Reads that wait for confirmation that this member is still the leader.
#[derive(Debug, Default)]
pub(crate) struct Reads {
    pub(crate) fresh: Vec<Read>,
    /// Recent heartbeats. Leadership is confirmed for all of them at once, by the next tick.
    pub(super) beats: Vec<(SessionId, v1::Heartbeat)>,
    pub(super) asked: Vec<ReadRound>,
    /// The context of the latest read-index request, which identifies its response.
    pub(crate) context: u64,
}

#[derive(Debug)]
pub(super) struct ReadRound {
    pub(super) context: u64,
    pub(super) asked_at: u64,
    pub(super) first_asked_at: u64,
    /// The read index, once Raft has confirmed it.
    pub(super) index: Option<u64>,
    pub(super) reads: Vec<Read>,
}

#[derive(Debug)]
pub(crate) enum Read {
    Request(RequestId, Caller, Box<Request>),
    /// The refusal of a write, which is right only if this member's state was current.
    Refusal(RequestId, Box<Refusal>),
    Watch(WatchId, Caller, v1::GetSandboxRequest),
    WatchAll(WatchId, Caller, u64),
    /// Heartbeats. A lease is granted only by a member that was the leader when it was requested.
    Beats(Vec<(SessionId, v1::Heartbeat)>),
}

impl ControlPlane {
    /// Retries unconfirmed reads. raft-rs silently drops them, for example before the first commit
    /// of a term.
    pub(super) fn retry_reads(&mut self, effects: &mut Vec<Effect>) {
        for mut round in std::mem::take(&mut self.reads.asked) {
            let is_unconfirmed = round.index.is_none();
            if is_unconfirmed && self.ticks - round.first_asked_at > READ_TIMEOUT_TICKS {
                let why = Refusal::unavailable("a majority of members is unreachable: try again");
                effects.extend(round.reads.into_iter().filter_map(|read| refuse_read(read, &why)));
                continue;
            }

            if is_unconfirmed && self.ticks - round.asked_at >= READ_RETRY_TICKS {
                self.reads.context += 1;
                round.context = self.reads.context;
                round.asked_at = self.ticks;
                self.replica.read_index(round.context);
            }
            self.reads.asked.push(round);
        }
    }
}

/// Returns a pseudorandom first read-index context for this run of the member. The leader merges
/// equal contexts from different members, and responses to an earlier run must not match.
pub(super) fn first_context(config: &Config) -> u64 {
    let [high, low] = config.seed;
    // Leave the upper half of the range for increments.
    mix(config.member ^ mix(high ^ mix(low))) >> 1
}

pub(super) fn refuse_read(read: Read, why: &Refusal) -> Option<Effect> {
    match read {
        Read::Request(id, ..) | Read::Refusal(id, _) => Some(Effect::Answer(id, Err(why.clone()))),
        Read::Watch(id, ..) | Read::WatchAll(id, ..) => {
            Some(Effect::WatchEnd(id, Some(why.clone())))
        }
        // The node sends another heartbeat within a second.
        Read::Beats(_) => None,
    }
}
