//! Reads the inputs of one repository's sync: both sides, and their common ancestor.

use towline_filesync::decide::Side;
use towline_filesync::outer::owner_of;
use towline_filesync::tree::Scan;
use towline_filesync::{ContentId, TreePath};

use super::ancestor::Ancestor;
use super::branches_in_use::Branches;
use super::checkout::Checkout;
use super::find::Repository;
use super::snapshot::{File, Role, Snapshot, is_same, split_checkout};
use super::{Stop, operation, refs};
use crate::engine::Engine;
use crate::error::SyncError;
use crate::plan::RoundMode;
use crate::transfer::link::{Receiver, Sender};

/// A repository's ancestor and both of its sides.
#[derive(Debug)]
pub(super) struct Sides {
    pub(super) ancestor: Ancestor,
    /// The ancestor in the state directory.
    saved: Ancestor,
    pub(super) laptop: Snapshot,
    pub(super) guest: Snapshot,
    /// The pull has made git write files that the `laptop` snapshot lacks.
    pub(super) is_stale: bool,
    /// The sandbox's side is from a checkpoint, and has not been synced since.
    pub(super) is_restored: bool,
    /// The prefixes of the checkouts whose index in the sandbox is a plain copy of the laptop's. Git
    /// there takes every file for modified until it refreshes the index.
    pub(super) copied: Vec<Vec<u8>>,
    /// The files that a change of a sparse checkout adds or removes in this round.
    pub(super) sparse_files: Vec<TreePath>,
    /// The prefixes of the checkouts whose new flags wait for the user's acceptance.
    pub(super) held_flags: Vec<Vec<u8>>,
    /// The branches of the worktrees that only the sandbox has, if the laptop has changed its refs.
    pub(super) sandbox_branches: Branches,
}

impl Sides {
    /// Returns whether a side has changed its refs, its operation or its staged content.
    pub(super) fn has_changed(&self, repository: &Repository, side: Side) -> bool {
        let (snapshot, has_staged) = match side {
            Side::Laptop => (
                &self.laptop,
                repository.checkouts.iter().any(|checkout| self.has_laptop_staged(checkout)),
            ),
            Side::Guest => (&self.guest, self.has_guest_staged(repository)),
        };
        has_staged
            || snapshot
                .differences(&self.ancestor.snapshot)
                .iter()
                .any(|(_, role)| !role.is_index())
    }

    pub(super) fn has_laptop_staged(&self, checkout: &Checkout) -> bool {
        let synced = self.ancestor.staged.get(&checkout.prefix).copied().flatten();
        synced != Some(self.laptop.staged_id(&checkout.prefix))
    }

    /// Returns whether the sandbox has changed the staged content. Different bytes alone do not show
    /// that, because git also rewrites an index to refresh its cache of the files' status.
    pub(super) fn has_guest_staged(&self, repository: &Repository) -> bool {
        let base = &self.ancestor.snapshot;
        repository.checkouts.iter().any(|Checkout { prefix, .. }| {
            !is_same(base.get(prefix, "index"), self.guest.get(prefix, "index"))
                && base.staged_id(prefix) != self.guest.staged_id(prefix)
        })
    }
}

impl Engine {
    /// Reads both sides of a repository, unless git is at work.
    pub(super) fn read_sides(
        &mut self,
        repository: &Repository,
        local: &Scan,
        round_mode: RoundMode,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<Sides, Stop> {
        if self.is_git_locked(local) {
            return Err(Stop::Locked);
        }

        // An operation that is changing may end by itself, so a live round does not read its state.
        let mut inner = repository.changed.iter().filter_map(|path| repository.inner_path(path));
        if round_mode == RoundMode::Live
            && inner.any(|path| Role::of(&path) == Some(Role::Operation))
        {
            return Err(Stop::Busy);
        }

        // The saved ancestor may have paths and checkouts that no longer sync as part of the repository.
        let mut ancestor = self.load_ancestor(&repository.directory);
        let saved = ancestor.clone();
        let is_restored =
            saved.staged.is_empty() && self.ledger.ancestors.is_restored(&repository.directory);
        ancestor.snapshot.0.retain(|inner, _| {
            repository
                .folder_path(inner.as_bytes())
                .is_some_and(|path| self.is_part_of(repository, &path, local))
        });
        ancestor.staged.retain(|prefix, _| repository.has_checkout(prefix));

        let laptop = self.read_laptop(repository, local)?;
        self.infer_ancestor(repository, &mut ancestor, &laptop, Side::Laptop);
        let guest = self.read_guest(repository, &ancestor.snapshot, local, out, incoming)?;
        self.infer_ancestor(repository, &mut ancestor, &guest, Side::Guest);

        let mut copied = Vec::new();
        for Checkout { prefix, .. } in &repository.checkouts {
            let index = laptop.get(prefix, "index");
            if !ancestor.staged.contains_key(prefix)
                && index.is_some()
                && is_same(index, guest.get(prefix, "index"))
            {
                copied.push(prefix.clone());
            }
        }

        // For a checkout that has so far synced only as files, decide whether to upload its index.
        for Checkout { prefix, .. } in &repository.checkouts {
            ancestor.staged.entry(prefix.clone()).or_insert_with(|| {
                let is_known =
                    is_same(laptop.get(prefix, "index"), ancestor.snapshot.get(prefix, "index"));
                // File sync does not adapt an index to the sandbox, which an operation needs.
                let is_idle =
                    operation::in_progress(&laptop, &refs::read(&laptop), prefix).is_none();
                if is_known && is_idle { Some(laptop.staged_id(prefix)) } else { None }
            });
        }

        let mut sandbox_branches = Branches::new();
        if laptop.differences(&ancestor.snapshot).iter().any(|(_, role)| role.stores_refs()) {
            sandbox_branches = self.branches_used_in_sandbox(repository, local, out, incoming)?;
        }

        Ok(Sides {
            ancestor,
            saved,
            laptop,
            guest,
            is_stale: false,
            is_restored,
            copied,
            sparse_files: Vec::new(),
            held_flags: Vec::new(),
            sandbox_branches,
        })
    }

    /// Completes the ancestor of checkouts that have only synced as files, with those files of one
    /// side that have not changed since.
    fn infer_ancestor(
        &self,
        repository: &Repository,
        ancestor: &mut Ancestor,
        snapshot: &Snapshot,
        side: Side,
    ) {
        for (inner, file) in &snapshot.0 {
            // The shared files began to sync as a repository together with its first checkout.
            let prefix = owner_of(inner.as_bytes()).unwrap_or(&repository.checkouts[0].prefix);
            if ancestor.staged.contains_key(prefix) {
                continue;
            }
            let Some(path) = repository.folder_path(inner.as_bytes()) else { continue };
            let Some(base) = self.ledger.bases().get(&path) else { continue };

            // The base of an index normally has the id of its staged content. If git replaced the index
            // just after its upload, the base has the id of its bytes instead.
            let synced_entry = if side == Side::Laptop { base.laptop() } else { base.guest() };
            let is_unchanged = file.entry.is_version(&synced_entry)
                || base.laptop().content().is_some_and(|synced| {
                    Some(synced) == content_of(snapshot, inner)
                        || synced == ContentId::of(&file.bytes)
                });
            if is_unchanged {
                let inferred = File { entry: base.guest(), bytes: file.bytes.clone() };
                ancestor.snapshot.0.entry(inner.clone()).or_insert(inferred);
            }
        }
    }

    /// Writes the ancestor if it has changed.
    pub(super) fn save_ancestor(
        &mut self,
        repository: &Repository,
        sides: &mut Sides,
    ) -> Result<(), SyncError> {
        if sides.ancestor == sides.saved {
            return Ok(());
        }
        sides.saved.clone_from(&sides.ancestor);
        let result = self.store_ancestor(&repository.directory, &sides.ancestor);
        result.map_err(SyncError::local("save the sync state of a repository"))
    }

    /// Drops the linked worktree with this HEAD from the ancestor. A later worktree of the same name
    /// would otherwise be merged with the index of the removed one.
    pub(super) fn forget_worktree(
        &mut self,
        directory: &TreePath,
        head: &TreePath,
    ) -> Result<(), SyncError> {
        let inner = head.as_bytes().get(directory.as_bytes().len() + 1..).unwrap_or_default();
        let (prefix, name) = split_checkout(inner);
        if prefix.is_empty() || name != b"HEAD" {
            return Ok(());
        }

        let mut ancestor = self.load_ancestor(directory);
        if ancestor.staged.remove(prefix).is_none() {
            return Ok(());
        }
        ancestor.snapshot.0.retain(|path, _| !path.as_bytes().starts_with(prefix));
        let result = self.store_ancestor(directory, &ancestor);
        result.map_err(SyncError::local("save the sync state of a repository"))
    }
}

/// Returns the id by which a base identifies a file's content, or an index's staged content.
pub(super) fn content_of(snapshot: &Snapshot, path: &TreePath) -> Option<ContentId> {
    let file = snapshot.0.get(path).filter(|file| !file.is_directory())?;
    match Role::of(path) {
        Some(Role::Index) => Some(snapshot.staged_id(split_checkout(path.as_bytes()).0)),
        _ => Some(ContentId::of(&file.bytes)),
    }
}
