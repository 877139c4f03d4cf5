//! Reads host files, provided they have not changed since the image was built.
//!
//! A file is opened beneath the root by its path in the manifest, without following symlinks. Its
//! inode, size and times must match the manifest when it is opened, and before and after each read.
//! The device number need not, because a reboot can change it. A file replaced by rename is still
//! served from the old inode while its descriptor is cached. Otherwise a changed file is an error,
//! so a guest never sees a mix of old and new content.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use super::manifest::{Entry, Identity, Manifest};
use super::walk::{BENEATH, identity};

/// Maximum number of cached descriptors per server. It exceeds the working set of a compilation and
/// is far below the usual limit of 1,024.
const OPEN_MAX: usize = 256;

/// Opens and reads the files of a manifest, with an LRU cache of descriptors.
#[derive(Debug)]
pub(crate) struct Files {
    root: OwnedFd,
    open: Mutex<DescriptorCache>,
}

#[derive(Debug, Default)]
struct DescriptorCache {
    by_index: HashMap<u32, (Arc<OwnedFd>, u64)>,
    clock: u64,
}

/// A file could not be read. The message follows the file's path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ReadError {
    /// The file has changed since the image was built. Nodes recognise this text from a client.
    #[error(
        "changed on your machine since the sandbox started: run again with --new to use the new one"
    )]
    Changed,
    /// A system call failed.
    #[error("could not be read on your machine: {0}")]
    Os(Errno),
}

impl Files {
    pub(crate) fn new(root: OwnedFd) -> Files {
        Files { root, open: Mutex::default() }
    }

    /// Returns a file's entry as it was at `cutoff_ns`, if it was modified in place between the
    /// build and then; `None` if that made it private. Any other file keeps its entry.
    pub(crate) fn revalidate(&self, path: &[u8], entry: Entry, cutoff_ns: i64) -> Option<Entry> {
        let Ok(stat) = rustix::fs::statat(&self.root, path, AtFlags::SYMLINK_NOFOLLOW) else {
            return Some(entry);
        };

        let built = entry.identity;
        let current = identity(&stat);
        if current.inode != built.inode
            || current.ctime_ns <= built.ctime_ns
            || current.ctime_ns >= cutoff_ns
        {
            return Some(entry);
        }

        let permissions = u16::try_from(stat.st_mode & 0o7777).unwrap_or_default();
        if permissions & 0o004 == 0 {
            return None;
        }
        let mut entry = entry;
        entry.identity = current;
        entry.permissions = permissions;
        entry.uid = stat.st_uid;
        entry.gid = stat.st_gid;
        Some(entry)
    }

    /// Reads at `offset` into `buffer` and returns the number of bytes read.
    pub(crate) fn read(
        &self,
        manifest: &Manifest,
        index: u32,
        expected: &Identity,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<usize, ReadError> {
        let file = self.open(manifest, index, expected)?;
        unchanged(&file, expected)?;

        let mut done = 0;
        while done < buffer.len() {
            match rustix::io::pread(&*file, &mut buffer[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(n) => done += n,
                Err(Errno::INTR) => {}
                Err(error) => return Err(ReadError::Os(error)),
            }
        }

        // A write during the read could have left a mix of old and new content in the buffer.
        unchanged(&file, expected)?;
        Ok(done)
    }

    fn open(
        &self,
        manifest: &Manifest,
        index: u32,
        expected: &Identity,
    ) -> Result<Arc<OwnedFd>, ReadError> {
        if let Some(file) = self.lock().get(index) {
            return Ok(file);
        }

        let path = manifest.path(index);
        let flags =
            OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = match rustix::fs::openat2(&self.root, &*path, flags, Mode::empty(), BENEATH) {
            Ok(file) => Arc::new(file),
            // The file was removed or made private, or a parent is no longer a real directory.
            Err(
                Errno::NOENT
                | Errno::NOTDIR
                | Errno::LOOP
                | Errno::XDEV
                | Errno::ACCESS
                | Errno::PERM
                | Errno::NXIO,
            ) => return Err(ReadError::Changed),
            Err(error) => return Err(ReadError::Os(error)),
        };

        unchanged(&file, expected)?;
        self.lock().insert(index, &file);
        Ok(file)
    }

    fn lock(&self) -> MutexGuard<'_, DescriptorCache> {
        self.open.lock()
    }
}

impl DescriptorCache {
    fn get(&mut self, index: u32) -> Option<Arc<OwnedFd>> {
        self.clock += 1;
        let (file, used) = self.by_index.get_mut(&index)?;
        *used = self.clock;
        Some(Arc::clone(file))
    }

    fn insert(&mut self, index: u32, file: &Arc<OwnedFd>) {
        if self.by_index.len() >= OPEN_MAX {
            // Scanning 256 entries on each open is cheaper than maintaining an LRU order.
            let oldest = self.by_index.iter().min_by_key(|(_, (_, used))| *used);
            if let Some(index) = oldest.map(|(index, _)| *index) {
                self.by_index.remove(&index);
            }
        }
        self.clock += 1;
        self.by_index.insert(index, (Arc::clone(file), self.clock));
    }
}

/// Checks that an open file is the one in the manifest and has the same content.
///
/// Renaming over a file, or adding or removing a hard link, changes its link count and ctime but
/// not its content. The ctime is therefore ignored if the link count differs.
fn unchanged(file: &OwnedFd, expected: &Identity) -> Result<(), ReadError> {
    let stat = rustix::fs::fstat(file).map_err(ReadError::Os)?;
    let now = identity(&stat);
    let same = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile
        && stat.st_mode & 0o004 != 0
        && (now.inode, now.size, now.mtime_ns)
            == (expected.inode, expected.size, expected.mtime_ns)
        && (now.ctime_ns == expected.ctime_ns || now.links != expected.links);
    if same { Ok(()) } else { Err(ReadError::Changed) }
}
