//! Failover without an election timeout: a stopping leader hands over, and followers whose leader
//! refuses connections hold an early election.
//!
//! An early election is an ordinary one with pre-votes. A follower only forgets its leader, as with
//! `ForgetLeader` in etcd's Raft library. Members that still know the leader ignore it, so a
//! minority cannot depose a leader. Reads and node leases are confirmed by a majority each time,
//! and do not depend on how soon an election can happen.
//!
//! All followers notice at once, so random timeouts cannot keep them apart. Instead, a member
//! grants its pre-vote only to one that outranks it, and to one member per tick.

use std::cmp::Reverse;

use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, StateRole};

use super::{PEER_TIMEOUT_TICKS, Replica};

/// Ticks after which an early election is left to the ordinary timeouts.
const EARLY_ELECTION_TICKS: u64 = 8;

/// The term and the index of a member's last entry, and its id. The highest should win.
type Rank = (u64, u64, Reverse<u64>);

/// One member's part in an early election.
#[derive(Debug, Clone, Copy)]
pub(super) struct EarlyElection {
    /// The term that has no leader.
    term: u64,
    started_at: u64,
    /// The member that has this one's pre-vote, and the tick at which it got it.
    supported: Option<(Rank, u64)>,
}

impl Replica {
    /// Records that a member is down, and starts an early election if it was the leader.
    pub(crate) fn member_down(&mut self, member: u64) {
        // Backdate its last message, so that it counts as unresponsive at once.
        let Some((heard_at, _)) = self.last_message.get_mut(&member) else { return };
        *heard_at = self.ticks.saturating_sub(PEER_TIMEOUT_TICKS + 1);
        if self.leader() != member {
            return;
        }

        self.raw.raft.leader_id = INVALID_ID;
        self.early_election =
            Some(EarlyElection { term: self.term(), started_at: self.ticks, supported: None });
        self.campaign_early();
    }

    /// Returns whether an early election is about to produce a leader.
    pub(crate) fn expects_leader(&self) -> bool {
        self.leader() == INVALID_ID
            && self
                .early_election
                .is_some_and(|election| self.ticks - election.started_at < EARLY_ELECTION_TICKS)
    }

    /// Returns the early election, until some member has won the pre-vote.
    fn early_pre_vote(&self) -> Option<EarlyElection> {
        self.early_election.filter(|election| self.expects_leader() && election.term == self.term())
    }

    fn may_campaign(&self) -> bool {
        self.raw.raft.promotable() && !self.is_installing()
    }

    /// Requests pre-votes again, because other members may have noticed the failure later.
    pub(super) fn tick_early_election(&mut self) {
        // A candidate that won the pre-vote can still be denied this member's vote, if the old leader's
        // last entry arrived here in between. The early election then continues in the new term.
        let raft = &self.raw.raft;
        if let Some(election) = &mut self.early_election
            && election.term < raft.term
            && raft.vote == INVALID_ID
        {
            election.term = raft.term;
            election.supported = None;
        }

        self.campaign_early();
    }

    fn campaign_early(&mut self) {
        let is_free = self.early_pre_vote().is_some_and(|election| election.supported.is_none());
        if is_free && self.may_campaign() {
            let _ = self.raw.campaign();
            self.pin_timeout();
        }
    }

    /// Chooses among the candidates of an early election. Returns whether Raft should handle the
    /// message.
    pub(super) fn screen_pre_vote(&mut self, message: &Message) -> bool {
        let Some(election) = self.early_pre_vote() else { return true };
        if message.get_msg_type() != MessageType::MsgRequestPreVote || message.term <= self.term() {
            return true;
        }

        let log = &self.raw.raft.raft_log;
        let own = (log.last_term(), log.last_index(), Reverse(self.member()));
        let rank = (message.log_term, message.index, Reverse(message.from));
        match election.supported {
            // Keep supporting the same candidate, unless a better one asks in a later tick.
            Some((best, since)) if rank <= best || since == self.ticks => return rank == best,
            None if rank < own && self.may_campaign() => {
                // The sender may have ignored this member's request, but would now grant it.
                self.campaign_early();
                return false;
            }
            _ => {}
        }

        // Support the sender, and give up this member's own campaign.
        self.early_election =
            Some(EarlyElection { supported: Some((rank, self.ticks)), ..election });
        if self.raw.raft.state == StateRole::PreCandidate {
            self.raw.raft.become_follower(election.term, INVALID_ID);
        }
        true
    }

    /// Returns the responsive voter with the longest log, if this member leads.
    pub(crate) fn successor(&self) -> Option<u64> {
        if !self.leads() {
            return None;
        }

        let others = self.raw.raft.prs().iter().filter(|(id, _)| {
            **id != self.member() && self.voters().contains(id) && self.answers(**id)
        });
        others.max_by_key(|(id, progress)| (progress.matched, **id)).map(|(id, _)| *id)
    }
}
