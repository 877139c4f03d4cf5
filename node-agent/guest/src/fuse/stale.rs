//! Tracks reads of the local image that failed because the file has changed on the client.
//!
//! Programs report them as "Stale file handle", or not at all, so each command that ran meanwhile
//! gets an explanation.

use std::time::Instant;

use parking_lot::Mutex;

/// The explanation for the user.
pub(crate) const EXPLANATION: &str = "a file of the local image changed on your machine after the \
    sandbox started, and cannot be read (\"Stale file handle\"): `tow inspect` names the file and the \
    remedy";

/// The time of the latest such read.
static LATEST: Mutex<Option<Instant>> = Mutex::new(None);

/// Records a FUSE reply.
pub(super) fn observe(answer: &[u8]) {
    if answer.get(4..8) == Some(&(-libc::ESTALE).to_ne_bytes()[..]) {
        *LATEST.lock() = Some(Instant::now());
    }
}

/// Returns the time of the latest failed read, if any.
pub(crate) fn latest() -> Option<Instant> {
    *LATEST.lock()
}
