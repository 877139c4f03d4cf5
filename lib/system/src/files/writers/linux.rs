//! Leases, and the descriptors of processes from `/proc`.
#![expect(unsafe_code, reason = "no maintained crate wraps `F_SETLEASE`")]

use std::os::fd::{AsFd, AsRawFd as _};
use std::{fs, io};

use rustix::fs::{self as sys, Mode};

use super::FileId;

/// Sets the signal for a lease break (`linux/fcntl.h`). Missing from the `libc` crate.
const F_SETSIG: libc::c_int = 10;

/// Takes a read lease, which blocks writers until the read-only `file` is closed. Returns false if
/// a writer already exists. Returns true without blocking anything if leases are unsupported.
pub fn take_read_lease(file: &impl AsFd) -> bool {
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

pub(super) fn user_processes() -> Vec<i32> {
    let user = rustix::process::geteuid().as_raw();
    let mut processes = numbers_in("/proc");
    processes.retain(|id| sys::stat(format!("/proc/{id}")).is_ok_and(|stat| stat.st_uid == user));
    processes
}

pub(super) fn descriptors(process: i32) -> Vec<i32> {
    numbers_in(&format!("/proc/{process}/fd"))
}

/// Returns the file of a descriptor that is open for writing. The permissions of the descriptor's
/// link in `/proc` show its access mode.
pub(super) fn written_file(process: i32, fd: i32) -> Option<FileId> {
    let link = format!("/proc/{process}/fd/{fd}");
    let is_writable = Mode::from_raw_mode(sys::lstat(&link).ok()?.st_mode).contains(Mode::WUSR);
    if !is_writable {
        return None;
    }
    let file = sys::stat(&link).ok()?;
    Some((file.st_dev, file.st_ino))
}

fn numbers_in(directory: &str) -> Vec<i32> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}
