//! Syncs git repositories as repositories, so that each side is always in a state that git could
//! have produced.
//!
//! Objects sync as files. Refs, reflogs, indexes and the state of an operation in progress are taken
//! out of file sync and move together, after the objects, in two steps:
//!
//! 1. The sandbox's changes since the common ancestor are merged into the laptop's repository
//!    (`pull.rs`): each ref by its value, and the index path by path. If an operation cannot move
//!    safely, nothing is merged.
//! 2. The laptop's files then replace the sandbox's (`push.rs`), so the sandbox needs no git.
//!
//! A git operation arrives whole or is held whole. Its harmless changes to guarded files are admitted
//! (`admission.rs`). If any part stays held, so do the others (`whole.rs` and `sparse.rs`).
//!
//! A repository may reach beyond the folder. A sandbox then leaves alone the other worktrees
//! (`other_checkouts.rs`), their branches (`branches_in_use.rs`) and the rest of its own working tree
//! (`subdirectory.rs`).

mod admission;
mod ancestor;
mod annex;
mod branches_in_use;
mod checkout;
mod find;
mod first_barrier;
mod flags;
mod index;
mod merge;
mod objects;
mod operation;
mod other_checkouts;
mod pull;
mod push;
mod refs;
mod reftable;
mod sides;
mod snapshot;
mod sparse;
mod subdirectory;
mod transfer;
mod whole;

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use towline_filesync::guard::{self, Held};
use towline_filesync::reconcile::Step;
use towline_filesync::tree::{Listing, Scan};
use towline_filesync::{Kind, TreePath};
use towline_proto::v1;

use crate::engine::Engine;
use crate::error::SyncError;
use crate::plan::RoundMode;
use crate::transfer::link::{Receiver, Sender};
use admission::Admissions;
use find::{Repository, git_directory_of, inner_bytes};
use objects::removes_objects;
use sides::Sides;
use whole::Unit;

/// The engine's state for repositories.
#[derive(Debug, Default)]
pub(crate) struct Repositories {
    pub(crate) admissions: Admissions,
    /// The repositories and worktrees that this round adds or removes.
    units: Vec<Unit>,
    /// The owner of the sandbox's files, if the guest has named it.
    owner: Option<v1::FilesOwner>,
    has_git: Option<bool>,
    /// One of the last round's repositories is also used outside the folder.
    is_shared: bool,
    /// The push that follows the answer to a new sandbox's first barrier.
    late_push: Option<Claim>,
    /// The HEAD of each repository that must be synced even if no file changes. `None` until the
    /// first round on a stream.
    pending: Option<BTreeSet<TreePath>>,
    /// The repositories that the last round could not sync: a path in each, and the reason.
    pub(crate) blocked: Vec<(TreePath, String)>,
}

impl Repositories {
    /// Returns whether a round syncs no repository unless one of its files changes.
    pub(crate) fn are_synced(&self) -> bool {
        self.pending.as_ref().is_some_and(BTreeSet::is_empty)
    }

    pub(crate) fn begin_stream(&mut self, owner: Option<v1::FilesOwner>) {
        self.owner = owner;
        self.pending = None;
        self.late_push = None;
    }
}

/// The reason that a repository was not synced.
#[derive(Debug)]
enum Stop {
    /// A git command holds a lock.
    Locked,
    /// An operation is running, and may end by itself before the folder is idle.
    Busy,
    /// Its index depends on files whose changes are held.
    Held,
    /// A side changed meanwhile.
    Raced,
    /// The user must act: a path, and the reason.
    Blocked(TreePath, String),
    Stream(SyncError),
}

impl<E: Into<SyncError>> From<E> for Stop {
    fn from(error: E) -> Self {
        Self::Stream(error.into())
    }
}

fn blocked(path: &TreePath) -> impl FnOnce(io::Error) -> Stop {
    move |error| Stop::Blocked(path.clone(), crate::error::printable(&error.to_string()))
}

/// A repository's part in one round.
#[derive(Debug)]
pub(crate) struct Claim {
    repository: Repository,
    /// Its paths that file sync would otherwise plan.
    pub(crate) paths: Vec<TreePath>,
    /// It has changed or is pending. Otherwise only its other files, such as objects, have changed.
    must_sync: bool,
    /// Set when it must sync and has been read.
    sides: Option<Result<Sides, Stop>>,
}

impl Engine {
    /// Takes the paths that sync as part of a repository out of the unsettled ones.
    pub(crate) fn claim_repositories(
        &mut self,
        unsettled: &mut BTreeSet<TreePath>,
        local: &Scan,
    ) -> Vec<Claim> {
        self.repositories.blocked.clear();
        self.repositories.admissions.expire();

        // On a new stream, each repository whose ancestor is not known to be flushed starts as pending.
        let ancestors = &self.ledger.ancestors;
        let pending = self.repositories.pending.get_or_insert_with(|| {
            let heads = local.entries.keys().filter(|path| path.name() == b"HEAD");
            let without_ancestor = heads.filter(|head| {
                head.parent().is_some_and(|directory| {
                    !ancestors.is_flushed(&directory)
                        && git_directory_of(head, local) == Some(directory)
                })
            });
            without_ancestor.cloned().collect()
        });
        let pending: BTreeSet<TreePath> = std::mem::take(pending)
            .iter()
            .filter_map(|head| git_directory_of(head, local))
            .chain(self.ledger.pruned_repositories().iter().cloned())
            .collect();

        let mut directories = pending.clone();
        directories.extend(unsettled.iter().filter_map(|path| git_directory_of(path, local)));

        let mut claims = Vec::new();
        for directory in directories {
            let Some(mut repository) = self.repository_at(&directory, local) else { continue };
            // Without git on this machine, a repository's files sync one by one.
            if !*self.repositories.has_git.get_or_insert_with(checkout::has_git) {
                break;
            }
            let paths: Vec<TreePath> = unsettled
                .extract_if(.., |path| self.is_part_of(&repository, path, local))
                .collect();
            repository.changed =
                paths.iter().filter(|path| self.has_new_version(path, local)).cloned().collect();
            let must_sync = pending.contains(&directory) || !repository.changed.is_empty();
            claims.push(Claim { repository, paths, must_sync, sides: None });
        }

        self.repositories.is_shared = self.folder.git.grafts.checkout.is_some()
            || claims.iter().any(|claim| !claim.repository.outside.is_empty());

        // A repository stays pending until it has been synced, even if this round fails.
        let heads = claims
            .iter()
            .filter(|claim| claim.must_sync)
            .filter_map(|claim| claim.repository.folder_path(b"HEAD"));
        self.repositories.pending = Some(heads.collect());
        claims
    }

    /// Returns whether a path lacks a base, or either side no longer has the base's version.
    fn has_new_version(&self, path: &TreePath, local: &Scan) -> bool {
        let (Some(base), Some(laptop), Some(guest)) =
            (self.ledger.bases().get(path), local.entries.get(path), self.ledger.guest().get(path))
        else {
            return true;
        };
        !laptop.is_version(&base.laptop()) || !guest.is_version(&base.guest())
    }

    /// Reads both sides of the claimed repositories, and adapts the plan for their other files.
    /// Returns the paths whose steps must wait.
    pub(crate) fn read_repositories(
        &mut self,
        claims: &mut [Claim],
        steps: &mut BTreeMap<TreePath, Step>,
        local: &Scan,
        round_mode: RoundMode,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<Vec<TreePath>, SyncError> {
        self.forget_needless_repairs(claims)?;
        self.drop_needless_conflicts(steps, local);

        self.folder.git.hooks.hold_changes(
            steps,
            |path| self.ledger.guest().get(path).is_some_and(|entry| entry.kind == Kind::Directory),
            |path| self.guards.accepts(path) || self.is_in_accepted_unit(path),
        );
        let accepted = self.repositories.units.iter().filter(|unit| unit.is_accepted);
        let arriving: Vec<_> = accepted.filter_map(|unit| unit.git_directory.clone()).collect();
        let mut postponed = self.keep_units_whole(steps, local, round_mode);
        self.protect_other_checkouts(steps, &arriving, local, round_mode);

        for Claim { repository, must_sync, sides, .. } in claims {
            let is_pruned = [Step::RemoveLaptop, Step::RemoveGuest]
                .iter()
                .any(|removal| removes_objects(repository, steps, removal));
            if *must_sync || is_pruned {
                let pending = self.repositories.pending.get_or_insert_default();
                pending.extend(repository.folder_path(b"HEAD"));
                let read_result = self.read_sides(repository, local, round_mode, out, incoming);
                let read_result = read_result.and_then(|mut sides| {
                    self.plan_sparse_checkouts(
                        repository,
                        &mut sides,
                        steps,
                        round_mode,
                        &mut postponed,
                    )?;
                    Ok(sides)
                });

                if let Err(Stop::Stream(error)) = read_result {
                    return Err(error);
                }
                if let Err(Stop::Locked) = read_result {
                    let waiting =
                        repository.changed.iter().filter(|path| guard::waits_for_git(path));
                    steps.extend(waiting.map(|path| (path.clone(), Step::Held(Held::GitLocked))));
                }
                *sides = Some(read_result);
            }

            // These depend on the sides, so they come after the read.
            postponed.extend(self.protect_objects(repository, sides.as_ref(), steps, local));
            if let Some(Ok(sides)) = sides {
                self.plan_index_repairs(repository, sides, steps)?;
            }
        }
        Ok(postponed)
    }

    /// Merges the sandbox's changes into each repository. The objects must have been downloaded.
    pub(crate) fn pull_repositories(
        &mut self,
        claims: &mut [Claim],
        steps: &BTreeMap<TreePath, Step>,
        withheld: &BTreeSet<TreePath>,
        listing: &mut Listing,
    ) -> Result<(), SyncError> {
        for Claim { repository, sides: read, .. } in claims {
            let Some(Ok(sides)) = read else { continue };
            let pull_result = if self.are_objects_late(repository, steps) {
                Err(Stop::Raced)
            } else if let Some(stop) = self.awaits_files(sides) {
                Err(stop)
            } else {
                self.pull(repository, sides, withheld, listing)
            };

            match pull_result {
                Ok(()) => {
                    self.save_ancestor(repository, sides)?;
                    self.repair_local_indexes(repository, sides)?;
                    self.refresh_local_indexes(repository, listing.scan());
                }
                Err(Stop::Stream(error)) => return Err(error),
                Err(stop) => *read = Some(Err(stop)),
            }
        }
        self.reveal_new_files(steps, listing.scan());
        Ok(())
    }

    /// Refreshes the indexes that a pull left alone although git moved refs in the sandbox. A switch to
    /// another branch and back stages nothing. It does give files new times, however, which makes the
    /// file status that the local index caches stale.
    fn refresh_local_indexes(&self, repository: &Repository, local: &Scan) {
        let has_moved_refs = repository
            .changed
            .iter()
            .any(|path| !guard::goes_up_only(path) && self.changed_remotely(path));
        if !has_moved_refs {
            return;
        }

        for checkout in &repository.checkouts {
            let is_untouched = repository.index_path(&checkout.prefix).is_some_and(|index| {
                self.changed_remotely(&index)
                    && local
                        .entries
                        .get(&index)
                        .is_some_and(|entry| self.folder.root.is_unchanged(&index, entry))
            });
            if is_untouched {
                checkout.refresh_index();
            }
        }
    }

    /// Makes the sandbox's side of each repository equal to the laptop's. The objects must have been
    /// uploaded.
    pub(crate) fn push_repositories(
        &mut self,
        mut claims: Vec<Claim>,
        steps: &BTreeMap<TreePath, Step>,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        // A new sandbox's first command need not wait for a push that changes no content. See
        // `first_barrier.rs`.
        if self.initial.delays_commands {
            self.repositories.late_push = claims.pop_if(|claim| claim.only_refreshes_indexes());
        }

        let mut outside_heads = Vec::new();
        for Claim { repository, sides, .. } in claims {
            outside_heads.extend(repository.outside_heads());
            let Some(sides) = sides else { continue };
            let head = repository.folder_path(b"HEAD");
            let may_lag = sides.as_ref().is_ok_and(|sides| !sides.sandbox_branches.is_empty());
            let push_result = sides.and_then(|sides| {
                if sides.is_stale || self.are_objects_late(&repository, steps) {
                    return Err(Stop::Raced);
                }
                self.push(&repository, sides, out, incoming)
            });

            let waiting_paths = repository.changed.iter().cloned();
            match push_result {
                // The repository stays pending, so that a later round can apply the held flags.
                Ok(held_indexes) if !held_indexes.is_empty() => self.hold_flags(held_indexes),
                // A branch that stayed in place for a worktree must follow once that has left it.
                Ok(_) if may_lag => {}
                Ok(_) => {
                    if let Some(pending) = &mut self.repositories.pending {
                        pending.retain(|other| Some(other) != head.as_ref());
                    }
                    if let Some(dirty_paths) = &mut self.pending.dirty {
                        for path in &repository.changed {
                            dirty_paths.remove(path);
                        }
                    }
                }
                Err(Stop::Locked | Stop::Held) => {}
                Err(Stop::Busy) => self.pending.deferred.extend(waiting_paths),
                Err(Stop::Raced) => self.pending.raced.extend(waiting_paths.chain(head)),
                Err(Stop::Blocked(path, reason)) => self.repositories.blocked.push((path, reason)),
                Err(Stop::Stream(error)) => return Err(error),
            }
        }
        self.adopt_new_checkouts(steps, &outside_heads)
    }

    /// Lists indexes as held, after their other changes have synced.
    fn hold_flags(&mut self, indexes: Vec<TreePath>) {
        for index in indexes {
            let entry = (index, Held::IndexFlags);
            if self.changed_remotely(&entry.0) && !self.report.held.contains(&entry) {
                self.report.held.push(entry.clone());
            }
            self.guards
                .held
                .insert(self.guards.held.partition_point(|other| *other < entry), entry);
        }
    }

    /// Schedules another round for repositories and worktrees whose HEAD has just synced as a file.
    /// Both sides may have them now, and their ancestor is known only until the next change. The
    /// `outside_heads` always sync as files.
    fn adopt_new_checkouts(
        &mut self,
        steps: &BTreeMap<TreePath, Step>,
        outside_heads: &[TreePath],
    ) -> Result<(), SyncError> {
        // A submodule that is checked out again may still have its HEAD.
        let checked_out = steps.iter().filter(|(path, step)| {
            path.name() == b".git"
                && matches!(step, Step::ToLaptop(_))
                && self.ledger.bases().contains_key(*path)
        });
        self.pending.raced.extend(checked_out.map(|(path, _)| path.clone()));

        for (path, step) in steps {
            let is_transfer = !matches!(step, Step::Adopt | Step::Held(_) | Step::Compare);
            if path.name() != b"HEAD" || !is_transfer {
                continue;
            }

            // An ancestor that was saved for an earlier checkout at this place no longer applies.
            let Some(directory) = guard::git_directory(path) else { continue };
            let outer = self.folder.git.grafts.checkout_in(&directory);
            let first_head = [outer.map_or(&[][..], |outer| &outer.prefix), b"HEAD"].concat();
            if inner_bytes(&directory, path) == Some(&first_head) {
                self.ledger.ancestors.remove(&directory);
            } else if outside_heads.contains(path) {
                continue;
            } else {
                self.forget_worktree(&directory, path)?;
            }

            if !self.initial.is_running && self.ledger.bases().contains_key(path) {
                self.repositories.pending.get_or_insert_default().insert(path.clone());
                self.pending.raced.insert(path.clone());
            }
        }
        Ok(())
    }
}
