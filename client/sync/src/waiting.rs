//! Which steps of a plan wait: what may be half of something until it is quiet, and removals without number
//! until the command has ended.

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::reconcile::{Step, below};
use towline_filesync::{Kind, TreePath, guard};

use super::commits::rules_behind_removals;
use super::engine::{Engine, Pace, paths_of};
use super::link::Receiver;
use super::state::Base;

/// Files that a sandbox removes here in the midst of a command, or a tenth of the folder if that is more.
/// Others wait for the command's end, when it shows whether most of the folder has vanished.
const REMOVED_MAX: usize = 100;

impl Engine {
    /// Takes out the steps that wait: for quiet, or for the next barrier.
    pub(super) fn put_off(
        &mut self,
        steps: &mut BTreeMap<TreePath, Step>,
        pace: Pace,
        incoming: &Receiver,
    ) {
        let is_much = pace == Pace::Quiet && self.removes_much(steps);
        let has_failed = |path: &TreePath| self.failed_here.contains(path) && !self.is_news(path);
        let waits = |path: &TreePath, step: &Step| match (pace, step) {
            (_, Step::ToLaptop(_) | Step::RemoveLaptop | Step::Mode(_) | Step::Conflict)
                if has_failed(path) =>
            {
                true
            }
            (Pace::Live, Step::RemoveLaptop | Step::RemoveGuest) => true,
            // What is in the directory goes first, and that waits.
            (Pace::Live, Step::ToLaptop(_)) => self.replaces_directory(path),
            (Pace::Quiet, Step::ToLaptop(_)) => is_much && self.replaces_directory(path),
            (Pace::Live, Step::ToGuest(_)) => self.root.is_open_for_writing(path),
            (Pace::Quiet, Step::RemoveLaptop) => is_much,
            _ => false,
        };
        let mut waiting: BTreeSet<TreePath> =
            steps.iter().filter(|(path, step)| waits(path, step)).map(|(p, _)| p.clone()).collect();
        if waiting.iter().any(|path| matches!(steps.get(path), Some(Step::ToGuest(_)))) {
            incoming.look_again();
        }
        if !matches!(pace, Pace::Settle(_)) {
            waiting.extend(rules_behind_removals(steps, &waiting));
        }
        steps.retain(|path, _| !waiting.contains(path));
        self.put_off = waiting;
    }

    /// Whether something else is in the sandbox where a directory is here.
    fn replaces_directory(&self, path: &TreePath) -> bool {
        let was = self.state.bases.get(path).map(|base| base.laptop.kind);
        let is = self.state.guest.get(path).map(|there| there.kind);
        was == Some(Kind::Directory) && is != was
    }

    /// Whether a sandbox removes more here than it may in the midst of a command.
    fn removes_much(&self, steps: &BTreeMap<TreePath, Step>) -> bool {
        let removed = self.files_removed + paths_of(steps, Step::RemoveLaptop).len();
        removed > REMOVED_MAX && removed * 10 > self.files() + self.files_removed
    }

    /// Files and links that both sides had when they last agreed.
    pub(super) fn files(&self) -> usize {
        let counts = |(path, base): &(&TreePath, &Base)| {
            base.laptop.kind != Kind::Directory && !self.is_kept_by_git(path)
        };
        self.state.bases.iter().filter(counts).count()
    }

    /// Whether git has a file that the sandbox removed: a commit that the sandbox left had it, or it is a loose
    /// object where there are packs, as after `git gc`.
    pub(super) fn is_kept_by_git(&self, path: &TreePath) -> bool {
        let is_pack = |path: &TreePath| path.name().ends_with(b".pack");
        self.uncommitted.contains(path)
            || guard::packs_of_loose(path)
                .is_some_and(|packs| below(&self.state.guest, &packs).any(is_pack))
    }
}
