//! The next step of a move between clusters, from the records of both sides. Sans-IO.
//!
//! Two clusters share no log, so the records may be stale by the time a step is taken. Each step is
//! therefore one that its cluster refuses unless it is still safe. A *copy* is the sandbox that the
//! move creates in the destination; its id is never used again, and the source's lock names it.

/// The result that the user wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Goal {
    /// Start the move, or finish it.
    Move,
    /// Abort the move. One that is already committed is finished instead.
    Cancel,
}

/// The sandbox in the source cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Source<Id> {
    Usable,
    /// It refuses to start until `copy` has arrived or is void.
    Leaving {
        copy: Id,
        is_stopped: bool,
        /// A mover may have committed the move.
        is_prepared: bool,
    },
    /// It is leaving for another destination.
    Elsewhere,
    Gone,
}

/// The copy. It is read after the source: by the id that a leaving source names, or else by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Destination<Id> {
    Absent,
    Arriving(Id),
    Arrived(Id),
}

/// The facts that only a running mover has. Losing them costs a repeated step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Memory<Id> {
    /// The latest step that succeeded, among those that create, write or void a copy, and that copy.
    pub(super) done: Option<(Step, Id)>,
}

impl<Id: PartialEq> Memory<Id> {
    /// Returns whether `step` is the latest that this mover has completed on this copy.
    fn has_done(&self, step: Step, copy: &Id) -> bool {
        self.done.as_ref().is_some_and(|(done, id)| *done == step && id == copy)
    }
}

/// A step of a move between clusters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Step {
    /// Check the destination, give it the image, and create a copy that refuses to start.
    Create,
    /// Send a checkpoint while the source is still usable.
    Copy,
    /// Stop the source, and make it refuse to start.
    Leave,
    /// Wait until the source has stopped.
    Stop,
    /// Send the rest, and install it as the copy's disk.
    CopyRest,
    /// Record in the source that the move is about to be committed.
    Prepare,
    /// Make the copy usable. This commits the move.
    Arrive,
    /// Remove the source.
    Finish,
    /// Remove the copy. This aborts the move.
    Void,
    /// Make the source usable again.
    Stay,
}

/// The end of a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum End {
    Moved,
    Stayed,
    /// Neither side has the sandbox.
    Gone,
    Elsewhere,
    /// Both sides are usable, because a user has forced the source to stay.
    Duplicate,
    /// The copy is missing, and may have arrived and moved on. Only the user can know.
    InDoubt,
}

/// A decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Next {
    Step(Step),
    End(End),
}

/// Returns what a mover does next.
pub(super) fn next<Id: PartialEq>(
    source: &Source<Id>,
    destination: &Destination<Id>,
    goal: Goal,
    memory: &Memory<Id>,
) -> Next {
    use Destination::{Absent, Arrived, Arriving};

    Next::Step(match (source, destination) {
        (Source::Leaving { .. }, Arrived(_)) => Step::Finish,
        (Source::Leaving { copy, is_prepared: true, .. }, Absent)
            if !memory.has_done(Step::Void, copy) =>
        {
            return Next::End(End::InDoubt);
        }
        (Source::Leaving { .. }, Absent) => Step::Stay,
        (Source::Gone | Source::Elsewhere, Arriving(_)) => Step::Void,
        (_, Arriving(_)) if goal == Goal::Cancel => Step::Void,
        (Source::Leaving { is_stopped: false, .. }, Arriving(_)) => Step::Stop,
        (Source::Leaving { .. }, Arriving(copy)) if !memory.has_done(Step::CopyRest, copy) => {
            Step::CopyRest
        }
        (Source::Leaving { is_prepared: false, .. }, Arriving(_)) => Step::Prepare,
        (Source::Leaving { .. }, Arriving(_)) => Step::Arrive,
        (Source::Usable, Arriving(copy)) if memory.has_done(Step::Copy, copy) => Step::Leave,
        (Source::Usable, Arriving(_)) => Step::Copy,
        // A copy that vanishes under a running mover was cancelled by somebody else.
        (Source::Usable, Absent) if goal == Goal::Move && memory.done.is_none() => Step::Create,
        (Source::Usable, Absent) => return Next::End(End::Stayed),
        (Source::Usable, Arrived(_)) => return Next::End(End::Duplicate),
        (Source::Gone, Arrived(_)) => return Next::End(End::Moved),
        (Source::Gone, Absent) => return Next::End(End::Gone),
        (Source::Elsewhere, _) => return Next::End(End::Elsewhere),
    })
}
