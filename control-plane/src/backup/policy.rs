//! Decides when a backup is due, and which ones are deleted.

use std::collections::BTreeMap;
use std::time::Duration;

use super::format::Manifest;
use super::name::{BackupId, Objects, has_manifest};

/// The limit on one step of an attempt: reading the destination, writing a backup or pruning.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// The age at which no member can still be writing an unfinished backup.
const ABANDONED_AGE_S: u64 = 4 * STEP_TIMEOUT.as_secs();
/// Allowance for the clock of another member being ahead.
const CLOCK_SKEW_MS: u64 = 60_000;

/// Returns whether a backup has the time of a wrong clock. It must not delay the next one.
pub(super) fn is_in_future(created_ms: u64, now_ms: u64) -> bool {
    created_ms > now_ms + CLOCK_SKEW_MS
}

/// Returns whether the newest backup is too old, or has keys that nodes may no longer accept.
pub(super) fn is_due(
    newest: Option<&Manifest>,
    interval_s: u64,
    rotated_ms: u64,
    now_ms: u64,
) -> bool {
    newest.is_none_or(|newest| {
        now_ms.saturating_sub(newest.created_ms) / 1000 >= interval_s
            || is_in_future(newest.created_ms, now_ms)
            || newest.rotated_ms != rotated_ms
    })
}

/// Returns whether objects are the remains of an interrupted backup or deletion.
pub(super) fn is_abandoned(id: BackupId, objects: &Objects, now_ms: u64) -> bool {
    !has_manifest(objects) && id.unix_s + ABANDONED_AGE_S < now_ms / 1000
}

/// Returns the backups to delete, given whether each of a cluster's authentic ones is complete.
///
/// The count of `keep` starts at `verified`, which this member has written and read back. Members
/// that prune at the same time therefore always leave the newest backup that any of them verified.
pub(super) fn expired(
    authentic: &BTreeMap<BackupId, bool>,
    verified: BackupId,
    keep: usize,
) -> Vec<BackupId> {
    let mut complete = authentic.range(..=verified).filter(|(_, is_complete)| **is_complete);
    match complete.nth_back(keep.saturating_sub(1)) {
        Some((oldest_kept, _)) => authentic.range(..oldest_kept).map(|(id, _)| *id).collect(),
        None => Vec::new(),
    }
}
