//! Questions that this member answers by itself, though another may lead: it has all that is replicated.
//!
//! An answer is either as new as the leader's would be: this member asks the leader how far the log is
//! committed, and answers once it has applied as much. Or the caller says which revision is new enough. One
//! question to the leader is on its way at a time, and callers who come meanwhile share the next. Left out:
//! what only a leader knows. The invariant: nobody is answered from less than they asked for.

use crate::control_plane::{ControlPlane, READ_AGAIN_TICKS};
use crate::input::{Caller, Effect, Request, RequestId};
use crate::planted::{Planted, is_planted};
use crate::refusal::Refusal;

/// Ticks that a caller waits here: time enough for many an election, and less than the 2 s after which some
/// callers give up and do not learn who leads.
const WAIT_TICKS_MAX: u64 = 15;
/// Most callers who wait here: they are looked through at each step.
const WAITING_MAX: usize = 10_000;

/// Who waits, and the question to the leader that is on its way.
#[derive(Debug, Default)]
pub(crate) struct FollowerReads {
    waiting: Vec<FollowerRead>,
    /// Its context, and when it was asked last.
    asked: Option<(u64, u64)>,
}

#[derive(Debug)]
struct FollowerRead {
    id: RequestId,
    caller: Caller,
    request: Request,
    needs: ReadConsistency,
    came_at: u64,
}

/// What this member must have applied before it answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadConsistency {
    /// This revision.
    Revision(u64),
    /// All that was committed when the question came. The leader is still to be asked.
    Committed,
    /// The same, and the leader is being asked.
    Asked,
    /// The same: the log up to this index.
    Index(u64),
}

impl FollowerReads {
    /// The leader has said how far the log was committed. An answer to an earlier question is none.
    pub(crate) fn answered(&mut self, context: u64, index: u64) {
        if self.asked.take_if(|(asked, _)| *asked == context).is_some() {
            let asked =
                self.waiting.iter_mut().filter(|question| question.needs == ReadConsistency::Asked);
            asked.for_each(|question| question.needs = ReadConsistency::Index(index));
        }
    }

    /// Those that go the leader's way from now on: this member leads.
    pub(crate) fn take_for_leader(&mut self) -> Vec<(RequestId, Caller, Request)> {
        self.asked = None;
        let is_for_leader =
            |question: &mut FollowerRead| !matches!(question.needs, ReadConsistency::Revision(_));
        let taken = self.waiting.extract_if(.., is_for_leader);
        taken.map(|question| (question.id, question.caller, question.request)).collect()
    }
}

impl ControlPlane {
    /// What this member needs for an answer of its own; nothing where only the leader answers.
    pub(crate) fn needs(&self, request: &Request) -> Option<ReadConsistency> {
        if let Request::ListSandboxes(list) = request
            && let Some(revision) = list.minimum_revision
        {
            return Some(ReadConsistency::Revision(revision));
        }
        let follows = !self.replica.leads() && self.replica.leader() != 0;
        if !follows || !is_of_state(request) {
            return None;
        }
        Some(match is_planted(Planted::LeaderUnasked) {
            true => ReadConsistency::Revision(0),
            false => ReadConsistency::Committed,
        })
    }

    /// Takes a question in. It is answered at the end of a step.
    pub(crate) fn take_question(
        &mut self,
        id: RequestId,
        caller: Caller,
        request: Request,
        needs: ReadConsistency,
    ) -> Result<(), Refusal> {
        if self.follower_reads.waiting.len() >= WAITING_MAX {
            let busy = || Refusal::unavailable("this member is busy: try again shortly");
            return Err(self.not_leading().unwrap_or_else(busy));
        }
        let question = FollowerRead { id, caller, request, needs, came_at: self.ticks };
        self.follower_reads.waiting.push(question);
        Ok(())
    }

    /// Answers what this member knows by now, and asks the leader on behalf of those who came meanwhile.
    pub(crate) fn answer_questions(&mut self, effects: &mut Vec<Effect>) {
        let (revision, applied) = (self.state.revision, self.applied);
        let is_known = |question: &mut FollowerRead| match question.needs {
            ReadConsistency::Revision(least) => least <= revision,
            ReadConsistency::Index(index) => index <= applied,
            ReadConsistency::Committed | ReadConsistency::Asked => false,
        };
        let known: Vec<FollowerRead> =
            self.follower_reads.waiting.extract_if(.., is_known).collect();
        for question in known {
            // Only the leader restores or refuses a lost enrollment. A stale read cannot tell one.
            let is_current = matches!(question.needs, ReadConsistency::Index(_));
            let for_leader = is_current && self.lost_enrollment(&question.caller);
            let answer = match for_leader.then(|| self.not_leading()).flatten() {
                Some(redirect) => Err(redirect),
                None => self.answer(&question.caller, &question.request),
            };
            effects.push(Effect::Answer(question.id, answer));
        }
        let waiting = self.follower_reads.waiting.iter_mut();
        let mut fresh =
            waiting.filter(|question| question.needs == ReadConsistency::Committed).peekable();
        if self.follower_reads.asked.is_some() || fresh.peek().is_none() {
            return;
        }
        fresh.for_each(|question| question.needs = ReadConsistency::Asked);
        self.reads.context += 1;
        self.follower_reads.asked = Some((self.reads.context, self.ticks));
        effects.extend(self.replica.ask_leader(self.reads.context));
    }

    /// Sends on who has waited for too long. Asks again where no answer came: the question may be lost, and
    /// another member may lead by now.
    pub(crate) fn hurry_questions(&mut self, effects: &mut Vec<Effect>) {
        let ticks = self.ticks;
        let is_late = |question: &mut FollowerRead| ticks - question.came_at > WAIT_TICKS_MAX;
        let late: Vec<FollowerRead> = self.follower_reads.waiting.extract_if(.., is_late).collect();
        for question in late {
            let refusal = self.not_leading().unwrap_or_else(|| {
                let revision = self.state.revision;
                Refusal::unavailable(format!("there is nothing newer than revision {revision} yet"))
            });
            effects.push(Effect::Answer(question.id, Err(refusal)));
        }
        let Some((context, asked_at)) = self.follower_reads.asked else { return };
        if !self
            .follower_reads
            .waiting
            .iter()
            .any(|question| question.needs == ReadConsistency::Asked)
        {
            self.follower_reads.asked = None;
        } else if ticks - asked_at >= READ_AGAIN_TICKS {
            self.follower_reads.asked = Some((context, ticks));
            effects.extend(self.replica.ask_leader(context));
        }
    }
}

/// Whether it is only about what is replicated, and gives nobody a right.
fn is_of_state(request: &Request) -> bool {
    matches!(
        request,
        Request::GetSandbox(_)
            | Request::ListSandboxes(_)
            | Request::ListImages
            | Request::ListAllImages
            | Request::ListNodes
            | Request::ListProjects
    )
}
