//! Changes the mode and times of a file that was checked, even if it cannot be read.
#![expect(unsafe_code, reason = "rustix refuses `fchmodat` with flags on Linux")]

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};

use rustix::fs::{self as sys, AtFlags, FileType, Mode, OFlags, Stat, Timestamps};
use rustix::io::Errno;

#[cfg(target_os = "linux")]
use super::metadata::proc_path;
use super::{check, to_mode};
use crate::Calls;

const READ: OFlags =
    OFlags::RDONLY.union(OFlags::NONBLOCK).union(OFlags::NOCTTY).union(OFlags::CLOEXEC);

/// A file of any type. No operation follows a symlink.
#[derive(Debug)]
pub struct Pinned<'a>(Handle<'a>);

#[derive(Debug)]
enum Handle<'a> {
    /// An `O_PATH` descriptor, which needs no permission.
    #[cfg(target_os = "linux")]
    Path(OwnedFd),
    Open(OwnedFd),
    /// A file that cannot be opened. Another file may take its name, so callers check afterwards.
    Name(BorrowedFd<'a>, CString),
}

impl Calls {
    /// Pins the file that has a name in a directory.
    pub fn pin<'a>(self, parent: BorrowedFd<'a>, name: &[u8]) -> io::Result<Pinned<'a>> {
        let handle = match self {
            #[cfg(target_os = "linux")]
            Self::Linux => {
                let flags = OFlags::PATH | OFlags::CLOEXEC | OFlags::NOFOLLOW;
                Handle::Path(sys::openat(parent, name, flags, Mode::empty())?)
            }
            Self::Portable => portable_handle(parent, name)?,
        };
        Ok(Pinned(handle))
    }
}

/// Opens a file if that is harmless and permitted, and otherwise refers to it by its name.
fn portable_handle<'a>(parent: BorrowedFd<'a>, name: &[u8]) -> io::Result<Handle<'a>> {
    // Opening a pipe or a device would have effects.
    let stat = sys::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
    let kind = FileType::from_raw_mode(stat.st_mode);
    if kind.is_file() || kind.is_dir() {
        match sys::openat(parent, name, READ | OFlags::NOFOLLOW, Mode::empty()) {
            Err(Errno::ACCESS) => {}
            result => return Ok(Handle::Open(result?)),
        }
    }

    Ok(Handle::Name(parent, CString::new(name)?))
}

impl Pinned<'_> {
    /// Returns the current metadata.
    pub fn stat(&self) -> io::Result<Stat> {
        Ok(match &self.0 {
            #[cfg(target_os = "linux")]
            Handle::Path(fd) => sys::fstat(fd),
            Handle::Open(fd) => sys::fstat(fd),
            Handle::Name(parent, name) => sys::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW),
        }?)
    }

    /// Opens a regular file for reading; `None` if that is not permitted.
    pub fn open(&self) -> Option<OwnedFd> {
        match &self.0 {
            #[cfg(target_os = "linux")]
            Handle::Path(fd) => sys::open(proc_path(fd), READ, Mode::empty()).ok(),
            Handle::Open(fd) => fd.try_clone().ok(),
            Handle::Name(..) => None,
        }
    }

    /// Sets the permission bits.
    pub fn set_permissions(&self, permissions: u32) -> io::Result<()> {
        let mode = to_mode(permissions);
        match &self.0 {
            #[cfg(target_os = "linux")]
            Handle::Path(fd) => Ok(sys::chmod(proc_path(fd), mode)?),
            Handle::Open(fd) => Ok(sys::fchmod(fd, mode)?),
            // SAFETY: the descriptor is open, and the name ends with a NUL.
            Handle::Name(parent, name) => check(unsafe {
                let flags = libc::AT_SYMLINK_NOFOLLOW;
                libc::fchmodat(parent.as_raw_fd(), name.as_ptr(), mode.as_raw_mode(), flags)
            }),
        }
    }

    /// Sets the times of access and modification.
    pub fn set_times(&self, times: &Timestamps) -> io::Result<()> {
        Ok(match &self.0 {
            #[cfg(target_os = "linux")]
            Handle::Path(fd) => sys::utimensat(sys::CWD, proc_path(fd), times, AtFlags::empty()),
            Handle::Open(fd) => sys::futimens(fd, times),
            Handle::Name(parent, name) => {
                sys::utimensat(parent, name, times, AtFlags::SYMLINK_NOFOLLOW)
            }
        }?)
    }
}
