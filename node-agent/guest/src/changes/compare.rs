//! Compares a file with the image's: type, mode, owner, extended attributes and content.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write as _};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::buffer::spare_capacity;
use rustix::fs::{FileType, MemfdFlags, Mode, OFlags};
use rustix::io::Errno;

use super::{Differences, Kind, Meta};
use crate::root::proc_fd_path;

/// The kernel's size limit for an attribute value and for the list of names.
const XATTR_MAX: usize = 64 << 10;
/// Attribute prefixes private to overlayfs. It uses `user.` where it cannot write `trusted.`.
const OVERLAY: [&[u8]; 2] = [b"trusted.overlay.", b"user.overlay."];
/// Bytes compared between two progress reports.
const CHUNK: u64 = 256 << 10;

/// A file of any type, opened with `O_PATH` and without following symlinks.
#[derive(Debug)]
pub(crate) struct OpenFile {
    fd: OwnedFd,
    /// A file whose content stands in for this one's.
    substitute: Option<File>,
    pub(crate) meta: Meta,
    pub(crate) node: FileId,
}

/// A file's identity, shared by its hard links.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FileId {
    /// The file system's device number.
    device: u64,
    inode: u64,
}

/// The result of looking up a name.
#[derive(Debug)]
pub(super) enum Lookup {
    File(OpenFile),
    Socket,
    /// An overlayfs whiteout, which marks a removed file.
    Whiteout,
    Nothing,
}

/// Opens a directory entry without following symlinks.
pub(super) fn lookup(folder: &OwnedFd, name: &[u8]) -> io::Result<Lookup> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let fd = match rustix::fs::openat(folder, name, flags, Mode::empty()) {
        Ok(fd) => fd,
        Err(Errno::NOENT) => return Ok(Lookup::Nothing),
        Err(error) => return Err(error.into()),
    };

    let stat = rustix::fs::fstat(&fd)?;
    let kind = match FileType::from_raw_mode(stat.st_mode) {
        FileType::RegularFile => Kind::Regular,
        FileType::Directory => Kind::Directory,
        FileType::Symlink => Kind::Symlink,
        FileType::CharacterDevice if stat.st_rdev == 0 => return Ok(Lookup::Whiteout),
        FileType::CharacterDevice => Kind::Character,
        FileType::BlockDevice => Kind::Block,
        FileType::Fifo => Kind::Fifo,
        FileType::Socket | FileType::Unknown => return Ok(Lookup::Socket),
    };

    let mut size = 0;
    let mut device = 0;
    match kind {
        Kind::Regular | Kind::Symlink => size = u64::try_from(stat.st_size).unwrap_or(0),
        Kind::Character | Kind::Block => device = stat.st_rdev,
        Kind::Directory | Kind::Fifo => {}
    }

    // A symlink's mode is meaningless.
    let mode = if kind == Kind::Symlink { 0o777 } else { stat.st_mode & 0o7777 };
    let uid = stat.st_uid;
    let gid = stat.st_gid;
    let links = stat.st_nlink;
    let modified_s = stat.st_mtime;
    let meta = Meta { kind, mode, uid, gid, size, device, links, modified_s };
    let node = FileId { device: stat.st_dev, inode: stat.st_ino };
    Ok(Lookup::File(OpenFile { fd, substitute: None, meta, node }))
}

/// Returns whether the directory is opaque, that is, hides the lower directory.
pub(super) fn is_opaque(folder: BorrowedFd<'_>) -> io::Result<bool> {
    for prefix in OVERLAY {
        let name = [prefix, b"opaque"].concat();
        let mut value = [0; 2];
        match rustix::fs::getxattr(proc_fd_path(folder), &name[..], &mut value[..]) {
            Ok(1) if value[0] == b'y' => return Ok(true),
            Ok(_) | Err(Errno::NODATA | Errno::OPNOTSUPP | Errno::PERM | Errno::RANGE) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(false)
}

impl OpenFile {
    /// Returns a regular file with other content and without its hard links.
    pub(super) fn with_content(self, content: &[u8]) -> io::Result<Self> {
        if self.meta.kind != Kind::Regular {
            return Ok(self);
        }
        let mut substitute = File::from(rustix::fs::memfd_create("content", MemfdFlags::CLOEXEC)?);
        substitute.write_all(content)?;
        let meta = Meta { size: content.len() as u64, links: 1, ..self.meta };
        Ok(Self { substitute: Some(substitute), meta, ..self })
    }

    /// Opens a regular file's content.
    pub(crate) fn content(&self) -> io::Result<File> {
        Ok(self.open(OFlags::empty())?.into())
    }

    /// Reopens the same inode for reading, even if it has been renamed.
    fn open(&self, flags: OFlags) -> io::Result<OwnedFd> {
        let flags = flags | OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let fd = self.substitute.as_ref().map_or(self.fd.as_fd(), File::as_fd);
        Ok(rustix::fs::open(proc_fd_path(fd), flags, Mode::empty())?)
    }

    /// Opens a directory to walk it.
    pub(super) fn folder(&self) -> io::Result<OwnedFd> {
        self.open(OFlags::DIRECTORY)
    }

    /// Compares this file with the image's.
    pub(super) fn differs<E: From<io::Error>>(
        &self,
        below: &Self,
        progress: &mut dyn FnMut() -> Result<(), E>,
    ) -> Result<Differences, E> {
        let now = &self.meta;
        let before = &below.meta;
        if now.kind != before.kind {
            return Ok(Differences { kind: true, ..Differences::default() });
        }

        let content = match now.kind {
            Kind::Regular => {
                now.size != before.size || !self.has_same_bytes(below, now.size, progress)?
            }
            Kind::Symlink => self.target()? != below.target()?,
            Kind::Character | Kind::Block => now.device != before.device,
            Kind::Directory | Kind::Fifo => false,
        };
        Ok(Differences {
            kind: false,
            content,
            mode: now.mode != before.mode,
            owner: (now.uid, now.gid) != (before.uid, before.gid),
            xattrs: self.xattrs()? != below.xattrs()?,
            links: false,
        })
    }

    fn has_same_bytes<E: From<io::Error>>(
        &self,
        below: &Self,
        size: u64,
        progress: &mut dyn FnMut() -> Result<(), E>,
    ) -> Result<bool, E> {
        if size == 0 {
            return Ok(true);
        }

        // Limit both reads to the original size, in case a file keeps growing.
        let mut one = self.content()?.take(size);
        let mut other = below.content()?.take(size);

        let mut now = Vec::new();
        let mut before = Vec::new();
        loop {
            let len = read_chunk(&mut one, &mut now)?;
            read_chunk(&mut other, &mut before)?;
            if now != before {
                return Ok(false);
            }
            if len == 0 {
                return Ok(true);
            }
            progress()?;
        }
    }

    /// Returns a symlink's target.
    pub(crate) fn target(&self) -> io::Result<Vec<u8>> {
        let target = rustix::fs::readlinkat(&self.fd, "", Vec::new())?;
        Ok(target.into_bytes())
    }

    /// Returns the extended attributes, except those private to overlayfs.
    pub(crate) fn xattrs(&self) -> io::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
        let path = proc_fd_path(self.fd.as_fd());
        let mut names = Vec::with_capacity(XATTR_MAX);
        match rustix::fs::listxattr(&path, spare_capacity(&mut names)) {
            Ok(_) => {}
            // The file system does not support attributes, or not for this file type.
            Err(Errno::OPNOTSUPP | Errno::NODATA | Errno::PERM) => {}
            Err(error) => return Err(error.into()),
        }

        let mut attributes = BTreeMap::new();
        let names = names.split(|&byte| byte == 0).filter(|name| !name.is_empty());
        for name in names.filter(|name| !OVERLAY.iter().any(|own| name.starts_with(own))) {
            let mut value = Vec::with_capacity(XATTR_MAX);
            match rustix::fs::getxattr(&path, name, spare_capacity(&mut value)) {
                Ok(_) => attributes.insert(name.to_vec(), value.as_slice().to_vec()),
                // Removed since it was listed.
                Err(Errno::NODATA) => continue,
                Err(error) => return Err(error.into()),
            };
        }
        Ok(attributes)
    }
}

/// Reads one chunk, which is short at end of file.
fn read_chunk(file: &mut impl Read, into: &mut Vec<u8>) -> io::Result<usize> {
    into.clear();
    file.take(CHUNK).read_to_end(into)
}
