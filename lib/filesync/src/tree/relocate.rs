//! Moves an ignored path within its tree, when its directory was renamed on the other side.

use std::io;

use rustix::fs::{self as sys, RenameFlags};

use super::Stage;
use super::spelling::Presence;
use crate::path::TreePath;

impl Stage {
    /// Moves a file or a directory to a path that must not exist, and creates its parents.
    #[doc(hidden)] // internal
    pub fn relocate(&mut self, from: &TreePath, to: &TreePath) -> io::Result<()> {
        let parents: Vec<TreePath> = std::iter::successors(to.parent(), TreePath::parent).collect();
        for directory in parents.iter().rev() {
            if self.root.stat(directory)?.is_none() {
                self.directory(directory, 0o755, None)?;
            }
        }

        let old_parent = self.root.parent(from)?;
        let new_parent = self.root.parent_for_new(to)?;
        sys::renameat_with(
            &old_parent,
            from.name(),
            &new_parent,
            to.name(),
            RenameFlags::NOREPLACE,
        )?;

        self.root.note_change(&old_parent, from, Presence::Removed);
        self.root.note_change(&new_parent, to, Presence::Exists);
        self.root.forget_directories();
        Ok(())
    }
}
