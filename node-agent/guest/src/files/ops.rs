//! Applies the client's changes in order, each as a compare-and-swap.
//!
//! An op whose precondition fails changes nothing and returns the current entry. Only a full disk
//! or a protocol error ends the session.

use std::io;

use rustix::io::Errno;
use towline_filesync::reconcile::groups::GROUP_MAX;
use towline_filesync::tree::{Outcome, Part, Stage, Staged};
use towline_filesync::wire::{self, Change, FilesKind, Op, PAGE_ENTRIES_MAX, Payload};
use towline_filesync::{BLOCK, Entry, Kind, Stamp, TreePath, entry};
use towline_proto::frame::{Frame, FrameError};
use towline_proto::v1;

use super::group::{Group, refuse_alone};
use super::ignored::{Removal, remove};
use super::session::{Fault, Session};
use super::wire::Wire;
use crate::refusal::Refusal;

/// The state of a batch of ops in progress.
#[derive(Debug, Default)]
pub(super) struct Ops {
    stage: Option<Stage>,
    /// A file whose blocks arrive in separate frames.
    streaming: Option<(Op, Entry, Result<Part, io::Error>)>,
    group: Group,
}

impl Ops {
    /// Returns whether this type handles the frame.
    pub(super) fn takes(&self, frame: &Frame) -> bool {
        [FilesKind::Ops, FilesKind::Data, FilesKind::OpEnd, FilesKind::Group]
            .iter()
            .any(|kind| wire::is(frame, *kind))
    }

    /// Returns whether no batch is in progress.
    pub(super) fn are_finished(&self) -> bool {
        self.stage.is_none() && self.streaming.is_none()
    }

    /// Takes the partially received file, if any, with its announced stamp and its staging
    /// directory.
    pub(super) fn interrupted(&mut self) -> Option<(TreePath, Stamp, Part, Stage)> {
        let (op, new, file) = self.streaming.take()?;
        Some((op.path, new.stamp, file.ok()?, self.stage.take()?))
    }

    /// Handles one frame.
    pub(super) fn take(
        &mut self,
        session: &mut Session,
        wire: &Wire,
        frame: &Frame,
    ) -> Result<(), Fault> {
        if wire::is(frame, FilesKind::Data) {
            return self.block(session, frame);
        }
        if wire::is(frame, FilesKind::OpEnd) {
            return self.end(session, wire, frame);
        }
        if self.streaming.is_some() {
            return Err(unexpected(frame, "DATA or OP_END"));
        }

        let mut results = v1::FilesResults::default();
        if wire::is(frame, FilesKind::Group) {
            let group: v1::FilesLookup = wire::expect(frame, FilesKind::Group, "GROUP")?;
            results.results = self.abort_group(session)?;
            self.group = Group::new(wire::paths(group.paths)?)?;
            return send(wire, &results);
        }

        let message: v1::FilesOps = wire::expect(frame, FilesKind::Ops, "OPS")?;
        let last = message.last;
        let mut ops = wire::ops(message)?.into_iter();
        while let [op, ..] = ops.as_slice() {
            if self.streaming.is_some() {
                return Err(Refusal::invalid("an op follows a streamed one in its frame").into());
            }

            // An op outside the pending group ends that group. It may also begin a new directory,
            // whose ops can be applied together.
            let mut subtree = None;
            if !self.group.awaits(op) {
                results.results.extend(self.abort_group(session)?);
                subtree = self.stage(session)?.0.put_subtree(ops.as_slice());
            }
            if let Some(entries) = subtree {
                for (entry, op) in entries.into_iter().zip(&mut ops) {
                    let outcome = Ok(Outcome::Done(Some(entry)));
                    results.results.push(answer(session, &op.path, outcome, false)?);
                }
            } else if let Some(op) = ops.next() {
                results.results.extend(self.op(session, op)?);
            }
        }

        debug_assert!(results.results.len() <= PAGE_ENTRIES_MAX + GROUP_MAX, "ops are bounded");
        if last {
            results.results.extend(self.abort_group(session)?);
            self.finish()?;
            // By now, partial files have been either completed or abandoned.
            session.drop_parts()?;
            results.last = true;
        }
        send(wire, &results)
    }

    /// Ends a batch of ops.
    pub(super) fn finish(&mut self) -> Result<(), Fault> {
        if self.streaming.is_some() {
            return Err(Refusal::invalid("unexpected BARRIER in the middle of a file").into());
        }
        self.group = Group::default();
        match self.stage.take().map(Stage::close) {
            Some(Err(error)) => Err(Refusal::io("changing the sandbox's folder", &error).into()),
            Some(Ok(())) | None => Ok(()),
        }
    }

    fn abort_group(&mut self, session: &mut Session) -> Result<Vec<v1::FilesResult>, Fault> {
        let mut group = std::mem::take(&mut self.group);
        self.stage.as_mut().map_or(Ok(Vec::new()), |stage| group.abort(stage, session))
    }

    /// Returns the staging directory, opening it if needed, and the pending group.
    fn stage(&mut self, session: &mut Session) -> Result<(&mut Stage, &mut Group), Fault> {
        if self.stage.is_none() {
            let stage = retry_if_full(session, Session::open_stage)?;
            self.stage = Some(stage.map_err(|error| {
                Refusal::io("preparing changes in the sandbox's folder", &error)
            })?);
        }
        let stage = self.stage.as_mut().ok_or_else(|| Refusal::invalid("no stage"))?;
        Ok((stage, &mut self.group))
    }

    /// Handles one op and returns the results that are ready. Its own may have to wait for its
    /// blocks or the rest of its group.
    fn op(&mut self, session: &mut Session, op: Op) -> Result<Vec<v1::FilesResult>, Fault> {
        let (stage, group) = self.stage(session)?;
        let expected = op.expected.as_ref();

        let outcome = match &op.change {
            // The blocks follow in DATA frames, and `end` applies the op. A failure is only stored
            // here, because those frames must still be consumed.
            Change::Put(new, Payload::Streamed(from)) => {
                let file = match session.resume_part(&op.path, new.stamp, *from, stage)? {
                    Some(part) => Ok(part),
                    None if *from == 0 => stage.part(new.stamp.size),
                    None => Err(io::ErrorKind::NotFound.into()),
                };
                let new = new.clone();
                self.streaming = Some((op, new, file));
                return Ok(Vec::new());
            }
            // A member of a group is only staged. The group applies all of its ops together.
            Change::Put(new, Payload::Inline(bytes)) if group.awaits(&op) => {
                let staged = retry_if_full(session, |_| inline(stage, new, bytes))?;
                return group.add((op, staged.map(Some)), stage, session);
            }
            _ if group.awaits(&op) => return group.add((op, Ok(None)), stage, session),
            Change::Put(new, Payload::Inline(bytes)) => {
                let result = replace(stage, session, &op, |stage, session, expected| {
                    retry_if_full(session, |_| put(stage, &op.path, new, bytes, expected))
                });
                return Ok(vec![result?]);
            }
            Change::Set(new) => match expected {
                Some(expected) => stage.set(&op.path, new.mode, new.stamp.mtime_ns, expected),
                None => Err(io::Error::from(io::ErrorKind::InvalidInput)),
            },
            Change::Remove => remove(stage, session, &op.path, expected, Removal::Deleted)?,
        };

        Ok(vec![answer(session, &op.path, outcome, false)?])
    }

    fn block(&mut self, session: &mut Session, frame: &Frame) -> Result<(), Fault> {
        let Some((_, _, file)) = &mut self.streaming else {
            return Err(unexpected(frame, "OPS"));
        };
        let (offset, bytes) = wire::split_data(frame)?;
        if let Ok(open) = file
            && let Err(error) = retry_if_full(session, |_| open.block_unverified(offset, &bytes))?
        {
            *file = Err(error);
        }
        Ok(())
    }

    fn end(&mut self, session: &mut Session, wire: &Wire, frame: &Frame) -> Result<(), Fault> {
        let end: v1::FilesEnd = wire::expect(frame, FilesKind::OpEnd, "OP_END")?;
        let Some((op, new, file)) = self.streaming.take() else {
            return Err(unexpected(frame, "OPS"));
        };

        let (stage, group) = self.stage(session)?;
        let staged = match file {
            Ok(file) if !end.whole => {
                stage.discard(file.into_file().0);
                Err(io::ErrorKind::NotFound.into())
            }
            Ok(file) => stage.finish(file.into_file().0, new.mode, new.stamp.mtime_ns),
            Err(error) => Err(error),
        };

        let results = match staged {
            staged if group.awaits(&op) => group.add((op, staged.map(Some)), stage, session)?,
            Ok(staged) => {
                vec![replace(stage, session, &op, |stage, _, expected| {
                    Ok(stage.put(&op.path, staged, expected))
                })?]
            }
            // The content was incomplete or its partial file is gone. The client resends it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                vec![answer(session, &op.path, Ok(Outcome::Changed(op.expected.clone())), false)?]
            }
            Err(error) => vec![answer(session, &op.path, Err(error), false)?],
        };
        send(wire, &v1::FilesResults { results, last: false })
    }
}

fn send(wire: &Wire, results: &v1::FilesResults) -> Result<(), Fault> {
    if *results == v1::FilesResults::default() {
        return Ok(());
    }
    wire.send(FilesKind::Results, results)
}

/// Runs an operation. If the disk is full, deletes partial files and retries once.
pub(super) fn retry_if_full<T>(
    session: &mut Session,
    mut act: impl FnMut(&Session) -> io::Result<T>,
) -> Result<io::Result<T>, Fault> {
    let result = act(session);
    if !result.as_ref().is_err_and(is_full) {
        return Ok(result);
    }
    session.drop_parts()?;
    Ok(act(session))
}

fn put(
    stage: &mut Stage,
    path: &TreePath,
    new: &Entry,
    bytes: &[u8],
    expected: Option<&Entry>,
) -> io::Result<Outcome> {
    let staged = match new.kind {
        Kind::Directory => return stage.directory(path, new.mode, expected),
        Kind::Symlink => stage.symlink(new.target())?,
        Kind::File => inline(stage, new, bytes)?,
    };
    stage.put(path, staged, expected)
}

fn inline(stage: &mut Stage, new: &Entry, bytes: &[u8]) -> io::Result<Staged> {
    let mut file = stage.file(new.stamp.size)?;
    if !bytes.is_empty() {
        let size_fits = bytes.len() as u64 == new.stamp.size && bytes.len() <= BLOCK;
        let written =
            if size_fits { file.block(0, bytes) } else { Err(io::ErrorKind::InvalidData.into()) };
        if let Err(error) = written {
            stage.discard(file);
            return Err(error);
        }
    }
    stage.finish(file, new.mode, new.stamp.mtime_ns)
}

/// Applies a put that is not part of a group. `put` gets the entry to expect. A directory that gives
/// way to another type of file is first removed, like a deleted one.
fn replace(
    stage: &mut Stage,
    session: &mut Session,
    op: &Op,
    put: impl FnOnce(&mut Stage, &mut Session, Option<&Entry>) -> Result<io::Result<Outcome>, Fault>,
) -> Result<v1::FilesResult, Fault> {
    let was_linked = op.expected.is_some() && session.root.is_hard_linked(&op.path);
    let expected = op.expected.as_ref();
    let replaces_directory = expected.is_some_and(|old| old.kind == Kind::Directory)
        && matches!(&op.change, Change::Put(new, _) if new.kind != Kind::Directory);

    let outcome = match refuse_alone(session, op)? {
        Some(refusal) => refusal,
        None if replaces_directory => {
            match remove(stage, session, &op.path, expected, Removal::Replaced)? {
                Ok(Outcome::Done(_)) => put(stage, session, None)?,
                refusal => refusal,
            }
        }
        None => put(stage, session, expected)?,
    };
    answer(session, &op.path, outcome, was_linked)
}

/// Records an op's outcome and converts it to a result. `was_linked` is set if the op targeted a
/// hard-linked file.
pub(super) fn answer(
    session: &mut Session,
    path: &TreePath,
    outcome: io::Result<Outcome>,
    was_linked: bool,
) -> Result<v1::FilesResult, Fault> {
    use v1::FilesOutcome as WireOutcome;
    let (outcome_code, now, message) = match outcome {
        Ok(Outcome::Done(now)) => {
            session.record(path, now.as_ref())?;
            let message = if was_linked { wire::BROKE_HARD_LINK } else { "" };
            (WireOutcome::Done, now, message.to_owned())
        }
        Ok(Outcome::Changed(now)) => (WireOutcome::Changed, now, String::new()),
        Ok(Outcome::NotEmpty) => (WireOutcome::NotEmpty, None, String::new()),
        Err(error) => {
            // A full disk ends the session. Any other error concerns only this path.
            if is_full(&error) {
                session.drop_parts()?;
                return Err(Refusal::io(format!("writing `{path}` in the sandbox"), &error).into());
            }
            (WireOutcome::Failed, None, error.to_string())
        }
    };

    Ok(v1::FilesResult {
        outcome: outcome_code.into(),
        entry: Some(entry::to_wire(path, now.as_ref())),
        message,
    })
}

/// Returns whether the error is a full disk or an exceeded quota.
fn is_full(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOSPC | Errno::DQUOT))
}

fn unexpected(frame: &Frame, wanted: &'static str) -> Fault {
    wire::WireError::from(FrameError::Unexpected { got: frame.kind, wanted }).into()
}
