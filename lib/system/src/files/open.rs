//! Opens directories without following symlinks.
//!
//! Linux resolves a whole path with `openat2`. The portable calls open one component at a time with
//! `O_NOFOLLOW`, so no name is looked up twice, and the system's limit on a path does not apply.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

#[cfg(target_os = "linux")]
use rustix::fs::ResolveFlags;
use rustix::fs::{self as sys, AtFlags, FileType, Mode, OFlags};
use rustix::io::{Errno, Result};

use crate::Calls;

const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);

/// Opens a directory that may not be readable. macOS before 13 ignores the flag.
#[cfg(target_os = "macos")]
const SEARCH: OFlags = OFlags::from_bits_retain(libc::O_SEARCH.cast_unsigned());
#[cfg(target_os = "linux")]
const SEARCH: OFlags = OFlags::PATH;

/// The use of a directory's descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Only to look up names, which needs no permission to read.
    Search,
    /// To list, lock, flush or change the directory too.
    Read,
}

impl Calls {
    /// Opens one name in a directory as a directory. A symlink fails with `ENOTDIR` or `ELOOP`.
    pub fn open_directory(
        self,
        parent: impl AsFd,
        name: &[u8],
        purpose: Purpose,
    ) -> Result<OwnedFd> {
        let flags = DIRECTORY | OFlags::NOFOLLOW;
        match (self, purpose) {
            (_, Purpose::Read) => sys::openat(&parent, name, flags | OFlags::RDONLY, Mode::empty()),
            #[cfg(target_os = "linux")]
            (Self::Linux, Purpose::Search) => {
                sys::openat(&parent, name, flags | SEARCH, Mode::empty())
            }
            (Self::Portable, Purpose::Search) => {
                match sys::openat(&parent, name, flags | OFlags::RDONLY, Mode::empty()) {
                    Err(Errno::ACCESS | Errno::PERM) => {
                        sys::openat(&parent, name, flags | SEARCH, Mode::empty())
                    }
                    other => other,
                }
            }
        }
    }

    /// Opens a directory beneath another. A symlink fails with `ELOOP`, and a path that leaves
    /// `root` with `EXDEV`. The portable calls refuse every `..`.
    pub fn open_beneath(self, root: impl AsFd, path: &[u8], purpose: Purpose) -> Result<OwnedFd> {
        match self {
            #[cfg(target_os = "linux")]
            Self::Linux => {
                let flags = if purpose == Purpose::Search { SEARCH } else { OFlags::RDONLY };
                let resolve =
                    ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
                sys::openat2(root, path, flags | DIRECTORY, Mode::empty(), resolve)
            }
            Self::Portable if path.starts_with(b"/") || names(path).any(|name| name == b"..") => {
                Err(Errno::XDEV)
            }
            Self::Portable => walk(root.as_fd(), path, purpose),
        }
    }

    /// Opens a directory for reading by any path without symlinks. A symlink fails with `ELOOP`.
    pub fn open_without_symlinks(self, path: &[u8]) -> Result<OwnedFd> {
        match self {
            #[cfg(target_os = "linux")]
            Self::Linux => {
                sys::openat2(sys::CWD, path, DIRECTORY, Mode::empty(), ResolveFlags::NO_SYMLINKS)
            }
            Self::Portable => walk(sys::CWD, path, Purpose::Read),
        }
    }

    /// Opens one name in a directory as a directory, for reading. A mount point fails with `EXDEV`.
    pub fn open_on_same_mount(self, parent: impl AsFd, name: &[u8]) -> Result<OwnedFd> {
        match self {
            #[cfg(target_os = "linux")]
            Self::Linux => {
                let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_XDEV;
                sys::openat2(parent, name, DIRECTORY | OFlags::NOFOLLOW, Mode::empty(), resolve)
            }
            Self::Portable => {
                let opened = self.open_directory(&parent, name, Purpose::Read)?;
                let is_same = sys::fstat(&opened)?.st_dev == sys::fstat(&parent)?.st_dev;
                if is_same { Ok(opened) } else { Err(Errno::XDEV) }
            }
        }
    }
}

fn names(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|&byte| byte == b'/').filter(|name| !name.is_empty())
}

fn walk(start: BorrowedFd<'_>, path: &[u8], purpose: Purpose) -> Result<OwnedFd> {
    let top = if path.starts_with(b"/") { Some(&b"/"[..]) } else { None };
    let mut names = top.into_iter().chain(names(path)).peekable();
    let mut directory: Option<OwnedFd> = None;
    while let Some(name) = names.next() {
        let parent = directory.as_ref().map_or(start, AsFd::as_fd);
        let purpose = if names.peek().is_some() { Purpose::Search } else { purpose };
        directory = match Calls::Portable.open_directory(parent, name, purpose) {
            Err(Errno::NOTDIR) if is_symlink(parent, name) => return Err(Errno::LOOP),
            other => Some(other?),
        };
    }
    directory.ok_or(Errno::NOENT)
}

fn is_symlink(parent: BorrowedFd<'_>, name: &[u8]) -> bool {
    sys::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)
        .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Symlink)
}
