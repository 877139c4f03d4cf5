//! Removes a directory in which only the files of macOS's Finder are left. They describe the
//! directory and its former content, so they must not keep it alive.

use std::io;
use std::os::fd::OwnedFd;

use rustix::fs::{self as sys, AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use super::scan::{DIRECTORY, names};
use crate::classes::{APPLE_DOUBLE, FINDER_SETTINGS};

/// The first bytes of an AppleDouble file (RFC 1740).
const APPLE_DOUBLE_MAGIC: [u8; 4] = [0x00, 0x05, 0x16, 0x07];

/// Removes a directory. Returns false, and changes nothing, if it contains any other file.
pub(super) fn remove_directory(parent: &OwnedFd, name: &[u8]) -> io::Result<bool> {
    if remove_if_empty(parent, name)? {
        return Ok(true);
    }
    Ok(remove_finder_files(parent, name).unwrap_or(false) && remove_if_empty(parent, name)?)
}

fn remove_if_empty(parent: &OwnedFd, name: &[u8]) -> io::Result<bool> {
    match sys::unlinkat(parent, name, AtFlags::REMOVEDIR) {
        Ok(()) => Ok(true),
        Err(Errno::NOTEMPTY | Errno::EXIST) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Empties a directory if it contains only the Finder's files, and returns whether it did.
fn remove_finder_files(parent: &OwnedFd, name: &[u8]) -> io::Result<bool> {
    let directory = sys::openat(parent, name, DIRECTORY, Mode::empty())?;
    let names = names(&directory)?;
    for name in &names {
        if !is_finder_file(&directory, name)? {
            return Ok(false);
        }
    }
    names.iter().try_for_each(|name| sys::unlinkat(&directory, name, AtFlags::empty()))?;
    Ok(true)
}

fn is_finder_file(directory: &OwnedFd, name: &[u8]) -> io::Result<bool> {
    let stat = sys::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)?;
    let is_file = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
    if !is_file || !name.starts_with(APPLE_DOUBLE) {
        return Ok(is_file && name.eq_ignore_ascii_case(FINDER_SETTINGS));
    }

    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut start = [0; 4];
    rustix::io::pread(sys::openat(directory, name, flags, Mode::empty())?, &mut start[..], 0)?;
    Ok(start == APPLE_DOUBLE_MAGIC)
}
