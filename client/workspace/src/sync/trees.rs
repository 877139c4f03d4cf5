//! Splits a request for the workspace folder into one per synced tree, and merges the results.
//!
//! The paths in a request are relative to the workspace folder, or else absolute. A volume
//! may be inside the folder, so a path can belong to two trees.

use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::Path;

use towline_proto::v1;

use super::volumes::{self, Origin, Volume};
use crate::error::Result;

/// The request for one tree.
#[derive(Debug)]
pub(super) struct Tree {
    pub(super) request: v1::SyncFolder,
    /// `None` for the workspace folder.
    pub(super) volume: Option<Volume>,
}

/// Returns the requests for the workspace folder and each of the sandbox's volumes, in that order.
pub(super) fn split(request: &v1::SyncFolder) -> Result<Vec<Tree>> {
    let folder = Path::new(OsStr::from_bytes(&request.folder));
    let state = Path::new(OsStr::from_bytes(&request.state));

    let mut trees = vec![Tree { request: within(request, folder), volume: None }];
    for volume in volumes::of_sandbox(&request.sandbox_id)? {
        if volume.origin == Origin::Virtualenv && !volume.host.is_dir() {
            continue;
        }
        let request = v1::SyncFolder {
            folder: Vec::new(),
            state: volume.state(state).into_os_string().into_vec(),
            volume: Some(volume.to_proto()),
            ..within(request, &volume.host)
        };
        trees.push(Tree { request, volume: Some(volume) });
    }
    Ok(trees)
}

/// Returns a request with only those of its paths that lie below `root`, each relative to it.
fn within(request: &v1::SyncFolder, root: &Path) -> v1::SyncFolder {
    let folder = Path::new(OsStr::from_bytes(&request.folder));
    v1::SyncFolder {
        accept: request.accept.iter().filter_map(|path| below(root, folder, path)).collect(),
        downloading: request
            .downloading
            .iter()
            .filter_map(|path| below(root, folder, path))
            .collect(),
        why: below(root, folder, &request.why).unwrap_or_default(),
        ..request.clone()
    }
}

/// Returns a path of a request for `folder` relative to `root`, if it lies below that.
fn below(root: &Path, folder: &Path, path: &[u8]) -> Option<Vec<u8>> {
    if path.is_empty() {
        return None;
    }
    let absolute = folder.join(OsStr::from_bytes(path));
    let relative = absolute.strip_prefix(root).ok()?.as_os_str().as_bytes();
    if relative.is_empty() { None } else { Some(relative.to_vec()) }
}

fn join(directory: &Path, path: &[u8]) -> Vec<u8> {
    directory.join(OsStr::from_bytes(path)).into_os_string().into_vec()
}

fn in_volume(lines: &[String], volume: &Volume) -> impl Iterator<Item = String> {
    lines.iter().map(|line| format!("{line}, in the volume {}", volume.host.display()))
}

/// Adds a volume's result to the workspace folder's.
pub(super) fn merge(all: &mut v1::FolderSynced, volume: &Volume, synced: v1::FolderSynced) {
    let outcome = super::outcome(&synced);
    let total = all.outcome.get_or_insert_default();
    if !synced.why.is_empty() {
        all.why = synced.why;
        total.why_is_blocked = outcome.why_is_blocked;
    }
    total.repaired += outcome.repaired;
    for path in &synced.downloading {
        all.downloading.push(join(&volume.host, path));
    }

    let host = volume.host.display();
    if volume.origin == Origin::Virtualenv {
        if !outcome.sandbox_dependencies.is_empty() {
            total.sandbox_dependencies.push(volume.host.as_os_str().as_bytes().to_vec());

            // A lasting line is printed only when it is new.
            let line = towline_sync::taken_over_line(&host.to_string());
            all.lasting_lines.push(line.clone());
            all.lines.push(line);
        }
        if outcome.replaced_dependencies {
            let line = towline_sync::replaced_line(&host.to_string());
            total.other_lines.push(line.clone());
            all.lines.push(line);
        }
        return;
    }

    all.lines.extend(in_volume(&synced.lines, volume));
    all.lasting_lines.extend(in_volume(&synced.lasting_lines, volume));
    total.other_lines.extend(in_volume(&outcome.other_lines, volume));

    for path in &outcome.sandbox_dependencies {
        total.sandbox_dependencies.push(join(&volume.host, path));
    }
    total.conflicts += outcome.conflicts;
    total.unsynced += outcome.unsynced;
    for held in synced.held {
        all.held.push(v1::HeldPath { path: join(&volume.host, &held.path), ..held });
    }
    all.only_there |= synced.only_there;

    // Ignored files stay in the sandbox, so they are named by their paths there.
    if !synced.ignored.is_empty() && !volume.read_only {
        let separator = if all.ignored.is_empty() { "" } else { "; " };
        all.ignored += &format!("{separator}{}, in the volume {host}", synced.ignored);
        all.ignored_paths.extend(synced.ignored_paths.iter().map(|path| join(&volume.guest, path)));
    }
}
