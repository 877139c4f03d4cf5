//! What goes one way only and was changed where it goes. It stays as it is there, however much that is: only
//! a barrier looks at it again, and whoever changes something in it.

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::TreePath;
use towline_filesync::guard::Held;
use towline_filesync::reconcile::Step;
use towline_filesync::ways::{Way, Ways};

use super::engine::{Pace, ancestors};

/// The paths.
#[derive(Debug, Default)]
pub(super) struct OneWay(BTreeSet<TreePath>);

impl OneWay {
    /// Puts those that must be looked at now to where something may have happened; `None`: anywhere.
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
            // A directory that was removed is needed for what is new in it.
            let above = suspects.iter().flat_map(ancestors);
            let above: Vec<TreePath> = above.filter(|path| self.0.contains(path)).collect();
            suspects.extend(above);
        }
        Some(suspects)
    }

    /// Takes them out of what a plan was made for.
    pub(super) fn leave(
        &mut self,
        suspects: &mut BTreeSet<TreePath>,
        steps: &BTreeMap<TreePath, Step>,
        ways: &Ways,
    ) {
        for (path, step) in steps {
            match step {
                Step::Held(Held::OneWay(_)) => self.0.extend(suspects.take(path)),
                // Whoever touches it where it goes has it with another time from then on.
                Step::Adopt if ways.of(path, false).is_some() => {
                    suspects.remove(path);
                }
                _ => {}
            }
        }
    }

    /// All of them.
    pub(super) fn paths(&self) -> impl Iterator<Item = &TreePath> {
        self.0.iter()
    }

    /// Why one of them differs, in words. `way`: the only one that it goes.
    pub(super) fn why(&self, path: &TreePath, way: Option<Way>) -> Option<&'static str> {
        let way = way.filter(|_| self.0.contains(path))?;
        Some(match way {
            Way::Up => "it only goes up: what the sandbox did to it stays there",
            Way::Down => "it only comes down: what was done to it here stays here",
        })
    }
}
