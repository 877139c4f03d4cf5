//! Resolves the source and destination paths of a copy with the semantics of `docker cp`.

use std::io;
use std::os::fd::OwnedFd;

#[cfg(target_os = "linux")]
use rustix::fs::ResolveFlags;
use rustix::fs::{self as sys, AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use crate::tree::Root;

/// The starting point of path resolution.
#[derive(Debug)]
pub struct Base {
    /// The directory that relative paths start from.
    pub directory: OwnedFd,
    /// The `openat2` restrictions on resolution.
    #[cfg(target_os = "linux")]
    pub resolve: ResolveFlags,
}

/// The source of a copy.
#[derive(Debug)]
pub struct Source {
    /// The directory that contains the source.
    pub root: Root,
    /// The entry to copy; `None` for the directory's whole content.
    pub name: Option<Vec<u8>>,
}

/// The destination of a copy.
#[derive(Debug)]
pub struct Destination {
    /// The directory.
    pub root: Root,
    /// The only top-level entry to accept, and its new name; `None` accepts any.
    pub only: Option<(Vec<u8>, Vec<u8>)>,
    /// The path ends in a slash and does not exist, so only a directory is accepted.
    pub directory_only: bool,
}

/// Returns the archive name of a source path; `None` if the path means its content (`dir/.`, `/`).
pub fn source_name(path: &[u8]) -> Option<&[u8]> {
    let name = path.rsplit(|&b| b == b'/').find(|name| !name.is_empty())?;
    if name == b"." || name == b".." { None } else { Some(name) }
}

/// Splits a path into its parent directory and last component.
fn split(path: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = path.iter().rposition(|&b| b != b'/')? + 1;
    let path = &path[..end];
    let start = path.iter().rposition(|&b| b == b'/').map_or(0, |slash| slash + 1);
    let directory = match &path[..start] {
        b"" => b".".as_slice(),
        directory => directory,
    };
    Some((directory, &path[start..]))
}

impl Base {
    /// Returns a base whose paths may lead anywhere.
    pub fn unrestricted(directory: OwnedFd) -> Self {
        Self {
            directory,
            #[cfg(target_os = "linux")]
            resolve: ResolveFlags::empty(),
        }
    }

    fn open(&self, path: &[u8]) -> io::Result<OwnedFd> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        #[cfg(target_os = "linux")]
        if !self.resolve.is_empty() {
            return Ok(sys::openat2(&self.directory, path, flags, Mode::empty(), self.resolve)?);
        }
        Ok(sys::openat(&self.directory, path, flags, Mode::empty())?)
    }

    /// Opens a source. A final symlink is copied as a symlink, unless the path ends in a slash.
    pub fn source(&self, path: &[u8]) -> io::Result<Source> {
        let Some(name) = source_name(path) else {
            return Ok(Source { root: Root::from_directory(self.open(path)?)?, name: None });
        };

        let (directory, _) = split(path).ok_or(io::ErrorKind::InvalidInput)?;
        let directory = self.open(directory)?;
        let stat = sys::statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let is_link = FileType::from_raw_mode(stat.st_mode) == FileType::Symlink;
        if is_link && path.ends_with(b"/") {
            // Copy the content of the symlink's target.
            return Ok(Source { root: Root::from_directory(self.open(path)?)?, name: None });
        }
        if path.ends_with(b"/") && FileType::from_raw_mode(stat.st_mode) != FileType::Directory {
            return Err(Errno::NOTDIR.into());
        }

        let root = Root::from_directory(directory)?.in_any_spelling();
        Ok(Source { root, name: Some(name.to_vec()) })
    }

    /// Opens the destination for an entry `name`, or for a directory's content if `None`. With
    /// `make`, a missing destination directory for content is created.
    pub fn place(&self, path: &[u8], name: Option<&[u8]>, make: bool) -> io::Result<Destination> {
        // An existing directory receives the entry under its own name.
        let is_missing = match self.open(path) {
            Ok(directory) => {
                let only = name.map(|name| (name.to_vec(), name.to_vec()));
                let root = Root::from_directory(directory)?;
                return Ok(Destination { root, only, directory_only: false });
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NOTDIR) => false,
            Err(error) => return Err(error),
        };

        // Otherwise the path's last component is the new name, in the path's parent.
        let (directory, last) = split(path).ok_or(io::ErrorKind::InvalidInput)?;
        if last == b"." || last == b".." {
            return Err(io::ErrorKind::NotFound.into());
        }
        let directory = self.open(directory)?;
        match name {
            Some(name) => Ok(Destination {
                root: Root::from_directory(directory)?,
                only: Some((name.to_vec(), last.to_vec())),
                directory_only: path.ends_with(b"/"),
            }),
            None if is_missing && make => {
                sys::mkdirat(&directory, last, Mode::from_raw_mode(0o755))?;
                let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                let new_directory = sys::openat(&directory, last, flags, Mode::empty())?;
                let root = Root::from_directory(new_directory)?;
                Ok(Destination { root, only: None, directory_only: false })
            }
            None if is_missing => Err(io::ErrorKind::NotFound.into()),
            None => Err(Errno::NOTDIR.into()),
        }
    }
}
