//! The sandbox's file tree as a save sees it: the changes on top of the base image's listing. It
//! finds the source of a bytecode file.

use std::collections::HashMap;

use sha2::{Digest as _, Sha256};

use super::pyc;
use crate::layer::listing::{Listing, Lower};
use crate::tar::{Header, Type};

/// Maximum total length of the symlink targets that are kept. Further symlinks are not followed.
const TARGETS_MAX: usize = 16 << 20;
/// Maximum number of names in one lookup, including those in symlink targets.
const STEPS_MAX: usize = 128;

/// The start of a digest. It stands for a path or a content, whose length the guest chooses.
pub(super) type Key = [u8; 16];

pub(super) fn key(bytes: &[u8]) -> Key {
    let digest: [u8; 32] = Sha256::digest(bytes).into();
    std::array::from_fn(|at| digest[at])
}

/// A regular file among the changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Changed {
    /// The key of the path under which its content was sent.
    pub(super) first: Key,
    /// Its time in the sandbox.
    pub(super) mtime: i64,
    pub(super) size: u64,
}

/// The location of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Location {
    Changed(Changed),
    /// It is unchanged, and has this path in the base image.
    Base(Vec<u8>),
}

#[derive(Debug)]
enum Node {
    File(Changed),
    Directory,
    Symlink(Box<[u8]>),
    /// A special file, or a removed path.
    Other,
}

/// The changes, and the base image beneath them.
#[derive(Debug, Default)]
pub(super) struct Files {
    changes: HashMap<Key, Node>,
    targets_len: usize,
    /// Whether any change is Python source or bytecode.
    pub(super) has_python: bool,
    pub(super) base: Listing,
}

impl Files {
    /// Records the change of `path`. The header has the sandbox's time.
    pub(super) fn add(&mut self, path: &[u8], header: &Header) {
        let first = key(path);
        let node = match header.kind {
            // A whiteout has a name of its own.
            _ if header.path != path => Node::Other,
            Type::Regular => Node::File(Changed { first, mtime: header.mtime, size: header.size }),
            Type::HardLink => match self.changes.get(&key(&header.link)) {
                Some(Node::File(file)) => Node::File(*file),
                _ => Node::Other,
            },
            Type::Directory => Node::Directory,
            Type::Symlink if self.targets_len < TARGETS_MAX => {
                self.targets_len += header.link.len();
                Node::Symlink(header.link.as_slice().into())
            }
            _ => Node::Other,
        };

        self.has_python |= pyc::is_source(path) || pyc::is_bytecode(path);
        self.changes.insert(first, node);
    }

    pub(super) fn is_changed(&self, path: &[u8]) -> bool {
        self.changes.contains_key(&key(path))
    }

    /// Returns the source of a bytecode file.
    pub(super) fn source_of(&self, bytecode: &[u8]) -> Option<Location> {
        pyc::sources(bytecode).iter().find_map(|path| self.find(path))
    }

    /// Returns the file at a path, following symlinks.
    pub(super) fn find(&self, path: &[u8]) -> Option<Location> {
        let mut rest: Vec<&[u8]> = path.rsplit(|byte| *byte == b'/').collect();
        let mut names: Vec<&[u8]> = Vec::new();
        for _ in 0..STEPS_MAX {
            match rest.pop()? {
                b"" | b"." => continue,
                b".." => {
                    names.pop();
                    continue;
                }
                name => names.push(name),
            }

            // A change hides the base image's entry. A file is a result only at the end of the path.
            let path = names.join(&b'/');
            let target = match (self.changes.get(&key(&path)), self.base.get(&path)) {
                (Some(Node::File(file)), _) => {
                    return rest.is_empty().then_some(Location::Changed(*file));
                }
                (None, Some(Lower::Other)) => {
                    return rest.is_empty().then_some(Location::Base(path));
                }
                (Some(Node::Other), _) => return None,
                (Some(Node::Directory), _) | (None, Some(Lower::Folder(_)) | None) => continue,
                (Some(Node::Symlink(target)), _) => &target[..],
                (None, Some(Lower::Symlink(target))) => &target[..],
            };

            // Replace the link's name with its target. An absolute one starts at the root.
            names.truncate(if target.starts_with(b"/") { 0 } else { names.len() - 1 });
            rest.extend(target.rsplit(|byte| *byte == b'/'));
        }
        None
    }
}
