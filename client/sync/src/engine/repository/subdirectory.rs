//! Handles the tracked files outside a folder that is a subdirectory of its working tree.
//!
//! The sandbox lacks those files, and its index skips them. When git there switches to a commit in which
//! they differ, they must follow on the laptop, or the user's next commit would undo the switch.
//!
//! That must not let a sandbox write outside its folder. So a file follows without a review only from
//! one committed version to another, and a sandbox's commit that changes such a file needs a review too.
//! Every version that is written unreviewed is therefore one that the user already had, provided
//! that git's objects are genuine. Sync does not verify them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use towline_filesync::git_index::StagedObject;
use towline_filesync::outer::owner_of;
use towline_filesync::tree::Scan;
use towline_filesync::{TreePath, guard};

use super::checkout::Checkout;
use super::checkout::outside::{Blob, Files, Filters};
use super::find::Repository;
use super::index::{self, Staged};
use super::refs::{self, Refs};
use super::snapshot::Snapshot;
use super::{Stop, blocked};
use crate::engine::Engine;
use crate::error::printable;

/// The mode of a symlink in an index.
const SYMLINK: u32 = 0o120_000;

/// The laptop's side of a repository, before or after a merge.
#[derive(Clone, Copy)]
pub(super) struct Moment<'a> {
    pub(super) files: &'a Snapshot,
    pub(super) refs: &'a Refs,
}

impl<'a> Moment<'a> {
    /// Returns the commit that is checked out, and those that are being merged into it.
    fn heads(self, checkout: &Checkout) -> Vec<&'a [u8]> {
        let merging = self.files.get(&checkout.prefix, "MERGE_HEAD");
        let merging = merging.into_iter().flat_map(|file| file.bytes.split(|byte| *byte == b'\n'));
        let heads = refs::head_commit(self.refs, &checkout.prefix).into_iter().chain(merging);
        // Only an octopus merge has more than two.
        heads.filter(|id| refs::is_object_id(id)).take(2).collect()
    }

    /// Returns the tips of all history. Notes and git-annex keep their data in commits too, which nobody
    /// checks out. Another worktree's `HEAD` does not count, because that of a worktree which the sandbox
    /// has created arrives without this check.
    fn tips(self, checkout: &Checkout) -> BTreeSet<&'a [u8]> {
        let of_history = self.refs.iter().filter(|(name, value)| {
            let is_data = name.starts_with(b"refs/notes/") || name.ends_with(b"/git-annex");
            let is_of_others = owner_of(name).is_some_and(|prefix| prefix != checkout.prefix);
            refs::is_permanent(name) && refs::is_object_id(value) && !is_data && !is_of_others
        });
        of_history.map(|(_, id)| &id[..]).chain(self.heads(checkout)).collect()
    }
}

/// The effect of a merge outside the folder.
#[derive(Debug, Default)]
struct Effect {
    /// The present and the new version of the files that must be written or removed.
    old: Files,
    new: Files,
    /// A path whose change needs the user's acceptance.
    unreviewed: Option<Vec<u8>>,
    /// A path that the user has edited, and that would have to change.
    edited: Option<Vec<u8>>,
}

impl Engine {
    /// Changes the files outside the folder as the `updates` of the index require, or stops the merge.
    pub(super) fn follow_outside_folder(
        &self,
        repository: &Repository,
        [before, after]: [Moment<'_>; 2],
        updates: &Staged,
        local: &Scan,
    ) -> Result<(), Stop> {
        let checkout = &repository.checkouts[0];
        if !checkout.is_subdirectory() {
            return Ok(());
        }
        let index = repository.index_path(&checkout.prefix).ok_or(Stop::Raced)?;

        let mut staged = Files::new();
        for (name, stages) in updates.iter().filter(|(name, _)| checkout.is_outside(name)) {
            if stages.iter().any(|object| object.stage != 0) {
                return Err(waits(index, "has a conflict in", name, "resolve or abort it there"));
            }
            staged.insert(name.clone(), blob_of(stages));
        }

        let mut effect = effect_of(checkout, before, after, staged).map_err(blocked(&index))?;
        if let Some(name) = &effect.edited {
            return Err(waits(index, "replaces your edited", name, "move your version away"));
        }
        if effect.unreviewed.is_none() {
            let guarded = effect
                .new
                .iter()
                .find(|(name, blob)| self.is_guarded_outside(checkout, name, blob.as_ref(), local));
            effect.unreviewed = guarded.map(|(name, _)| name.clone());
        }

        let is_accepted = self.guards.accepts(&index);
        if !is_accepted && let Some(name) = &effect.unreviewed {
            let remedy = format!("undo it there, or review it and run `tow sync accept {index}`");
            return Err(waits(index, "changes", name, &remedy));
        }

        let filters = if is_accepted { Filters::Run } else { Filters::Skip };
        checkout.switch_files(&effect.old, &effect.new, filters).map_err(blocked(&index))
    }

    /// Returns whether sync would hold a file of the working tree, if that were the folder.
    fn is_guarded_outside(
        &self,
        checkout: &Checkout,
        name: &[u8],
        blob: Option<&Blob>,
        local: &Scan,
    ) -> bool {
        let Ok(path) = TreePath::from_bytes(name) else { return true };
        let is_symlink = blob.is_some_and(|blob| blob.mode == SYMLINK);
        // Another version of an ignore file could expose local files.
        let has_rules = path.name().eq_ignore_ascii_case(b".gitignore");
        is_symlink
            || has_rules
            || guard::guarded(&path, |_| false).is_some()
            || local.ways.restrictions().protects(&path, false)
            || self.folder.git.is_hook(&checkout.on_disk(name))
    }
}

/// Works out what a merge means outside the folder. `staged` has the index's new versions there.
fn effect_of(
    checkout: &Checkout,
    before: Moment<'_>,
    after: Moment<'_>,
    staged: Files,
) -> io::Result<Effect> {
    let index = index::staged(before.files.index(&checkout.prefix).as_ref());
    let mut effect = Effect::default();

    // A new commit may have a version that the user has staged or checked out, as after a rebase.
    let old_tips = before.tips(checkout);
    let new_tips = after.tips(checkout);
    for (name, blob) in checkout.outside_changes(&new_tips, &old_tips)? {
        if blob != index.get(&name).and_then(|stages| blob_of(stages)) {
            effect.unreviewed = Some(name);
        }
    }
    if staged.is_empty() {
        return Ok(effect);
    }

    // A reset drops commits, and nothing tells whether the user wanted to keep their files.
    let old_heads = before.heads(checkout);
    let dropped = checkout.outside_changes(&old_heads.iter().copied().collect(), &new_tips)?;
    if let Some((name, _)) = dropped.into_iter().find(|(name, _)| staged.contains_key(name)) {
        effect.unreviewed = Some(name);
    }

    let old_trees = trees_of(checkout, &old_heads)?;
    let new_trees = trees_of(checkout, &after.heads(checkout))?;
    for (name, new) in staged {
        if !is_committed(&new_trees, &name, new.as_ref()) {
            effect.unreviewed = Some(name.clone());
        }

        // A version that is only staged is the user's work, so its file stays. A sparse index lists a
        // directory in place of the files that it skips.
        let stages = index.get(&name).map_or(&[][..], Vec::as_slice);
        let is_checked_out =
            stages.iter().all(|object| object.stage == 0 && !object.skips_worktree);
        let old = blob_of(stages);
        if is_checked_out && is_committed(&old_trees, &name, old.as_ref()) {
            effect.old.insert(name.clone(), old);
            effect.new.insert(name, new);
        }
    }

    // An interrupted merge may have written some of the files already.
    let unwritten = checkout.differing_files(&effect.new)?;
    effect.old.retain(|name, _| unwritten.contains(name));
    effect.new.retain(|name, _| unwritten.contains(name));

    // Only its filter can compare or write a file such as one of Git LFS, and a filter is a program.
    let filtered = checkout.filtered_files(&effect.new)?;
    let edited = checkout.differing_files(&effect.old)?;
    effect.edited = edited
        .into_iter()
        .find(|name| !filtered.contains(name) || effect.old.get(name).is_some_and(Option::is_none));
    effect.unreviewed = effect.unreviewed.or(filtered.into_iter().next());
    Ok(effect)
}

type Tree = BTreeMap<Vec<u8>, Blob>;

/// Lists the files of each commit. A branch without commits has one empty tree.
fn trees_of(checkout: &Checkout, commits: &[&[u8]]) -> io::Result<Vec<Tree>> {
    if commits.is_empty() {
        return Ok(vec![Tree::new()]);
    }
    commits.iter().map(|commit| checkout.files_of(commit)).collect()
}

fn is_committed(trees: &[Tree], name: &[u8], blob: Option<&Blob>) -> bool {
    trees.iter().any(|tree| tree.get(name) == blob)
}

fn blob_of(stages: &[StagedObject]) -> Option<Blob> {
    stages.first().map(|object| Blob { mode: object.mode, id: object.id.clone() })
}

fn waits(index: TreePath, action: &str, name: &[u8], remedy: &str) -> Stop {
    let name = printable(&String::from_utf8_lossy(name));
    let reason = format!(
        "a git operation in the sandbox {action} `{name}`, which is outside the folder, so the \
         repository's branches and index wait; {remedy}"
    );
    Stop::Blocked(index, reason)
}
