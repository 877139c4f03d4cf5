//! New paths whose names the folder's file system takes for those of other files.
//!
//! Such a path stays in the sandbox and is reported, and the other file is left alone. It is
//! downloaded once that file is gone, which is how a rename that changes only case arrives.

use std::collections::BTreeSet;

use towline_filesync::TreePath;
use towline_filesync::names::folds_to;
use towline_filesync::tree::Scan;

use crate::engine::Engine;

impl Engine {
    /// Returns whether a download must be skipped because its name collides, and records why.
    pub(super) fn skips_for_collision(&mut self, path: &TreePath, local: &Scan) -> bool {
        if local.entries.contains_key(path) {
            return false;
        }
        // The user's later edits of `.gitignore` would go to this file, whose rules sync does not read.
        let is_misspelled = path.name() != b".gitignore" && folds_to(path.name(), b".gitignore");
        if is_misspelled && self.folder.root.ignores_case() {
            let why = "this folder's file system takes the name for `.gitignore`; rename it";
            self.fail(path, why.to_owned());
            return true;
        }
        let Some(collision) = self.folder.root.collision(path) else { return false };
        if self.pending.deferred.contains(&collision.listed)
            && !self.pending.failed_locally.contains(&collision.listed)
        {
            // The other file is about to be removed.
            self.pending.deferred.insert(path.clone());
        } else {
            self.fail(path, collision.to_string());
        }
        true
    }

    /// Tries the paths that failed in earlier rounds again, after a removal may have freed their
    /// names.
    pub(super) fn retry_collisions(&mut self) {
        if !self.folder.root.may_fold() {
            return;
        }
        let waiting = self.pending.failed_locally.intersection(&self.pending.deferred);
        let free: BTreeSet<TreePath> =
            waiting.filter(|path| self.folder.root.collision(path).is_none()).cloned().collect();
        self.pending.failed_locally.retain(|path| !free.contains(path));
        self.report.failed.retain(|(path, _)| !free.contains(path));
        self.pending.raced.extend(free);
    }
}
