//! Keeps a branch in place while a worktree that only one side has is using it.
//!
//! Git refuses to move or delete such a branch, but the other side's git may not know the worktree, or
//! may have an old copy of its `HEAD`.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use tokio::runtime::Handle;
use towline_filesync::Kind;
use towline_filesync::outer::owner_of;
use towline_filesync::tree::Scan;

use super::Stop;
use super::find::{Repository, WORKTREES_MAX, linked_prefixes};
use super::refs::{self, Merged, Refs, Updates};
use super::sides::Sides;
use super::snapshot::{Snapshot, Versions};
use crate::engine::Engine;
use crate::git::command::{git, output};
use crate::git::worktree::read_bounded;
use crate::report::KeptBranch;
use crate::transfer::link::{Receiver, Sender};

/// The files in which a checkout names the branch that it is on, or that it will return to.
const BRANCH_FILES: [&str; 4] =
    ["HEAD", "rebase-merge/head-name", "rebase-apply/head-name", "BISECT_START"];

/// Size limit of such a file.
const BRANCH_FILE_BYTES_MAX: usize = 4096;

/// Full names of branches.
pub(super) type Branches = BTreeSet<Vec<u8>>;

/// The changes to a merge of refs that worktrees have made necessary.
#[derive(Debug, Default)]
pub(super) struct Corrections {
    /// The refs that keep the laptop's value, although the sandbox has changed them.
    pub(super) refused: Vec<Vec<u8>>,
    pub(super) kept_branches: Vec<KeptBranch>,
}

impl Corrections {
    pub(super) fn is_empty(&self) -> bool {
        self.refused.is_empty() && self.kept_branches.is_empty()
    }
}

impl Engine {
    /// Returns the branches of the worktrees that only the sandbox has.
    pub(super) fn branches_used_in_sandbox(
        &mut self,
        repository: &Repository,
        local: &Scan,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<Branches, Stop> {
        let on_laptop = linked_prefixes(&repository.directory, &local.entries);
        let in_guest = linked_prefixes(&repository.directory, self.ledger.guest());
        // A worktree that has been synced is missing here only because the user has just removed it.
        let synced = linked_prefixes(&repository.directory, self.ledger.bases());

        let mut to_fetch = Vec::new();
        for prefix in in_guest.difference(&(&on_laptop | &synced)).take(WORKTREES_MAX) {
            for name in BRANCH_FILES {
                if let Some(path) = repository.folder_path(&[prefix, name.as_bytes()].concat())
                    && let Some(entry) = self.ledger.guest().get(&path)
                    && entry.kind == Kind::File
                    && entry.stamp.size <= BRANCH_FILE_BYTES_MAX as u64
                {
                    to_fetch.push((path, entry.clone()));
                }
            }
        }

        let files = self.fetch_files(&to_fetch, out, incoming)?;
        if files.len() < to_fetch.len() {
            return Err(Stop::Raced);
        }
        Ok(files.values().filter_map(|file| branch_named_in(&file.bytes)).collect())
    }

    /// Takes the updates out of a merge that would disturb a checkout of only this machine, and brings
    /// back the deleted branches of the sandbox's own worktrees.
    pub(super) fn respect_worktrees(
        &self,
        repository: &Repository,
        sides: &Sides,
        values: &Versions<Refs>,
        merged: &mut Merged,
    ) -> Result<Corrections, Stop> {
        let mut corrections = Corrections::default();

        // A reftable has the main checkout's own refs among the shared ones.
        let of_others = merged.updates.extract_if(.., |name, _| {
            owner_of(name).is_some_and(|prefix| !repository.has_checkout(prefix))
        });
        corrections.refused.extend(of_others.map(|(name, _)| name));

        for prefix in &repository.local_only {
            for branch in local_branches_among(repository, prefix, &merged.updates) {
                // The sandbox may have removed the worktree too, and removals wait for an idle folder.
                let head = repository.folder_path(&[prefix, &b"HEAD"[..]].concat());
                if head.is_some_and(|head| self.pending.deferred.contains(&head)) {
                    return Err(Stop::Busy);
                }

                let value = merged.updates.remove(&branch).flatten();
                let kept_as = value.and_then(|value| merged.keep_reachable(&branch, &value));
                corrections.kept_branches.push(KeptBranch::UsedHere {
                    name: text(&branch),
                    sandbox_commit: kept_as.as_deref().map(text),
                });
                corrections.refused.push(branch);
            }
        }

        for branch in &sides.sandbox_branches {
            if let Some(commit) = values.guest.get(branch)
                && values.base.get(branch) == Some(commit)
                && !values.laptop.contains_key(branch)
            {
                merged.updates.insert(branch.clone(), Some(commit.clone()));
                corrections.kept_branches.push(KeptBranch::UsedThere { name: text(branch) });
            }
        }

        // A new ref may have taken the place of one that stays after all, as `a/b` does that of `a`.
        if !corrections.is_empty() {
            refs::reject_nested_names(&values.laptop, merged);
        }
        Ok(corrections)
    }

    /// Returns the files that the sandbox is to have, if they must differ from the laptop's because that
    /// has moved a branch of one of the sandbox's own worktrees.
    pub(super) fn without_moves_in_sandbox(&mut self, sides: &Sides) -> Option<Snapshot> {
        if sides.sandbox_branches.is_empty() {
            return None;
        }

        let on_laptop = refs::read(&sides.laptop);
        let mut unmoved = Updates::new();
        for (branch, commit) in refs::read(&sides.guest) {
            let has_moved = on_laptop.get(&branch).is_some_and(|local| *local != commit);
            if has_moved && sides.sandbox_branches.contains(&branch) {
                self.report.kept_branches.insert(KeptBranch::UsedThere { name: text(&branch) });
                unmoved.insert(branch, Some(commit));
            }
        }
        if unmoved.is_empty() {
            return None;
        }

        let mut target = sides.laptop.clone();
        refs::write(&mut target, &unmoved, &sides.guest);

        // A rewritten `packed-refs` is on no disk, so its entry has no size yet.
        for file in target.0.values_mut() {
            file.entry.stamp.size = file.bytes.len() as u64;
        }
        Some(target)
    }
}

/// Returns the updated branches that a checkout on this machine is using right now. Blocks.
fn local_branches_among(repository: &Repository, prefix: &[u8], updates: &Updates) -> Branches {
    if !updates.keys().any(|name| name.starts_with(b"refs/heads/")) {
        return Branches::new();
    }

    let directory = repository.on_disk.join(OsStr::from_bytes(prefix));
    let mut texts = Vec::from(BRANCH_FILES.map(|name| {
        read_bounded(&directory.join(name), BRANCH_FILE_BYTES_MAX).unwrap_or_default()
    }));
    if repository.is_reftable {
        texts.push(ask_git(&directory, &["symbolic-ref", "HEAD"]));
    }
    let mut branches: Branches = texts.iter().filter_map(|text| branch_named_in(text)).collect();
    branches.retain(|branch| updates.contains_key(branch));

    // The `HEAD` of a bare repository only names its default branch.
    let may_be_bare = prefix.is_empty() && !branches.is_empty();
    if may_be_bare && ask_git(&directory, &["config", "--bool", "core.bare"]) == b"true\n" {
        branches.clear();
    }
    branches
}

/// Returns the output of a git command; nothing if it fails.
fn ask_git(git_directory: &Path, arguments: &[&str]) -> Vec<u8> {
    let mut command = git(git_directory, git_directory);
    command.args(arguments);
    Handle::current().block_on(output(command, b"")).unwrap_or_default()
}

/// Returns the branch in the content of one of the [`BRANCH_FILES`].
fn branch_named_in(content: &[u8]) -> Option<Vec<u8>> {
    let name = content.trim_ascii();
    let name = name.strip_prefix(b"ref: ").unwrap_or(name);
    let name = name.strip_prefix(b"refs/heads/").unwrap_or(name);
    let branch = [b"refs/heads/", name].concat();
    if refs::is_ref_name(&branch) && !refs::is_object_id(name) { Some(branch) } else { None }
}

fn text(name: &[u8]) -> String {
    String::from_utf8_lossy(name.strip_prefix(b"refs/heads/").unwrap_or(name)).into_owned()
}
