//! One-way paths that were modified at their destination. There may be many, so they are reconciled
//! again only at a barrier or when a descendant changes.

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::TreePath;
use towline_filesync::direction::{DirectionRules, SyncDirection};
use towline_filesync::guard::Held;
use towline_filesync::reconcile::Step;

use super::RoundMode;
use crate::paths::ancestors;

/// The set of such paths.
#[derive(Debug, Default)]
pub(crate) struct OneWay(BTreeSet<TreePath>);

impl OneWay {
    /// Adds the paths that are due to the dirty set, where `None` means all paths.
    pub(crate) fn join(
        &mut self,
        dirty_paths: Option<BTreeSet<TreePath>>,
        round_mode: RoundMode,
    ) -> Option<BTreeSet<TreePath>> {
        let Some(mut dirty_paths) = dirty_paths else {
            self.0.clear();
            return None;
        };
        if matches!(round_mode, RoundMode::Barrier(_)) {
            dirty_paths.append(&mut self.0);
        } else if !self.0.is_empty() {
            // A deleted directory is needed again for its new entries.
            let above = dirty_paths.iter().flat_map(ancestors);
            let above: Vec<TreePath> = above.filter(|path| self.0.contains(path)).collect();
            dirty_paths.extend(above);
        }
        Some(dirty_paths)
    }

    /// Moves the plan's one-way paths out of the dirty set.
    pub(crate) fn leave(
        &mut self,
        dirty_paths: &mut BTreeSet<TreePath>,
        steps: &BTreeMap<TreePath, Step>,
        path_rules: &DirectionRules,
    ) {
        for (path, step) in steps {
            match step {
                Step::Held(Held::OneWay(_)) => self.0.extend(dirty_paths.take(path)),
                // A file touched at its destination keeps a different time indefinitely.
                Step::Adopt if path_rules.of(path, false).is_some() => {
                    dirty_paths.remove(path);
                }
                _ => {}
            }
        }
    }

    /// Returns the paths.
    pub(crate) fn paths(&self) -> impl Iterator<Item = &TreePath> {
        self.0.iter()
    }

    /// Explains why one of the paths differs, given its direction.
    pub(crate) fn why(
        &self,
        path: &TreePath,
        direction: Option<SyncDirection>,
    ) -> Option<&'static str> {
        if !self.0.contains(path) {
            return None;
        }
        Some(match direction? {
            SyncDirection::Up => "upload-only: changes in the sandbox are not downloaded",
            SyncDirection::Down => "download-only: local changes are not uploaded",
        })
    }
}
