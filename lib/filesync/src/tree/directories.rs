//! Creates, hides and removes directories for the stage, without following symlinks.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::fs::{self as sys, AtFlags, Mode, OFlags};
use rustix::io::Errno;
use towline_system::Calls;

/// Maximum depth of a recursive removal. Each level keeps a descriptor open.
const DEPTH_MAX: usize = 512;

/// The start of the name of a directory that is being built in a stage.
pub(super) const SUBTREE_PREFIX: &[u8] = b"subtree-";

pub(super) fn hide(directory: &OwnedFd) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    match sys::openat(directory, c".gitignore", flags, Mode::from_raw_mode(0o644)) {
        Err(Errno::EXIST) => Ok(()),
        rules => Ok(rustix::io::write(rules?, b"*\n").map(|_| ())?),
    }
}

pub(super) fn open_own_directory(parent: BorrowedFd<'_>, name: &[u8]) -> io::Result<OwnedFd> {
    match sys::mkdirat(parent, name, Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(error) => return Err(error.into()),
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(sys::openat(parent, name, flags, Mode::empty())?)
}

/// Removes a tree recursively without following symlinks.
pub(super) fn remove_tree(
    calls: Calls,
    parent: &OwnedFd,
    name: &[u8],
    depth: usize,
) -> io::Result<()> {
    match sys::unlinkat(parent, name, AtFlags::empty()) {
        // macOS refuses a directory with `EPERM`.
        Err(Errno::ISDIR | Errno::PERM) => {}
        other => return Ok(other?),
    }
    if depth > DEPTH_MAX {
        return Err(io::Error::other("a directory is nested too deeply to be removed"));
    }

    let fd = calls.open_on_same_mount(parent, name).map_err(|error| match error {
        Errno::XDEV => io::Error::other("it contains a mount point"),
        error => error.into(),
    })?;
    for item in sys::Dir::read_from(&fd)? {
        let item = item?;
        let inner = item.file_name().to_bytes();
        if inner != b"." && inner != b".." {
            remove_tree(calls, &fd, inner, depth + 1)?;
        }
    }
    Ok(sys::unlinkat(parent, name, AtFlags::REMOVEDIR)?)
}

/// Removes the files and subtrees of a staging directory. Any other directory is a user's.
pub(super) fn empty(calls: Calls, fd: &OwnedFd) {
    let Ok(listing) = sys::Dir::read_from(fd) else { return };
    for item in listing.flatten() {
        let name = item.file_name().to_bytes();
        if name.starts_with(SUBTREE_PREFIX) {
            let _ = remove_tree(calls, fd, name, 0);
        } else if name != b"." && name != b".." {
            let _ = sys::unlinkat(fd, name, AtFlags::empty());
        }
    }
}
