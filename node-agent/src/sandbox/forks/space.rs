//! Reserves the space for a fork's files: a full file system would also fail the writes of the
//! source and its neighbours, whose disks are sparse.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use towline_node_core::Failure;
use towline_system::space::{self, Reservation};

use super::{RETRY_HINT, save_failure};
use crate::error::permanent;
use crate::store::SandboxDir;

/// Maximum memory that a fork saves. The source is paused while it is written.
const SNAPSHOT_GIB_MAX: u64 = 256;

/// Reserves the space for `snapshot_bytes` of memory and a copy of `disk` in `folder`.
pub(in crate::sandbox) fn reserve(
    folder: &Path,
    snapshot_bytes: u64,
    disk: &Path,
) -> Result<Reservation, Failure> {
    if snapshot_bytes > SNAPSHOT_GIB_MAX << 30 {
        return Err(permanent(format!(
            "the source has {} GiB of memory to save; the limit for a fork is {SNAPSHOT_GIB_MAX} \
             GiB: remove this copy (`tow rm`) and fork a smaller sandbox",
            snapshot_bytes.div_ceil(1 << 30)
        )));
    }
    let reserved = copy_bytes(folder, disk)
        .and_then(|disk_bytes| space::reserve(folder, snapshot_bytes.saturating_add(disk_bytes)));
    reserved.map_err(|error| save_failure(&error))?.map_err(|amounts| {
        permanent(format!(
            "no space left on the node for this fork, which needs {} MiB where {} MiB are free: \
             free some, then {RETRY_HINT}",
            amounts.needed_mib, amounts.free_mib
        ))
    })
}

/// Collects garbage if [`reserve`] would fail for lack of space.
pub(crate) async fn make_room(dir: &SandboxDir, snapshot_bytes: u64, disk: &Path) {
    if let Ok(disk_bytes) = copy_bytes(&dir.file(""), disk) {
        dir.make_room(snapshot_bytes.saturating_add(disk_bytes)).await;
    }
}

/// Returns the bytes that a copy of `disk` takes in `folder`, which are none with reflinks.
pub(crate) fn copy_bytes(folder: &Path, disk: &Path) -> io::Result<u64> {
    let used = fs::metadata(disk)?.blocks().saturating_mul(512);
    Ok(if crate::vm::disks::has_reflinks(folder) { 0 } else { used })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_forks_do_not_count_on_the_same_space() {
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().join("disk");
        fs::write(&disk, "").unwrap();
        let free = space::free_bytes(dir.path()).unwrap();
        let each = (free / 3).min(SNAPSHOT_GIB_MAX << 30);
        let all: Vec<_> = (0..free / each + 2).map(|_| reserve(dir.path(), each, &disk)).collect();
        assert!(all[0].is_ok());
        let refusal = all.last().unwrap().as_ref().unwrap_err();
        assert!(refusal.reason.contains("no space left on the node"), "{refusal:?}");
        let refusal = reserve(dir.path(), 257 << 30, &disk).unwrap_err();
        assert!(refusal.reason.contains("limit for a fork is 256 GiB"), "{refusal:?}");
    }
}
