//! Plans the transfer of groups: databases with their sidecar files
//! (`towline_filesync::reconcile::groups`).
//!
//! A group is transferred only when the folder is idle or at a barrier, after a fresh stat of all
//! of its files on both sides, including ignored ones. `download/groups.rs` and `upload.rs` then
//! apply all of its steps or none.

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::decide::Side;
use towline_filesync::reconcile::Step;
use towline_filesync::reconcile::groups::{
    Verdict, database_of, decide, group_of, is_log, is_transfer, members, mirror, unsynced_log,
};
use towline_filesync::tree::{FileReader, Scan};
use towline_filesync::wire::FilesKind;
use towline_filesync::{Entry, Kind, Stamp, TreePath};

use crate::engine::Engine;
use crate::engine::observe::Observation;
use crate::error::SyncError;
use crate::paths::ancestors;
use crate::plan::{RoundMode, Steps};
use crate::report::reasons::Wait;
use crate::transfer::link::{Receiver, Sender};
use crate::transfer::lookup::find;

/// Above this many paths, one pass over the listings is cheaper than looking up each path's sidecar names.
const FULL_PASS_THRESHOLD: usize = 1000;

/// The engine's state for groups.
#[derive(Debug, Default)]
pub(crate) struct Databases {
    /// The guest applies a group atomically and reports open files.
    pub(crate) is_supported: bool,
    /// The guest has listed its files since the last round, so a file that it does not list is ignored.
    pub(crate) is_scanned: bool,
    /// A group did not move in the last round.
    pub(crate) is_waiting: bool,
    /// This round's transfers, by database.
    pub(crate) transfers: BTreeMap<TreePath, Transfer>,
    /// Members that wait because a side has their group open.
    pub(crate) open: BTreeMap<TreePath, Wait>,
    /// Sidecar files of databases that are not synced.
    pub(crate) orphans: Vec<TreePath>,
    /// The guest's versions that have conflict copies and have not been replaced yet, by database.
    pub(crate) kept: BTreeMap<TreePath, Vec<Stamp>>,
}

/// A group that moves.
#[derive(Debug, Clone)]
pub(crate) struct Transfer {
    pub(crate) from: Side,
    /// Its synced files on either side, the database first.
    pub(crate) members: Vec<TreePath>,
    /// The guest's files that need conflict copies before the local ones replace them.
    pub(crate) conflict_copies: Vec<TreePath>,
}

impl Databases {
    /// Returns whether a path moves with a group in this round.
    pub(crate) fn moves(&self, path: &TreePath) -> bool {
        !self.transfers.is_empty()
            && self.transfers.get(&group_of(path)).is_some_and(|it| it.members.contains(path))
    }
}

/// One path of a group as both sides have it now.
struct Member {
    path: TreePath,
    laptop: Option<Entry>,
    guest: Option<Entry>,
    is_open_remotely: bool,
    /// The path exists on a side that does not sync it.
    is_unsynced: bool,
    /// A side's version differs from the one in the plan.
    is_stale: bool,
}

impl Member {
    fn is_file(&self) -> bool {
        [&self.laptop, &self.guest].into_iter().flatten().all(|entry| entry.kind == Kind::File)
    }

    fn exists(&self) -> bool {
        self.laptop.is_some() || self.guest.is_some()
    }
}

impl Engine {
    /// Returns the databases of the groups that these paths may belong to.
    pub(crate) fn databases_of(
        &self,
        paths: &BTreeSet<TreePath>,
        local: &Scan,
    ) -> BTreeSet<TreePath> {
        let guest = self.ledger.guest();
        let bases = self.ledger.bases();
        let mut databases: BTreeSet<TreePath> = paths.iter().filter_map(database_of).collect();
        if paths.len() > FULL_PASS_THRESHOLD {
            let all = local.entries.keys().chain(local.left.keys());
            let all = all.chain(guest.keys()).chain(bases.keys());
            databases.extend(all.filter_map(database_of).filter(|path| paths.contains(path)));
        } else {
            let is_known = |path: TreePath| {
                local.entries.contains_key(&path)
                    || local.left.contains_key(&path)
                    || guest.contains_key(&path)
                    || bases.contains_key(&path)
            };
            let has_sidecar = |path: &&TreePath| members(path).skip(1).any(is_known);
            databases.extend(paths.iter().filter(has_sidecar).cloned());
        }
        databases.retain(|database| self.folder.root.may_be_database(database));
        databases
    }

    /// Returns the guest's members that may only have been touched, in groups with local changes.
    /// They must be hashed, or a touch would cause a conflict.
    pub(crate) fn touched_members(
        &self,
        databases: &BTreeSet<TreePath>,
        steps: &Steps,
    ) -> Vec<TreePath> {
        let goes_up =
            |path: TreePath| matches!(steps.get(&path), Some(Step::ToGuest(_) | Step::RemoveGuest));
        let may_be_touched = |path: &TreePath| {
            let versions = self.ledger.guest().get(path).zip(self.ledger.bases().get(path));
            matches!(steps.get(path), Some(Step::ToLaptop(_)))
                && versions.is_some_and(|(remote, base)| {
                    remote.content().is_none() && remote.stamp.size == base.guest().stamp.size
                })
        };
        let changed = databases.iter().filter(|database| members(database).any(goes_up));
        changed.flat_map(members).filter(may_be_touched).collect()
    }

    /// Makes the steps of each group's members consistent, or defers them.
    pub(super) fn plan_databases(
        &mut self,
        observation: &Observation,
        steps: &mut Steps,
        local: &Scan,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        let round_mode = observation.mode;
        let excluded = &observation.excluded;
        let mut databases = observation.databases.clone();

        let is_scanned = std::mem::take(&mut self.databases.is_scanned);
        self.databases.is_waiting = false;
        self.databases.transfers.clear();
        self.databases.open.clear();
        self.databases.orphans.clear();
        self.databases.kept.retain(|database, _| databases.contains(database));
        let moves = |path: TreePath| steps.get(&path).is_some_and(|step| is_transfer(*step));
        databases.retain(|database| members(database).any(moves));
        if round_mode == RoundMode::Live || !is_scanned {
            for database in &databases {
                let waiting = self.defer_group(database, steps);
                self.pending
                    .raced
                    .extend(waiting.into_iter().filter(|_| round_mode != RoundMode::Live));
            }
            return Ok(());
        }
        let paths: Vec<TreePath> = databases.iter().flat_map(members).collect();
        let open = self.open_remotely(&paths, out, incoming)?;
        let mut found = find(FilesKind::Lookup, &paths, out, incoming)?;
        for database in &databases {
            let look = |path: TreePath| {
                let remote = found.remove(&path);
                let is_open = open.contains(&path);
                self.member(path, remote, is_open, local, excluded)
            };
            let mut group: Vec<Member> = members(database).map(look).collect();
            if group[0].is_file() && group[0].exists() {
                group.retain(Member::is_file);
                if self.is_group_ready(&group, steps) {
                    self.plan_group(&group, steps, local, round_mode);
                }
            }
        }
        Ok(())
    }

    /// Returns those of these paths that are open for writing in the sandbox. An older guest
    /// reports none.
    pub(crate) fn open_remotely(
        &self,
        paths: &[TreePath],
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<BTreeSet<TreePath>, SyncError> {
        let paths = if self.databases.is_supported { paths } else { &[] };
        Ok(find(FilesKind::Writers, paths, out, incoming)?.into_keys().collect())
    }

    fn member(
        &self,
        path: TreePath,
        guest: Option<Entry>,
        is_open_remotely: bool,
        local: &Scan,
        excluded: &BTreeSet<TreePath>,
    ) -> Member {
        let laptop = self.folder.root.stat(&path).ok().flatten();
        let listed_local = local.entries.get(&path);
        let listed_remote = self.ledger.guest().get(&path);
        let differs = |now: &Option<Entry>, listed: Option<&Entry>| {
            listed.is_some_and(|listed| !now.as_ref().is_some_and(|now| now.survived_as(listed)))
        };
        let is_unlisted_local = laptop.is_some() && listed_local.is_none();
        let is_stale = differs(&laptop, listed_local)
            || differs(&guest, listed_remote)
            || is_unlisted_local && !local.leaves(&path)
            || self.pending.raced.contains(&path);
        let is_unsynced = is_unlisted_local
            || guest.is_some() && listed_remote.is_none()
            || excluded.contains(&path);
        Member { path, laptop, guest, is_open_remotely, is_unsynced, is_stale }
    }

    /// Returns whether a group can be decided now. If not, its steps are deferred.
    fn is_group_ready(&mut self, group: &[Member], steps: &mut Steps) -> bool {
        let database = &group[0].path;
        if group[0].is_unsynced && !group[0].is_stale {
            let orphans = self.defer_group(database, steps);
            self.databases.orphans.extend(orphans);
            return false;
        }
        let open = if self.folder.root.is_group_open(database) {
            Some(Wait::DatabaseOpen(Side::Laptop))
        } else {
            group.iter().any(|it| it.is_open_remotely).then_some(Wait::DatabaseOpen(Side::Guest))
        };
        if open.is_some() || group.iter().any(|member| member.is_stale) {
            for path in self.defer_group(database, steps) {
                self.databases.open.extend(open.map(|wait| (path.clone(), wait)));
                self.pending.raced.insert(path);
            }
            if open.is_none() {
                self.pending
                    .raced
                    .extend(group.iter().filter(|it| it.is_stale).map(|it| it.path.clone()));
            }
            return false;
        }
        if group.iter().any(|member| self.pending.deferred.contains(&member.path)) {
            self.defer_group(database, steps);
            return false;
        }
        true
    }

    fn plan_group(
        &mut self,
        group: &[Member],
        steps: &mut Steps,
        local: &Scan,
        round_mode: RoundMode,
    ) {
        let database = &group[0].path;
        let own: Vec<Step> = group.iter().filter_map(|it| steps.get(&it.path).copied()).collect();
        let (from, is_conflict) = match decide(&own, self.guards.accepts(database)) {
            None => return,
            Some(Verdict::Take(side)) => (side, false),
            // An older guest may have the group open, which would produce a new conflict copy every
            // second.
            Some(Verdict::Conflict)
                if self.databases.is_supported || round_mode != RoundMode::Idle =>
            {
                (Side::Laptop, true)
            }
            Some(Verdict::Conflict | Verdict::Compare) => {
                self.defer_group(database, steps);
                return;
            }
            Some(Verdict::Held(held)) => {
                let paths = self.defer_group(database, steps);
                steps.extend(paths.into_iter().map(|path| (path, Step::Held(held))));
                return;
            }
        };
        if let Some(why) = self.obstacle(group, from) {
            for path in self.defer_group(database, steps) {
                if from == Side::Guest || is_conflict {
                    self.pending.failed_locally.insert(path.clone());
                }
                self.report.failed.push((path, why.clone()));
            }
            return;
        }
        let synced = || group.iter().filter(|it| it.exists() && !it.is_unsynced);
        let members: Vec<TreePath> = synced().map(|it| it.path.clone()).collect();
        // Without a database, only the guest's changes are worth keeping.
        let is_worth_keeping = |member: &&Member| {
            let step = steps.get(&member.path);
            let is_changed = matches!(step, Some(Step::ToLaptop(_) | Step::Conflict));
            is_conflict && member.guest.is_some() && (group[0].guest.is_some() || is_changed)
        };
        let conflict_copies: Vec<TreePath> =
            synced().filter(is_worth_keeping).map(|it| it.path.clone()).collect();
        let mode = |side: Side, path: &TreePath| match side {
            Side::Laptop => local.entries.get(path).map(|entry| entry.mode),
            Side::Guest => self.ledger.guest().get(path).map(|entry| entry.mode),
        };
        mirror(from, &members, mode, steps);
        let puts =
            |path: &TreePath| matches!(steps.get(path), Some(Step::ToGuest(_) | Step::ToLaptop(_)));
        // Removals alone stay with the other removals, which precede those of their directories.
        if members.iter().any(puts) || !conflict_copies.is_empty() {
            self.databases
                .transfers
                .insert(database.clone(), Transfer { from, members, conflict_copies });
        }
    }

    /// Returns the reason that a side's group cannot replace the other's, if any.
    fn obstacle(&self, group: &[Member], from: Side) -> Option<String> {
        group.iter().find_map(|member| {
            let (replaced, place) = match from {
                Side::Laptop => (&member.guest, "in the sandbox: "),
                Side::Guest => (&member.laptop, ""),
            };
            if member.is_unsynced {
                let has_data = replaced.as_ref().is_some_and(|entry| entry.stamp.size > 0);
                let is_in_the_way = has_data && is_log(&member.path);
                return is_in_the_way.then(|| format!("{place}{}", unsynced_log(&member.path)));
            }
            member.laptop.as_ref().filter(|_| from == Side::Laptop)?;
            let error = FileReader::open(&self.folder.root, &member.path).err()?;
            Some(format!("{} cannot be read: {error}", member.path))
        })
    }

    /// Defers a group's transfers and the removals of its parent directories. Returns the
    /// transfers' paths.
    fn defer_group(&mut self, database: &TreePath, steps: &mut Steps) -> Vec<TreePath> {
        let moves = |path: &TreePath| steps.get(path).is_some_and(|step| is_transfer(*step));
        let paths: Vec<TreePath> = members(database).filter(moves).collect();
        let is_removed = |path: &TreePath| {
            matches!(steps.get(path), Some(Step::RemoveGuest | Step::RemoveLaptop))
        };
        let directories: Vec<TreePath> = ancestors(database).filter(is_removed).collect();
        for path in paths.iter().chain(&directories) {
            steps.remove(path);
            self.pending.deferred.insert(path.clone());
        }
        self.databases.is_waiting = true;
        paths
    }
}
