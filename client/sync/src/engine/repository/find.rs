//! Finds the repositories that both sides have, and the paths that sync as part of each.
//!
//! A repository's first transfer, its deletion and a change of its ref format are left to file
//! sync, and so is any path that a guard, a one-way rule or the policy covers.

use std::collections::BTreeMap;
use std::path::PathBuf;

use towline_filesync::outer::owner_of;
use towline_filesync::reconcile::below;
use towline_filesync::tree::Scan;
use towline_filesync::{Entry, Kind, TreePath, guard};

use super::checkout::{Checkout, dot_git_of};
use super::other_checkouts::Prefixes;
use super::snapshot::{Role, in_checkout, split_checkout};
use crate::engine::Engine;
use crate::paths::ancestors;

/// Maximum number of linked worktrees per repository. The files of others sync one by one.
pub(super) const WORKTREES_MAX: usize = 100;

/// A repository or submodule that both sides have.
#[derive(Debug)]
pub(crate) struct Repository {
    /// Its git directory, in the folder.
    pub(super) directory: TreePath,
    /// The absolute path of that directory.
    pub(super) on_disk: PathBuf,
    /// The working trees that both sides have. The first is the main one, or in an outer repository the
    /// folder's own.
    pub(super) checkouts: Vec<Checkout>,
    /// The laptop's other checkouts.
    pub(super) local_only: Prefixes,
    /// Those of them that are outside the folder.
    pub(super) outside: Prefixes,
    pub(super) is_reftable: bool,
    /// Its paths in the folder that either side has changed.
    pub(super) changed: Vec<TreePath>,
}

impl Repository {
    /// Converts a path in the git directory to a path in the folder.
    pub(super) fn folder_path(&self, path: &[u8]) -> Option<TreePath> {
        path_in(&self.directory, path)
    }

    /// Converts a path in the folder to a path in the git directory.
    pub(super) fn inner_path(&self, path: &TreePath) -> Option<TreePath> {
        TreePath::from_bytes(inner_bytes(&self.directory, path)?).ok()
    }

    /// Returns the path in the folder of a checkout's index.
    pub(super) fn index_path(&self, prefix: &[u8]) -> Option<TreePath> {
        self.folder_path(in_checkout(prefix, "index")?.as_bytes())
    }

    pub(super) fn has_checkout(&self, prefix: &[u8]) -> bool {
        self.checkouts.iter().any(|checkout| checkout.prefix == prefix)
    }

    /// Returns the paths in the folder of `HEAD` and its reflog, for each checkout outside the folder.
    pub(super) fn outside_heads(&self) -> impl Iterator<Item = TreePath> {
        let heads = self
            .outside
            .iter()
            .flat_map(|prefix| ["HEAD", "logs/HEAD"].map(|name| in_checkout(prefix, name)));
        heads.flatten().filter_map(|head| self.folder_path(head.as_bytes()))
    }

    /// Returns the prefixes of the directories that store refs: the shared one, and then each checkout's.
    pub(super) fn ref_stores(&self) -> impl Iterator<Item = &[u8]> {
        let prefixes = self.checkouts.iter().map(|checkout| &checkout.prefix[..]);
        std::iter::once(&b""[..]).chain(prefixes.filter(|prefix| !prefix.is_empty()))
    }
}

/// Returns a path relative to a directory that contains it.
pub(super) fn inner_bytes<'a>(directory: &TreePath, path: &'a TreePath) -> Option<&'a [u8]> {
    path.as_bytes().strip_prefix(directory.as_bytes())?.strip_prefix(b"/")
}

/// Returns the linked worktrees of a git directory that a listing has.
pub(super) fn linked_prefixes<T>(
    directory: &TreePath,
    listing: &BTreeMap<TreePath, T>,
) -> Prefixes {
    let Some(worktrees) = path_in(directory, "worktrees") else { return Prefixes::new() };
    let directories =
        below(listing, &worktrees).filter(|path| path.depth() == worktrees.depth() + 1);
    directories.map(|path| [b"worktrees/", path.name(), b"/"].concat()).collect()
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
pub(super) fn path_in(directory: &TreePath, name: impl AsRef<[u8]>) -> Option<TreePath> {
    TreePath::from_bytes(&[directory.as_bytes(), b"/", name.as_ref()].concat()).ok()
}

impl Engine {
    /// Describes the repository in a git directory; `None` if its files sync one by one.
    pub(super) fn repository_at(&self, directory: &TreePath, local: &Scan) -> Option<Repository> {
        let grafts = &self.folder.git.grafts;
        let own_prefix = grafts.checkout_in(directory).map_or(&[][..], |outer| &outer.prefix);
        let head = path_in(directory, [own_prefix, b"HEAD"].concat())?;
        let index = path_in(directory, [own_prefix, b"index"].concat())?;

        // Both sides must have a complete git directory, and store their refs in the same format.
        let is_complete = self.is_on_both_sides(&head, Kind::File, local)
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
            _ => Some(self.folder.git.top_of(&index)?),
        };
        let mut checkouts = vec![Checkout::new(grafts, directory, own_prefix.to_vec(), top)];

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
            Some(Checkout::new(grafts, directory, prefix, Some(top)))
        });
        checkouts.extend(linked.take(WORKTREES_MAX));

        let mut local_only = linked_prefixes(directory, &local.entries);
        local_only.insert(Vec::new());
        local_only.retain(|prefix| checkouts.iter().all(|checkout| checkout.prefix != *prefix));

        let repository = Repository {
            directory: directory.clone(),
            on_disk: grafts.on_disk(directory.as_path()),
            checkouts,
            outside: &self.outside_checkouts(directory, local) & &local_only,
            local_only,
            is_reftable,
            changed: Vec::new(),
        };

        // A rule may take one of these out of the repository's sync, which cannot work without it.
        let has_essential_parts = [head, index, path_in(directory, "refs")?]
            .iter()
            .all(|path| self.is_part_of(&repository, path, local));
        if has_essential_parts { Some(repository) } else { None }
    }

    /// Returns the `.git` of a linked worktree if both sides have it.
    pub(crate) fn linked_worktree(&self, gitdir: &TreePath, local: &Scan) -> Option<TreePath> {
        let grafts = &self.folder.git.grafts;
        if let Some(outer) = &grafts.checkout
            && gitdir.as_bytes() == [b".git/", &outer.prefix[..], b"gitdir"].concat()
        {
            return TreePath::from_bytes(b".git").ok();
        }

        let dot_git = dot_git_of(grafts, gitdir)?;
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
        let (_, inside) = split_checkout(inner.as_bytes());
        let entries = [local.entries.get(path), self.ledger.guest().get(path)];
        let is_symlink = entries.iter().flatten().any(|entry| entry.kind == Kind::Symlink);
        let is_directory = entries.iter().flatten().any(|entry| entry.kind == Kind::Directory);
        let owner = owner_of(inner.as_bytes());
        if owner.is_some_and(|prefix| !repository.has_checkout(prefix)) || is_symlink {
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
    let all =
        repository.ref_stores().flat_map(|prefix| names.map(|name| in_checkout(prefix, name)));
    all.flatten().filter_map(|path| repository.folder_path(path.as_bytes())).collect()
}
