//! The rule that keeps a dependency directory in a state that its package manager produced.
//!
//! Pure. Such a directory is valid only as a whole, so the changes of the two sides are never merged.
//! Once the sandbox changes it, the sandbox owns it. When the local one changes too, it replaces the
//! sandbox's. The bases record the last upload, so they show which sides have changed.

use std::ops::BitOr;

use super::{Ecosystem, LockFile, MARKERS, is_named, is_named_file};
use crate::direction::{DirectionRules, SyncDirection};
use crate::entry::{Entry, Kind};
use crate::path::TreePath;

/// The sides that have changed a path, or any path of a directory, since its last upload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[doc(hidden)] // internal
pub struct Changes {
    /// The local directory has changed.
    pub local: bool,
    /// The sandbox's directory has changed.
    pub sandbox: bool,
    /// The sandbox has a change that the local directory certainly lacks.
    pub sandbox_only: bool,
}

/// The way in which the directories of one installation sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[doc(hidden)] // internal
pub enum Treatment {
    /// The sandbox has changed nothing, so local changes are uploaded as they happen.
    Follow,
    /// The sandbox owns the directories, and nothing is transferred.
    Leave,
    /// The sandbox's directories become copies of the local ones.
    Replace,
}

impl Changes {
    /// Compares each side's entry with its entry at the last upload. A directory's own entry is no
    /// change, because caches leave empty directories behind.
    pub fn of(base: Option<[&Entry; 2]>, local: Option<&Entry>, sandbox: Option<&Entry>) -> Self {
        let local_base = without_directory(base.map(|[local, _]| local));
        let sandbox_base = without_directory(base.map(|[_, sandbox]| sandbox));
        let local = without_directory(local);
        let sandbox = without_directory(sandbox);

        // Package managers link files to their caches, which changes the change time of every link.
        let is_same_locally = is_same(local, local_base, |now, then| {
            let has_same_hash = now.content().is_some() && now.content() == then.content();
            now.mode == then.mode && (now.has_content_of(then) || has_same_hash)
        });
        let is_same_in_sandbox = is_same(sandbox, sandbox_base, Entry::survived_as);
        let may_be_equal = is_same(local, sandbox, |local, sandbox| {
            local.target() == sandbox.target() && local.stamp.size == sandbox.stamp.size
        });
        Self {
            local: !is_same_locally,
            sandbox: !is_same_in_sandbox,
            sandbox_only: !is_same_in_sandbox && (is_same_locally || !may_be_equal),
        }
    }

    /// Returns the treatment of an installation with these changes. A replacement waits for a barrier,
    /// because until then the package manager of either side may still be running.
    pub fn treatment(self, moment: Moment) -> Treatment {
        match (self.sandbox, self.local, moment) {
            (false, _, _) => Treatment::Follow,
            (true, true, Moment::Barrier) => Treatment::Replace,
            (true, true, Moment::Between) | (true, false, _) => Treatment::Leave,
        }
    }
}

/// The time of a decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[doc(hidden)] // internal
pub enum Moment {
    /// Before or after a command.
    Barrier,
    /// Between two barriers.
    Between,
}

impl BitOr for Changes {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self {
            local: self.local || other.local,
            sandbox: self.sandbox || other.sandbox,
            sandbox_only: self.sandbox_only || other.sandbox_only,
        }
    }
}

fn without_directory(entry: Option<&Entry>) -> Option<&Entry> {
    entry.filter(|entry| entry.kind != Kind::Directory)
}

fn is_same(a: Option<&Entry>, b: Option<&Entry>, equal: impl Fn(&Entry, &Entry) -> bool) -> bool {
    match (a, b) {
        (Some(a), Some(b)) => equal(a, b),
        (a, b) => a.is_none() && b.is_none(),
    }
}

/// The identity of the dependency directories that are valid only together.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[doc(hidden)] // internal
pub enum Installation {
    /// The tree is itself a Python environment.
    Root,
    /// The directories of a Node.js workspace, which link to each other. The path is its lock file.
    Workspace(TreePath),
    /// A single directory.
    Directory(TreePath),
}

impl Installation {
    /// Returns the installation of a dependency directory. `exists` reports local paths.
    pub fn of(directory: &TreePath, exists: impl Fn(&TreePath) -> bool) -> Self {
        if has_marker(None, &exists) {
            return Self::Root;
        }
        let is_node = Ecosystem::of(directory) == Ecosystem::Node;
        let lock_files = if is_node { LockFile::describing(directory, exists) } else { Vec::new() };
        lock_files.into_iter().next().map_or(Self::Directory(directory.clone()), Self::Workspace)
    }
}

/// Returns the dependency directory that contains a path: one that the client found, or one that an
/// `up:` rule or an upload-only volume covers. `exists` reports local paths.
#[doc(hidden)] // internal
pub fn directory_of(
    path: &TreePath,
    rules: &DirectionRules,
    exists: impl Fn(&TreePath) -> bool,
) -> Option<TreePath> {
    if let Some(directory) = rules.dependencies().containing(path) {
        return Some(directory.clone());
    }
    if rules.of(path, true) != Some(SyncDirection::Up) {
        return None;
    }

    // The outermost upload-only ancestor that looks like a dependency directory is the one.
    let is_in_environment = has_marker(None, &exists);
    let candidates = std::iter::successors(Some(path.clone()), TreePath::parent);
    let directories = candidates.filter(|candidate| {
        let is_known = is_named(candidate) || is_named_file(candidate);
        (is_in_environment || is_known || has_marker(Some(candidate), &exists))
            && rules.of(candidate, true) == Some(SyncDirection::Up)
    });
    directories.last()
}

/// Returns whether an ignored directory has the usual name of a dependency directory.
#[doc(hidden)] // internal
pub fn has_usual_name(directory: &TreePath) -> bool {
    is_named(directory) || matches!(directory.name(), b".venv" | b"venv")
}

/// Returns whether a directory is a Python environment; `None` is the root.
fn has_marker(directory: Option<&TreePath>, exists: impl Fn(&TreePath) -> bool) -> bool {
    MARKERS.iter().any(|name| {
        let marker = directory.map_or(TreePath::from_bytes(name), |top| top.join(name));
        marker.is_ok_and(|marker| exists(&marker))
    })
}
