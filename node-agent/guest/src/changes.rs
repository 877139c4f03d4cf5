//! Computes a sandbox's changes against its image by walking the overlay's upper directory
//! alongside the image.
//!
//! The result is deterministic: paths are in byte order, a file equal to the image's is unchanged
//! even if it was rewritten, and timestamps are ignored. A hostile workload may have written either
//! tree and may modify it during the walk, so each file is opened once without following symlinks
//! and inspected through its descriptor. Depth and directory size are limited.

mod compare;
mod excluded;
mod links;
mod packages;
mod walk;

use std::io;
use std::os::fd::OwnedFd;

pub(crate) use compare::{FileId, OpenFile};
pub(crate) use excluded::{AgentPaths, Excluded, Generated};
pub(crate) use packages::{PackageChange, packages_changed};
pub(crate) use walk::{walk, walk_with};

/// File metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Meta {
    pub(crate) kind: Kind,
    /// Permissions with setuid, setgid and sticky bit.
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Length of a regular file or symlink target; otherwise 0.
    pub(crate) size: u64,
    /// Device number of a device node; otherwise 0.
    pub(crate) device: u64,
    /// Hard link count.
    pub(crate) links: u64,
    /// Modification time in seconds since the Unix epoch.
    pub(crate) modified_s: i64,
}

/// A file type, excluding sockets and whiteouts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Regular,
    Directory,
    Symlink,
    Character,
    Block,
    Fifo,
}

/// The attributes in which a file differs from the image's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Differences {
    pub(crate) kind: bool,
    /// File content, symlink target or device number.
    pub(crate) content: bool,
    pub(crate) mode: bool,
    pub(crate) owner: bool,
    pub(crate) xattrs: bool,
    /// The set of hard links. Set only if nothing else differs.
    pub(crate) links: bool,
}

/// One change, at a path relative to the root.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) path: Vec<u8>,
    pub(crate) what: ChangeKind,
}

/// The kind of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangeKind {
    Added(Meta),
    Changed {
        before: Meta,
        now: Meta,
        differs: Differences,
    },
    /// Removed recursively.
    Removed(Meta),
}

/// Content to include besides the changes against the image.
#[derive(Debug, Default)]
pub(crate) struct WalkOptions {
    /// Report the whole tree as added, as if the image were empty.
    pub(crate) whole: bool,
    /// Include the workspace folder at its mount point.
    pub(crate) project: Option<Project>,
    /// Include Python sources that have only a new time, if there is new bytecode beside them. The
    /// bytecode records that time.
    pub(crate) bytecode: bool,
}

/// The workspace folder.
#[derive(Debug)]
pub(crate) struct Project {
    /// The mount point relative to the root, without symlinks.
    pub(crate) path: Vec<u8>,
    /// The folder's descriptor.
    pub(crate) folder: OwnedFd,
}

/// An error that ends a walk.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WalkError {
    #[error("/{}: {source}", String::from_utf8_lossy(path))]
    At { path: Vec<u8>, source: io::Error },
    #[error("/{} is nested deeper than {max} directories", String::from_utf8_lossy(path))]
    TooDeep { path: Vec<u8>, max: usize },
    #[error("/{} has more than {max} entries", String::from_utf8_lossy(path))]
    TooMany { path: Vec<u8>, max: usize },
    #[error("/{} was truncated while it was being read", String::from_utf8_lossy(path))]
    Truncated { path: Vec<u8> },
    #[error(
        "/{} cannot be stored in an image: names that begin with .wh. are reserved for whiteouts",
        String::from_utf8_lossy(path)
    )]
    ReservedName { path: Vec<u8> },
    #[error("the receiver has disconnected")]
    Stopped,
}

impl WalkError {
    /// Returns the error for a failed operation on `path`.
    pub(crate) fn at(path: &[u8], source: impl Into<io::Error>) -> Self {
        Self::At { path: path.to_vec(), source: source.into() }
    }
}

/// Receives the results of a walk. Returning an error ends the walk.
pub(crate) trait Visitor {
    /// Visits one change, in path order, with the current file unless it was removed.
    fn change(&mut self, change: Change, now: Option<&OpenFile>) -> Result<(), WalkError>;
    /// Visits an unchanged directory once, just before the first change inside it. This may be out
    /// of byte order: `a-b` precedes `a/b`, and only the latter shows that `a` is needed.
    fn ancestor(&mut self, path: &[u8], folder: &OpenFile) -> Result<(), WalkError>;
    /// Reports progress: on a new file if `new`, otherwise within a long comparison.
    fn progress(&mut self, new: bool) -> Result<(), WalkError>;
    /// Reports an excluded file.
    fn excluded(&mut self, why: Excluded);
}
