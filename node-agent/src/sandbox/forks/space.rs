//! Checks before a fork that its files fit: a full file system would also fail the writes of the
//! source and its neighbours, whose disks are sparse.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use towline_node_core::Failure;

use super::{RETRY_HINT, save_failure};
pub(crate) use crate::checkpoint::RESERVE_BYTES;
use crate::error::permanent;
use crate::store::SandboxDir;

/// Maximum memory that a fork saves. The source is paused while it is written.
const SNAPSHOT_GIB_MAX: u64 = 256;

/// Checks that `snapshot_bytes` of memory and a copy of `disk` can be written to `folder`.
pub(super) fn check(folder: &Path, snapshot_bytes: u64, disk: &Path) -> Result<(), Failure> {
    let (disk_bytes, free_bytes) = measure(folder, disk).map_err(|error| save_failure(&error))?;
    refusal(snapshot_bytes, disk_bytes, free_bytes).map_or(Ok(()), |reason| Err(permanent(reason)))
}

/// Collects garbage if [`check`] would fail for lack of space.
pub(crate) async fn make_room(dir: &SandboxDir, snapshot_bytes: u64, disk: &Path) {
    if let Ok((disk_bytes, _)) = measure(&dir.file(""), disk) {
        dir.make_room(snapshot_bytes.saturating_add(disk_bytes)).await;
    }
}

/// Returns the bytes that a copy of `disk` takes in `folder`, which are none with reflinks, and the
/// bytes that are free there.
pub(crate) fn measure(folder: &Path, disk: &Path) -> io::Result<(u64, u64)> {
    let stat = rustix::fs::statvfs(folder)?;
    let used = fs::metadata(disk)?.blocks().saturating_mul(512);
    let copy_bytes = if crate::vm::disks::has_reflinks(folder) { 0 } else { used };
    Ok((copy_bytes, stat.f_bavail.saturating_mul(stat.f_frsize)))
}

fn refusal(snapshot_bytes: u64, disk_bytes: u64, free_bytes: u64) -> Option<String> {
    if snapshot_bytes > SNAPSHOT_GIB_MAX << 30 {
        return Some(format!(
            "the source has {} GiB of memory to save; the limit for a fork is {SNAPSHOT_GIB_MAX} \
             GiB: remove this copy (`tow rm`) and fork a smaller sandbox",
            snapshot_bytes.div_ceil(1 << 30)
        ));
    }
    let needed = snapshot_bytes.saturating_add(disk_bytes).saturating_add(RESERVE_BYTES);
    (needed > free_bytes).then(|| {
        format!(
            "no space left on the node for this fork, which needs {} MiB where {} MiB are free: \
             free some, then {RETRY_HINT}",
            needed.div_ceil(1 << 20),
            free_bytes >> 20
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn a_fork_needs_space_for_memory_disk_and_a_reserve() {
        assert_eq!(refusal(2 * GIB, GIB, 3 * GIB + RESERVE_BYTES), None);
        let full = refusal(2 * GIB, GIB, 3 * GIB).unwrap();
        assert!(full.contains("needs 3328 MiB where 3072 MiB are free"), "{full}");
        assert_eq!(refusal(256 * GIB, 0, u64::MAX), None);
        assert!(refusal(257 * GIB, 0, u64::MAX).unwrap().contains("limit for a fork is 256 GiB"));
    }
}
