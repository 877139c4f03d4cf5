//! The state that this machine keeps about a sandbox, out of the sandbox's reach.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use towline_proto::v1;
use towline_sdk::config::{ensure_private_dir, write_private};
use towline_sync::SyncTarget;
use towline_sync::review::Review;

use crate::error::{Context as _, Failure, Result};
use crate::folder::ProjectFolder;

/// An empty marker file in the state directory of a sandbox created by `tow run --no-sync`.
pub(crate) const NO_SYNC_MARKER: &str = "no-sync";

/// An empty marker file in the state directory of a private sandbox, until its folder is uploaded.
pub(crate) const UPLOAD_MARKER: &str = towline_sync::UPLOAD_MARKER;

/// Whether a sandbox's folder is a private copy. The marker also covers a fork whose origin was lost
/// in a recovery.
pub fn is_fork(sandbox: &v1::Sandbox) -> bool {
    sandbox.forked_from.is_some()
        || sandbox.spec.as_ref().is_some_and(|spec| spec.private_folder)
        || directory(&sandbox.id).is_ok_and(|state| towline_sync::is_fork(&state))
}

/// Makes the first command in a new private sandbox upload the folder.
pub(crate) fn mark_if_private(created: &v1::Sandbox) -> Result<()> {
    if !created.spec.as_ref().is_some_and(|spec| spec.private_folder && spec.folder.is_some()) {
        return Ok(());
    }
    write(&directory(&created.id)?.join(UPLOAD_MARKER), b"")
}

/// Whether a private sandbox has yet to receive the folder.
pub(crate) fn awaits_upload(sandbox: &v1::Sandbox) -> bool {
    directory(&sandbox.id).is_ok_and(|state| state.join(UPLOAD_MARKER).exists())
}

/// Whether a sandbox has its private copy, so that commands upload nothing more.
pub(crate) fn is_detached(sandbox: &v1::Sandbox) -> bool {
    is_fork(sandbox) && !awaits_upload(sandbox)
}

/// Records that a sandbox was created without the folder's files, so that forking it uploads none.
pub(crate) fn mark_no_sync(sandbox: &v1::Sandbox) -> Result<()> {
    write(&directory(&sandbox.id)?.join(NO_SYNC_MARKER), b"")
}

/// An empty marker file whose time is that at which a sandbox with the local image last began to boot.
const BOOT_MARKER: &str = "booted";

/// Records that a sandbox got its local image at this time.
pub(crate) fn mark_boot(sandbox: &v1::Sandbox, began: SystemTime) -> Result<()> {
    let marker = directory(&sandbox.id)?.join(BOOT_MARKER);
    write(&marker, b"")?;
    let stamped = std::fs::File::open(&marker).and_then(|file| file.set_modified(began));
    stamped.with_context(|| format!("could not write `{}`", marker.display()))
}

/// Returns the time at which a sandbox got its local image, as far as this machine knows.
pub(crate) fn boot_time(sandbox: &v1::Sandbox) -> SystemTime {
    let marker = directory(&sandbox.id).ok().map(|state| state.join(BOOT_MARKER));
    let marked = marker.and_then(|marker| marker.metadata().ok()?.modified().ok());
    marked.unwrap_or(UNIX_EPOCH + Duration::from_millis(sandbox.created_ms))
}

/// A file with the new path of a moved folder, in the state directory of a sandbox whose guest still has
/// it at the old one.
const MOVED_MARKER: &str = "moved";

/// Records that a sandbox must boot to have its folder at `path`.
pub(crate) fn mark_moved(sandbox: &v1::Sandbox, path: &Path) -> Result<()> {
    write(&directory(&sandbox.id)?.join(MOVED_MARKER), path.as_os_str().as_encoded_bytes())
}

/// Returns whether a sandbox must boot to have its folder at the path in its spec.
pub(crate) fn has_moved(sandbox: &v1::Sandbox) -> bool {
    let Some(folder) = sandbox.spec.as_ref().and_then(|spec| spec.folder.as_ref()) else {
        return false;
    };
    let Ok(state) = directory(&sandbox.id) else { return false };
    std::fs::read(state.join(MOVED_MARKER)).is_ok_and(|path| path == folder.path)
}

/// Records that a sandbox boots with its folder at the current path.
pub(crate) fn unmark_moved(sandbox: &v1::Sandbox) -> Result<()> {
    if has_moved(sandbox) {
        write(&directory(&sandbox.id)?.join(MOVED_MARKER), b"")?;
    }
    Ok(())
}

/// Returns the path of the file that marks a folder as synced. The folder's other records have the same
/// name with an extension.
pub(crate) fn folder_mark(folder: &Path) -> Result<PathBuf> {
    let hash = blake3::hash(folder.as_os_str().as_encoded_bytes()).to_hex();
    Ok(towline_sdk::env_vars::state_dir()?.join("folders").join(&hash.as_str()[..32]))
}

/// An empty marker file in the state directory of a sandbox that got the general-purpose image by
/// default.
const GENERAL_IMAGE_MARKER: &str = "general-image";

/// Records that a sandbox has the general-purpose image, although the user named none.
pub(crate) fn mark_general_image(created: &v1::Sandbox) -> Result<()> {
    write(&directory(&created.id)?.join(GENERAL_IMAGE_MARKER), b"")
}

/// Whether [`mark_general_image`] has marked a sandbox, or the one that it was forked from.
pub(crate) fn has_general_image(sandbox: &v1::Sandbox) -> bool {
    let origin = sandbox.forked_from.iter().map(|origin| &origin.sandbox_id);
    let mut states = origin.chain([&sandbox.id]).flat_map(|id| directory(id));
    states.any(|state| state.join(GENERAL_IMAGE_MARKER).exists())
}

/// An empty marker file in the state directory of a sandbox that was created to be its folder's
/// default: without a name, or with `--new`.
const DEFAULT_MARKER: &str = "default";

/// Records that a sandbox was created to be its folder's default.
pub(crate) fn mark_default(created: &v1::Sandbox) -> Result<()> {
    write_hint(&directory(&created.id)?.join(DEFAULT_MARKER), b"")
}

/// Whether [`mark_default`] has marked a sandbox.
pub(crate) fn was_made_default(sandbox: &v1::Sandbox) -> bool {
    directory(&sandbox.id).is_ok_and(|state| state.join(DEFAULT_MARKER).exists())
}

/// Writes a file that only the user can read.
pub(crate) fn write(path: &Path, bytes: &[u8]) -> Result<()> {
    write_private(path, bytes).with_context(|| format!("could not write `{}`", path.display()))
}

/// Like [`write()`], without a flush. The reader must have a fallback for a file that a power failure has
/// emptied or removed.
pub(crate) fn write_hint(path: &Path, bytes: &[u8]) -> Result<()> {
    replace_without_flush(path, bytes)
        .with_context(|| format!("could not write `{}`", path.display()))
}

fn replace_without_flush(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let directory = path.parent().ok_or(std::io::ErrorKind::InvalidInput)?;
    ensure_private_dir(directory)?;
    let file = tempfile::Builder::new().prefix(".new-").tempfile_in(directory)?;
    std::fs::write(&file, bytes)?;
    file.persist(path).map(drop).map_err(|error| error.error)
}

/// Returns the path of the empty file which says that the folder has all work of a checkpoint.
fn synced_marker(checkpoint: &v1::Checkpoint) -> Result<PathBuf> {
    Ok(directory(&checkpoint.sandbox_id)?.join(format!("synced-{}", hex_id(checkpoint))))
}

/// Returns the path of the empty file which says that a checkpoint is of a private copy. It outlives
/// the sandbox, as the checkpoint does.
fn private_marker(checkpoint: &v1::Checkpoint) -> Result<PathBuf> {
    let name = format!("{}.private-checkpoint", hex_id(checkpoint));
    Ok(towline_sdk::env_vars::state_dir()?.join("folders").join(name))
}

fn hex_id(checkpoint: &v1::Checkpoint) -> String {
    blake3::hash(&checkpoint.id).to_hex()[..32].to_owned()
}

/// Records that a sandbox was synced completely just before this checkpoint.
pub(crate) fn mark_synced_checkpoint(checkpoint: &v1::Checkpoint) -> Result<()> {
    write(&synced_marker(checkpoint)?, b"")
}

/// Whether [`mark_synced_checkpoint`] was called for a checkpoint.
pub(crate) fn is_synced_checkpoint(checkpoint: &v1::Checkpoint) -> bool {
    synced_marker(checkpoint).is_ok_and(|marker| marker.exists())
}

/// Records that a checkpoint is of a fork, which its spec does not say.
pub(crate) fn mark_private_checkpoint(checkpoint: &v1::Checkpoint) -> Result<()> {
    write(&private_marker(checkpoint)?, b"")
}

/// Whether [`mark_private_checkpoint`] was called for a checkpoint.
pub(crate) fn is_private_checkpoint(checkpoint: &v1::Checkpoint) -> bool {
    private_marker(checkpoint).is_ok_and(|marker| marker.exists())
}

/// Returns a sandbox's state directory, which may not exist yet.
pub(crate) fn directory(id: &[u8]) -> Result<PathBuf> {
    towline_sync::state_directory(id).map_err(Failure::other)
}

/// Deletes a sandbox's state directory.
pub(crate) fn forget(id: &[u8]) -> Result<()> {
    towline_sync::forget(id).map_err(Failure::other)
}

/// Returns the review of a sandbox's copy of a folder, which may have no base yet.
pub(crate) fn review(folder: &ProjectFolder, id: &[u8]) -> Result<Review> {
    Ok(Review::new(SyncTarget::new(&folder.path, id).map_err(Failure::other)?))
}

/// The file in a sandbox's state directory that names the agent that it was created for.
pub(crate) const AGENT_MARKER: &str = "agent";

/// Returns the agent that a sandbox was created for on this machine.
pub(crate) fn agent(sandbox: &v1::Sandbox) -> Option<String> {
    std::fs::read_to_string(directory(&sandbox.id).ok()?.join(AGENT_MARKER)).ok()
}
