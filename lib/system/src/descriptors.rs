//! The descriptors of this process: their list, their limit, and waiting for one.
#![expect(unsafe_code, reason = "borrows descriptors by number")]

use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, RawFd};
use std::time::{Duration, Instant};
use std::{fs, io};

use rustix::event::{FdSetElement, Timespec, fd_set_insert, fd_set_num_elements, select};
use rustix::io::{Errno, FdFlags, fcntl_getfd, fcntl_setfd};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::Calls;

/// `OPEN_MAX` of macOS, whose hard limit is infinite and whose `setrlimit` may refuse more.
const PORTABLE_LIMIT: u64 = 10_240;

/// Sets `FD_CLOEXEC` on every descriptor above 2, so that no child inherits a lock or a pipe.
pub fn close_all_on_exec() -> io::Result<()> {
    let directory = match Calls::selected() {
        #[cfg(target_os = "linux")]
        Calls::Linux => "/proc/self/fd",
        Calls::Portable => "/dev/fd",
    };

    // Collect the numbers first, so that the listing's own descriptor is closed before the loop.
    let entries = fs::read_dir(directory)?;
    let numbers: Vec<RawFd> =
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
    Ok(())
}

/// Raises the limit on descriptors towards `wanted`, as far as the system allows, and returns it.
pub fn raise_limit(wanted: u64) -> io::Result<u64> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let current = current.unwrap_or(u64::MAX);
    let limit = allowed_limit(Calls::selected(), wanted, maximum);
    if limit > current {
        setrlimit(Resource::Nofile, Rlimit { current: Some(limit), maximum })?;
    }
    Ok(limit.max(current))
}

fn allowed_limit(calls: Calls, wanted: u64, hard_limit: Option<u64>) -> u64 {
    let limit = wanted.min(hard_limit.unwrap_or(u64::MAX));
    if calls == Calls::Portable { limit.min(PORTABLE_LIMIT) } else { limit }
}

/// An operation that may block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A read.
    Read,
    /// A write.
    Write,
}

/// Waits until an operation would not block. Returns `false` if the timeout passes first.
///
/// This uses `select`, because the `poll` of macOS supports no terminals and misses the end of a FIFO.
pub fn wait(fd: impl AsFd, operation: Operation, timeout: Option<Duration>) -> Result<bool, Errno> {
    let number = fd.as_fd().as_raw_fd();
    let began = Instant::now();
    loop {
        let mut set = vec![FdSetElement::default(); fd_set_num_elements(1, number + 1)];
        fd_set_insert(&mut set, number);
        let (read, write) = match operation {
            Operation::Read => (Some(&mut set[..]), None),
            Operation::Write => (None, Some(&mut set[..])),
        };

        let remaining = timeout.map(|timeout| timeout.saturating_sub(began.elapsed()));
        let remaining = remaining.map(Timespec::try_from).transpose().map_err(|_| Errno::INVAL)?;
        // SAFETY: the set has only one descriptor, which `fd` keeps open.
        match unsafe { select(number + 1, read, write, None, remaining.as_ref()) } {
            Err(Errno::INTR) => {}
            ready => return Ok(ready? > 0),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn the_portable_limit_is_one_that_macos_accepts() {
        let limit = |wanted, hard_limit| allowed_limit(Calls::Portable, wanted, hard_limit);
        assert_eq!(limit(u64::MAX, None), 10_240);
        assert_eq!(limit(u64::MAX, Some(4096)), 4096);
        assert_eq!(limit(1024, None), 1024);
    }

    #[test]
    fn a_wait_ends_with_data_or_the_timeout() {
        let (reader, mut writer) = io::pipe().unwrap();
        assert_eq!(wait(&reader, Operation::Read, Some(Duration::ZERO)), Ok(false));
        assert_eq!(wait(&writer, Operation::Write, None), Ok(true));
        writer.write_all(b"a").unwrap();
        assert_eq!(wait(&reader, Operation::Read, None), Ok(true));
    }
}
