//! One-way paths that were modified at their destination. There may be many, so they are reconciled
//! again only at a barrier or when a descendant changes.

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::TreePath;
use towline_filesync::guard::Held;
use towline_filesync::reconcile::Step;
use towline_filesync::ways::{Way, Ways};

use super::engine::{Pace, ancestors};

/// The set of such paths.
#[derive(Debug, Default)]
pub(super) struct OneWay(BTreeSet<TreePath>);

impl OneWay {
    /// Adds the paths that are due to the dirty set, where `None` means all paths.
    pub(super) fn join(
        &mut self,
        suspects: Option<BTreeSet<TreePath>>,
        pace: Pace,
    ) -> Option<BTreeSet<TreePath>> {
        let Some(mut suspects) = suspects else {
            self.0.clear();
            return None;
        };
        if matches!(pace, Pace::Settle(_)) {
            suspects.append(&mut self.0);
        } else if !self.0.is_empty() {
            // A deleted directory is needed again for its new entries.
            let above = suspects.iter().flat_map(ancestors);
            let above: Vec<TreePath> = above.filter(|path| self.0.contains(path)).collect();
            suspects.extend(above);
        }
        Some(suspects)
    }

    /// Moves the plan's one-way paths out of the dirty set.
    pub(super) fn leave(
        &mut self,
        suspects: &mut BTreeSet<TreePath>,
        steps: &BTreeMap<TreePath, Step>,
        ways: &Ways,
    ) {
        for (path, step) in steps {
            match step {
                Step::Held(Held::OneWay(_)) => self.0.extend(suspects.take(path)),
                // A file touched at its destination keeps a different time indefinitely.
                Step::Adopt if ways.of(path, false).is_some() => {
                    suspects.remove(path);
                }
                _ => {}
            }
        }
    }

    /// Returns the paths.
    pub(super) fn paths(&self) -> impl Iterator<Item = &TreePath> {
        self.0.iter()
    }

    /// Explains why one of the paths differs, given its direction.
    pub(super) fn why(&self, path: &TreePath, way: Option<Way>) -> Option<&'static str> {
        let way = way.filter(|_| self.0.contains(path))?;
        Some(match way {
            Way::Up => "upload-only: changes in the sandbox are not downloaded",
            Way::Down => "download-only: local changes are not uploaded",
        })
    }
}
