//! The refs of git-annex.
//!
//! git-annex merges every ref whose name ends in `/git-annex` into its own branch, and reads settings
//! from that branch, such as the programs and hosts of special remotes. A sandbox's commits therefore
//! arrive on such a ref only if they merely describe content, or if the user accepts them.

use std::collections::BTreeSet;
use std::io;

use towline_filesync::guard::annex::is_harmless_log;
use towline_filesync::names::{fold, folds_to};

use super::checkout::Checkout;
use super::find::Repository;
use super::refs::{self, Merged, Refs};
use super::{Stop, blocked};
use crate::engine::Engine;
use crate::error::printable;

const BRANCH: &[u8] = b"refs/heads/git-annex";

/// The tree up to which git-annex has entered the staged files into its database.
const LAST_INDEX: &[u8] = b"refs/annex/last-index";

/// The namespace of the sandbox's commits that git-annex has to merge.
const UNMERGED: &[u8] = b"refs/tow/annex/";

/// Adapts a merge of refs to git-annex. Returns whether it has changed anything.
pub(super) fn adapt_merge(merged: &mut Merged) -> bool {
    // Each side has a database of its own, so the sandbox's progress would make the local git-annex
    // skip files. Without the ref, it reads the whole index once.
    let has_progress = merged.updates.get(LAST_INDEX).is_some_and(Option::is_some);
    if has_progress {
        merged.updates.insert(LAST_INDEX.to_vec(), None);
    }

    // git-annex can merge any two versions of its branch, if it finds the other one.
    let conflicts: Vec<refs::Conflict> = merged
        .conflicts
        .extract_if(.., |conflict| {
            conflict.kept_as.is_some() && (conflict.name == BRANCH || conflict.name == LAST_INDEX)
        })
        .collect();
    for conflict in &conflicts {
        if let Some(kept_as) = &conflict.kept_as {
            merged.updates.remove(kept_as);
        }
        if conflict.name == BRANCH {
            let name = [UNMERGED, &conflict.value[..8], b"/git-annex"].concat();
            merged.updates.insert(name, Some(conflict.value.clone()));
        }
    }

    has_progress || !conflicts.is_empty()
}

impl Engine {
    /// Stops a merge that would give the local git-annex new settings, unless the user has accepted them.
    pub(super) fn check_annex(
        &self,
        repository: &Repository,
        before: &Refs,
        after: &Refs,
    ) -> Result<(), Stop> {
        let path = repository.folder_path(BRANCH).unwrap_or_else(|| repository.directory.clone());
        if !after.keys().any(|name| is_annex_branch(name)) || self.guards.accepts(&path) {
            return Ok(());
        }

        let setting = new_setting(&repository.checkouts[0], before, after);
        let Some(setting) = setting.map_err(blocked(&path))? else { return Ok(()) };
        let reason = format!(
            "`{}` could make git-annex run a program, contact a host or drop content, so the \
             repository's branches and index wait; review it and run `tow sync accept {path}`",
            printable(&setting)
        );
        Err(Stop::Blocked(path, reason))
    }
}

fn is_annex_branch(name: &[u8]) -> bool {
    name.rsplit(|byte| *byte == b'/').next().is_some_and(|last| folds_to(last, b"git-annex"))
}

/// Returns the first new thing that git-annex would act on, in the syntax of `git show`.
fn new_setting(checkout: &Checkout, before: &Refs, after: &Refs) -> io::Result<Option<String>> {
    let local_branch = refs::resolve(before, BRANCH);
    for name in after.keys() {
        // A symbolic ref moves with its target, although its own value stays the same.
        let old = refs::resolve(before, name);
        let Some(new) = refs::resolve(after, name).filter(|new| Some(*new) != old) else {
            continue;
        };

        // A replacement can stand in for any commit or file of the branch.
        let shown_name = String::from_utf8_lossy(name);
        if fold(name).starts_with("refs/replace/") {
            return Ok(Some(shown_name.into_owned()));
        }
        if !is_annex_branch(name) {
            continue;
        }

        // A file is not new if this ref had it already, or if it comes from the local branch.
        let mut settings = changed_settings(checkout, old, new)?;
        if !settings.is_empty()
            && name != BRANCH
            && let Some(common) = local_branch.and_then(|local| checkout.merge_base(local, new))
        {
            settings = &settings & &changed_settings(checkout, Some(&common), new)?;
        }
        if let Some(file) = settings.first() {
            let revision =
                if name.starts_with(UNMERGED) { String::from_utf8_lossy(new) } else { shown_name };
            return Ok(Some(format!("{revision}:{file}")));
        }
    }
    Ok(None)
}

/// Returns the files that differ between two commits of the branch, except for harmless ones.
fn changed_settings(
    checkout: &Checkout,
    old: Option<&[u8]>,
    new: &[u8],
) -> io::Result<BTreeSet<String>> {
    let names = checkout.changed_names(old, new)?;
    Ok(names.into_iter().filter(|name| !is_harmless_log(name)).collect())
}
