//! The sandbox's changes that are held instead of applied, and those that the user has accepted.

use std::collections::BTreeSet;

use towline_filesync::TreePath;
use towline_filesync::guard::Held;
use towline_filesync::reconcile::Step;

use crate::plan::{Steps, is_accepted};
use crate::report::Report;

#[derive(Debug, Default)]
pub(super) struct Guards {
    /// Guarded paths that the user accepted for this barrier.
    pub(super) accepted: Vec<TreePath>,
    /// The changes that the last round held, in path order.
    pub(super) held: Vec<(TreePath, Held)>,
}

impl Guards {
    /// Returns whether the user accepted the guarded changes at a path.
    pub(super) fn accepts(&self, path: &TreePath) -> bool {
        is_accepted(&self.accepted, path)
    }

    /// Returns the reason that a path is held, if any.
    pub(super) fn held_as(&self, path: &TreePath) -> Option<Held> {
        let index = self.held.binary_search_by(|(other, _)| other.cmp(path)).ok()?;
        Some(self.held[index].1)
    }

    /// Returns the held paths, with one for each git operation that is held whole.
    pub(super) fn listed(&self) -> Vec<(TreePath, Held)> {
        self.held.iter().filter(|(_, reason)| *reason != Held::PartOfOperation).cloned().collect()
    }

    /// Returns the paths that the deletion guard holds.
    pub(super) fn held_deletions(&self) -> BTreeSet<TreePath> {
        let deletions = self.held.iter().filter(|(_, reason)| *reason == Held::MassDeletion);
        deletions.map(|(path, _)| path.clone()).collect()
    }

    /// Takes the held paths of a plan, and reports those that the sandbox has just changed.
    pub(super) fn take_held(
        &mut self,
        steps: &Steps,
        remote_changes: &BTreeSet<TreePath>,
        report: &mut Report,
    ) {
        self.held.clear();
        for (path, step) in steps {
            // A one-way path differs by design, so it is not listed.
            if let Step::Held(reason) = step
                && !matches!(reason, Held::UpOnly | Held::OneWay(_))
            {
                self.held.push((path.clone(), *reason));
            }
        }

        let reported: BTreeSet<&TreePath> = report.held.iter().map(|(path, _)| path).collect();
        let mut newly_held = self.listed();
        newly_held.retain(|(path, _)| remote_changes.contains(path) && !reported.contains(path));
        report.held.append(&mut newly_held);
    }

    /// Updates a report at the end of a barrier. A path may have been held only until the commit that
    /// explains it arrived.
    pub(super) fn update_report(&self, report: &mut Report) {
        for (path, _) in std::mem::take(&mut report.held) {
            if let Some(reason) =
                self.held_as(&path).filter(|reason| *reason != Held::PartOfOperation)
            {
                report.held.push((path, reason));
            }
        }
    }
}
