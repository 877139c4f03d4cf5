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

    ancestors(path).find(|directory| {
        has_child(directory, b"objects", local)
            && has_child(directory, b"HEAD", local)
            && directory
                .join(b"HEAD")
                .is_ok_and(|head| guard::git_directory(&head).as_ref() == Some(directory))
    })
}

fn has_child(directory: &TreePath, name: &[u8], local: &Scan) -> bool {
    directory.join(name).is_ok_and(|path| local.entries.contains_key(&path))
}

/// Returns the path of a name in a directory. The name may have several components.
fn path_in(directory: &TreePath, name: &str) -> Option<TreePath> {
    TreePath::from_bytes(&[directory.as_bytes(), b"/", name.as_bytes()].concat()).ok()
}

impl Engine {
    /// Describes the repository in a git directory; `None` if its files sync one by one.
    pub(super) fn repository_at(&self, directory: &TreePath, local: &Scan) -> Option<Repository> {
        // Both sides must have a complete git directory, and store their refs in the same format.
        let is_complete = self.is_on_both_sides(&path_in(directory, "HEAD")?, Kind::File, local)
            && self.is_on_both_sides(&path_in(directory, "objects")?, Kind::Directory, local)
            && self.is_on_both_sides(&path_in(directory, "refs")?, Kind::Directory, local);
        let tables = path_in(directory, "reftable/tables.list")?;
        let is_reftable = local.entries.contains_key(&tables);
        if !is_complete || is_reftable != self.ledger.guest().contains_key(&tables) {
            return None;
        }

        let top = match directory.name() {
            b".git" => directory.parent(),
            // A submodule that is not checked out has no working tree.
            _ => Some(self.folder.git.top_of(&path_in(directory, "index")?)?),
        };
        let mut checkouts = vec![Checkout::new(&self.folder.path, directory, Vec::new(), top)];

        let worktrees = path_in(directory, "worktrees")?;
        let pointers = below(&local.entries, &worktrees)
            .filter(|path| path.depth() == worktrees.depth() + 2 && path.name() == b"gitdir");
        let linked = pointers.filter_map(|gitdir| {
            let git_directory = gitdir.parent()?;
            let has_head =
                self.is_on_both_sides(&git_directory.join(b"HEAD").ok()?, Kind::File, local);
            let top = self.linked_worktree(gitdir, local)?.parent()?;
            if !has_head {
                return None;
            }
            let prefix = [b"worktrees/", git_directory.name(), b"/"].concat();
            Some(Checkout::new(&self.folder.path, directory, prefix, Some(top)))
        });
        checkouts.extend(linked.take(WORKTREES_MAX));

        let repository = Repository {
            directory: directory.clone(),
            checkouts,
            is_reftable,
            changed: Vec::new(),
        };

        // A rule may take one of these out of the repository's sync, which cannot work without it.
        let has_essential_parts = ["HEAD", "index", "refs"].into_iter().all(|name| {
            path_in(directory, name).is_some_and(|path| self.is_part_of(&repository, &path, local))
        });
        if has_essential_parts { Some(repository) } else { None }
    }

    /// Returns the `.git` of a linked worktree if both sides have it.
    pub(crate) fn linked_worktree(&self, gitdir: &TreePath, local: &Scan) -> Option<TreePath> {
        let dot_git = dot_git_of(&self.folder.path, gitdir)?;
        let is_shared = [gitdir, &dot_git]
            .into_iter()
            .all(|path| local.entries.contains_key(path) && self.ledger.guest().contains_key(path));
        if is_shared { Some(dot_git) } else { None }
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
        let is_symlink = entries.iter().flatten().any(|entry| entry.kind == Kind::Symlink);
        let is_directory = entries.iter().flatten().any(|entry| entry.kind == Kind::Directory);
        if !repository.has_checkout(prefix) || is_symlink {
            return false;
        }

        // The guards judge refs and other storage by the path that it would have in the main checkout.
        // The state of an operation is exempt, because it is judged by its content.
        let is_storage = inside.contains(&b'/') && role != Role::Operation;
        if is_storage || inside == b"HEAD" {
            let in_main = repository.folder_path(inside);
            if in_main.is_none_or(|path| guard::guarded(&path, |_| false).is_some()) {
                return false;
            }
        }

        !local.ways.hides(path) && local.ways.of(path, is_directory).is_none()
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
