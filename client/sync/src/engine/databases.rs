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

/// Above this many paths, one pass over the listings is cheaper than looking up each path's sidecars.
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
    pub(crate) saved_conflicts: BTreeMap<TreePath, Vec<Stamp>>,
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
            && self
                .transfers
                .get(&group_of(path))
                .is_some_and(|transfer| transfer.members.contains(path))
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

        // A path is also a database if either side or the ledger knows a sidecar file of it.
        if paths.len() > FULL_PASS_THRESHOLD {
            let all = local.entries.keys().chain(local.left.keys());
            let all = all.chain(guest.keys()).chain(bases.keys());
            databases.extend(all.filter_map(database_of).filter(|path| paths.contains(path)));
        } else {
            for path in paths {
                let has_sidecar = members(path).skip(1).any(|sidecar| {
                    local.entries.contains_key(&sidecar)
                        || local.left.contains_key(&sidecar)
                        || guest.contains_key(&sidecar)
                        || bases.contains_key(&sidecar)
                });
                if has_sidecar {
                    databases.insert(path.clone());
                }
            }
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
        let locally_changed = databases.iter().filter(|database| {
            members(database)
                .any(|path| matches!(steps.get(&path), Some(Step::ToGuest(_) | Step::RemoveGuest)))
        });
        locally_changed
            .flat_map(members)
            .filter(|path| self.is_unhashed_download(path, steps))
            .collect()
    }

    /// Returns whether a path is to be downloaded although its size is the base's and its content is
    /// unknown.
    fn is_unhashed_download(&self, path: &TreePath, steps: &Steps) -> bool {
        let (Some(remote), Some(base)) =
            (self.ledger.guest().get(path), self.ledger.bases().get(path))
        else {
            return false;
        };
        matches!(steps.get(path), Some(Step::ToLaptop(_)))
            && remote.content().is_none()
            && remote.stamp.size == base.guest().stamp.size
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
        self.databases.saved_conflicts.retain(|database, _| databases.contains(database));
        databases.retain(|database| members(database).any(|path| has_transfer(steps, &path)));

        // A live round moves no group. Any other round needs a fresh scan of the sandbox to do so, and
        // marks the paths as raced so that another round follows.
        if round_mode == RoundMode::Live || !is_scanned {
            for database in &databases {
                let deferred_paths = self.defer_group(database, steps);
                if round_mode != RoundMode::Live {
                    self.pending.raced.extend(deferred_paths);
                }
            }
            return Ok(());
        }

        // Ask the guest for every possible member, because its listing lacks the ignored ones.
        let paths: Vec<TreePath> = databases.iter().flat_map(members).collect();
        let open_paths = self.open_remotely(&paths, out, incoming)?;
        let mut remote_entries = find(FilesKind::Lookup, &paths, out, incoming)?;

        for database in &databases {
            let mut group: Vec<Member> = Vec::new();
            for path in members(database) {
                let remote = remote_entries.remove(&path);
                let is_open = open_paths.contains(&path);
                group.push(self.member(path, remote, is_open, local, excluded));
            }

            // The first member is the database itself.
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

        let is_unlisted_local = laptop.is_some() && listed_local.is_none();
        let is_stale = differs_from_listing(laptop.as_ref(), listed_local)
            || differs_from_listing(guest.as_ref(), listed_remote)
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
        // Sidecar files are useless without their database, so they stay where they are.
        if group[0].is_unsynced && !group[0].is_stale {
            let orphans = self.defer_group(database, steps);
            self.databases.orphans.extend(orphans);
            return false;
        }

        // A group that is open, or that has changed since it was listed, may be inconsistent.
        let wait = if self.folder.root.is_group_open(database) {
            Some(Wait::DatabaseOpen(Side::Laptop))
        } else if group.iter().any(|member| member.is_open_remotely) {
            Some(Wait::DatabaseOpen(Side::Guest))
        } else {
            None
        };
        if wait.is_some() || group.iter().any(|member| member.is_stale) {
            for path in self.defer_group(database, steps) {
                if let Some(wait) = wait {
                    self.databases.open.insert(path.clone(), wait);
                }
                self.pending.raced.insert(path);
            }
            if wait.is_none() {
                let stale_members = group.iter().filter(|member| member.is_stale);
                self.pending.raced.extend(stale_members.map(|member| member.path.clone()));
            }
            return false;
        }

        if group.iter().any(|member| self.pending.deferred.contains(&member.path)) {
            self.defer_group(database, steps);
            return false;
        }
        true
    }

    /// Chooses the side whose files the whole group takes, and rewrites the members' steps to match.
    fn plan_group(
        &mut self,
        group: &[Member],
        steps: &mut Steps,
        local: &Scan,
        round_mode: RoundMode,
    ) {
        let database = &group[0].path;
        let member_steps: Vec<Step> =
            group.iter().filter_map(|member| steps.get(&member.path).copied()).collect();
        let (from, is_conflict) = match decide(&member_steps, self.guards.accepts(database)) {
            None => return,
            Some(Verdict::Take(side)) => (side, false),
            // An older guest does not report open files. If it had the group open, each idle round would
            // save another conflict copy, so its conflicts wait for a barrier.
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

        let synced = group.iter().filter(|member| member.exists() && !member.is_unsynced);
        let members: Vec<TreePath> = synced.clone().map(|member| member.path.clone()).collect();

        // In a conflict, all of the guest's files get copies, so that its database can be opened. If
        // the guest has no database, only the sidecar files that it has changed are worth a copy.
        let mut conflict_copies = Vec::new();
        for member in synced {
            let is_changed =
                matches!(steps.get(&member.path), Some(Step::ToLaptop(_) | Step::Conflict));
            if is_conflict && member.guest.is_some() && (group[0].guest.is_some() || is_changed) {
                conflict_copies.push(member.path.clone());
            }
        }
        mirror(
            from,
            &members,
            |side, path| match side {
                Side::Laptop => local.entries.get(path).map(|entry| entry.mode),
                Side::Guest => self.ledger.guest().get(path).map(|entry| entry.mode),
            },
            steps,
        );

        // A group that is only removed needs no transfer. Its steps stay with the other removals, which
        // precede those of their directories.
        let has_puts = members
            .iter()
            .any(|path| matches!(steps.get(path), Some(Step::ToGuest(_) | Step::ToLaptop(_))));
        if has_puts || !conflict_copies.is_empty() {
            self.databases
                .transfers
                .insert(database.clone(), Transfer { from, members, conflict_copies });
        }
    }

    /// Returns the reason that a side's group cannot replace the other's, if any.
    fn obstacle(&self, group: &[Member], from: Side) -> Option<String> {
        for member in group {
            let (replaced, place) = match from {
                Side::Laptop => (&member.guest, "in the sandbox: "),
                Side::Guest => (&member.laptop, ""),
            };
            if member.is_unsynced {
                // A log that sync does not replace would end up next to a different database.
                let has_data = replaced.as_ref().is_some_and(|entry| entry.stamp.size > 0);
                if has_data && is_log(&member.path) {
                    return Some(format!("{place}{}", unsynced_log(&member.path)));
                }
            } else if from == Side::Laptop
                && member.laptop.is_some()
                && let Err(error) = FileReader::open(&self.folder.root, &member.path)
            {
                return Some(format!("{} cannot be read: {error}", member.path));
            }
        }
        None
    }

    /// Defers a group's transfers and the removals of its parent directories. Returns the
    /// transfers' paths.
    fn defer_group(&mut self, database: &TreePath, steps: &mut Steps) -> Vec<TreePath> {
        let paths: Vec<TreePath> =
            members(database).filter(|path| has_transfer(steps, path)).collect();
        let directories: Vec<TreePath> = ancestors(database)
            .filter(|path| matches!(steps.get(path), Some(Step::RemoveGuest | Step::RemoveLaptop)))
            .collect();

        for path in paths.iter().chain(&directories) {
            steps.remove(path);
            self.pending.deferred.insert(path.clone());
        }
        self.databases.is_waiting = true;
        paths
    }
}

fn has_transfer(steps: &Steps, path: &TreePath) -> bool {
    steps.get(path).is_some_and(|step| is_transfer(*step))
}

/// Returns whether a listed file has changed or vanished since the listing.
fn differs_from_listing(current: Option<&Entry>, listed: Option<&Entry>) -> bool {
    listed.is_some_and(|listed| !current.is_some_and(|current| current.survived_as(listed)))
}
