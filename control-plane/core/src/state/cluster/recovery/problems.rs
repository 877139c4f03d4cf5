//! The things that a recovery has not adopted, or not as they were, and that still exist.

use std::collections::BTreeSet;

use towline_proto::v1::{self, CheckpointKind, RecoveryNoteKind};

use super::RECOVERY_LIFE_MS;
use super::rights::LOST_DOCUMENT;
use crate::state::State;
use crate::state::data::checkpoints::{created_ms, is_complete};
use crate::state::data::storage::{mounts_of, name_of};
use crate::state::tenants::scoped_tokens::E2B_TOKEN_KEY;

/// Time for which a node keeps a displaced disk.
const DISPLACED_LIFE_MS: u64 = 24 * 3600 * 1000;

/// Something that needs an operator after a recovery. Names have the form `PROJECT/NAME`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum RecoveryProblem {
    /// This node has not reported what it has.
    AwaitedNode(String),
    /// No node has read the records in the bucket.
    AwaitedBucket,
    /// No copy of this named disk's newest content is left.
    LostDisk(String),
    /// No copy of this checkpoint is left.
    LostCheckpoint(String),
    /// No node has this sandbox.
    MissingSandbox(String),
    /// A node has set another disk of a sandbox aside.
    Displaced {
        /// The sandbox.
        sandbox: String,
        /// The name of the node.
        node: String,
    },
    /// This sandbox was adopted without its secrets.
    WithoutSecrets(String),
    /// This sandbox has a clone of a named disk that it wrote before.
    NoLongerWriter(String),
    /// This checkpoint is all that is left of its sandbox.
    KeptCheckpoint(String),
    /// No node has reported rights, so the backup's are in force.
    UnverifiedRights,
    /// This sandbox's network was closed, because it may have been restricted.
    ClosedNetwork(String),
    /// This policy or ceiling allows nothing, because its latest document is not known.
    LostDocument(String),
}

impl State {
    /// Returns the problems of a recovery in the last week.
    #[doc(hidden)] // internal
    pub fn recovery_problems(&self, now_ms: u64) -> Vec<RecoveryProblem> {
        let recent = self.recovery.as_ref().filter(|it| now_ms < it.since_ms + RECOVERY_LIFE_MS);
        let Some(recovery) = recent else { return Vec::new() };
        let awaited: BTreeSet<&String> = self.awaited_nodes().map(|node| &node.name).collect();
        let mut problems: Vec<_> =
            awaited.into_iter().cloned().map(RecoveryProblem::AwaitedNode).collect();
        problems.extend(self.awaits_bucket().then_some(RecoveryProblem::AwaitedBucket));
        if recovery.is_holding {
            return problems;
        }

        if recovery.backup_revision != 0
            && !recovery.has_reported_rights
            && !self.awaits_any_rights()
        {
            problems.push(RecoveryProblem::UnverifiedRights);
        }
        for (key, _) in self.policies.documents.iter() {
            if self.policies.document(key) == LOST_DOCUMENT {
                problems.push(RecoveryProblem::LostDocument(path(&key.0, &key.1)));
            }
        }

        let lost = self.disks.iter().filter(|disk| self.is_disk_lost(disk));
        problems
            .extend(lost.map(|disk| RecoveryProblem::LostDisk(path(&disk.project, &disk.name))));
        problems.extend(recovery.notes.iter().filter_map(|note| self.problem_of(note, now_ms)));
        let older =
            self.checkpoints.after(None).take_while(|it| created_ms(it) <= recovery.since_ms);
        let kept = older.filter(|it| it.kind() == CheckpointKind::Manual && is_complete(it));
        let lost = kept.filter(|checkpoint| !self.survives(checkpoint, &[]));
        problems
            .extend(lost.map(|it| RecoveryProblem::LostCheckpoint(path(&it.project, &it.name))));
        problems
    }

    fn problem_of(&self, note: &v1::RecoveryNote, now_ms: u64) -> Option<RecoveryProblem> {
        if note.kind() == RecoveryNoteKind::KeptCheckpoint {
            let checkpoint = self.checkpoints.find(&note.id)?;
            return Some(RecoveryProblem::KeptCheckpoint(path(
                &checkpoint.project,
                &checkpoint.name,
            )));
        }

        let record = self.sandbox(&note.id).filter(|sandbox| !sandbox.is_deleted())?;
        let sandbox = path(&record.project, name_of(record));
        let is_placed_again = record.epoch >= self.lowest_new_epoch();

        match note.kind() {
            RecoveryNoteKind::Missing if !is_placed_again => {
                Some(RecoveryProblem::MissingSandbox(sandbox))
            }
            RecoveryNoteKind::Displaced if now_ms < note.since_ms + DISPLACED_LIFE_MS => {
                Some(RecoveryProblem::Displaced { sandbox, node: note.node.clone() })
            }
            RecoveryNoteKind::NetworkClosed if is_closed(record) => {
                Some(RecoveryProblem::ClosedNetwork(sandbox))
            }
            RecoveryNoteKind::WithoutSecrets => Some(RecoveryProblem::WithoutSecrets(sandbox)),
            // A node that reports late can make a missing sandbox the writer again.
            RecoveryNoteKind::NoLongerWriter
                if mounts_of(record).iter().any(|mount| mount.clone) =>
            {
                Some(RecoveryProblem::NoLongerWriter(sandbox))
            }
            _ => None,
        }
    }
}

/// Returns whether a sandbox's owner has not opened again what a recovery has closed.
fn is_closed(sandbox: &v1::Sandbox) -> bool {
    let Some(spec) = &sandbox.spec else { return false };
    match &spec.restriction {
        Some(restriction) => restriction.allow.is_empty(),
        None => !spec.metadata.contains_key(E2B_TOKEN_KEY) && sandbox.allowances.is_empty(),
    }
}

fn path(project: &str, name: &str) -> String {
    format!("{project}/{name}")
}
