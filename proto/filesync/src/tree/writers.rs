//! Whether anybody can still write to a file: an editor that opened it a moment ago is about to.
//!
//! A read lease (`fcntl(2)`, `F_SETLEASE`) is given only where no descriptor and no shared mapping
//! is open for writing. It is the one way to ask the kernel that needs no look at all processes.
#![expect(unsafe_code, reason = "leases are taken by a C function that no kept crate wraps")]

use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};

use rustix::fs::{self as sys, AtFlags, FileType, Mode, OFlags};

/// Which signal tells that a lease is in somebody's way (`linux/fcntl.h`); not in the `libc` crate.
const F_SETSIG: libc::c_int = 10;

/// Whether this file is open for writing somewhere. A file system without leases, or a file of
/// another user's, counts as closed: there only the look at its time and size remains.
pub(super) fn is_open_for_writing(directory: BorrowedFd<'_>, name: &[u8]) -> bool {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    // Opening a pipe or a device would have effects.
    let is_file = sys::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)
        .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile);
    is_file
        && sys::openat(directory, name, flags, Mode::empty())
            .is_ok_and(|file| !keep_writers_out(&file))
}

/// Has whoever wants to write to a file wait until this descriptor, which only reads, is closed. False: somebody
/// can write already. Where there are no leases nobody is kept out, and that is not told.
pub(super) fn keep_writers_out(file: &OwnedFd) -> bool {
    let raw = file.as_raw_fd();
    // SAFETY: the descriptor is open until the end of this function, and both commands take a
    // number. Who opens the file in the meantime waits until `file` is closed; the signal that
    // announces it is set to one that is ignored by default, where `SIGIO` would end the process.
    let leased = unsafe {
        libc::fcntl(raw, F_SETSIG, libc::SIGURG) == 0
            && libc::fcntl(raw, libc::F_SETLEASE, libc::F_RDLCK) == 0
    };
    leased || std::io::Error::last_os_error().kind() != std::io::ErrorKind::WouldBlock
}
