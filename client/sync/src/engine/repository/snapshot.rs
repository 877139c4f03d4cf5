//! The files of a git directory that only make sense together, and the order in which to write them.
//!
//! Pure. Paths are relative to the repository's git directory.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use towline_filesync::git_index::Index;
pub(super) use towline_filesync::outer::split_checkout;
use towline_filesync::reconcile::below;
use towline_filesync::{ContentId, Entry, Kind, TreePath};

use super::operation;
use crate::paths::ancestors;

/// Refs that git keeps at the top of a checkout's git directory.
const ROOT_REFS: [&str; 9] = [
    "HEAD",
    "ORIG_HEAD",
    "AUTO_MERGE",
    "REBASE_HEAD",
    "CHERRY_PICK_HEAD",
    "REVERT_HEAD",
    "MERGE_AUTOSTASH",
    "BISECT_HEAD",
    "BISECT_EXPECTED_REV",
];

/// The purpose of a path in a git directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    LooseRef,
    PackedRefs,
    /// A reftable, or the list of them.
    Table,
    Reflog,
    Index,
    /// The shared part of a split index.
    SharedIndex,
    /// The state of a merge, rebase, cherry-pick, revert, am or bisect.
    Operation,
}

impl Role {
    /// Returns the role of a path; `None` for one that syncs as an ordinary file.
    pub(super) fn of(path: &TreePath) -> Option<Self> {
        let (checkout, inside) = split_checkout(path.as_bytes());
        let names: Vec<&[u8]> = inside.split(|byte| *byte == b'/').collect();
        Some(match names[..] {
            [b"refs", ..] => Self::LooseRef,
            [name] if ROOT_REFS.iter().any(|root| root.as_bytes() == name) => Self::LooseRef,
            [b"packed-refs"] if checkout.is_empty() => Self::PackedRefs,
            [b"reftable", ..] => Self::Table,
            [b"logs", ..] => Self::Reflog,
            [b"index"] => Self::Index,
            [name] if name.starts_with(b"sharedindex.") => Self::SharedIndex,
            _ if operation::is_state_file(&names) => Self::Operation,
            _ => return None,
        })
    }

    /// Returns whether the values of refs are read from such a file.
    pub(super) fn stores_refs(self) -> bool {
        matches!(self, Self::LooseRef | Self::PackedRefs | Self::Table)
    }

    /// Returns whether each side keeps its own version of such a file.
    pub(super) fn is_index(self) -> bool {
        matches!(self, Self::Index | Self::SharedIndex)
    }

    /// Returns whether a new time on this file means nothing. A shared index is named after its
    /// content, and every git command that reads it sets its time.
    pub(super) fn is_touched_by_readers(path: &TreePath) -> bool {
        Self::of(path) == Some(Self::SharedIndex)
    }
}

/// Returns the path of a name in a checkout's git directory.
pub(super) fn in_checkout(prefix: &[u8], name: &str) -> Option<TreePath> {
    TreePath::from_bytes(&[prefix, name.as_bytes()].concat()).ok()
}

/// A file with its content, or a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct File {
    pub(super) entry: Entry,
    pub(super) bytes: Bytes,
}

impl File {
    /// Creates a file that neither side has yet.
    pub(super) fn new(bytes: impl Into<Bytes>) -> Self {
        Self { entry: Entry::new(Kind::File, 0o644), bytes: bytes.into() }
    }

    pub(super) fn is_directory(&self) -> bool {
        self.entry.kind == Kind::Directory
    }
}

/// Returns whether two versions of a path have the same type and content.
pub(super) fn is_same(one: Option<&File>, other: Option<&File>) -> bool {
    let one = one.map(|file| (file.entry.kind, &file.bytes));
    one == other.map(|file| (file.entry.kind, &file.bytes))
}

/// One side's paths that have a [`Role`].
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Snapshot(pub(super) BTreeMap<TreePath, File>);

impl Snapshot {
    /// Returns a file or directory of a checkout.
    pub(super) fn get(&self, prefix: &[u8], name: &str) -> Option<&File> {
        self.0.get(&in_checkout(prefix, name)?)
    }

    /// Returns the files, without directories, that have a role.
    pub(super) fn files(&self, role: Role) -> impl Iterator<Item = (&TreePath, &File)> {
        self.0
            .iter()
            .filter(move |(path, file)| !file.is_directory() && Role::of(path) == Some(role))
    }

    /// Parses a checkout's index; `None` if it is missing or malformed.
    pub(super) fn index(&self, prefix: &[u8]) -> Option<Index> {
        Index::parse(&self.get(prefix, "index")?.bytes, |name: &str| {
            Some(self.get(prefix, name)?.bytes.to_vec())
        })
    }

    /// Returns the id of the content that a checkout's index stages. A missing index stages nothing.
    pub(super) fn staged_id(&self, prefix: &[u8]) -> ContentId {
        match self.index(prefix) {
            Some(index) => index.staged(),
            None => ContentId::of(self.get(prefix, "index").map_or(&[], |file| &file.bytes)),
        }
    }

    /// Returns the paths that differ from another snapshot, each with its role.
    pub(super) fn differences(&self, other: &Self) -> Vec<(TreePath, Role)> {
        let paths: BTreeSet<&TreePath> = self.0.keys().chain(other.0.keys()).collect();
        let differing =
            paths.into_iter().filter(|path| !is_same(self.0.get(path), other.0.get(path)));
        differing.filter_map(|path| Some((path.clone(), Role::of(path)?))).collect()
    }

    /// Sets or removes a path, and creates its parents. Does nothing if other files are in the way.
    pub(super) fn set(&mut self, path: &TreePath, file: Option<File>) {
        let inside: Vec<TreePath> = below(&self.0, path).cloned().collect();
        if inside.iter().any(|below| self.is_file(below))
            || ancestors(path).any(|above| self.is_file(&above))
        {
            return;
        }

        if !file.as_ref().is_some_and(File::is_directory) {
            for path in &inside {
                self.0.remove(path);
            }
        }
        let Some(file) = file else {
            self.0.remove(path);
            return;
        };

        for parent in ancestors(path).filter(|parent| Role::of(parent).is_some()) {
            let directory = File { entry: Entry::new(Kind::Directory, 0o755), bytes: Bytes::new() };
            self.0.entry(parent).or_insert(directory);
        }
        self.0.insert(path.clone(), file);
    }

    fn is_file(&self, path: &TreePath) -> bool {
        self.0.get(path).is_some_and(|file| !file.is_directory())
    }

    /// Returns the edits that make this snapshot equal to `target`, except for indexes.
    pub(super) fn edits_to(&self, target: &Self) -> Vec<Edit> {
        let mut removals = Vec::new();
        let mut puts = Vec::new();
        for (path, role) in
            self.differences(target).into_iter().filter(|(_, role)| !role.is_index())
        {
            let old = self.0.get(&path);
            let new = target.0.get(&path);
            if old.is_some_and(|old| new.is_none_or(|new| new.entry.kind != old.entry.kind)) {
                let phase = match role {
                    Role::Operation | Role::PackedRefs => Phase::Prepare,
                    Role::Table => Phase::Finish,
                    _ => Phase::Commit,
                };
                removals.push(Edit { phase, path: path.clone(), file: None });
            }

            if new.is_some() {
                let phase = match role {
                    Role::PackedRefs => Phase::Prepare,
                    Role::Table if path.name() != b"tables.list" => Phase::Prepare,
                    Role::Operation => Phase::Finish,
                    _ => Phase::Commit,
                };
                puts.push(Edit { phase, path, file: new.cloned() });
            }
        }

        // Write the heads last. A branch must exist before `HEAD` names it, and git takes `MERGE_HEAD`
        // as the sign that the other files of a merge are there.
        puts.sort_by_key(|edit| {
            edit.path.name().ends_with(b"HEAD")
                && edit.file.as_ref().is_some_and(|file| !file.is_directory())
        });
        removals.into_iter().rev().chain(puts).collect()
    }
}

/// A step in changing a repository. Each starts only after the one before has succeeded, so that an
/// interruption leaves every ref at its old or its new value, and no operation without its index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// Ends an operation, and writes the index and the storage that loose refs still override.
    Prepare,
    /// Moves the refs.
    Commit,
    /// Writes an operation's state, and removes replaced tables.
    Finish,
}

pub(super) const PHASES: [Phase; 3] = [Phase::Prepare, Phase::Commit, Phase::Finish];

/// The replacement or removal of one path.
#[derive(Debug)]
pub(super) struct Edit {
    pub(super) phase: Phase,
    pub(super) path: TreePath,
    pub(super) file: Option<File>,
}

/// The common ancestor and both sides' versions of something.
#[derive(Debug, Clone, Copy)]
pub(super) struct Versions<T> {
    pub(super) base: T,
    pub(super) laptop: T,
    pub(super) guest: T,
}

impl<T> Versions<T> {
    pub(super) fn map<'a, U>(&'a self, mut convert: impl FnMut(&'a T) -> U) -> Versions<U> {
        Versions {
            base: convert(&self.base),
            laptop: convert(&self.laptop),
            guest: convert(&self.guest),
        }
    }

    pub(super) fn try_map<'a, U, E>(
        &'a self,
        mut convert: impl FnMut(&'a T) -> Result<U, E>,
    ) -> Result<Versions<U>, E> {
        Ok(Versions {
            base: convert(&self.base)?,
            laptop: convert(&self.laptop)?,
            guest: convert(&self.guest)?,
        })
    }

    pub(super) fn all(&self) -> [&T; 3] {
        [&self.base, &self.laptop, &self.guest]
    }
}

impl<T: PartialEq> Versions<T> {
    /// Returns whether the laptop has a change that the sandbox lacks.
    pub(super) fn is_new_on_laptop(&self) -> bool {
        self.laptop != self.base && self.laptop != self.guest
    }

    /// Returns whether the sandbox has a change that the laptop lacks.
    pub(super) fn is_new_in_guest(&self) -> bool {
        self.guest != self.base && self.guest != self.laptop
    }
}
