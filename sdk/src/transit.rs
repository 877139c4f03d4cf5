//! Moves a sandbox with its disk to another cluster, through this process.
//!
//! The state of a move is in the records of the two clusters. After any failure, run it again with
//! either [`Goal`]: at most one side is ever usable, and exactly one is at the end, unless
//! the copy vanishes at the moment of the commit, which leaves the choice to the user. The sandbox
//! keeps its name and gets a new id. Its processes, checkpoints, logs and events do not move.

mod decision;
mod destination;
mod disk;
mod image;
#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

use towline_proto::v1::{self, StreamErrorCode, TransitAction, TransitState};

use crate::{Client, Error, ErrorKind, Progress, Reason, Result, human, sandboxes};
use decision::{Destination, End, Memory, Next, Source};

pub use decision::{Goal, Step};
pub use destination::{TransitOptions, check_movable};

/// Time for which a step is repeated while a member or a node is unreachable.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The move of one sandbox between two clusters.
#[derive(Debug)]
pub struct Transit {
    from: Client,
    to: Client,
    source_id: Vec<u8>,
    name: String,
    options: TransitOptions,
    differences: Vec<String>,
}

/// The records of both sides. A sandbox that is being removed counts as absent.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Records {
    /// The sandbox that moves.
    pub source: Option<v1::Sandbox>,
    /// Its copy in the destination.
    pub copy: Option<v1::Sandbox>,
}

/// The place of the one usable sandbox at the end.
#[derive(Debug, Clone)]
pub enum Outcome {
    /// It is in the destination, where it is stopped until somebody starts it.
    Moved(v1::Sandbox),
    /// The move was cancelled. The sandbox is stopped if the move had stopped it.
    Stayed(v1::Sandbox),
}

/// Returns the id that a sandbox had in the cluster that it comes from, if it has moved.
pub fn origin_id(sandbox: &v1::Sandbox) -> Option<&[u8]> {
    let id = &sandbox.spec.as_ref()?.storage.as_ref()?.arriving_move_id;
    if id.is_empty() { None } else { Some(id) }
}

/// Returns the destination of a sandbox that a move has stopped.
pub fn leaving(sandbox: &v1::Sandbox) -> Option<&v1::Transit> {
    sandbox.transit().filter(|transit| transit.state() == TransitState::Leaving)
}

/// Returns whether a sandbox is the copy of a move that is not committed.
pub fn is_arriving(sandbox: &v1::Sandbox) -> bool {
    sandbox.transit().is_some_and(|transit| transit.state() == TransitState::Arriving)
}

/// Makes a leaving sandbox usable without asking its destination. If the move was committed there,
/// two copies are usable afterwards, so this is only for a destination that is gone for good.
pub async fn abandon(client: &Client, sandbox: &v1::Sandbox) -> Result<v1::Sandbox> {
    disk::delete_checkpoints(client, &sandbox.id, &[]).await?;
    match leaving(sandbox) {
        Some(transit) => {
            client.set_transit(&sandbox.id, TransitAction::Stay, transit.clone()).await
        }
        None => Ok(sandbox.clone()),
    }
}

fn cluster_id(client: &Client) -> String {
    client.session().store().info().identity.cluster().to_owned()
}

fn refusal(message: String) -> Error {
    Error::new(ErrorKind::Refused(Reason::FailedPrecondition), message)
}

impl Transit {
    /// Describes the move of the sandbox with this id and name. It may have been started before.
    pub fn new(
        from: &Client,
        to: &Client,
        source_id: &[u8],
        name: &str,
        options: TransitOptions,
    ) -> Result<Self> {
        if cluster_id(from) == cluster_id(to) {
            let message = format!("sandbox {name} is in the cluster of context {}", to.context());
            return Err(Error::new(ErrorKind::InvalidInput, human::printable(&message)));
        }
        Ok(Self {
            from: from.clone(),
            to: to.clone(),
            source_id: source_id.to_vec(),
            name: name.to_owned(),
            options,
            differences: Vec::new(),
        })
    }

    /// Returns a sentence for each setting that the destination does not have as the source does.
    pub fn differences(&self) -> &[String] {
        &self.differences
    }

    /// Takes steps until one side is usable and the other is gone. `before` is called before each
    /// attempt at a step, and an error from it leaves the move unfinished.
    pub async fn run<E: From<Error>>(
        &mut self,
        goal: Goal,
        progress: &impl Progress,
        before: impl AsyncFn(Step, &Records) -> Result<(), E>,
    ) -> Result<Outcome, E> {
        let mut memory = Memory::default();
        let mut last_failure: Option<(Next, Error, Instant)> = None;
        loop {
            let (source, destination, records) = self.read().await?;
            let next = decision::next(&source, &destination, goal, &memory);

            // After a failure, the same step is repeated for a limited time. If the decision is now
            // another step, the move has got past the failure, which then no longer matters.
            let mut failing_since = None;
            if let Some((failed_step, error, since)) = last_failure.take()
                && failed_step == next
            {
                if !may_retry(&error, since) {
                    return Err(error.into());
                }
                failing_since = Some(since);
            }

            let step = match next {
                Next::Step(step) => step,
                Next::End(end) => return Ok(self.end(end, goal, records).await?),
            };

            before(step, &records).await?;
            let began = Instant::now();
            match self.take(step, &records, progress).await {
                Ok(Some(copy_id)) => memory.done = Some((step, copy_id)),
                Ok(None) => {}
                Err(error) => {
                    tracing::debug!(%error, ?step, "a step of the move failed");
                    // A transfer that ran for long before it broke is still making progress, so the
                    // time limit for repeating it starts again.
                    let has_progressed =
                        error.kind() == ErrorKind::Disconnected && began.elapsed() >= RETRY_TIMEOUT;
                    let since = match failing_since {
                        Some(since) if !has_progressed => since,
                        _ => Instant::now(),
                    };
                    last_failure = Some((next, error, since));
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Reads the source, and then the copy.
    async fn read(&self) -> Result<(Source<Vec<u8>>, Destination<Vec<u8>>, Records)> {
        let record =
            self.from.sandbox_by_id(&self.source_id).await?.filter(|record| !record.is_deleted());
        let source = match record.as_ref().map(|record| (record, leaving(record))) {
            None => Source::Gone,
            Some((_, None)) => Source::Usable,
            Some((_, Some(transit)))
                if transit.move_id != self.lock(&transit.sandbox_id).move_id =>
            {
                Source::Elsewhere
            }
            Some((record, Some(transit))) => Source::Leaving {
                copy: transit.sandbox_id.clone(),
                is_stopped: record.has_ended() && !record.is_lost(),
                is_prepared: transit.prepared,
            },
        };

        let copy = match &source {
            Source::Leaving { copy, .. } => self.to.sandbox_by_id(copy).await?,
            _ => self.to.find_sandbox(&self.name).await?.filter(|sandbox| {
                origin_id(sandbox) == Some(&self.source_id) && sandbox.owner == self.to.user()
            }),
        };
        // A copy that is being removed counts as absent, unless it is itself leaving for another
        // cluster. That proves that it had arrived.
        let copy = copy.filter(|copy| !copy.is_deleted() || leaving(copy).is_some());

        let destination = match &copy {
            None => Destination::Absent,
            Some(copy) if is_arriving(copy) => Destination::Arriving(copy.id.clone()),
            Some(copy) => Destination::Arrived(copy.id.clone()),
        };
        Ok((source, destination, Records { source: record, copy }))
    }

    async fn is_source_usable(&self) -> Result<bool> {
        Ok(self.read().await?.0 == Source::Usable)
    }

    /// Returns the source's record of the move. Its id differs for each copy, so that a stale mover
    /// cannot unlock the source during a later move. It also covers the cluster and the user, since
    /// to anybody else the copy would seem to be void.
    fn lock(&self, copy_id: &[u8]) -> v1::Transit {
        let cluster_id = cluster_id(&self.to);
        let subject = [format!("{cluster_id}/{}/", self.to.user()).as_bytes(), copy_id].concat();
        v1::Transit {
            move_id: ring::digest::digest(&ring::digest::SHA256, &subject).as_ref()[..16].to_vec(),
            cluster_id,
            sandbox_id: copy_id.to_vec(),
            context: self.to.context().to_owned(),
            ..Default::default()
        }
    }

    /// Takes a step. Returns the id of the copy if the step has created, written or voided it.
    async fn take(
        &mut self,
        step: Step,
        records: &Records,
        progress: &impl Progress,
    ) -> Result<Option<Vec<u8>>> {
        // The decision only chooses steps whose records exist.
        let source = &records.source.clone().unwrap_or_default();
        let copy = &records.copy.clone().unwrap_or_default();
        let arrival = v1::Transit { move_id: self.source_id.clone(), ..Default::default() };
        let departure = leaving(source).cloned().unwrap_or_else(|| self.lock(&copy.id));

        let (client, id, action, transit) = match step {
            Step::Create => {
                let from = &self.from;
                let to = &self.to;
                let created = destination::create(from, to, source, &self.options, progress);
                let (copy, differences) = created.await?;
                self.differences = differences;
                return Ok(Some(copy.id));
            }
            Step::Copy | Step::CopyRest => {
                let transfer = disk::Transfer { from: &self.from, source, to: &self.to, copy };
                let is_last = step == Step::CopyRest;
                let is_sent = transfer.run(is_last, progress).await?;
                if is_sent || is_last || !self.is_source_usable().await? {
                    return Ok(Some(copy.id.clone()));
                }
                // The copy already has an installed disk, although the source is usable. It is left from
                // an abandoned move, and the source may have run since, so discard it.
                (&self.to, &copy.id, TransitAction::Void, arrival)
            }
            Step::Stop => {
                let stopped = self.from.wait_stopped(source, progress).await?;
                return if stopped.is_lost() { Err(sandboxes::lost(&stopped)) } else { Ok(None) };
            }
            Step::Leave => {
                check_movable(&self.from, source)?;
                destination::check_unchanged(source, copy)?;
                (&self.from, &source.id, TransitAction::Leave, departure)
            }
            Step::Prepare => (&self.from, &source.id, TransitAction::Prepare, departure),
            Step::Arrive => (&self.to, &copy.id, TransitAction::Arrive, arrival),
            Step::Finish => {
                // The temporary checkpoints would outlive the sandbox, and nothing would find them then.
                disk::delete_checkpoints(&self.from, &source.id, &[]).await?;
                (&self.from, &source.id, TransitAction::Finish, departure)
            }
            Step::Void => (&self.to, &copy.id, TransitAction::Void, arrival),
            Step::Stay => (&self.from, &source.id, TransitAction::Stay, departure),
        };

        client.set_transit(id, action, transit).await?;
        Ok(if step == Step::Void { Some(copy.id.clone()) } else { None })
    }

    async fn end(&self, end: End, goal: Goal, records: Records) -> Result<Outcome> {
        let name = human::printable(&self.name);
        let to = self.to.context();
        let source = records.source.unwrap_or_default();
        if end != End::Elsewhere {
            disk::delete_checkpoints(&self.from, &self.source_id, &[]).await?;
        }

        let (kind, message) = match end {
            End::Moved => return Ok(Outcome::Moved(records.copy.unwrap_or_default())),
            End::Stayed if goal == Goal::Cancel => return Ok(Outcome::Stayed(source)),
            End::Stayed => {
                (ErrorKind::SandboxChanged, format!("another client cancelled the move of {name}"))
            }
            End::Gone => (ErrorKind::SandboxRemoved, format!("sandbox {name} was removed")),
            End::Duplicate => {
                let message = format!("sandbox {name} is usable in context {to} too: remove one");
                (ErrorKind::SandboxChanged, message)
            }
            End::InDoubt => {
                let message = format!(
                    "sandbox {name} may have arrived in context {to}, and has been moved on or \
                     removed there: its old copy stays stopped"
                );
                (ErrorKind::MoveInDoubt, message)
            }
            End::Elsewhere => {
                let other = leaving(&source).map_or("", |transit| &transit.context);
                let other = human::printable(other);
                let message = format!(
                    "sandbox {name} is moving to another cluster or user than that of context \
                     {to}: finish or cancel the move that was begun with context {other}"
                );
                (ErrorKind::SandboxChanged, message)
            }
        };
        Err(Error::new(kind, message).with_sandbox(name))
    }
}

fn may_retry(error: &Error, since: Instant) -> bool {
    use StreamErrorCode::{NotRunning, TimedOut};
    let is_transient = matches!(error.kind(), ErrorKind::Stream(NotRunning | TimedOut));
    (is_transient || error.is_retryable()) && since.elapsed() < RETRY_TIMEOUT
}
