//! The ignored files of a directory that the client removes or renames.
//!
//! The client has never seen these files, so its change does not delete them. They may be the only
//! copy of a job's results.

use std::io;

use towline_filesync::caches::{is_cache, is_installed};
use towline_filesync::reconcile::below;
use towline_filesync::tree::{Exclusion, Outcome, Scan, Stage};
use towline_filesync::wire::{self, FilesKind, PAGE_ENTRIES_MAX, WireError};
use towline_filesync::{Entry, Kind, TreePath};
use towline_proto::frame::Frame;
use towline_proto::v1;

use super::session::{Fault, Session};

/// The reason for removing a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Removal {
    /// The client has deleted it.
    Deleted,
    /// The client has a file or a symlink in place of this directory.
    Replaced,
}

/// Removes a path. A directory that is not empty is removed only if nothing in it is worth keeping.
pub(super) fn remove(
    stage: &mut Stage,
    session: &mut Session,
    path: &TreePath,
    expected: Option<&Entry>,
    removal: Removal,
) -> Result<io::Result<Outcome>, Fault> {
    let outcome = stage.remove(path, expected);
    if !matches!(outcome, Ok(Outcome::NotEmpty)) {
        return Ok(outcome);
    }

    let keeps_ignored = session.keeps_ignored;
    let scan = session.refresh()?;
    let is_disposable = if keeps_ignored {
        has_only_leftovers(scan, path, removal)
    } else {
        // An older client would retry a directory that stays for ever.
        below(&scan.entries, path).next().is_none()
    };
    if !is_disposable {
        return Ok(outcome);
    }
    Ok(stage.remove_all(path).map(|()| Outcome::Done(None)))
}

/// Returns whether the content of a directory may be deleted with it.
fn has_only_leftovers(scan: &Scan, directory: &TreePath, removal: Removal) -> bool {
    let mut synced = below(&scan.entries, directory);

    // The compiled modules of an uninstalled package would keep it importable.
    if scan.ways.dependencies().contains(directory) {
        return synced.next().is_none();
    }

    // The client has not seen the files that cannot be synced either, such as unreadable ones.
    let mut unseen = below(&scan.left, directory).filter(|it| scan.left[*it] != Exclusion::GitLock);
    match removal {
        Removal::Deleted => synced.next().is_none() && unseen.next().is_none(),
        // The directory cannot stay beside the new file, and what a tool can make again is no reason
        // to refuse that.
        Removal::Replaced => {
            synced.all(|path| scan.entries[path].kind == Kind::Directory)
                && unseen.all(|path| {
                    let inner_path = &path.as_bytes()[directory.as_bytes().len()..];
                    is_cache(inner_path) || is_installed(inner_path)
                })
        }
    }
}

/// Moves the ignored paths of the directories that the client has renamed.
///
/// A path that cannot be moved stays where it is, which loses nothing. There is no reply.
pub(super) fn follow_renames(session: &mut Session, frame: &Frame) -> Result<(), Fault> {
    let request: v1::FilesRenames = wire::expect(frame, FilesKind::Renames, "RENAMES")?;
    if request.renames.len() > PAGE_ENTRIES_MAX {
        return Err(WireError::Items(request.renames.len()).into());
    }

    for rename in request.renames {
        let from = TreePath::from_components(&rename.from).map_err(WireError::from)?;
        let to = TreePath::from_components(&rename.to).map_err(WireError::from)?;
        let ignored: Vec<TreePath> = ignored_in(session.refresh()?, &from).cloned().collect();
        if ignored.is_empty() {
            continue;
        }

        let Ok(mut stage) = session.open_stage() else { continue };
        for path in ignored {
            if let Some(destination) = path.renamed(&from, &to) {
                let _ = stage.relocate(&path, &destination);
            }
        }
    }
    Ok(())
}

fn ignored_in<'a>(scan: &'a Scan, directory: &'a TreePath) -> impl Iterator<Item = &'a TreePath> {
    below(&scan.left, directory).filter(|path| scan.left[*path] == Exclusion::Ignored)
}
