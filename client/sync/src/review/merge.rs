//! Plans the three-way merge of changes into the folder. Pure: the caller reads the local files.
//!
//! Changes are always relative to the base. If some were applied earlier and are still in the folder,
//! the version applied then is the common ancestor, so that a sandbox's work can be applied repeatedly.

use std::collections::BTreeMap;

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

/// Returns the edits that bring the changes into the folder, or all conflicts. `earlier` holds the
/// changes as they were last applied.
pub(super) fn plan(
    changes: &Changes,
    earlier: &Changes,
    selection: &Selection,
    mut read: impl FnMut(&TreePath) -> Result<Option<LocalFile>, ReviewError>,
) -> Result<Vec<Edit>, ReviewError> {
    let applied: BTreeMap<_, _> = earlier.files.iter().map(|it| (&it.path, it)).collect();
    // A path that is no longer among the changes is back at its base, unless it was skipped.
    let is_skipped = |path: &TreePath| changes.skipped.iter().any(|it| it.path == *path);
    let undone = earlier.files.iter().filter(|it| !is_skipped(&it.path));
    let undone = undone.map(|it| (&it.path, (it.old.as_ref(), it.old.as_ref())));
    let current = changes.files.iter().map(|it| (&it.path, (it.old.as_ref(), it.new.as_ref())));
    let mut wanted: BTreeMap<_, _> = undone.collect();
    wanted.extend(current);
    let mut edits = Vec::new();
    let mut conflicts = Vec::new();
    for (path, (base, theirs)) in wanted {
        if selection.excludes(path) {
            continue;
        }
        let old = read(path)?;
        let ours = old.as_ref().map(|it| &it.version);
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
        let is_lost = theirs.is_some_and(|it| it.bytes.is_none());
        let lost = "restored in the sandbox to a version that this machine no longer has";
        return if is_lost { Err(lost) } else { Ok(theirs.cloned()) };
    }
    let ancestor = ancestor.ok_or("added on both sides")?;
    let ours = ours.ok_or("deleted here, and changed in the sandbox")?;
    let theirs = theirs.ok_or("changed here, and deleted in the sandbox")?;
    if [ancestor, ours, theirs].iter().any(|it| it.mode == Mode::Symlink) {
        return Err("changed on both sides, and a symlink cannot be merged");
    }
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

/// Returns the record of applied changes after `changes` were applied.
pub(super) fn applied_after(changes: Changes, earlier: Changes, selection: &Selection) -> Changes {
    let is_left = |change: &Change| {
        selection.excludes(&change.path) || changes.skipped.iter().any(|it| it.path == change.path)
    };
    let mut files: Vec<Change> = earlier.files.into_iter().filter(is_left).collect();
    files.extend(changes.files.into_iter().filter(|it| !selection.excludes(&it.path)));
    Changes { files, skipped: Vec::new() }
}
