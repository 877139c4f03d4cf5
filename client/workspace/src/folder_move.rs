//! Makes a folder's sandboxes follow it to a new path.
//!
//! The cluster's records and this machine's state change at the first command in the moved folder. A
//! guest mounts the folder at the new path when it next boots: see [`crate::system_update`].

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use towline_proto::v1::{self};
use towline_sdk::{Client, ErrorKind, Reason, human};

use crate::error::{Context as _, Failure, Result};
use crate::folder::ProjectFolder;
use crate::state;
use crate::sync::volumes;

/// Returns a folder's sandboxes, including those that were created before it moved.
pub(crate) async fn sandboxes_of(
    client: &Client,
    folder: &ProjectFolder,
) -> Result<Vec<v1::Sandbox>> {
    let followed = follow(client, folder).await;
    folder.remember(client.context());

    // A failure to follow the move matters only if the folder would otherwise seem to have no sandbox.
    let all = client.list_sandboxes(Some(folder.to_proto())).await?;
    if all.is_empty() {
        followed?;
    }
    Ok(all)
}

/// Binds the sandboxes of the current folder to it if it has moved. For a command that does not depend
/// on that, so a failure is only logged.
#[doc(hidden)] // internal
pub async fn follow_current(client: &Client) {
    if let Some(folder) = ProjectFolder::current()
        && let Err(error) = follow(client, &folder).await
    {
        tracing::debug!(%error, "could not follow the folder's move");
    }
}

async fn follow(client: &Client, folder: &ProjectFolder) -> Result<()> {
    match folder.moved_from().remove(client.context()) {
        Some(from) => rename(client, from, folder).await,
        None => Ok(()),
    }
}

async fn rename(client: &Client, from: v1::Folder, folder: &ProjectFolder) -> Result<()> {
    let old = PathBuf::from(OsStr::from_bytes(&from.path));
    copy_records(&old, &folder.path).context("could not copy the state of the moved folder")?;
    let mut sandboxes = client.list_sandboxes(Some(from.clone())).await?;
    sandboxes.retain(|sandbox| sandbox.owner == client.user());

    // The local changes come first, because they can be repeated after an interruption.
    for sandbox in &sandboxes {
        let has_guest = !sandbox.is_down();
        if (has_guest || sandbox.sleep.is_some()) && old != folder.path {
            state::mark_moved(sandbox, &folder.path)?;
        }
        volumes::follow_move(
            &state::directory(&sandbox.id)?.join(volumes::RECORD),
            &old,
            &folder.path,
        )?;
    }

    if !sandboxes.is_empty() {
        match client
            .rename_folder(from, folder.to_proto())
            .await
            .map_err(|error| (error.kind(), error))
        {
            Ok(()) => {}
            // An older cluster does not know the request, and a scoped token may not make it.
            Err((ErrorKind::Refused(Reason::InvalidArgument | Reason::Forbidden), error)) => {
                tracing::debug!(%error, "the folder's sandboxes stay at its old path");
                return Ok(());
            }
            Err((_, error)) => {
                let old = human::printable(&old.to_string_lossy());
                let text =
                    format!("this folder was at `{old}`, and its sandboxes could not follow it");
                return Err(Failure::from(error).context(text));
            }
        }
    }

    folder.remember_move(client.context());
    Ok(())
}

/// Copies what this machine has recorded under a folder's old path: the user's consents, and the paths
/// that must not be uploaded. The originals stay, because another folder may use them by now.
fn copy_records(old: &Path, new: &Path) -> Result<()> {
    if old == new {
        return Ok(());
    }
    let from = state::folder_mark(old)?;
    let to = state::folder_mark(new)?;
    for extension in ["", "toml", "volumes"] {
        copy(&from.with_extension(extension), &to.with_extension(extension))?;
    }
    volumes::follow_move(&to.with_extension("volumes"), old, new)?;
    towline_sync::follow_folder(old, new).map_err(Failure::other)
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    match fs::read(from) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        read => {
            let bytes = read.with_context(|| format!("could not read `{}`", from.display()))?;
            state::write(to, &bytes)
        }
    }
}
