//! Moves the files that a sparse checkout adds or removes together with the index that explains
//! them. Without its flag in the index, git takes a missing file for a deletion.

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::guard::Held;
use towline_filesync::reconcile::Step;
use towline_filesync::tree::{FileReader, Scan, read_index};
use towline_filesync::{Kind, TreePath};

use super::checkout::{Change, Checkout};
use super::find::Repository;
use super::flags::Skipped;
use super::sides::Sides;
use super::snapshot::{Role, Snapshot, Versions, in_checkout};
use super::{Stop, blocked};
use crate::engine::Engine;
use crate::paths::ancestors;
use crate::plan::RoundMode;

type Steps = BTreeMap<TreePath, Step>;

/// The start of an index of version 2, which has no room for the flag of a skipped path.
const PLAIN_INDEX: &[u8; 8] = b"DIRC\0\0\0\x02";

/// The files that configure a checkout as sparse.
const SETTINGS: [&str; 2] = ["config.worktree", "info/sparse-checkout"];

impl Engine {
    /// Adapts the plan for the files that a change of a sparse checkout adds or removes, and records
    /// them in `sides`. If they cannot all move now, none does, and neither does the repository.
    pub(super) fn plan_sparse_checkouts(
        &mut self,
        repository: &Repository,
        sides: &mut Sides,
        steps: &mut Steps,
        round_mode: RoundMode,
        postponed: &mut Vec<TreePath>,
    ) -> Result<(), Stop> {
        let snapshots =
            Versions { base: &sides.ancestor.snapshot, laptop: &sides.laptop, guest: &sides.guest };
        let mut sparse_files = Vec::new();
        for checkout in &repository.checkouts {
            if !snapshots.all().iter().any(|side| may_be_sparse(side, &checkout.prefix)) {
                continue;
            }

            // Find the changed paths that only one side's index skips, and those of them whose flag the
            // sandbox has changed.
            let skipped = snapshots.map(|side| Skipped::of(side.index(&checkout.prefix).as_ref()));
            let mut affected_paths = Vec::new();
            let mut from_guest = Vec::new();
            for (path, step) in steps.iter().filter(|(_, step)| is_change(**step)) {
                let Some(name) = checkout.name_of(path) else { continue };
                let is_skipped = skipped.map(|side| side.contains(&name));
                if is_skipped.laptop != is_skipped.guest {
                    affected_paths.push(path.clone());
                }
                if is_skipped.is_new_in_guest() {
                    from_guest.push((path.clone(), *step));
                }
            }

            // Deletions wait for an idle folder.
            let has_mass_deletion =
                from_guest.iter().any(|(_, step)| *step == Step::Held(Held::MassDeletion));
            let has_removal = affected_paths
                .iter()
                .any(|path| matches!(steps[path], Step::RemoveLaptop | Step::RemoveGuest));
            if round_mode == RoundMode::Live && (has_removal || has_mass_deletion) {
                postponed.extend(take(steps, &affected_paths));
                return Err(Stop::Busy);
            }

            let has_staged_copies = self
                .note_staged_copies(checkout, &sides.laptop, &from_guest)
                .map_err(blocked(&repository.directory))?;
            if has_staged_copies && has_mass_deletion {
                // The next plan does not count those files as lost.
                postponed.extend(take(steps, &affected_paths));
                return Err(Stop::Raced);
            }

            let needs_review = from_guest.iter().any(|(_, step)| {
                matches!(
                    step,
                    Step::Held(Held::Git | Held::Tool | Held::Symlink | Held::MassDeletion)
                )
            });
            if needs_review {
                hold(repository, checkout, &from_guest, steps);
                return Err(Stop::Held);
            }
            sparse_files.append(&mut affected_paths);
        }
        sides.sparse_files = sparse_files;
        Ok(())
    }

    /// Records the removed files whose content is staged, so that they count as no mass deletion.
    /// Returns whether it found any.
    fn note_staged_copies(
        &mut self,
        checkout: &Checkout,
        laptop: &Snapshot,
        from_guest: &[(TreePath, Step)],
    ) -> std::io::Result<bool> {
        let removed = from_guest
            .iter()
            .filter(|(_, step)| matches!(step, Step::RemoveLaptop | Step::Held(Held::MassDeletion)))
            .map(|(path, _)| path);
        let removed: BTreeSet<&TreePath> =
            removed.filter(|path| !self.ledger.deletions().kept_by_git.contains(*path)).collect();
        if removed.is_empty() {
            return Ok(false);
        }

        let Some(index) = laptop.index(&checkout.prefix) else { return Ok(false) };
        let changes = index.objects().filter_map(|(name, object)| {
            let path = checkout.folder_path(name).filter(|path| removed.contains(path))?;
            Some(Change { path, removed: Some(hex::encode(object.id).into_bytes()) })
        });
        let copies = checkout.unmodified(&self.folder.path, &changes.collect::<Vec<_>>())?;
        let has_copies = !copies.is_empty();
        self.ledger.deletions_mut().kept_by_git.extend(copies);
        Ok(has_copies)
    }

    /// Returns the reason that a repository must wait for the files of a sparse checkout, if any.
    pub(super) fn awaits_files(&self, sides: &Sides) -> Option<Stop> {
        if sides.sparse_files.iter().any(|path| self.pending.raced.contains(path)) {
            return Some(Stop::Raced);
        }
        let has_deferred_file = sides.sparse_files.iter().any(|path| {
            self.ledger.bases().get(path).is_none_or(|base| base.laptop().kind != Kind::Directory)
                && self.pending.deferred.contains(path)
        });
        if has_deferred_file { Some(Stop::Busy) } else { None }
    }

    /// Clears the flag of each skipped path at which a file has just arrived, as git does in a sparse
    /// checkout. A sandbox could otherwise hide a change by skipping a file before it writes it.
    pub(super) fn reveal_new_files(&self, steps: &Steps, local: &Scan) {
        let new_paths: Vec<&TreePath> = steps
            .iter()
            .filter(|(path, step)| {
                matches!(step, Step::ToLaptop(_)) && !local.entries.contains_key(*path)
            })
            .map(|(path, _)| path)
            .collect();
        if new_paths.is_empty() {
            return;
        }

        for (top, index) in self.folder.git.indexes() {
            // Most indexes cannot have the flag, which their first bytes show without a full parse.
            let mut start = [0; PLAIN_INDEX.len()];
            let read = FileReader::open(&self.folder.root, &index)
                .and_then(|file| file.read_exact_at(&mut start, 0));
            let (Ok(_), Some(directory)) = (read, index.parent()) else { continue };
            if start == *PLAIN_INDEX && !has_shared_index(&directory, local) {
                continue;
            }

            let checkout = Checkout::new(&self.folder.git.grafts, &directory, Vec::new(), top);
            let skipped = Skipped::of(read_index(&self.folder.root, &index).as_ref());
            let names = new_paths.iter().filter_map(|path| checkout.name_of(path));
            let hidden: BTreeSet<Vec<u8>> = names.filter(|name| skipped.contains(name)).collect();
            if !hidden.is_empty()
                && let Err(error) = checkout.stop_skipping(&hidden)
            {
                tracing::warn!(%error, %index, "could not make git look at new files that it skips");
            }
        }
    }
}

/// Returns whether a git directory has the shared part of a split index.
fn has_shared_index(directory: &TreePath, local: &Scan) -> bool {
    let Ok(first_name) = directory.join(b"sharedindex.") else { return false };
    let next = local.entries.range(first_name..).next();
    next.is_some_and(|(path, _)| path.name().starts_with(b"sharedindex."))
}

fn may_be_sparse(side: &Snapshot, prefix: &[u8]) -> bool {
    side.get(prefix, "index").is_some_and(|index| !index.bytes.starts_with(PLAIN_INDEX))
        || side.files(Role::SharedIndex).next().is_some()
}

/// Returns whether a step adds or removes a path, or would if it were not held.
fn is_change(step: Step) -> bool {
    !matches!(step, Step::Adopt | Step::Forget | Step::Compare | Step::Mode(_))
}

/// Takes the steps of these paths out of a plan, with the removals of their directories. Returns
/// their paths.
fn take(steps: &mut Steps, paths: &[TreePath]) -> Vec<TreePath> {
    let directories = paths
        .iter()
        .flat_map(ancestors)
        .filter(|path| matches!(steps.get(path), Some(Step::RemoveLaptop | Step::RemoveGuest)));
    let taken_paths: BTreeSet<TreePath> = directories.chain(paths.iter().cloned()).collect();
    steps.retain(|path, _| !taken_paths.contains(path));
    taken_paths.into_iter().collect()
}

/// Holds the sandbox's change of a sparse checkout under the name of its index.
fn hold(
    repository: &Repository,
    checkout: &Checkout,
    files: &[(TreePath, Step)],
    steps: &mut Steps,
) {
    let settings = SETTINGS
        .into_iter()
        .filter_map(|name| repository.folder_path(in_checkout(&checkout.prefix, name)?.as_bytes()));
    for path in files.iter().map(|(path, _)| path.clone()).chain(settings) {
        if let Some(step @ (Step::RemoveLaptop | Step::ToLaptop(_))) = steps.get_mut(&path) {
            *step = Step::Held(Held::PartOfOperation);
        }
    }

    // Of their directories, only the removals are held. A directory that arrives empty does no harm,
    // and other new files may need it.
    for directory in files.iter().flat_map(|(path, _)| ancestors(path)) {
        if let Some(step @ Step::RemoveLaptop) = steps.get_mut(&directory) {
            *step = Step::Held(Held::PartOfOperation);
        }
    }

    if let Some(index) = repository.index_path(&checkout.prefix) {
        steps.insert(index, Step::Held(Held::SparseCheckout));
    }
}
