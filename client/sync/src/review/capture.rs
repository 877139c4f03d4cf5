//! Compares a sandbox's folder with the base, under this machine's rules.

use std::collections::BTreeMap;

use towline_filesync::classes::is_never_synced;
use towline_filesync::tree::LISTED_MAX;
use towline_filesync::{Entry, Kind, TreePath};
use towline_sdk::human;

use super::base::{Base, is_branch};
use super::changes::{Change, Changes, Mode, Skipped, Version, same};
use super::local::Local;
use super::remote::Remote;
use super::{FILE_BYTES_MAX, ReviewError, Selection, TOTAL_BYTES_MAX};
use crate::transfer::lookup::Detail;

/// The paths that differ from the base, each with its entry in the sandbox.
type Differing = BTreeMap<TreePath, Option<Entry>>;

pub(super) fn capture(
    base: &Base,
    local: &mut Local,
    remote: &mut Remote,
) -> Result<Changes, ReviewError> {
    let (mut listed, mut skipped) = remote.list()?;
    listed.retain(|path, _| {
        !is_never_synced(path) && (!local.is_out_of_scope(path) || is_branch(path))
    });
    skipped.retain(|skipped| !local.is_out_of_scope(&skipped.path));

    let mut selected = Differing::new();
    for (path, entry) in differing(base, listed, remote)? {
        match exclusion(base, local, &path, entry.as_ref())? {
            None => {
                selected.insert(path, entry);
            }
            // Packing refs deletes their files.
            Some(_) if is_branch(&path) && entry.is_none() => {}
            Some((reason, is_work)) => skipped.push(Skipped { path, reason, is_work }),
        }
    }

    // The list is bounded, so the paths that may be work come first.
    skipped.sort_by_key(|skipped| !skipped.is_work);
    skipped.truncate(LISTED_MAX);

    let sizes = selected.iter().map(|(path, entry)| (size(base, path, entry.as_ref()), path));
    if let Some((_, largest)) = sizes.clone().max()
        && sizes.map(|(size, _)| size).sum::<u64>() > TOTAL_BYTES_MAX
    {
        return Err(ReviewError::TooLarge(largest.clone()));
    }

    let files = selected.iter().filter_map(|(path, entry)| {
        let file = entry.as_ref().filter(|entry| entry.kind == Kind::File)?;
        Some((path, usize::try_from(file.stamp.size).ok()?))
    });
    let mut downloaded = remote.download(&files.collect::<Vec<_>>())?;

    let mut old_versions = base.versions(selected.keys(), local);
    let mut files = Vec::new();
    for (path, entry) in selected {
        let old = old_versions.remove(&path);
        // An entry that was not downloaded is a symlink.
        let new = downloaded
            .remove(&path)
            .or_else(|| entry.map(|link| Version::new(Mode::Symlink, link.target().to_vec())));
        if !same(old.as_ref(), new.as_ref()) {
            files.push(Change::new(path, old, new));
        }
    }

    let new_versions: Vec<_> =
        files.iter().map(|change| (&change.path, change.new.as_ref())).collect();
    let held = BTreeMap::from_iter(local.held(&new_versions, &Selection::default()));
    for change in &mut files {
        change.guarded = held.get(&change.path).map(|reason| (*reason).to_owned());
    }
    Ok(Changes { files, skipped })
}

/// Finds the paths that differ from the base. A file is hashed only if its stamp is inconclusive.
fn differing(
    base: &Base,
    mut listed: BTreeMap<TreePath, Entry>,
    remote: &mut Remote,
) -> Result<Differing, ReviewError> {
    // An unlisted file may only have become ignored.
    let unlisted: Vec<_> =
        base.files.keys().filter(|path| !listed.contains_key(*path)).cloned().collect();
    listed.extend(remote.find(&unlisted, Detail::Metadata)?);
    let deleted = unlisted.into_iter().filter(|path| !listed.contains_key(path));
    let mut differing: Differing = deleted.map(|path| (path, None)).collect();

    let mut doubtful = Vec::new();
    for (path, remote) in listed {
        if let Some(file) = base.files.get(&path) {
            if remote.is_version(&file.entry) {
                continue;
            }
            if remote.kind == Kind::File
                && Mode::of(&remote) == Mode::of(&file.entry)
                && remote.stamp.size == file.entry.stamp.size
            {
                doubtful.push(path.clone());
            }
        }
        differing.insert(path, Some(remote));
    }

    // A file with the base's size and mode may only have been touched.
    for (path, remote) in remote.find(&doubtful, Detail::Contents)? {
        let base_content = base.files.get(&path).and_then(|file| file.entry.content());
        if base_content.is_some() && remote.content() == base_content {
            differing.remove(&path);
        }
    }

    Ok(differing)
}

/// Returns the reason to skip a differing path, and whether it may be work worth keeping.
fn exclusion(
    base: &Base,
    local: &mut Local,
    path: &TreePath,
    entry: Option<&Entry>,
) -> Result<Option<(String, bool)>, ReviewError> {
    let is_symlink = entry.is_some_and(|entry| entry.kind == Kind::Symlink);
    Ok(if is_branch(path) {
        Some(("the sandbox's commits are not applied, only its files".to_owned(), true))
    } else if let Some(reason) = local.refusal(path, is_symlink) {
        Some((reason.to_owned(), false))
    } else if !base.files.contains_key(path) && local.ignores(path)? {
        Some(("it is ignored on this machine".to_owned(), false))
    } else if size(base, path, entry) > FILE_BYTES_MAX as u64 {
        Some((format!("it is larger than {}", human::bytes(FILE_BYTES_MAX as u64)), true))
    } else {
        None
    })
}

/// Returns the size of a path's larger version.
fn size(base: &Base, path: &TreePath, entry: Option<&Entry>) -> u64 {
    let versions = base.files.get(path).map(|file| &file.entry).into_iter().chain(entry);
    versions.map(|entry| entry.stamp.size).max().unwrap_or(0)
}
