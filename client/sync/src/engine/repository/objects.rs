//! Keeps file sync from removing git objects that are still needed.
//!
//! `git gc` removes the objects that its own side does not refer to, but new commits on the other side
//! may still need them. Its removals therefore propagate only if the other side has no such changes,
//! and only after the packs that replace the objects have arrived.
//!
//! An index also refers to objects that it does not stage: cached trees, and the versions of
//! resolved conflicts. These differ between the sides, and `git gc` and `git fsck` fail if one is
//! missing. So the indexes of a side that loses objects are repaired.

use std::collections::BTreeMap;

use towline_filesync::decide::Side;
use towline_filesync::reconcile::{Step, below};
use towline_filesync::tree::Scan;
use towline_filesync::{Kind, TreePath};

use super::checkout::Checkout;
use super::find::{Repository, git_directory_of};
use super::other_checkouts::is_view_outdated;
use super::sides::Sides;
use super::{Claim, Stop};
use crate::engine::Engine;
use crate::error::SyncError;

/// Files that git rewrites for each command, or derives from the objects.
const DISPOSABLE: [&[u8]; 4] = [b"FETCH_HEAD", b"COMMIT_EDITMSG", b"TAG_EDITMSG", b"refs"];

/// Returns whether `removal` is planned for one of a repository's packs or loose objects.
pub(super) fn removes_objects(
    repository: &Repository,
    steps: &BTreeMap<TreePath, Step>,
    removal: &Step,
) -> bool {
    let Some(objects) = repository.folder_path(b"objects") else { return false };
    below(steps, &objects).any(|path| {
        let name = path.name();
        let is_object_file = name.starts_with(b"pack-") || name.iter().all(u8::is_ascii_hexdigit);
        is_object_file && steps.get(path) == Some(removal)
    })
}

impl Engine {
    /// Marks the indexes of each side that is about to lose objects. Sync runs no git in the
    /// sandbox, so the laptop's indexes replace those there.
    pub(super) fn plan_index_repairs(
        &mut self,
        repository: &Repository,
        sides: &mut Sides,
        steps: &BTreeMap<TreePath, Step>,
    ) -> Result<(), SyncError> {
        if removes_objects(repository, steps, &Step::RemoveLaptop) {
            self.ledger.set_pruned(&repository.directory, true)?;
        }
        if removes_objects(repository, steps, &Step::RemoveGuest) {
            for Checkout { prefix, .. } in &repository.checkouts {
                if sides.laptop.get(prefix, "index").is_some() {
                    sides.ancestor.staged.insert(prefix.clone(), None);
                }
            }
            self.save_ancestor(repository, sides)?;
        }
        Ok(())
    }

    /// Repairs the laptop's indexes if it has lost objects. They must have the sandbox's changes.
    pub(super) fn repair_local_indexes(
        &mut self,
        repository: &Repository,
        sides: &mut Sides,
    ) -> Result<(), SyncError> {
        if !self.ledger.pruned_repositories().contains(&repository.directory) {
            return Ok(());
        }

        for checkout in repository.checkouts.iter().filter(|checkout| !checkout.is_index_complete())
        {
            sides.is_stale = true;
            if let Err(error) = checkout.repair_index() {
                tracing::warn!(%error, "could not repair a git index that refers to pruned objects");
            }
        }
        self.ledger.set_pruned(&repository.directory, false)
    }

    /// Forgets the repairs of repositories that no longer sync. Every other one has a claim.
    pub(super) fn forget_needless_repairs(&mut self, claims: &[Claim]) -> Result<(), SyncError> {
        for directory in self.ledger.pruned_repositories().clone() {
            if claims.iter().all(|claim| claim.repository.directory != directory) {
                self.ledger.set_pruned(&directory, false)?;
            }
        }
        Ok(())
    }

    /// Cancels or postpones the removal of a repository's objects. Returns the postponed paths.
    pub(super) fn protect_objects(
        &mut self,
        repository: &Repository,
        sides: Option<&Result<Sides, Stop>>,
        steps: &mut BTreeMap<TreePath, Step>,
        local: &Scan,
    ) -> Vec<TreePath> {
        let Some(objects) = repository.folder_path(b"objects") else { return Vec::new() };
        let paths: Vec<TreePath> = below(steps, &objects).cloned().collect();
        let mut postponed = Vec::new();

        for (side, removal) in
            [(Side::Laptop, Step::RemoveLaptop), (Side::Guest, Step::RemoveGuest)]
        {
            let removed: Vec<&TreePath> =
                paths.iter().filter(|path| steps.get(*path) == Some(&removal)).collect();
            let awaits_pack = paths.iter().any(|path| {
                let arrives = matches!(
                    (side, steps.get(path)),
                    (Side::Laptop, Some(Step::ToLaptop(_))) | (Side::Guest, Some(Step::ToGuest(_)))
                );
                arrives && path.parent().is_some_and(|parent| parent.name() == b"pack")
            });

            let may_be_needed_outside =
                side == Side::Laptop && !removed.is_empty() && is_view_outdated(repository, steps);

            match sides {
                _ if removed.is_empty() => {}
                // This side has changes that may need the objects. Send the objects back to the side
                // that removed them, and drop their bases so that they count as new.
                Some(Ok(sides)) if may_be_needed_outside || sides.has_changed(repository, side) => {
                    for path in removed {
                        let restoring_step = match side {
                            Side::Laptop => {
                                local.entries.get(path).map(|entry| Step::ToGuest(entry.mode))
                            }
                            Side::Guest => self
                                .ledger
                                .guest()
                                .get(path)
                                .map(|entry| Step::ToLaptop(entry.mode)),
                        };
                        steps.insert(path.clone(), restoring_step.unwrap_or(Step::Forget));
                        self.exclude([path]);
                    }
                }
                // The repository could not be read, so it is unknown whether the objects are needed.
                Some(Err(_)) => postponed.extend(removed.into_iter().cloned()),
                _ if awaits_pack => {
                    self.pending.raced.extend(removed.iter().copied().cloned());
                    postponed.extend(removed.into_iter().cloned());
                }
                _ => {}
            }
        }

        for path in &postponed {
            steps.remove(path);
        }
        postponed
    }

    /// Lets the laptop's version win where both sides wrote a file of git's that contains no user work.
    pub(super) fn drop_needless_conflicts(
        &self,
        steps: &mut BTreeMap<TreePath, Step>,
        local: &Scan,
    ) {
        for (path, step) in steps.iter_mut().filter(|(_, step)| **step == Step::Conflict) {
            let Some(directory) = git_directory_of(path, local) else { continue };
            let is_object = path.components().nth(directory.depth()) == Some(b"objects");
            if let Some(entry) = local.entries.get(path).filter(|entry| entry.kind == Kind::File)
                && self.ledger.guest().get(path).is_some_and(|entry| entry.kind == Kind::File)
                && (is_object || DISPOSABLE.contains(&path.name()))
            {
                *step = Step::ToGuest(entry.mode);
            }
        }
    }

    /// Returns whether some of a repository's objects did not sync in this round, for now.
    pub(super) fn are_objects_late(
        &self,
        repository: &Repository,
        steps: &BTreeMap<TreePath, Step>,
    ) -> bool {
        let Some(objects) = repository.folder_path(b"objects") else { return false };
        below(steps, &objects).any(|path| self.pending.raced.contains(path))
    }
}
