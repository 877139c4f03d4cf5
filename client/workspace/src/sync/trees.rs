//! Splits a request for the workspace folder into one per synced tree, and merges the results.
//!
//! The paths in a request are relative to the workspace folder, or else absolute. A volume
//! may be inside the folder, so a path can belong to two trees.

use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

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
    let path = |bytes: &[u8]| PathBuf::from(OsStr::from_bytes(bytes));
    let folder = path(&request.folder);
    let state = path(&request.state);
    let within = |root: &Path| {
        let relative = |typed: &Vec<u8>| {
            let typed = Some(folder.join(path(typed))).filter(|_| !typed.is_empty())?;
            let inside = typed.strip_prefix(root).ok()?.as_os_str().as_bytes().to_vec();
            Some(inside).filter(|inside| !inside.is_empty())
        };
        let accept = request.accept.iter().filter_map(relative).collect();
        v1::SyncFolder {
            accept,
            downloading: request.downloading.iter().filter_map(relative).collect(),
            why: relative(&request.why).unwrap_or_default(),
            ..request.clone()
        }
    };
    let mut trees = vec![Tree { request: within(&folder), volume: None }];
    for volume in volumes::of_sandbox(&request.sandbox_id)? {
        if volume.origin == Origin::Virtualenv && !volume.host.is_dir() {
            continue;
        }
        let request = v1::SyncFolder {
            folder: Vec::new(),
            state: volume.state(&state).into_os_string().into_vec(),
            volume: Some(volume.to_proto()),
            ..within(&volume.host)
        };
        trees.push(Tree { request, volume: Some(volume) });
    }
    Ok(trees)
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
        all.downloading.push(volume.host.join(OsStr::from_bytes(path)).into_os_string().into_vec());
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
    total.sandbox_dependencies.extend(
        outcome
            .sandbox_dependencies
            .iter()
            .map(|path| volume.host.join(OsStr::from_bytes(path)).into_os_string().into_vec()),
    );
    let in_volume = |line: &String| format!("{line}, in the volume {host}");
    all.lines.extend(synced.lines.iter().map(in_volume));
    all.lasting_lines.extend(synced.lasting_lines.iter().map(in_volume));
    total.other_lines.extend(outcome.other_lines.iter().map(in_volume));
    total.conflicts += outcome.conflicts;
    total.unsynced += outcome.unsynced;
    all.held.extend(synced.held.into_iter().map(|held| {
        let path = volume.host.join(OsStr::from_bytes(&held.path));
        v1::HeldPath { path: path.into_os_string().into_vec(), ..held }
    }));
    all.only_there |= synced.only_there;
    if !synced.ignored.is_empty() && !volume.read_only {
        let separator = if all.ignored.is_empty() { "" } else { "; " };
        all.ignored += &format!("{separator}{}, in the volume {host}", synced.ignored);
        let in_sandbox = |path: &Vec<u8>| volume.guest.join(OsStr::from_bytes(path));
        let paths = synced.ignored_paths.iter().map(in_sandbox);
        all.ignored_paths.extend(paths.map(|path| path.into_os_string().into_vec()));
    }
}
