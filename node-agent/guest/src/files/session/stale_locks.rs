//! Removes the lock files of git commands that did not survive the last stop, crash or restore.
//! Sync would wait for such a command forever.

use towline_filesync::tree::{Root, Scan};

/// Removes the locks of a scan that are older than the boot. Returns whether there were any.
pub(super) fn remove(root: &Root, scan: &Scan, booted_ns: Option<i64>) -> bool {
    let Some(booted_ns) = booted_ns else { return false };
    let removed =
        scan.git_locks().filter(|lock| root.remove_git_lock(lock, booted_ns).unwrap_or(false));
    removed.count() > 0
}
