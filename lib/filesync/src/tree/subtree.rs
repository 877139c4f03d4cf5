//! Builds a new directory with its content in the stage, and renames it into place. That saves a
//! rename and two path lookups for each file.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};

use rustix::fs as sys;

use super::directories::{SUBTREE_PREFIX, open_own_directory, remove_tree};
use super::{Stage, StagedFile, entry_of};
use crate::entry::{Entry, Kind};
use crate::path::TreePath;
use crate::wire::{Change, Op, Payload};

/// With fewer entries, renaming the directory costs as much as it saves.
const ENTRIES_MIN: usize = 3;

/// A directory, or a file with all of its content.
struct Creation<'a> {
    path: &'a TreePath,
    entry: &'a Entry,
    bytes: &'a [u8],
}

impl<'a> Creation<'a> {
    fn of(op: &'a Op) -> Option<Self> {
        let Op { path, expected: None, change: Change::Put(entry, Payload::Inline(bytes)) } = op
        else {
            return None;
        };
        let is_supported = match entry.kind {
            // Otherwise its owner could not fill, move or remove it.
            Kind::Directory => entry.mode & 0o700 == 0o700,
            Kind::File => bytes.len() as u64 == entry.stamp.size,
            Kind::Symlink => false,
        };
        if is_supported { Some(Self { path, entry, bytes }) } else { None }
    }
}

impl Stage {
    /// Applies the first ops together if they create a directory and entries in it, and returns their
    /// new entries. After `None` the tree is unchanged, and the first op must be applied alone, which
    /// also reports any error.
    pub fn put_subtree(&mut self, ops: &[Op]) -> Option<Vec<Entry>> {
        let top = &ops.first()?.path;
        let inside = ops[1..].iter().take_while(|op| op.path.is_below(top));
        let creations: Vec<_> = ops[..1].iter().chain(inside).map_while(Creation::of).collect();
        if creations.len() < ENTRIES_MIN || self.root.may_fold() || self.root.exists(top).ok()? {
            return None;
        }

        if self.root.grafts.iter().any(|graft| graft.path.is_below(top)) {
            return None;
        }

        let name = [SUBTREE_PREFIX, &self.fresh_name()].concat();
        let result = self.build(&name, &creations).and_then(|entries| {
            self.place_new(&self.root.parent_for_new(top)?, top, &name)?;
            Ok(entries)
        });
        if result.is_err() {
            let _ = remove_tree(self.root.calls, &self.fd, &name, 0);
        }
        result.ok()
    }

    fn build(&self, top_name: &[u8], creations: &[Creation<'_>]) -> io::Result<Vec<Entry>> {
        let mut ancestors: Vec<(&TreePath, OwnedFd)> = Vec::new();
        let mut entries = Vec::with_capacity(creations.len());
        for Creation { path, entry, bytes } in creations {
            ancestors.retain(|(ancestor, _)| path.is_below(ancestor));
            let (directory, name) = match ancestors.last() {
                None if entries.is_empty() => (&self.fd, top_name),
                Some((parent, fd)) if path.parent().as_ref() == Some(parent) => (fd, path.name()),
                _ => return Err(io::ErrorKind::NotFound.into()),
            };

            let stat = if entry.kind == Kind::Directory {
                let fd = open_own_directory(directory.as_fd(), name)?;
                self.set_owner(&fd)?;
                self.set_mode(&fd, entry.mode)?;
                let stat = sys::fstat(&fd)?;
                ancestors.push((path, fd));
                stat
            } else {
                let mut file = StagedFile::create(directory, name.to_vec(), entry.stamp.size)?;
                if !bytes.is_empty() {
                    file.block(0, bytes)?;
                }
                self.set_attributes(&file, entry.mode, entry.stamp.mtime_ns)?;
                sys::fstat(&file.fd)?
            };
            entries.push(entry_of(&stat).ok_or(io::ErrorKind::InvalidData)?);
        }
        Ok(entries)
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::fs;

    use proptest::prelude::*;

    use super::*;
    use crate::tree::{Calls, Root, ScanOptions, scan};

    /// Returns the op that creates a directory if the name ends with `d`, and otherwise a file.
    fn creation(name: &str) -> Op {
        let mut entry =
            Entry::new(if name.ends_with('d') { Kind::Directory } else { Kind::File }, 0o750);
        entry.stamp.size = name.len() as u64;
        let change = Change::Put(entry, Payload::Inline(name.to_owned().into()));
        Op { path: TreePath::from_bytes(name.as_bytes()).unwrap(), expected: None, change }
    }

    proptest! {
        #[test]
        fn a_subtree_appears_as_reported_or_not_at_all(
            names in prop::collection::vec("d/(d/)?[a-f]|e", 0..6),
            exists in prop::bool::weighted(0.1),
        ) {
            let folder = tempfile::tempdir().unwrap();
            let root = Root::open_with(folder.path(), Calls::Linux).unwrap();
            let options = ScanOptions { git: false, secrets_stay: false, excludes: b"" };
            let list = || scan(&root, options, &|_| true).unwrap().entries;
            if exists {
                fs::create_dir(folder.path().join("d")).unwrap();
            }
            let mut expected = list();
            let mut ops = Vec::from(["d", "d/x", "d/d"].map(creation));
            ops.extend(names.iter().map(|name| creation(name)));
            let mut stage = Stage::open(&root, None, false).unwrap();
            let entries = stage.put_subtree(&ops);
            if exists || names.len() < 2 && names != ["d/d"] {
                prop_assert_eq!(entries.is_none(), exists);
            }
            for (op, entry) in ops.iter().zip(entries.into_iter().flatten()) {
                let content = fs::read(folder.path().join(op.path.as_path())).ok();
                let is_file = op.path.name() != b"d";
                prop_assert_eq!(content.as_deref(), is_file.then(|| op.path.as_bytes()));
                prop_assert_eq!((entry.mode, entry.stamp.mtime_ns), (0o750, 0));
                expected.insert(op.path.clone(), entry);
            }
            prop_assert_eq!(list(), expected);
        }
    }

    #[test]
    fn a_killed_sessions_subtree_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir_all(folder.path().join(".tow-stage/dead/subtree-1/inner")).unwrap();
        Stage::open(&Root::open(folder.path()).unwrap(), None, false).unwrap().close().unwrap();
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }
}
