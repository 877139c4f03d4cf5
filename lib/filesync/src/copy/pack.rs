//! Packs a tree into an archive, sorted by name, preserving modes, modification times and symlinks.
//! A file that shrinks or changes type during the read fails the copy.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStrExt as _;

use rustix::fs::{self as sys, FileType, Mode, OFlags, Stat};
use tar::{Builder, EntryType, Header};
use towline_system::files::permissions;

use super::resolve::Source;
use super::walk::{Item, Walk};
use super::{CopyError, Totals, at, rules_at};
use crate::path::TreePath;
use crate::restrictions::Restrictions;
use crate::tree::Root;

/// Writes the archive.
pub fn pack(source: &Source, to: impl Write) -> Result<Totals, CopyError> {
    pack_restricted(source, to, &Restrictions::default())
}

/// Like [`pack`], but skips hidden paths, and fails if the source itself is hidden.
pub fn pack_restricted(
    source: &Source,
    to: impl Write,
    rules: &Restrictions,
) -> Result<Totals, CopyError> {
    pack_with(source, to, rules_at(&source.root, rules)?, &|_| true)
}

/// Like [`pack`], but skips each path for which `select` is false, with its content.
pub fn pack_selected(
    source: &Source,
    to: impl Write,
    select: &dyn Fn(&TreePath) -> bool,
) -> Result<Totals, CopyError> {
    pack_with(source, to, Restrictions::default(), select)
}

fn pack_with(
    source: &Source,
    to: impl Write,
    rules: Restrictions,
    select: &dyn Fn(&TreePath) -> bool,
) -> Result<Totals, CopyError> {
    let mut packer = Packer { archive: Builder::new(to), totals: Totals::default() };

    let walk = Walk::new(source, rules, select);
    let skipped = walk.run(&mut |path, stat, item| packer.item(&source.root, path, stat, item))?;

    let Packer { archive, totals } = packer;
    archive.into_inner().and_then(|mut to| to.flush()).map_err(CopyError::Output)?;
    Ok(Totals { skipped, ..totals })
}

struct Packer<W: Write> {
    archive: Builder<W>,
    totals: Totals,
}

impl<W: Write> Packer<W> {
    fn item(
        &mut self,
        root: &Root,
        path: &TreePath,
        stat: &Stat,
        item: Item,
    ) -> Result<(), CopyError> {
        let result = match item {
            Item::File => return self.file(root, path),
            Item::Directory => {
                let mut header = header(EntryType::Directory, stat);
                self.archive.append_data(&mut header, path.as_path(), io::empty())
            }
            Item::Symlink(target) => {
                let mut header = header(EntryType::Symlink, stat);
                let target = std::ffi::OsStr::from_bytes(&target);
                self.archive.append_link(&mut header, path.as_path(), target)
            }
        };

        self.totals.files += 1;
        result.map_err(CopyError::Output)
    }

    fn file(&mut self, root: &Root, path: &TreePath) -> Result<(), CopyError> {
        let name = path.as_bytes();
        let parent = root.parent(path).map_err(at(name))?;
        // The path may have been replaced meanwhile, so neither block nor follow symlinks.
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let fd = sys::openat(&parent, path.name(), flags, Mode::empty());
        let fd = fd.map_err(|error| at(name)(error.into()))?;
        let stat = sys::fstat(fd.as_fd()).map_err(|error| at(name)(error.into()))?;
        if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
            return Err(at(name)(io::Error::other("file changed during the copy")));
        }

        let size = u64::try_from(stat.st_size).unwrap_or(0);
        let mut header = header(EntryType::Regular, &stat);
        header.set_size(size);
        let mut exact = ExactReader { inner: File::from(fd), remaining: size, error: None };
        let result = self.archive.append_data(&mut header, path.as_path(), &mut exact);
        if let Some(error) = exact.error {
            return Err(at(name)(error));
        }
        result.map_err(CopyError::Output)?;

        self.totals.files += 1;
        self.totals.bytes += size;
        Ok(())
    }
}

fn header(kind: EntryType, stat: &Stat) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(permissions(stat));
    header.set_mtime(u64::try_from(stat.st_mtime).unwrap_or(0));
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(0);
    header
}

/// Reads exactly the size in the header. A file that shrank is an error; one that grew is
/// truncated.
struct ExactReader {
    inner: File,
    remaining: u64,
    /// The file's own error, which must be told apart from one of the archive's output.
    error: Option<io::Error>,
}

impl Read for ExactReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let max = usize::try_from(self.remaining).unwrap_or(usize::MAX).min(into.len());
        if max == 0 {
            return Ok(0);
        }
        match self.inner.read(&mut into[..max]) {
            Ok(0) => self.fail(io::Error::other("file shrank during the copy")),
            Ok(len) => {
                self.remaining -= len as u64;
                Ok(len)
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Err(error),
            Err(error) => self.fail(error),
        }
    }
}

impl ExactReader {
    fn fail(&mut self, error: io::Error) -> io::Result<usize> {
        self.error = Some(error);
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}
