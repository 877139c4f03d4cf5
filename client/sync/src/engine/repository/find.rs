//! Finds the repositories that both sides have, and the paths that sync as part of each.
//!
//! A repository's first transfer, its deletion and a change of its ref format are left to file
//! sync, and so is any path that a guard, a one-way rule or the policy covers.

use std::collections::BTreeMap;

use towline_filesync::reconcile::below;
use towline_filesync::tree::Scan;
use towline_filesync::{Entry, Kind, TreePath, guard};

use super::checkout::{Checkout, dot_git_of};
use super::snapshot::{Role, in_checkout, split_checkout};
use crate::engine::Engine;
use crate::paths::ancestors;

/// Maximum number of linked worktrees per repository. The files of others sync one by one.
const WORKTREES_MAX: usize = 100;

/// A repository or submodule that both sides have.
#[derive(Debug)]
pub(crate) struct Repository {
    /// Its git directory, in the folder.
    pub(super) directory: TreePath,
    /// The main working tree, and then the linked ones.
    pub(super) checkouts: Vec<Checkout>,
    pub(super) is_reftable: bool,
    /// Its paths in the folder that either side has changed.
    pub(super) changed: Vec<TreePath>,
}

impl Repository {
    /// Converts a path in the git directory to a path in the folder.
    pub(super) fn folder_path(&self, path: &[u8]) -> Option<TreePath> {
        TreePath::from_bytes(&[self.directory.as_bytes(), b"/", path].concat()).ok()
    }

    /// Converts a path in the folder to a path in the git directory.
    pub(super) fn inner_path(&self, path: &TreePath) -> Option<TreePath> {
        let inside = path.as_bytes().strip_prefix(self.directory.as_bytes())?;
        TreePath::from_bytes(inside.strip_prefix(b"/")?).ok()
    }

    /// Returns the path in the folder of a checkout's index.
    pub(super) fn index_path(&self, prefix: &[u8]) -> Option<TreePath> {
        self.folder_path(in_checkout(prefix, "index")?.as_bytes())
    }

    pub(super) fn has_checkout(&self, prefix: &[u8]) -> bool {
        self.checkouts.iter().any(|checkout| checkout.prefix == prefix)
    }
}

/// Returns the laptop's git directory that a path is in.
pub(super) fn git_directory_of(path: &TreePath, local: &Scan) -> Option<TreePath> {
    if !path.components().any(|name| name == b".git") {
        return None;
    }
    let has = |directory: &TreePath, name: &[u8]| {
        directory.join(name).is_ok_and(|path| local.entries.contains_key(&path))
    };
    ancestors(path).find(|directory| {
        has(directory, b"objects")
            && has(directory, b"HEAD")
            && directory
                .join(b"HEAD")
                .is_ok_and(|head| guard::git_directory(&head).as_ref() == Some(directory))
    })
}

impl Engine {
    /// Describes the repository in a git directory; `None` if its files sync one by one.
    pub(super) fn repository_at(&self, directory: &TreePath, local: &Scan) -> Option<Repository> {
        let child = |name: &str| {
            TreePath::from_bytes(&[directory.as_bytes(), b"/", name.as_bytes()].concat()).ok()
        };
        let is_complete = self.is_on_both_sides(&child("HEAD")?, Kind::File, local)
            && self.is_on_both_sides(&child("objects")?, Kind::Directory, local)
            && self.is_on_both_sides(&child("refs")?, Kind::Directory, local);
        let tables = child("reftable/tables.list")?;
        let is_reftable = local.entries.contains_key(&tables);
        if !is_complete || is_reftable != self.ledger.guest().contains_key(&tables) {
            return None;
        }
        let top = match directory.name() {
            b".git" => directory.parent(),
            // A submodule that is not checked out has no working tree.
            _ => Some(self.folder.git.top_of(&child("index")?)?),
        };
        let mut checkouts = vec![Checkout::new(&self.folder.path, directory, Vec::new(), top)];
        let worktrees = child("worktrees")?;
        let pointers = below(&local.entries, &worktrees)
            .filter(|path| path.depth() == worktrees.depth() + 2 && path.name() == b"gitdir");
        let linked = pointers.filter_map(|gitdir| {
            let own = gitdir.parent()?;
            let has_head = self.is_on_both_sides(&own.join(b"HEAD").ok()?, Kind::File, local);
            let top = self.linked_worktree(gitdir, local).filter(|_| has_head)?.parent()?;
            let prefix = [b"worktrees/", own.name(), b"/"].concat();
            Some(Checkout::new(&self.folder.path, directory, prefix, Some(top)))
        });
        checkouts.extend(linked.take(WORKTREES_MAX));
        let repository = Repository {
            directory: directory.clone(),
            checkouts,
            is_reftable,
            changed: Vec::new(),
        };
        let has =
            |name: &str| child(name).is_some_and(|path| self.is_part_of(&repository, &path, local));
        (has("HEAD") && has("index") && has("refs")).then_some(repository)
    }

    /// Returns the `.git` of a linked worktree if both sides have it.
    pub(crate) fn linked_worktree(&self, gitdir: &TreePath, local: &Scan) -> Option<TreePath> {
        let is_shared = |path: &TreePath| {
            local.entries.contains_key(path) && self.ledger.guest().contains_key(path)
        };
        dot_git_of(&self.folder.path, gitdir)
            .filter(|dot_git| is_shared(gitdir) && is_shared(dot_git))
    }

    fn is_on_both_sides(&self, path: &TreePath, kind: Kind, local: &Scan) -> bool {
        let entries = [local.entries.get(path), self.ledger.guest().get(path)];
        entries.into_iter().all(|entry| entry.is_some_and(|entry| entry.kind == kind))
    }

    /// Returns whether a path in the folder syncs as part of a repository, and not as a file.
    pub(super) fn is_part_of(
        &self,
        repository: &Repository,
        path: &TreePath,
        local: &Scan,
    ) -> bool {
        let Some(inner) = repository.inner_path(path) else { return false };
        let Some(role) = Role::of(&inner) else { return false };
        let (prefix, inside) = split_checkout(inner.as_bytes());
        let entries = [local.entries.get(path), self.ledger.guest().get(path)];
        let is_kind = |kind: Kind| entries.iter().flatten().any(|entry| entry.kind == kind);
        // The guards judge storage by its path. An operation's state is judged by its content.
        let is_guarded = || {
            let in_main = repository.folder_path(inside);
            in_main.is_none_or(|path| guard::guarded(&path, |_| false).is_some())
        };
        let is_storage = inside.contains(&b'/') && role != Role::Operation;
        repository.has_checkout(prefix)
            && !is_kind(Kind::Symlink)
            && !((is_storage || inside == b"HEAD") && is_guarded())
            && !local.ways.hides(path)
            && local.ways.of(path, is_kind(Kind::Directory)).is_none()
    }

    /// Returns the entries of one side's listing that are part of a repository, by their path in
    /// its git directory.
    pub(super) fn parts_in(
        &self,
        repository: &Repository,
        listing: &BTreeMap<TreePath, Entry>,
        local: &Scan,
    ) -> BTreeMap<TreePath, Entry> {
        let parts = below(listing, &repository.directory)
            .filter(|path| self.is_part_of(repository, path, local));
        parts
            .filter_map(|path| Some((repository.inner_path(path)?, listing.get(path)?.clone())))
            .collect()
    }
}

/// Returns the paths whose change shows that a listing of loose refs is out of date. Git writes
/// them before it removes what they replace.
pub(super) fn witnesses(repository: &Repository) -> Vec<TreePath> {
    let names = ["packed-refs", "reftable/tables.list", "HEAD", "index"];
    let all = repository
        .checkouts
        .iter()
        .flat_map(|checkout| names.map(|name| in_checkout(&checkout.prefix, name)));
    all.flatten().filter_map(|path| repository.folder_path(path.as_bytes())).collect()
}
