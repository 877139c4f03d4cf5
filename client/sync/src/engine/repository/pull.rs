//! Brings the sandbox's changes to the laptop's repository: all of them, or none.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

use towline_filesync::git_index::Index;
use towline_filesync::tree::{ENTRIES_MAX, Listing, Scan};
use towline_filesync::{Kind, TreePath};

use super::branches_in_use::Corrections;
use super::checkout::Checkout;
use super::find::Repository;
use super::flags::{self, Flag, Flagged};
use super::index::{self, Staged};
use super::merge::{self, Obstacle};
use super::refs::{self, Refs, STASH};
use super::reftable::Tables;
use super::sides::Sides;
use super::snapshot::{PHASES, Phase, Role, Snapshot, Versions, in_checkout, split_checkout};
use super::subdirectory::Moment;
use super::{Stop, annex, blocked, operation};
use crate::engine::Engine;

/// Maximum number of changed directories in a sparse index. Git is run to list each.
const SPARSE_DIRECTORIES_MAX: usize = 4096;

/// The changes to one checkout's index.
#[derive(Debug, Default)]
struct IndexPlan {
    updates: Staged,
    flags: Vec<Flagged>,
    /// New flags wait for the user's acceptance.
    holds_flags: bool,
    id_size: usize,
    /// The laptop has staged nothing since the last sync.
    is_following: bool,
    /// The sandbox's index is missing or malformed, or its flags do not fit the files.
    must_upload: bool,
    /// The flagged paths that the laptop's index has without a conflict.
    merged_paths: flags::Names,
    /// The updated paths that the laptop's index lacks.
    added: Vec<Vec<u8>>,
    /// Paths that the sandbox staged and that stay untracked on the laptop.
    left_out: Vec<TreePath>,
}

impl IndexPlan {
    fn changes_index(&self) -> bool {
        !self.updates.is_empty() || self.flags.iter().any(|flagged| flagged.before != flagged.after)
    }
}

impl Engine {
    /// Merges the sandbox's side into the laptop's. The sandbox's side then is the ancestor.
    /// `withheld` has the paths that are listed but not uploaded.
    pub(super) fn pull(
        &mut self,
        repository: &Repository,
        sides: &mut Sides,
        withheld: &BTreeSet<TreePath>,
        listing: &mut Listing,
    ) -> Result<(), Stop> {
        if sides.is_restored {
            return self.pull_restored(repository, sides, listing.scan());
        }

        // There is nothing to merge if git in the sandbox has only refreshed its indexes.
        let base = &sides.ancestor.snapshot;
        let differences = base.differences(&sides.guest);
        if differences.iter().all(|(_, role)| role.is_index())
            && !sides.has_guest_staged(repository)
            && !may_hold_flags(repository, sides)
            && sides.sandbox_branches.is_empty()
        {
            sides.ancestor.snapshot.clone_from(&sides.guest);
            return Ok(());
        }

        // Merge the refs and the other files in memory. Nothing is written before every checkout has
        // passed the checks below.
        let guest = if repository.is_reftable {
            sides.guest.clone()
        } else {
            merge::without_damage(&sides.guest, base)
        };
        let snapshots = Versions { base, laptop: &sides.laptop, guest: &guest };
        let values = snapshots
            .try_map(|side| read_refs(repository, side))
            .map_err(blocked(&repository.directory))?;
        let main = &repository.checkouts[0];
        let mut merged = refs::merge(&values, |older, newer| main.is_ancestor(older, newer));
        let corrections = self.respect_worktrees(repository, sides, &values, &mut merged)?;
        let target = merged_files(repository, &snapshots, &values, &mut merged, &corrections)?;

        let unsafe_file = merge::unsafe_file(&sides.laptop, &target, |path| {
            repository.folder_path(path.as_bytes()).is_some_and(|path| self.guards.accepts(&path))
        });
        let merged_refs = merged.applied_to(&values.laptop);
        self.check_annex(repository, &values.laptop, &merged_refs)?;

        let mut plans = Vec::new();
        for checkout in &repository.checkouts {
            let prefix = &checkout.prefix[..];
            let (mut plan, has_collision) =
                plan_index(checkout, sides).map_err(blocked(&repository.directory))?;
            plan.updates.retain(|name, stages| {
                if !stages.is_empty()
                    && let Some(path) = checkout.folder_path(name)
                    && self.stays_untracked(&path, withheld, listing)
                {
                    plan.left_out.push(path);
                    return false;
                }
                true
            });

            // An operation in progress can move only as a whole. If it cannot, the repository waits.
            let on_laptop = operation::in_progress(snapshots.laptop, &values.laptop, prefix);
            let in_guest = operation::in_progress(snapshots.guest, &values.guest, prefix);
            let has_operation = operation::in_progress(&target, &merged_refs, prefix).is_some();
            let obstacle = if on_laptop.or(in_guest).is_some()
                && operation::has_diverged(&snapshots, &values, prefix)
                || has_operation && has_collision
            {
                Some(Obstacle::Diverged)
            } else if has_operation && let Some(path) = plan.left_out.first() {
                Some(Obstacle::LocalOnly(path.clone()))
            } else {
                unsafe_file
                    .clone()
                    .filter(|path| split_checkout(path.as_bytes()).0 == prefix)
                    .map(Obstacle::Unsafe)
            };
            if let Some(obstacle) = obstacle {
                let path =
                    obstacle.path(prefix).and_then(|path| repository.folder_path(path.as_bytes()));
                let path = path.unwrap_or_else(|| repository.directory.clone());
                let on_laptop = if obstacle == Obstacle::Diverged { on_laptop } else { None };
                let reason = obstacle.describe(on_laptop, in_guest, &path);
                return Err(Stop::Blocked(path, reason));
            }

            if !has_operation {
                let commit = refs::head_commit(&merged_refs, prefix);
                self.drop_forced_additions(checkout, commit, &mut plan, listing)
                    .map_err(blocked(&repository.directory))?;
            }
            self.drop_hiding_flags(repository, checkout, &mut plan);
            plans.push(plan);
        }

        let before = Moment { files: &sides.laptop, refs: &values.laptop };
        let after = Moment { files: &target, refs: &merged_refs };
        self.follow_outside_folder(repository, [before, after], &plans[0].updates, listing.scan())?;

        // The ledger must protect the local-only paths before the commits that track them arrive.
        self.follow_commits(repository, &values.laptop, &merged, &plans, withheld, listing)?;
        self.apply_merge(repository, sides, &target, &plans)?;
        self.report.kept_branches.extend(corrections.kept_branches);
        self.finish_pull(repository, sides, merged.conflicts)
    }

    /// Keeps the commits that only a restored sandbox has. The laptop's refs and indexes stay as they
    /// are, and then replace the sandbox's.
    fn pull_restored(
        &mut self,
        repository: &Repository,
        sides: &mut Sides,
        local: &Scan,
    ) -> Result<(), Stop> {
        let main = &repository.checkouts[0];
        let mut values = Versions {
            // The ancestor has only the files whose content had been synced, so it may be unreadable.
            base: read_refs(repository, &sides.ancestor.snapshot).unwrap_or_default(),
            laptop: read_refs(repository, &sides.laptop).map_err(blocked(&repository.directory))?,
            guest: read_refs(repository, &sides.guest).map_err(blocked(&repository.directory))?,
        };

        // A checkpoint of a running sandbox may have a ref without its objects.
        values.guest.retain(|name, value| {
            values.base.get(name) == Some(value)
                || values.laptop.get(name) == Some(value)
                || refs::is_object_id(value)
                    && main.check_complete([&value[..]].into_iter()).is_ok()
        });

        let merged = refs::merge_restored(&values, |older, newer| main.is_ancestor(older, newer));
        self.check_annex(repository, &values.laptop, &merged.applied_to(&values.laptop))?;

        let mut target = sides.laptop.clone();
        if !repository.is_reftable {
            refs::write(&mut target, &merged.updates, &sides.guest);
        } else if !merged.updates.is_empty() {
            let tables =
                tables(repository, &target, b"").map_err(blocked(&repository.directory))?;
            tables.update(&merged.updates).map_err(blocked(&repository.directory))?;
            tables.store(&mut target).map_err(blocked(&repository.directory))?;
        }

        let merged_refs = merged.applied_to(&values.laptop);
        let before = Moment { files: &sides.laptop, refs: &values.laptop };
        let after = Moment { files: &target, refs: &merged_refs };
        self.follow_outside_folder(repository, [before, after], &Staged::new(), local)?;

        self.apply_merge(repository, sides, &target, &[])?;
        sides.ancestor.staged.values_mut().for_each(|staged| *staged = None);
        self.finish_pull(repository, sides, merged.conflicts)
    }

    /// Reports the conflicts, and makes the sandbox's side the ancestor.
    fn finish_pull(
        &mut self,
        repository: &Repository,
        sides: &mut Sides,
        conflicts: Vec<refs::Conflict>,
    ) -> Result<(), Stop> {
        for conflict in conflicts {
            let path = repository
                .folder_path(&conflict.name)
                .unwrap_or_else(|| repository.directory.clone());
            self.save_text_conflict(&path, &[&conflict.value[..], b"\n"].concat())?;
            let kept_as = conflict.kept_as.map(|name| String::from_utf8_lossy(&name).into_owned());
            self.report.kept_refs.extend(kept_as.map(|name| (path, name)));
        }
        sides.ancestor.snapshot.clone_from(&sides.guest);
        Ok(())
    }

    /// Returns whether a path must not enter the laptop's index. Tracked paths are uploaded even if
    /// they are ignored or look like secrets.
    fn stays_untracked(
        &self,
        path: &TreePath,
        withheld: &BTreeSet<TreePath>,
        listing: &mut Listing,
    ) -> bool {
        (withheld.contains(path) || !listing.scan().entries.contains_key(path))
            && !self.ledger.bases().contains_key(path)
            && (self.folder.root.exists(path).unwrap_or(true)
                || listing.is_excluded_if_untracked(&self.folder.root, path).unwrap_or(true))
    }

    /// Leaves ignored and secret paths untracked until the sandbox commits them. Otherwise its
    /// `git add --force` would be enough to upload what the user later writes there.
    fn drop_forced_additions(
        &self,
        checkout: &Checkout,
        commit: Option<&[u8]>,
        plan: &mut IndexPlan,
        listing: &mut Listing,
    ) -> io::Result<()> {
        let mut forced = BTreeMap::new();
        for name in &plan.added {
            if let Some(path) = checkout.folder_path(name)
                && listing.is_excluded_if_untracked(&self.folder.root, &path).unwrap_or(true)
            {
                forced.insert(path, name);
            }
        }

        if !forced.is_empty()
            && let Some(commit) = commit
        {
            for committed in checkout.changes(None, commit)? {
                forced.remove(&committed.path);
            }
        }
        for name in forced.into_values() {
            plan.updates.remove(name);
        }
        Ok(())
    }

    /// Leaves out the new flags that would hide an existing file from `git status`, unless the user
    /// has accepted the index.
    fn drop_hiding_flags(
        &self,
        repository: &Repository,
        checkout: &Checkout,
        plan: &mut IndexPlan,
    ) {
        let is_accepted = repository
            .index_path(&checkout.prefix)
            .is_some_and(|index| self.guards.accepts(&index));
        let is_sparse = LazyCell::new(|| checkout.is_sparse());

        for Flagged { flag, before, after } in &mut plan.flags {
            after.retain(|name| {
                if before.contains(name) {
                    return true;
                }
                let Some(path) = checkout.folder_path(name) else { return false };
                if !plan.merged_paths.contains(name) && !plan.updates.contains_key(name) {
                    return false;
                }

                if *flag == Flag::AssumeUnchanged || self.ledger.guest().contains_key(&path) {
                    // In a sparse checkout, git itself clears this flag from a path that exists.
                    if *flag == Flag::SkipWorktree && *is_sparse {
                        return false;
                    }
                    plan.holds_flags |= !is_accepted;
                    return is_accepted;
                }

                // The sandbox skips a path that it does not have. A local file there stayed because it
                // was edited, and must not be hidden. A submodule's directory may stay without harm.
                let local = self.folder.root.stat(&path).ok().flatten();
                let has_local_file = local.is_some_and(|entry| entry.kind != Kind::Directory);
                plan.must_upload |= has_local_file;
                !has_local_file
            });
        }
    }

    /// Records what the sandbox's commits mean for file sync, before they are checked out: the paths
    /// that a later `git reset` must not expose, and the deletions that git can undo.
    fn follow_commits(
        &mut self,
        repository: &Repository,
        before: &Refs,
        merged: &refs::Merged,
        plans: &[IndexPlan],
        withheld: &BTreeSet<TreePath>,
        listing: &mut Listing,
    ) -> Result<(), Stop> {
        let after = merged.applied_to(before);
        let mut local_only: Vec<TreePath> =
            plans.iter().flat_map(|plan| plan.left_out.clone()).collect();

        for checkout in &repository.checkouts {
            let old = refs::head_commit(before, &checkout.prefix);
            let Some(new) =
                refs::head_commit(&after, &checkout.prefix).filter(|new| Some(*new) != old)
            else {
                continue;
            };

            // The old commit may be missing, or already pruned.
            let changes = checkout.changes(old, new).or_else(|_| checkout.changes(None, new));
            let changes = changes.map_err(blocked(&repository.directory))?;
            for change in &changes {
                self.ledger.deletions_mut().kept_by_git.remove(&change.path);
                if change.removed.is_none() && self.stays_untracked(&change.path, withheld, listing)
                {
                    local_only.push(change.path.clone());
                }
            }

            // A removed file whose content git still has does not count towards a mass deletion.
            let recoverable = checkout.unmodified(&self.folder.path, &changes).unwrap_or_default();
            self.ledger.deletions_mut().kept_by_git.extend(recoverable);
        }
        Ok(self.note_commits(local_only, listing.scan())?)
    }

    /// Writes the merged files and indexes.
    fn apply_merge(
        &mut self,
        repository: &Repository,
        sides: &mut Sides,
        target: &Snapshot,
        plans: &[IndexPlan],
    ) -> Result<(), Stop> {
        let edits = sides.laptop.edits_to(target);

        // A local git command may have run since the laptop's side was read.
        for (inner, file) in &sides.laptop.0 {
            if file.is_directory() || Role::is_touched_by_readers(inner) {
                continue;
            }
            let path = repository.folder_path(inner.as_bytes());
            if !path.is_some_and(|path| self.folder.root.is_unchanged(&path, &file.entry)) {
                return Err(Stop::Raced);
            }
        }

        for phase in PHASES {
            let edits: Vec<_> = edits.iter().filter(|edit| edit.phase == phase).collect();
            self.write_laptop(repository, &edits, &mut sides.laptop)?;
            if phase == Phase::Prepare {
                for (checkout, plan) in repository.checkouts.iter().zip(plans) {
                    self.apply_index(repository, checkout, plan, sides)?;
                }
            }
        }
        Ok(())
    }

    fn apply_index(
        &mut self,
        repository: &Repository,
        checkout: &Checkout,
        plan: &IndexPlan,
        sides: &mut Sides,
    ) -> Result<(), Stop> {
        if plan.must_upload {
            sides.ancestor.staged.insert(checkout.prefix.clone(), None);
        }
        if plan.holds_flags {
            sides.held_flags.push(checkout.prefix.clone());
        }
        if !plan.changes_index() {
            return Ok(());
        }

        let index = in_checkout(&checkout.prefix, "index").ok_or(Stop::Raced)?;
        let path = repository.folder_path(index.as_bytes()).ok_or(Stop::Raced)?;
        if let Err(error) = checkout.update_index(&plan.updates, &plan.flags, plan.id_size) {
            let is_locked = checkout.directory.join("index.lock").exists();
            return Err(if is_locked { Stop::Raced } else { blocked(&path)(error) });
        }
        self.report.came_down += 1;

        let staged = crate::folder::content_id(&self.folder.root, &path);
        if plan.is_following && !plan.must_upload {
            sides.ancestor.staged.insert(checkout.prefix.clone(), staged);
        }

        // A split index may have a new shared part, which only the next scan lists.
        match self.read_local_file(repository, &index) {
            Ok(file) => {
                sides.laptop.0.insert(index, file);
            }
            Err(_) => sides.is_stale = true,
        }
        sides.is_stale |= sides.laptop.index(&checkout.prefix).is_none();
        Ok(())
    }
}

/// Returns whether an index that is not settled has flags that an earlier merge may have held.
fn may_hold_flags(repository: &Repository, sides: &Sides) -> bool {
    repository.checkouts.iter().any(|Checkout { prefix, .. }| {
        repository.index_path(prefix).is_some_and(|index| repository.changed.contains(&index))
            && flags::has_more_flags(sides.guest.index(prefix).as_ref(), || {
                sides.laptop.index(prefix)
            })
    })
}

fn read_refs(repository: &Repository, snapshot: &Snapshot) -> io::Result<Refs> {
    if !repository.is_reftable {
        return Ok(refs::read(snapshot));
    }
    let mut all = Refs::new();
    for prefix in repository.ref_stores() {
        if snapshot.get(prefix, "reftable/tables.list").is_some() {
            all.extend(tables(repository, snapshot, prefix)?.read()?);
        }
    }
    Ok(all)
}

fn tables(repository: &Repository, snapshot: &Snapshot, prefix: &[u8]) -> io::Result<Tables> {
    Tables::copy(snapshot, prefix, &repository.on_disk.join("objects"))
}

/// Returns the laptop's files with the sandbox's changes, given the merge of their refs.
fn merged_files(
    repository: &Repository,
    snapshots: &Versions<&Snapshot>,
    values: &Versions<Refs>,
    merged: &mut refs::Merged,
    corrections: &Corrections,
) -> Result<Snapshot, Stop> {
    let main = &repository.checkouts[0];
    let is_adapted = annex::adapt_merge(merged);
    main.check_complete(merge::new_tips(&merged.updates, &values.laptop).into_iter()).map_err(
        |error| {
            let reason =
                format!("a ref in the sandbox needs objects that have not arrived: {error}");
            Stop::Blocked(repository.directory.clone(), reason)
        },
    )?;

    // If only one side has changed its refs, its files are taken as they are. Otherwise the files
    // cannot be mixed, and the merged values are written instead.
    let by_value =
        is_adapted || merge::have_both_changed_refs(snapshots) || !corrections.is_empty();
    let mut target = merge::merge_files(snapshots, !by_value);
    if by_value && repository.is_reftable {
        let result = write_tables(repository, snapshots, values, merged, &mut target);
        result.map_err(blocked(&repository.directory))?;
    } else if by_value {
        let stashes = values.map(|side| side.get(STASH));
        if stashes.is_new_on_laptop()
            && stashes.is_new_in_guest()
            && let Some(log) = target.get(b"", "logs/refs/stash")
        {
            merge::merge_stash(merged, &log.bytes, &values.laptop);
        }
        refs::write(&mut target, &merged.updates, snapshots.guest);
    }

    // A ref that stays as it is also keeps its reflog.
    for name in &corrections.refused {
        if let Ok(log) = TreePath::from_bytes(&[b"logs/", &name[..]].concat()) {
            target.set(&log, snapshots.laptop.0.get(&log).cloned());
        }
    }
    Ok(target)
}

/// Adds the merged refs and stash entries to the tables of `target`.
fn write_tables(
    repository: &Repository,
    snapshots: &Versions<&Snapshot>,
    values: &Versions<Refs>,
    merged: &mut refs::Merged,
    target: &mut Snapshot,
) -> io::Result<()> {
    let mut stash = None;
    if values.all().iter().any(|side| side.contains_key(STASH)) {
        let logs = snapshots.try_map(|side| tables(repository, side, b"")?.stash_log())?;
        if logs.is_new_in_guest() {
            let log = refs::merge_logs(logs.map(Vec::as_slice));
            merge::merge_stash(merged, &log, &values.laptop);
            merged.updates.remove(STASH);
            stash = Some(log);
        }
    }

    for prefix in repository.ref_stores() {
        let tables = tables(repository, target, prefix)?;
        tables.update(&merged.updates)?;
        if let Some(log) = stash.take() {
            tables.set_stash(&log)?;
        }
        tables.store(target)?;
    }
    Ok(())
}

/// Merges a checkout's indexes. Also returns whether both sides staged different content for a path.
fn plan_index(checkout: &Checkout, sides: &Sides) -> io::Result<(IndexPlan, bool)> {
    let snapshots =
        Versions { base: &sides.ancestor.snapshot, laptop: &sides.laptop, guest: &sides.guest };
    let parsed = snapshots.map(|side| side.index(&checkout.prefix));
    let has_local_file = sides.laptop.get(&checkout.prefix, "index").is_some();
    if has_local_file && parsed.laptop.is_none() {
        return Err(io::Error::other("its index on this machine is damaged"));
    }
    if parsed.guest.is_none() {
        return Ok((IndexPlan { must_upload: has_local_file, ..IndexPlan::default() }, false));
    }

    let synced = sides.ancestor.staged.get(&checkout.prefix).copied().flatten();
    let is_following = synced == Some(sides.laptop.staged_id(&checkout.prefix));

    // Directories of a sparse index that differ are expanded, so that they can be merged by file.
    let mut indexes = parsed.map(|index: &Option<Index>| index::staged(index.as_ref()));
    for (number, directory) in index::differing_directories(&indexes).into_iter().enumerate() {
        if number == SPARSE_DIRECTORIES_MAX || indexes.guest.len() > ENTRIES_MAX {
            return Err(io::Error::other(
                "the sparse index changed too much; run `git sparse-checkout reapply --no-sparse-index`",
            ));
        }
        for side in [&mut indexes.base, &mut indexes.laptop, &mut indexes.guest] {
            checkout.expand(side, &directory)?;
        }
    }

    let merged = index::merge(&indexes, !is_following);
    let first_object = indexes.laptop.values().chain(indexes.guest.values()).flatten().next();
    let assumed = parsed.map(|index| flags::assumed_unchanged(index.as_ref()));
    let mut flags = vec![
        Flagged::merge(Flag::SkipWorktree, indexes.map(flags::skipped), !is_following),
        Flagged::merge(Flag::AssumeUnchanged, assumed, !is_following),
    ];

    // Outside the folder, each side has its own flags: the sandbox must skip every path there.
    for Flagged { before, after, .. } in &mut flags {
        after.retain(|name| !checkout.is_outside(name));
        after.extend(before.iter().filter(|name| checkout.is_outside(name)).cloned());
    }
    let misses_files = checkout.is_subdirectory()
        && parsed.guest.as_ref().is_some_and(|index| !checkout.unskipped_outside(index).is_empty());

    let plan = IndexPlan {
        must_upload: misses_files,
        merged_paths: flags
            .iter()
            .flat_map(|flagged| &flagged.after)
            .filter(|name| indexes.laptop.get(*name).is_some_and(|stages| stages[0].stage == 0))
            .cloned()
            .collect(),
        flags,
        id_size: first_object.map_or(0, |object| object.id.len()),
        added: merged
            .updates
            .keys()
            .filter(|path| !indexes.laptop.contains_key(*path))
            .cloned()
            .collect(),
        updates: merged.updates,
        is_following,
        ..IndexPlan::default()
    };
    Ok((plan, merged.has_collision))
}
