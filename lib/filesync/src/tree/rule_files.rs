//! Reads the files that decide what is synced: ignore files and git's indexes.
//!
//! On the laptop an unusable ignore file is an error, so nothing is uploaded without its rules. The
//! guest skips such a file instead: it must keep syncing to receive the corrected one.

use std::io;

use super::read::{open_file, read_small};
use super::writers::read_after_save_with;
use super::{Root, ScanOptions, is_absence};
use crate::classes::{Rules, Worktree};
use crate::entry::Kind;
use crate::git_index::{INDEX_BYTES_MAX, Index, Tracked};
use crate::layout::{GitIgnoreFile, GitLayout, GitWorktree, plain_worktree};
use crate::path::TreePath;
use crate::patterns::{IgnoreFileError, Problem, RULES_BYTES_MAX};

/// Returns the rules that apply to the whole tree. Without a layout it is one repository, with
/// `options.excludes`.
pub(super) fn rules(
    root: &Root,
    options: ScanOptions<'_>,
    layout: Option<&GitLayout>,
) -> io::Result<Rules> {
    let dot_git = TreePath::from_bytes(b".git").map_err(io::Error::other)?;
    let mut rules = Rules::empty(options.git || root.exists(&dot_git)?, options.secrets_stay);
    if options.secrets_stay {
        rules.set_location(root.canonical_path()?.as_os_str().as_encoded_bytes());
    }

    let name = "git's own excludes".to_owned();
    let text = options.excludes.to_vec();
    let excludes = GitIgnoreFile { name, text, prefix: Vec::new() };
    let plain = [GitWorktree { ignore_files: vec![excludes], ..plain_worktree() }];
    for described in layout.map_or(&plain[..], |layout| &layout.worktrees[..]) {
        let mut worktree = Worktree::new(described);
        if let Some(path) = worktree.exclude.clone() {
            let result = read_ignore_file(root, &path).and_then(|text| {
                let file = GitIgnoreFile { name: path.to_string(), text, prefix: Vec::new() };
                worktree.add(&file)
            });
            fail_closed(&rules, result)?;
        }
        for file in &described.ignore_files {
            fail_closed(&rules, worktree.add(file))?;
        }
        rules.add(TreePath::from_bytes(&described.top).ok(), worktree);
    }

    if let Some(layout) = layout {
        rules.set_directions(layout);
    }
    track(root, &mut rules);
    Ok(rules)
}

/// Reads the indexes again; returns the paths that differ, and whether each is tracked now.
pub(super) fn track(root: &Root, rules: &mut Rules) -> Vec<(TreePath, bool)> {
    rules.track_all(|index, top| {
        read_index(root, index).map(|index| Tracked::of(&index, top)).unwrap_or_default()
    })
}

/// Propagates the error on the client and ignores it in the guest.
pub(super) fn fail_closed<T: Default>(
    rules: &Rules,
    result: Result<T, IgnoreFileError>,
) -> io::Result<T> {
    if rules.is_laptop() { Ok(result?) } else { Ok(result.unwrap_or_default()) }
}

/// Reads an ignore file; empty if there is none.
pub(super) fn read_ignore_file(root: &Root, path: &TreePath) -> Result<Vec<u8>, IgnoreFileError> {
    let read = match root.stat(path) {
        Ok(None) => Ok(None),
        // Its directory cannot be entered, so nothing in there is synced.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(None),
        Ok(Some(entry)) if entry.kind != Kind::File => match path.name() {
            b".towignore" => return Err(Problem::NotAFile.in_file(path)),
            // Git does not follow such a link either.
            _ => Ok(None),
        },
        Ok(Some(entry)) if entry.stamp.size > RULES_BYTES_MAX as u64 => {
            return Err(Problem::TooLarge.in_file(path));
        }
        Ok(Some(_)) => open_file(root, path)
            .and_then(|(file, _)| {
                read_after_save_with(root.calls, file.into(), RULES_BYTES_MAX + 1)
            })
            .map(Some),
        Err(error) => Err(error),
    };

    match read {
        Err(error) if !is_absence(&error) => Err(Problem::Unreadable(error).in_file(path)),
        read => Ok(read.ok().flatten().unwrap_or_default()),
    }
}

/// Reads a git index, with its shared part if it is split; `None` if it is missing or malformed.
pub fn read_index(root: &Root, path: &TreePath) -> Option<Index> {
    let max = usize::try_from(INDEX_BYTES_MAX).ok()?;
    let bytes = read_small(root, path, max).ok().flatten()?;
    Index::parse(&bytes, |name| {
        let shared = path.parent()?.join(name.as_bytes()).ok()?;
        read_small(root, &shared, max).ok().flatten()
    })
}
