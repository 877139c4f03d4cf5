//! Prevents descriptors that `tow` inherited, such as locks and pipes, from leaking into the
//! daemon.

#![expect(unsafe_code, reason = "borrows descriptors by number")]

use std::fs;
use std::os::fd::BorrowedFd;

use rustix::io::{FdFlags, fcntl_getfd, fcntl_setfd};

/// Sets `FD_CLOEXEC` on every descriptor above 2. Errors are ignored, since the only consequence is
/// a leaked descriptor.
pub(super) fn cloexec_inherited_fds() {
    let Ok(entries) = fs::read_dir("/proc/self/fd") else { return };
    let numbers: Vec<i32> =
        entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).collect();
    for number in numbers.into_iter().filter(|&number| number > 2) {
        // SAFETY: the borrow is used only to get and set the descriptor's flags, immediately. A
        // descriptor that has been closed since, such as that of the listing itself, yields
        // `EBADF`.
        let fd = unsafe { BorrowedFd::borrow_raw(number) };
        if let Ok(flags) = fcntl_getfd(fd) {
            let _ = fcntl_setfd(fd, flags | FdFlags::CLOEXEC);
        }
    }
}
