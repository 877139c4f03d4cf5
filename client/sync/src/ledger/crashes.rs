//! Lets a test kill an engine after any one of its writes.
//!
//! A killed engine fails at once, and each of its later writes fails without any effect. Outside of
//! tests, a write is just performed.

use std::io;
use std::path::Path;

/// Performs one write of the engine that has this state directory.
#[cfg(not(test))]
pub(super) fn write(_: &Path, write: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    write()
}

/// Performs one write of the engine that has this state directory, unless it has been killed.
#[cfg(test)]
pub(super) fn write(directory: &Path, write: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let writes_left = WRITES_LEFT.lock().get_mut(directory).map(|remaining| {
        let before = *remaining;
        *remaining = before.saturating_sub(1);
        before
    });

    if writes_left != Some(0) {
        write()?;
    }
    if matches!(writes_left, Some(0 | 1)) { Err(io::Error::other("killed")) } else { Ok(()) }
}

/// The number of writes until the kill, by state directory.
#[cfg(test)]
static WRITES_LEFT: parking_lot::Mutex<std::collections::BTreeMap<std::path::PathBuf, u64>> =
    parking_lot::Mutex::new(std::collections::BTreeMap::new());

/// Kills the engine of a state directory after this many further writes.
#[cfg(test)]
pub(crate) fn kill_after(directory: &Path, writes: u64) {
    WRITES_LEFT.lock().insert(directory.to_owned(), writes);
}

/// Lets engines write again.
#[cfg(test)]
pub(crate) fn revive(directory: &Path) {
    WRITES_LEFT.lock().remove(directory);
}
