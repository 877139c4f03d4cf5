//! New paths whose names collide with those of existing files on the folder's file system.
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

        // If the file system ignores case, the user's later edits of `.gitignore` would go to a file
        // such as `.GitIgnore`. Sync reads no rules from that name, so the edits would have no effect.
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
            // The other file may be removed by a deferred step, so wait for that instead of failing.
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
        let freed_paths: BTreeSet<TreePath> =
            waiting.filter(|path| self.folder.root.collision(path).is_none()).cloned().collect();
        self.pending.failed_locally.retain(|path| !freed_paths.contains(path));
        self.report.failed.retain(|(path, _)| !freed_paths.contains(path));
        self.pending.raced.extend(freed_paths);
    }
}
