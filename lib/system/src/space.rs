//! Sharing disk space: reservations, so that concurrent writers do not each count on the same free
//! bytes, and a fair order of eviction.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{fmt, fs, io};

/// Disk space that no reservation takes. Sandboxes and the Raft log write without reserving any.
pub const SPARE_BYTES: u64 = 256 << 20;

/// The bytes that this process has reserved, by the device of their file system.
static RESERVED: Mutex<BTreeMap<u64, u64>> = Mutex::new(BTreeMap::new());

fn reserved() -> MutexGuard<'static, BTreeMap<u64, u64>> {
    RESERVED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Space for a write. Keep it until the write has ended.
#[derive(Debug)]
#[must_use]
pub struct Reservation {
    device: u64,
    bytes: u64,
}

/// The amounts of a reservation that does not fit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NoSpace {
    /// The requested space, with [`SPARE_BYTES`].
    pub needed_mib: u64,
    /// The space that is neither used nor reserved.
    pub free_mib: u64,
}

impl fmt::Display for NoSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "it needs {} MiB where {} MiB are free", self.needed_mib, self.free_mib)
    }
}

impl From<NoSpace> for io::Error {
    fn from(amounts: NoSpace) -> Self {
        Self::new(io::ErrorKind::StorageFull, amounts.to_string())
    }
}

/// Returns the bytes that an unprivileged process can write to the file system of `path`.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(path)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Checks that `bytes` and [`SPARE_BYTES`] fit into `free_bytes`.
pub fn check(bytes: u64, free_bytes: u64) -> Result<(), NoSpace> {
    fits(bytes.saturating_add(SPARE_BYTES), free_bytes)
}

fn fits(needed: u64, free_bytes: u64) -> Result<(), NoSpace> {
    if needed <= free_bytes {
        return Ok(());
    }
    Err(NoSpace { needed_mib: needed.div_ceil(1 << 20), free_mib: free_bytes >> 20 })
}

/// Reserves `bytes` on the file system of `path`. The bytes that a writer has written so far count
/// twice, as used and as reserved, so a refusal errs on the safe side.
pub fn reserve(path: &Path, bytes: u64) -> io::Result<Result<Reservation, NoSpace>> {
    reserve_leaving(path, bytes, SPARE_BYTES)
}

/// Returns the bytes that are reserved on the file system of `path`.
#[doc(hidden)] // internal
pub fn reserved_bytes(path: &Path) -> io::Result<u64> {
    let device = fs::metadata(path)?.dev();
    Ok(reserved().get(&device).copied().unwrap_or_default())
}

/// Like [`reserve`], but leaves `spare_bytes` free in place of [`SPARE_BYTES`].
#[doc(hidden)] // internal
pub fn reserve_leaving(
    path: &Path,
    bytes: u64,
    spare_bytes: u64,
) -> io::Result<Result<Reservation, NoSpace>> {
    let device = fs::metadata(path)?.dev();

    // Measure under the lock. Otherwise a write could end between the measurement and the lock, and
    // its bytes would count neither as used nor as reserved.
    let mut reserved = reserved();
    let free = free_bytes(path)?;
    let others = reserved.entry(device).or_default();
    if let Err(shortage) = fits(bytes.saturating_add(spare_bytes), free.saturating_sub(*others)) {
        return Ok(Err(shortage));
    }

    *others += bytes;
    Ok(Ok(Reservation { device, bytes }))
}

impl Drop for Reservation {
    fn drop(&mut self) {
        reserved().entry(self.device).and_modify(|bytes| *bytes -= self.bytes);
    }
}

/// Returns the order in which a shared cache gives up its entries, as positions in `oldest_first`, which
/// has the owner and the size of each. The owner who has the most always loses their oldest entry, so
/// that nobody can evict everybody else.
#[doc(hidden)] // internal
pub fn eviction_order<Owner: Ord>(oldest_first: &[(Owner, u64)]) -> Vec<usize> {
    // An entry is the next of its owner to go once all older ones are gone. The owner then has the
    // size of this entry and the newer ones, so sorting by that total, largest first, gives the order.
    let mut totals: BTreeMap<&Owner, u64> = BTreeMap::new();
    let mut turns = Vec::new();
    for (position, (owner, size)) in oldest_first.iter().enumerate().rev() {
        let total = totals.entry(owner).or_default();
        *total = total.saturating_add(*size);
        turns.push((Reverse(*total), position));
    }

    turns.sort_unstable();
    turns.into_iter().map(|(_, position)| position).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_owner_with_the_most_loses_their_oldest_entry() {
        let entries = [("quiet", 2), ("busy", 1), ("busy", 1), ("busy", 1), ("busy", 1)];
        assert_eq!(eviction_order(&entries), [1, 2, 0, 3, 4]);
        assert_eq!(eviction_order(&[("one", 5), ("one", 1), ("one", 9)]), [0, 1, 2]);
    }

    #[test]
    fn two_writers_cannot_count_on_the_same_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let most = (free_bytes(dir.path()).unwrap() - SPARE_BYTES) / 3 * 2;
        let first = reserve(dir.path(), most).unwrap().unwrap();
        let refused = reserve(dir.path(), most).unwrap().unwrap_err();
        assert!(refused.free_mib < refused.needed_mib, "{refused}");
        drop(first);
        assert!(reserve(dir.path(), most).unwrap().is_ok());
    }
}
