//! Applies the ops on a database and its sidecar files together: all are staged and checked before
//! the first file changes.

use std::io;

use towline_filesync::reconcile::groups::{GROUP_MAX, group_of, unsynced_log};
use towline_filesync::tree::{Outcome, Stage, Staged};
use towline_filesync::wire::{Change, GROUPS_VERSION, Op};
use towline_filesync::{Kind, TreePath};
use towline_proto::v1;

use super::ops::answer;
use super::session::{Fault, Session};
use crate::refusal::Refusal;

/// An op and its staged content, if any. `NotFound` means that the content was incomplete.
type Member = (Op, io::Result<Option<Staged>>);

/// A group whose ops are being received.
#[derive(Debug, Default)]
pub(super) struct Group {
    awaited: Vec<TreePath>,
    members: Vec<Member>,
}

impl Group {
    /// Begins a group of these paths.
    pub(super) fn new(awaited: Vec<TreePath>) -> Result<Self, Refusal> {
        let is_one = awaited.iter().all(|path| group_of(path) == group_of(&awaited[0]));
        if awaited.len() > GROUP_MAX || !is_one {
            return Err(Refusal::invalid("a GROUP is not one database and its sidecar files"));
        }
        Ok(Self { awaited, members: Vec::new() })
    }

    /// Returns whether this group is waiting for the op.
    pub(super) fn awaits(&self, op: &Op) -> bool {
        self.awaited.contains(&op.path)
    }

    /// Adds an op. The last one applies the group and returns all its results.
    pub(super) fn add(
        &mut self,
        member: Member,
        stage: &mut Stage,
        session: &mut Session,
    ) -> Result<Vec<v1::FilesResult>, Fault> {
        let database = group_of(&member.0.path);
        self.awaited.retain(|path| *path != member.0.path);
        self.members.push(member);
        if !self.awaited.is_empty() {
            return Ok(Vec::new());
        }

        let expected: Vec<_> =
            self.members.iter().map(|(op, _)| (&op.path, op.expected.as_ref())).collect();
        let is_ready = self.members.iter().all(|(_, staged)| staged.is_ok())
            && session.root.is_group_replaceable(&database, &expected).unwrap_or(false);
        self.finish(is_ready, stage, session)
    }

    /// Refuses the ops of a group that will not be completed.
    pub(super) fn abort(
        &mut self,
        stage: &mut Stage,
        session: &mut Session,
    ) -> Result<Vec<v1::FilesResult>, Fault> {
        self.finish(false, stage, session)
    }

    fn finish(
        &mut self,
        mut applies: bool,
        stage: &mut Stage,
        session: &mut Session,
    ) -> Result<Vec<v1::FilesResult>, Fault> {
        let mut results = Vec::new();
        for (op, staged) in std::mem::take(self).members {
            let expected = op.expected.as_ref();
            let was_linked = matches!(staged, Ok(Some(_))) && session.root.is_hard_linked(&op.path);
            let outcome = match (staged, &op.change, expected) {
                (Err(error), ..) if error.kind() != io::ErrorKind::NotFound => Err(error),
                (Ok(Some(staged)), ..) if applies => stage.put(&op.path, staged, expected),
                (Ok(None), Change::Remove, _) if applies => stage.remove(&op.path, expected),
                (Ok(None), Change::Set(new), Some(expected)) if applies => {
                    stage.set(&op.path, new.mode, new.stamp.mtime_ns, expected)
                }
                (staged, ..) => {
                    if let Ok(Some(staged)) = staged {
                        stage.discard_staged(staged);
                    }
                    Ok(Outcome::Changed(op.expected.clone()))
                }
            };

            // Once one op has failed, the rest of the group is refused.
            applies &= matches!(outcome, Ok(Outcome::Done(_)));
            results.push(answer(session, &op.path, outcome, was_linked)?);
        }
        Ok(results)
    }
}

/// Rejects an op that would replace a database without its log, because the log is ignored or not
/// yet known to the client.
pub(super) fn refuse_alone(
    session: &mut Session,
    op: &Op,
) -> Result<Option<io::Result<Outcome>>, Fault> {
    let replaces_file = op.expected.as_ref().is_some_and(|old| old.kind == Kind::File)
        && matches!(&op.change, Change::Put(new, _) if new.kind == Kind::File);
    if session.version < GROUPS_VERSION || !replaces_file {
        return Ok(None);
    }

    let Some(log) = session.root.logs_of(&op.path).next() else { return Ok(None) };
    if !session.root.may_be_database(&op.path) {
        return Ok(None);
    }

    if session.root.is_group_open(&op.path) || session.refresh()?.entries.contains_key(&log) {
        return Ok(Some(Ok(Outcome::Changed(op.expected.clone()))));
    }
    Ok(Some(Err(io::Error::other(unsynced_log(&log)))))
}
