//! Detects open writers of a file, such as an editor that is about to save it.
//!
//! The kernel grants a read lease (`fcntl(2)`, `F_SETLEASE`) only if no descriptor or shared
//! mapping is open for writing. No other check works without inspecting every process.
#![expect(unsafe_code, reason = "no maintained crate wraps `F_SETLEASE`")]

use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};
use std::time::{Duration, Instant};

use rustix::fs::{self as sys, AtFlags, FileType, Mode, OFlags};

/// Sets the signal for a lease break (`linux/fcntl.h`). Missing from the `libc` crate.
const F_SETSIG: libc::c_int = 10;

/// Longest wait for a save. A program may keep a file open indefinitely, and a network file system
/// may refuse every lease.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);
const SAVE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Reads up to `limit` bytes. If the file was just modified and is still open for writing, waits for
/// the writer first.
pub fn read_after_save(file: File, limit: usize) -> io::Result<Vec<u8>> {
    let read = || {
        let mut bytes = Vec::new();
        (&file).rewind()?;
        (&file).take(limit as u64).read_to_end(&mut bytes).map(|_| bytes)
    };
    let began = Instant::now();
    loop {
        // Read before the check, so that a save which starts in between is noticed.
        let bytes = read()?;
        let age = file.metadata()?.modified()?.elapsed().unwrap_or_else(|ahead| ahead.duration());
        if age.max(began.elapsed()) > SAVE_TIMEOUT {
            return Ok(bytes);
        }
        if take_read_lease(&file) {
            return read();
        }
        std::thread::sleep(SAVE_POLL_INTERVAL);
    }
}

/// Returns whether any process has this file open for writing. Another user's file, or one on a
/// file system without leases, counts as closed; only the stamp check protects those.
pub(super) fn is_open_for_writing(directory: BorrowedFd<'_>, name: &[u8]) -> bool {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    // Opening a pipe or a device would have effects.
    let is_file = sys::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)
        .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile);
    is_file
        && sys::openat(directory, name, flags, Mode::empty())
            .is_ok_and(|file| !take_read_lease(&file))
}

/// Takes a read lease, which blocks writers until the read-only `file` is closed. Returns false if
/// a writer already exists. Returns true without blocking anything if leases are unsupported.
pub(super) fn take_read_lease(file: &impl AsFd) -> bool {
    let raw = file.as_fd().as_raw_fd();
    // SAFETY: the descriptor stays open throughout this function, and both commands take an
    // integer. A writer that opens the file meanwhile blocks until `file` is closed. The
    // lease-break signal is set to one that is ignored by default, because `SIGIO` would terminate
    // the process.
    let leased = unsafe {
        libc::fcntl(raw, F_SETSIG, libc::SIGURG) == 0
            && libc::fcntl(raw, libc::F_SETLEASE, libc::F_RDLCK) == 0
    };
    leased || io::Error::last_os_error().kind() != io::ErrorKind::WouldBlock
}
