//! One round of the engine: scans the local folder, plans the changes of both sides, and applies
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use towline_filesync::direction::SyncDirection;
use towline_filesync::guard::{self, Held};
use towline_filesync::reconcile::groups::{group_of, members};
use towline_filesync::reconcile::{MASS_DELETION_FILES, PlanContext, Step, reconcile_with_owners};
use towline_filesync::tree::{Listing, Parts, Scan, content_of};
use towline_filesync::{Entry, Kind, TreePath};

use super::{Direction, Engine, RoundMode, content_id, paths_of};
use crate::link::{Receiver, Sender, SyncError};
use crate::lookup::Detail;
use crate::lookup::lookup;
use crate::state::State;
use crate::trees::{self, Listings, Trees};

impl Engine {
    /// Scans the local folder, then plans and applies the changes for both sides.
    pub(crate) fn round(
        &mut self,
        round_mode: RoundMode,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        self.verify_bases(out, incoming)?;
        self.apply_notifications(incoming)?;
        self.refresh_restrictions()?;
        self.raced.clear();
        self.deferred.clear();
        self.own_modes.clear();
        let mut local = std::mem::take(&mut self.local);
        let done = self
            .scan_for_round(&mut local, round_mode == RoundMode::Live)
            .and_then(|()| incoming.watch(&local))
            .and_then(
                |()| if self.git.is_unsent() { self.scan_guest(out, incoming) } else { Ok(()) },
            )
            .and_then(|()| self.reconcile_and_apply(&mut local, round_mode, out, incoming));
        self.local = local;
        self.pushed.clear();
        self.pushed_bytes = 0;
        self.history.write();
        done?;
        // Partial files are complete or obsolete by now.
        self.parts = Parts::default();
        let is_pending =
            |path: &TreePath| self.raced.contains(path) || self.deferred.contains(path);
        self.remote_changes.retain(is_pending);
        Ok(())
    }

    fn reconcile_and_apply(
        &mut self,
        listing: &mut Listing,
        round_mode: RoundMode,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        self.drop_stale_bases(listing.scan());
        self.drop_bases_on_rule_change(listing.scan())?;
        let mut unsettled = self.take_unsettled(listing, round_mode);
        // An upload must not land in an installation that the sandbox has yet to report.
        if self.ownership.may_upload(round_mode) && !self.is_initial_upload {
            self.dirty_paths = Some(unsettled);
            self.scan_guest(out, incoming)?;
            unsettled = self.take_unsettled(listing, round_mode);
        }
        self.assign_owners(&mut unsettled, round_mode)?;
        let databases = self.databases(&unsettled, listing.scan());
        let grouped = databases.iter().flat_map(members).collect();
        unsettled.extend(trees::unsettled(Some(grouped), self.listings(listing.scan())));
        self.drop_hidden(&mut unsettled, listing.scan())?;
        self.dirty_paths = Some(unsettled.clone());
        let mut claims = match self.keeps_its_files() {
            true => Vec::new(),
            false => self.claim_repositories(&mut unsettled, listing.scan()),
        };
        self.list_left_behind(&unsettled, listing, out, incoming)?;
        let mut excluded = self.excluded(&unsettled, listing.scan(), round_mode, out, incoming)?;
        self.prune_arrived(listing.scan());
        let is_open = |path: &TreePath| self.raced.contains(path) || self.arrived.contains(path);
        let unsynced = || excluded.iter().filter(|path| !is_open(path));
        self.store.write_intent(&mut self.state, unsynced())?;
        unsynced().for_each(|path| self.state.bases.remove(path));
        let withheld_paths = self.withheld_paths(&unsettled, listing)?;
        excluded.extend(withheld_paths.iter().cloned());
        excluded.extend(claims.iter().flat_map(|claim| claim.paths.iter().cloned()));
        // The files of dependency directories were read when their owners were assigned.
        let dependencies = &self.git.dependencies.uploaded;
        self.read_touched(unsettled.iter().filter(|path| !dependencies.contains(path)), listing);
        let mut steps = self.plan(&unsettled, listing.scan(), &excluded, round_mode);
        let mut compare: Vec<TreePath> = paths_of(&steps, Step::Compare);
        if round_mode != RoundMode::Live {
            compare.extend(self.touched_members(&databases, &steps));
        }
        if !compare.is_empty() {
            self.compare(&compare, listing, out, incoming)?;
            steps = self.plan(&unsettled, listing.scan(), &excluded, round_mode);
        }
        if !self.keeps_its_files()
            && self.admit_git_changes(&steps, listing.scan(), out, incoming)?
        {
            steps = self.plan(&unsettled, listing.scan(), &excluded, round_mode);
        }
        self.report_outdated(&steps);
        if let Some(dirty_paths) = &mut self.dirty_paths {
            self.one_way.leave(dirty_paths, &steps, &listing.scan().ways);
        }
        for path in paths_of(&steps, Step::Conflict) {
            let base = self.state.bases.get(&path);
            let laptop = listing.scan().entries.get(&path);
            let sandbox = self.state.guest.get(&path);
            tracing::info!(%path, ?base, ?laptop, ?sandbox, ?round_mode, "sync conflict");
        }
        if !claims.is_empty() || !steps.values().all(leaves_folder) {
            // The hints about this round's own changes may be late.
            listing.distrust_hints();
        }
        let local = listing.scan();
        let postponed =
            self.read_repositories(&mut claims, &mut steps, local, round_mode, out, incoming)?;
        self.defer_steps(&mut steps, round_mode, incoming);
        self.deferred.extend(postponed);
        self.plan_groups(databases, &mut steps, local, &excluded, round_mode, out, incoming)?;
        if steps.values().any(|step| *step != Step::Adopt) {
            // The guest holds commands for only a few seconds, and transfers may take longer.
            self.release_commands(out, incoming)?;
        }
        let moves = |step: &Step| !matches!(step, Step::Held(_) | Step::Compare);
        let moving = steps.iter().filter(|(_, step)| moves(step)).map(|(path, _)| path);
        let changing = self.note_rule_changes(&steps, local, &withheld_paths)?;
        self.note_arriving(&steps, local);
        self.store.write_intent(&mut self.state, moving)?;
        self.note_held(&steps);
        if matches!(round_mode, RoundMode::Barrier(_)) {
            self.held_deletions.add(&self.held)?;
        }
        self.note_stranded_indexes(&steps, local);
        self.settle(&steps, local);
        let lock_files = self.arriving_lock_files(&steps);
        let done = self
            .download(&steps, local, out, incoming)
            .and_then(|()| self.pull_repositories(&mut claims, &steps, &withheld_paths, listing));
        self.note_lock_files(lock_files);
        self.withheld.commit(&self.state.head.committed)?;
        if let Some(changing) = changing {
            drop(changing);
            self.withheld.refresh_rules(&self.root)?;
        }
        done?;
        self.upload(&steps, listing.scan(), out, incoming)?;
        self.push_repositories(claims, &steps, out, incoming)
    }

    /// Empties the dirty set, and returns the paths on which the sides may disagree. Those of dependency
    /// directories are set aside.
    fn take_unsettled(
        &mut self,
        listing: &mut Listing,
        round_mode: RoundMode,
    ) -> BTreeSet<TreePath> {
        let dirty_paths = self.one_way.join(self.dirty_paths.take(), round_mode);
        self.ownership.forget(dirty_paths.as_ref());
        let mut unsettled = trees::unsettled(dirty_paths, self.listings(listing.scan()));
        self.set_aside(&mut unsettled, listing);
        unsettled
    }

    /// Drops bases that may be stale after a crash. A base is valid if either side still matches
    /// it.
    fn drop_stale_bases(&mut self, local: &Scan) {
        for path in std::mem::take(&mut self.state.maybe_stale) {
            let Some(base) = self.state.bases.get(&path) else { continue };
            let is =
                |now: Option<&Entry>, then: &Entry| now.is_some_and(|now| now.is_version(then));
            let laptop = is(local.entries.get(&path), &base.laptop());
            let guest = is(self.state.guest.get(&path), &base.guest());
            if !laptop && !guest {
                self.state.bases.remove(&path);
            }
        }
    }

    /// Hashes files with a new stamp but the same size, since most have the same content.
    pub(crate) fn read_touched<'a>(
        &self,
        paths: impl Iterator<Item = &'a TreePath>,
        local: &mut Listing,
    ) {
        for path in paths {
            let (Some(entry), Some(base)) =
                (local.scan().entries.get(path), self.state.bases.get(path))
            else {
                continue;
            };
            let base = base.laptop();
            let touched = entry.kind == Kind::File
                && base.kind == Kind::File
                && base.content().is_some()
                // Git rewrites the index to refresh its stat cache.
                && (entry.stamp.size == base.stamp.size || guard::goes_up_only(path))
                && !entry.has_content_of(&base);
            if touched {
                local.learn(&self.root, path, content_id(&self.root, path));
            }
        }
    }

    /// Hashes both versions of files that both sides changed to the same size.
    fn compare(
        &mut self,
        paths: &[TreePath],
        local: &mut Listing,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        let mut unreadable = BTreeSet::new();
        let mut done = 0;
        let total = paths.len();
        lookup(paths, Detail::Contents, out, incoming, |path, found, incoming| {
            if done % 64 == 0 {
                (self.progress)(format!("{done} of {total} files compared"));
            }
            done += 1;
            let Some(remote) = found else { return };
            let read = content_of(&self.root, &path);
            if let Err(error) = &read
                && error.kind() == io::ErrorKind::PermissionDenied
            {
                self.report.failed.push((path.clone(), error.to_string()));
                unreadable.insert(path.clone());
            }
            local.learn(&self.root, &path, read.ok().flatten());
            self.answered(&path, Some(&remote), incoming);
            // Pushed content may be older than this response.
            self.pushed.remove(&path);
            self.state.guest.insert(path, remote);
        })?;
        // Files that kept changing are retried; unreadable ones are left unchanged on both sides.
        for path in paths.iter().filter(|path| !unreadable.contains(*path)) {
            let unread = |entry: Option<&Entry>| {
                entry.is_some_and(|entry| entry.kind == Kind::File && entry.content().is_none())
            };
            if unread(local.scan().entries.get(path)) || unread(self.state.guest.get(path)) {
                self.raced.insert(path.clone());
            }
        }
        Ok(())
    }

    fn plan(
        &self,
        unsettled: &BTreeSet<TreePath>,
        local: &Scan,
        excluded: &BTreeSet<TreePath>,
        round_mode: RoundMode,
    ) -> BTreeMap<TreePath, Step> {
        let mut trees = Trees::new(self.listings(local), unsettled, excluded);
        if !local.ways.restrictions().is_empty() {
            for tree in [&mut trees.bases, &mut trees.laptop, &mut trees.guest] {
                tree.retain(|path, _| !local.ways.hides(path));
            }
        }
        // While a mass deletion is held, plan as if the sandbox had already emptied the folder.
        let is_holding = self.has_held_deletion(local);
        let context = PlanContext {
            git_locked: local.git_locked() || self.remote_git_locked,
            accepted: &|path| self.accepts(path) || self.admits(path),
            files: &|| if is_holding { 0 } else { self.files() },
            removed: if is_holding { MASS_DELETION_FILES } else { self.files_removed },
            kept_by_git: &|path| self.is_kept_by_git(path),
            ways: &local.ways,
            brings_back: match round_mode {
                RoundMode::Barrier(Direction::Up) => Some(SyncDirection::Up),
                RoundMode::Barrier(Direction::Down) => Some(SyncDirection::Down),
                RoundMode::Live | RoundMode::Idle => None,
            },
            has_worktree: &|gitdir| self.linked_worktree(gitdir, local).is_some(),
        };
        let owner = |path: &TreePath| self.ownership.owner(path);
        let mut steps =
            reconcile_with_owners(&trees.bases, &trees.laptop, &trees.guest, context, &owner);
        self.protect(&mut steps, local);
        if self.keeps_its_files() {
            steps.retain(|_, step| {
                leaves_folder(step) || matches!(step, Step::Compare | Step::Mode(_))
            });
        }
        steps
    }

    pub(crate) fn listings<'a>(&'a self, local: &'a Scan) -> Listings<'a> {
        let State { bases, guest, .. } = &self.state;
        Listings { bases, laptop: &local.entries, guest, features: self.root.features() }
    }

    /// Returns whether the user accepted the guarded changes at a path.
    pub(crate) fn accepts(&self, path: &TreePath) -> bool {
        self.accepted.iter().any(|accepted| {
            path == accepted || path.is_below(accepted) || group_of(path) == *accepted
        })
    }

    /// Returns the reason that a path is held, if any.
    pub(crate) fn held_as(&self, path: &TreePath) -> Option<Held> {
        let at = self.held.binary_search_by(|(held, _)| held.cmp(path)).ok()?;
        Some(self.held[at].1)
    }

    /// Returns whether the sandbox changed a path since it last settled.
    pub(crate) fn changed_remotely(&self, path: &TreePath) -> bool {
        self.remote_changes.contains(path)
    }

    fn note_held(&mut self, steps: &BTreeMap<TreePath, Step>) {
        let held = steps.iter().filter_map(|(path, step)| match step {
            Step::Held(Held::UpOnly | Held::OneWay(_)) => None,
            Step::Held(held) => Some((path.clone(), *held)),
            _ => None,
        });
        self.held = held.collect();
        let reported: BTreeSet<TreePath> =
            self.report.held.iter().map(|(path, _)| path.clone()).collect();
        let mut new = self.listed_as_held();
        new.retain(|(path, _)| self.remote_changes.contains(path) && !reported.contains(path));
        self.report.held.append(&mut new);
    }

    /// Reports the sandbox's changes to the index of a linked worktree that git cannot find. Only
    /// git can merge an index, and it needs the worktree for that.
    fn note_stranded_indexes(&mut self, steps: &BTreeMap<TreePath, Step>, local: &Scan) {
        let is_stranded = |index: &&TreePath| {
            let gitdir = index.parent().and_then(|own| own.join(b"gitdir").ok());
            gitdir.is_some_and(|gitdir| {
                local.entries.contains_key(&gitdir)
                    && self.linked_worktree(&gitdir, local).is_none()
            })
        };
        let kept = steps.iter().filter(|(_, step)| **step == Step::Held(Held::UpOnly));
        let stranded = kept.map(|(path, _)| path).filter(is_stranded).cloned().collect();
        self.report.stranded_indexes = stranded;
    }

    /// Returns the held paths, with one for each git operation that is held whole.
    pub(crate) fn listed_as_held(&self) -> Vec<(TreePath, Held)> {
        self.held.iter().filter(|(_, held)| *held != Held::PartOfOperation).cloned().collect()
    }

    /// Updates the bases of paths on which both sides already agree.
    fn settle(&mut self, steps: &BTreeMap<TreePath, Step>, local: &Scan) {
        for (path, step) in steps {
            match step {
                Step::Forget => self.state.bases.remove(path),
                Step::Adopt => {
                    let (Some(laptop), Some(guest)) =
                        (local.entries.get(path), self.state.guest.get(path))
                    else {
                        continue;
                    };
                    let content = laptop.content().or_else(|| {
                        self.state.bases.get(path).and_then(|base| base.laptop().content())
                    });
                    let laptop = laptop.clone().with_content(content);
                    self.set_base(path, laptop, guest.clone());
                }
                _ => {}
            }
        }
    }
}

/// Returns whether a step leaves the local folder as it is.
fn leaves_folder(step: &Step) -> bool {
    matches!(
        step,
        Step::Adopt | Step::Forget | Step::ToGuest(_) | Step::RemoveGuest | Step::Held(_)
    )
}
