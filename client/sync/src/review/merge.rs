//! Plans the three-way merge of changes into the folder. Pure: the caller reads the local files.
//!
//! Only the listed changes are merged. They are relative to the base. If some were applied earlier and
//! are still in the folder, the version applied then is the common ancestor, so that a sandbox's work
//! can be applied repeatedly.

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::{Entry, TreePath};

use super::changes::{Change, Changes, Mode, Version, same};
use super::{ReviewError, Selection, text};

/// A local file or symlink.
#[derive(Debug)]
pub(super) struct LocalFile {
    pub(super) entry: Entry,
    pub(super) version: Version,
}

/// A planned change of one local path.
#[derive(Debug)]
pub(super) struct Edit {
    pub(super) path: TreePath,
    pub(super) old: Option<LocalFile>,
    pub(super) new: Option<Version>,
    /// The result has changes of both sides.
    pub(super) is_merged: bool,
}

/// Returns the edits that bring the changes into the folder, or all conflicts. `earlier` has the
/// changes as they were last applied.
pub(super) fn plan(
    changes: &Changes,
    earlier: &Changes,
    selection: &Selection,
    mut read: impl FnMut(&TreePath) -> Result<Option<LocalFile>, ReviewError>,
) -> Result<Vec<Edit>, ReviewError> {
    let applied: BTreeMap<_, _> =
        earlier.files.iter().map(|change| (&change.path, change)).collect();
    let mut edits = Vec::new();
    let mut conflicts = Vec::new();
    for change in &changes.files {
        let path = &change.path;
        let base = change.old.as_ref();
        let theirs = change.new.as_ref();
        if selection.excludes(path) {
            continue;
        }

        let old = read(path)?;
        let ours = old.as_ref().map(|file| &file.version);
        let ancestor = match applied.get(path) {
            Some(applied) if !same(ours, base) => applied.new.as_ref(),
            _ => base,
        };

        match merge(ancestor, ours, theirs) {
            Ok(new) if same(new.as_ref(), ours) => {}
            Ok(new) => {
                let is_merged = !same(new.as_ref(), theirs);
                edits.push(Edit { path: path.clone(), old, new, is_merged });
            }
            Err(why) => conflicts.push((path.clone(), why)),
        }
    }

    if conflicts.is_empty() { Ok(edits) } else { Err(ReviewError::Conflict(conflicts)) }
}

/// Merges one path. The error describes a conflict.
fn merge(
    ancestor: Option<&Version>,
    ours: Option<&Version>,
    theirs: Option<&Version>,
) -> Result<Option<Version>, &'static str> {
    if same(ours, theirs) || same(ancestor, theirs) {
        return Ok(ours.cloned());
    }
    if same(ancestor, ours) {
        let is_lost = theirs.is_some_and(|version| version.bytes.is_none());
        let lost = "restored in the sandbox to a version that this machine no longer has";
        return if is_lost { Err(lost) } else { Ok(theirs.cloned()) };
    }

    // Both sides have changed the path, so it needs three regular files to merge.
    let ancestor = ancestor.ok_or("added on both sides")?;
    let ours = ours.ok_or("deleted here, and changed in the sandbox")?;
    let theirs = theirs.ok_or("changed here, and deleted in the sandbox")?;
    if [ancestor, ours, theirs].iter().any(|version| version.mode == Mode::Symlink) {
        return Err("changed on both sides, and a symlink cannot be merged");
    }

    // The mode and the content merge separately, so each may come from another side.
    let mode = if ours.mode == ancestor.mode { theirs.mode } else { ours.mode };
    if theirs.id == ancestor.id || theirs.id == ours.id {
        return Ok(Some(Version { mode, ..ours.clone() }));
    }
    if ours.id == ancestor.id && theirs.bytes.is_some() {
        return Ok(Some(Version { mode, ..theirs.clone() }));
    }

    let (Some(ancestor), Some(ours), Some(theirs)) = (ancestor.text(), ours.text(), theirs.text())
    else {
        return Err("changed on both sides, and a binary or large file cannot be merged");
    };
    let merged = text::merge(ancestor, ours, theirs).ok_or("both sides changed the same lines")?;
    Ok(Some(Version::new(mode, merged)))
}

/// Returns the changes that are in the folder after `changes` have been applied.
pub(super) fn applied_after(changes: Changes, earlier: Changes, selection: &Selection) -> Changes {
    let paths: BTreeSet<&TreePath> = changes
        .files
        .iter()
        .filter(|change| !selection.excludes(&change.path))
        .map(|change| &change.path)
        .collect();
    let mut files = earlier.files.clone();
    files.retain(|change| !paths.contains(&change.path));
    files.extend(
        without_reverts(changes, &earlier)
            .files
            .into_iter()
            .filter(|change| !selection.excludes(&change.path)),
    );
    Changes { files, skipped: Vec::new() }
}

/// Adds a change for each path that was applied earlier, and is back at its base in the sandbox. An
/// apply takes such a path back, so the review must show it.
pub(super) fn with_reverts(mut changes: Changes, earlier: &Changes) -> Changes {
    let listed = listed_paths(&changes);
    let reverted = earlier.files.iter().filter(|applied| !listed.contains(&applied.path));
    let reverts: Vec<Change> = reverted
        .map(|applied| Change {
            guarded: applied.guarded.clone(),
            ..Change::new(applied.path.clone(), applied.new.clone(), applied.old.clone())
        })
        .collect();
    changes.files.extend(reverts);
    changes.files.sort_by(|one, other| one.path.cmp(&other.path));
    changes
}

/// Undoes [`with_reverts`], which leaves the differences from the base.
pub(super) fn without_reverts(mut changes: Changes, earlier: &Changes) -> Changes {
    let bases: BTreeMap<_, _> =
        earlier.files.iter().map(|applied| (&applied.path, applied.old.as_ref())).collect();
    changes.files.retain(|change| {
        !bases.get(&change.path).is_some_and(|base| same(*base, change.new.as_ref()))
    });
    changes
}

/// Returns the paths that are changed or skipped.
pub(super) fn listed_paths(changes: &Changes) -> BTreeSet<&TreePath> {
    let skipped = changes.skipped.iter().map(|skipped| &skipped.path);
    changes.files.iter().map(|change| &change.path).chain(skipped).collect()
}
