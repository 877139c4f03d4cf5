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
    skipped.retain(|it| !local.is_out_of_scope(&it.path));
    let mut selected = Differing::new();
    for (path, entry) in differing(base, listed, remote)? {
        match exclusion(base, local, &path, entry.as_ref())? {
            None => drop(selected.insert(path, entry)),
            // Packing refs deletes their files.
            Some(_) if is_branch(&path) && entry.is_none() => {}
            Some((reason, is_work)) => skipped.push(Skipped { path, reason, is_work }),
        }
    }
    skipped.sort_by_key(|it| !it.is_work);
    skipped.truncate(LISTED_MAX);

    let sizes = selected.iter().map(|(path, entry)| (size(base, path, entry.as_ref()), path));
    if let Some((_, largest)) = sizes.clone().max()
        && sizes.map(|(size, _)| size).sum::<u64>() > TOTAL_BYTES_MAX
    {
        return Err(ReviewError::TooLarge(largest.clone()));
    }
    let files = selected.iter().filter_map(|(path, entry)| {
        let file = entry.as_ref().filter(|it| it.kind == Kind::File)?;
        Some((path, usize::try_from(file.stamp.size).ok()?))
    });
    let mut downloaded = remote.download(&files.collect::<Vec<_>>())?;
    let mut before = base.versions(selected.keys(), local);
    let files = selected.into_iter().filter_map(|(path, entry)| {
        let link = || entry.map(|it| Version::new(Mode::Symlink, it.target().to_vec()));
        let old = before.remove(&path);
        let new = downloaded.remove(&path).or_else(link);
        (!same(old.as_ref(), new.as_ref())).then(|| Change::new(path, old, new))
    });
    let mut files: Vec<Change> = files.collect();

    let wanted: Vec<_> = files.iter().map(|it| (&it.path, it.new.as_ref())).collect();
    let held = BTreeMap::from_iter(local.held(&wanted, &Selection::default()));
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
        base.files.keys().filter(|it| !listed.contains_key(*it)).cloned().collect();
    listed.extend(remote.find(&unlisted, Detail::Metadata)?);
    let deleted = unlisted.into_iter().filter(|path| !listed.contains_key(path));
    let mut differing: Differing = deleted.map(|path| (path, None)).collect();
    let mut doubtful = Vec::new();
    for (path, now) in listed {
        let then = base.files.get(&path).map(|it| &it.entry);
        let shape = |it: &Entry| (Mode::of(it), it.stamp.size);
        match then {
            Some(then) if now.is_version(then) => continue,
            Some(then) if now.kind == Kind::File && shape(&now) == shape(then) => {
                doubtful.push(path.clone());
            }
            _ => {}
        }
        differing.insert(path, Some(now));
    }
    for (path, now) in remote.find(&doubtful, Detail::Contents)? {
        let then = base.files.get(&path).and_then(|it| it.entry.content());
        if then.is_some() && now.content() == then {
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
    let is_symlink = entry.is_some_and(|it| it.kind == Kind::Symlink);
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
    let versions = base.files.get(path).map(|it| &it.entry).into_iter().chain(entry);
    versions.map(|it| it.stamp.size).max().unwrap_or(0)
}
