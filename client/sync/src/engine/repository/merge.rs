//! Merges the files of a repository, and decides when an operation in progress must stay on its
//! side. Pure.

use std::collections::BTreeSet;

use towline_filesync::TreePath;

use super::operation;
use super::refs::{self, Refs, STASH, Updates};
use super::snapshot::{File, Role, Snapshot, Versions, in_checkout, is_same};

/// Returns the sandbox's files with the ancestor's in place of refs that git cannot read, as after
/// a crash. The next upload then replaces them.
pub(super) fn without_damage(guest: &Snapshot, base: &Snapshot) -> Snapshot {
    let mut repaired = guest.clone();
    for role in [Role::LooseRef, Role::PackedRefs] {
        for (path, _) in
            guest.files(role).filter(|(_, file)| !refs::is_well_formed(role, &file.bytes))
        {
            repaired.set(path, base.0.get(path).cloned());
        }
    }
    repaired
}

/// Returns whether both sides changed how refs are stored, so that their files cannot be mixed.
pub(super) fn have_both_changed_refs(snapshots: &Versions<&Snapshot>) -> bool {
    [snapshots.laptop, snapshots.guest]
        .iter()
        .all(|side| side.differences(snapshots.base).iter().any(|(_, role)| role.stores_refs()))
}

/// Returns the laptop's files with the sandbox's changes, except for indexes. The files that store
/// refs are taken only with `takes_refs`. Where both sides changed a file, reflogs are merged, and
/// otherwise the laptop's stays.
pub(super) fn merge_files(snapshots: &Versions<&Snapshot>, takes_refs: bool) -> Snapshot {
    let mut changes = Vec::new();
    for (path, role) in snapshots.base.differences(snapshots.guest) {
        let files = snapshots.map(|side| side.0.get(&path));
        if role.is_index()
            || role.stores_refs() && !takes_refs
            || is_same(files.laptop, files.guest)
        {
            continue;
        }

        if is_same(files.laptop, files.base) {
            changes.push((path, files.guest.cloned()));
        } else if role == Role::Reflog
            && !files.all().into_iter().flatten().any(|file| file.is_directory())
        {
            let log = refs::merge_logs(files.map(|file| file.map_or(&[][..], |file| &file.bytes)));
            let file = if log.is_empty() { None } else { Some(File::new(log)) };
            changes.push((path, file));
        }
    }

    // Removals go first and bottom-up, because a file may take the place of a directory.
    let mut merged = snapshots.laptop.clone();
    let (removals, puts): (Vec<_>, Vec<_>) =
        changes.into_iter().partition(|(_, file)| file.is_none());
    for (path, file) in removals.into_iter().rev().chain(puts) {
        merged.set(&path, file);
    }
    merged
}

/// Takes the stash out of a merge of refs: its reflog is the list of its entries, and the ref only
/// names the newest. Two sides that stashed are therefore no conflict.
pub(super) fn merge_stash(merged: &mut refs::Merged, log: &[u8], laptop: &Refs) {
    let conflicts = merged.conflicts.extract_if(.., |conflict| conflict.name == STASH);
    for kept_as in conflicts.filter_map(|conflict| conflict.kept_as) {
        merged.updates.remove(&kept_as);
    }
    let newest = refs::log_entries(log).last().map(|(id, _)| id.to_vec());
    merged.updates.remove(STASH);
    if laptop.get(STASH) != newest.as_ref() {
        merged.updates.insert(STASH.to_vec(), newest);
    }
}

/// Returns the commits and tags that updates make reachable and that the laptop has no ref to.
pub(super) fn new_tips<'a>(updates: &'a Updates, laptop: &Refs) -> BTreeSet<&'a [u8]> {
    let known: BTreeSet<&Vec<u8>> =
        laptop.iter().filter(|(name, _)| name.starts_with(b"refs/")).map(|(_, id)| id).collect();
    let values = updates
        .iter()
        .filter(|(name, _)| refs::is_permanent(name))
        .filter_map(|(_, value)| value.as_ref());
    values
        .filter(|value| refs::is_object_id(value) && !known.contains(value))
        .map(Vec::as_slice)
        .collect()
}

/// The reason that a repository does not sync until an operation has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// This state file could make git run a program.
    Unsafe(TreePath),
    /// Both sides changed the checkout.
    Diverged,
    /// The operation stages this path, which must not be tracked on the laptop.
    LocalOnly(TreePath),
}

/// Returns the first state file from the sandbox that is not safe and not accepted.
pub(super) fn unsafe_file(
    laptop: &Snapshot,
    merged: &Snapshot,
    is_accepted: impl Fn(&TreePath) -> bool,
) -> Option<TreePath> {
    let changed =
        laptop.differences(merged).into_iter().filter(|(_, role)| *role == Role::Operation);
    changed.map(|(path, _)| path).find(|path| {
        merged.0.get(path).is_some_and(|file| !operation::is_safe(path, file, laptop.0.get(path)))
            && !is_accepted(path)
    })
}

impl Obstacle {
    /// Describes the obstacle and its remedy, given each side's operation in progress. `state` is
    /// the path in the folder that the message is shown for.
    pub(super) fn describe(
        &self,
        laptop: Option<&str>,
        guest: Option<&str>,
        state: &TreePath,
    ) -> String {
        let operations = match (laptop, guest) {
            (Some(laptop), Some(guest)) => format!(
                "finish or abort `git {laptop}` on this machine and `git {guest}` in the sandbox"
            ),
            (Some(laptop), None) => format!("finish or abort `git {laptop}` on this machine"),
            (None, Some(guest)) => format!("finish or abort `git {guest}` in the sandbox"),
            (None, None) => "remove it in the sandbox".to_owned(),
        };

        let (cause, alternative) = match self {
            Self::Unsafe(path) => (
                format!("git could run code from `{}`", String::from_utf8_lossy(path.name())),
                format!(", or review it and run `tow sync accept {state}`"),
            ),
            Self::Diverged => (
                "both sides changed this checkout during a git operation".to_owned(),
                String::new(),
            ),
            Self::LocalOnly(path) => (
                format!("a git operation stages `{path}`, which stays on this machine"),
                String::new(),
            ),
        };

        format!("{cause}, so the repository's branches and index wait; {operations}{alternative}")
    }

    /// Returns the path in the git directory that stands for the obstacle.
    pub(super) fn path(&self, prefix: &[u8]) -> Option<TreePath> {
        match self {
            Self::Unsafe(path)
                if path.depth() > prefix.iter().filter(|byte| **byte == b'/').count() + 1 =>
            {
                path.parent()
            }
            Self::Unsafe(path) => Some(path.clone()),
            Self::Diverged | Self::LocalOnly(_) => in_checkout(prefix, "HEAD"),
        }
    }
}
