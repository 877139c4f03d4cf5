//! Writes an ext4 file system while its files arrive, for an initial upload (decision 0053). The
//! format is described in `Documentation/filesystems/ext4` of Linux.
//!
//! Content is appended as it comes, and all metadata is written at the end. Nothing is read from
//! the disk, and nothing on it needs to be zero. Until the file system is complete, the disk starts
//! with [`UNFINISHED`].

mod blocks;
mod directory;
mod groups;
mod inode;
mod journal;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use rustix::fs::{FileType, FlockOperation, flock};

use blocks::Blocks;
use groups::Geometry;
use inode::Inode;
pub(crate) use inode::{Attributes, Content, storable_time};

const BLOCK: usize = 4096;
const BLOCK_BYTES: u64 = BLOCK as u64;

/// The inode of the root directory.
pub(crate) const ROOT: u32 = 2;
/// The first inode that ext4 does not reserve.
const FIRST_INODE: u32 = 11;
/// Inodes set aside for directories at a time. A guest that watches the folder then reads few
/// blocks of the inode table.
const DIRECTORY_RUN: u32 = 512;

/// The start of a disk that has no file system yet. ext4 does not use these bytes.
pub(crate) const UNFINISHED: &[u8; 32] = b"towline: disk is being written\n\0";

/// Returns whether a disk still needs a file system. A new disk is not flushed, so a power failure can
/// leave it empty, or with zeros in place of its mark and its superblock.
pub(crate) fn is_unfinished(disk: &Path) -> io::Result<bool> {
    let mut start = Vec::new();
    File::open(disk)?.take(BLOCK_BYTES).read_to_end(&mut start)?;
    Ok(start.starts_with(UNFINISHED) || start.iter().all(|byte| *byte == 0))
}

/// A file system that is being written.
#[derive(Debug)]
pub(crate) struct FileSystem {
    blocks: Blocks,
    geometry: Geometry,
    /// The change and birth time of every inode, in Unix nanoseconds.
    now_ns: i64,
    /// The UUID, which also seeds the hashes of names.
    uuid: [u8; 16],
    /// The inodes in use. Inode 1 has index 0.
    inodes: Vec<Option<Inode>>,
    directory_inodes: Range<u32>,
    directories: BTreeMap<u32, Directory>,
    /// An upper bound of the bytes that directories and extent trees will take.
    owed_bytes: u64,
}

#[derive(Debug)]
struct Directory {
    parent: u32,
    children: BTreeMap<Box<[u8]>, (u32, FileType)>,
}

impl FileSystem {
    /// Starts a file system in the first `size_mib` of a disk. Fails while another is being written
    /// there, as that of a cancelled start can be.
    pub(crate) fn create(
        disk: &Path,
        size_mib: u64,
        now_ns: i64,
        uuid: [u8; 16],
    ) -> io::Result<Self> {
        let geometry = Geometry::new(size_mib).ok_or(io::ErrorKind::InvalidInput)?;

        let file = File::options().write(true).open(disk)?;
        flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        file.write_all_at(UNFINISHED, 0)?;

        let root_attributes = Attributes { mode: 0o755, uid: 0, gid: 0, mtime_ns: now_ns };
        let mut inodes = vec![None; FIRST_INODE as usize - 1];
        inodes[ROOT as usize - 1] = Some(Inode::new(FileType::Directory, root_attributes));

        let mut blocks = Blocks::new(file, geometry.first_data_block());
        let journal = journal::create(&mut blocks, size_mib, now_ns, uuid)?;
        inodes[journal::JOURNAL as usize - 1] = Some(journal);

        let root = Directory { parent: ROOT, children: BTreeMap::new() };
        let mut new = Self {
            blocks,
            geometry,
            now_ns,
            uuid,
            inodes,
            directory_inodes: 0..0,
            directories: BTreeMap::from([(ROOT, root)]),
            owed_bytes: 0,
        };
        new.add_directory(ROOT, b"lost+found", Attributes { mode: 0o700, ..root_attributes });
        Ok(new)
    }

    /// Returns whether a file system can have this size.
    pub(crate) fn supports(size_mib: u64) -> bool {
        Geometry::new(size_mib).is_some()
    }

    /// Returns whether one more entry and `bytes` of content leave a tenth of the disk free.
    pub(crate) fn has_room(&self, bytes: u64) -> bool {
        let used = u64::from(self.blocks.next) * BLOCK_BYTES + self.owed_bytes;
        let inodes = self.inodes.len() as u64 + u64::from(DIRECTORY_RUN);
        used.saturating_add(bytes) <= u64::from(self.geometry.blocks) * BLOCK_BYTES / 10 * 9
            && inodes <= u64::from(self.geometry.inodes()) / 10 * 9
    }

    /// Returns the inode of a name in a directory.
    pub(crate) fn find(&self, directory: u32, name: &[u8]) -> Option<u32> {
        Some(self.directories.get(&directory)?.children.get(name)?.0)
    }

    /// Returns whether this is a directory that does not have the name yet.
    pub(crate) fn can_add(&self, directory: u32, name: &[u8]) -> bool {
        self.directories.get(&directory).is_some_and(|it| !it.children.contains_key(name))
    }

    /// Adds a directory and returns its inode. Like all additions, it needs [`Self::can_add`] and
    /// [`Self::has_room`].
    pub(crate) fn add_directory(&mut self, parent: u32, name: &[u8], with: Attributes) -> u32 {
        if self.directory_inodes.is_empty() {
            self.directory_inodes = self.allocate_inodes(DIRECTORY_RUN);
        }
        let number = self.directory_inodes.start;
        self.directory_inodes.start += 1;
        self.directories.insert(number, Directory { parent, children: BTreeMap::new() });
        self.owed_bytes += 2 * BLOCK_BYTES;
        self.link(parent, name, number, Inode::new(FileType::Directory, with))
    }

    /// Adds a symlink and returns its inode.
    pub(crate) fn add_symlink(
        &mut self,
        parent: u32,
        name: &[u8],
        with: Attributes,
        target: &[u8],
    ) -> io::Result<u32> {
        let mut inode = Inode::new(FileType::Symlink, with);
        if !inode.set_short_target(target) {
            self.store(&mut inode, target)?;
        }
        let number = self.allocate_inodes(1).start;
        Ok(self.link(parent, name, number, inode))
    }

    /// Writes part of a file. Parts are in order and start at a multiple of 4 KiB; gaps are holes.
    pub(crate) fn write(
        &mut self,
        file: &mut Content,
        offset: u64,
        bytes: &[u8],
    ) -> io::Result<()> {
        let first = u32::try_from(offset / BLOCK_BYTES).map_err(io::Error::other)?;
        file.add(first, self.blocks.append(bytes)?);
        Ok(())
    }

    /// Frees the blocks of the file that was written last.
    pub(crate) fn discard(&mut self, file: Content) -> io::Result<()> {
        self.blocks.flush()?;
        self.blocks.next = file.first_block().unwrap_or(self.blocks.next);
        Ok(())
    }

    /// Adds a file of `size` bytes and returns its inode.
    pub(crate) fn add_file(
        &mut self,
        parent: u32,
        name: &[u8],
        with: Attributes,
        (content, size): (Content, u64),
    ) -> io::Result<u32> {
        let mut inode = Inode::new(FileType::RegularFile, with);
        inode.set_content(content, size, &mut self.blocks)?;
        let number = self.allocate_inodes(1).start;
        Ok(self.link(parent, name, number, inode))
    }

    /// Writes the metadata, flushes the disk and then removes [`UNFINISHED`]. The guest's first flush
    /// makes that durable, together with its own writes.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        for (number, directory) in std::mem::take(&mut self.directories) {
            let Some(mut inode) = self.inodes[number as usize - 1].take() else { continue };
            let (bytes, is_indexed) = directory::encode(number, &directory, &self.uuid);
            let children = directory.children.values();
            inode.set_directory(children.filter(|it| it.1.is_dir()).count(), is_indexed);
            self.store(&mut inode, &bytes)?;
            self.inodes[number as usize - 1] = Some(inode);
        }

        self.blocks.flush()?;
        groups::write(&self)?;
        self.blocks.file.sync_data()?;
        self.blocks.file.write_all_at(&[0; UNFINISHED.len()], 0)
    }

    fn store(&mut self, inode: &mut Inode, bytes: &[u8]) -> io::Result<()> {
        let mut content = Content::default();
        self.write(&mut content, 0, bytes)?;
        inode.set_content(content, bytes.len() as u64, &mut self.blocks)
    }

    fn allocate_inodes(&mut self, count: u32) -> Range<u32> {
        let first = number(self.inodes.len() + 1);
        self.inodes.resize(self.inodes.len() + count as usize, None);
        first..first + count
    }

    fn link(&mut self, parent: u32, name: &[u8], number: u32, inode: Inode) -> u32 {
        if let Some(parent) = self.directories.get_mut(&parent) {
            parent.children.insert(name.into(), (number, inode.kind));
        }
        self.owed_bytes += 2 * directory::record_len(name) as u64;
        self.inodes[number as usize - 1] = Some(inode);
        number
    }
}

/// Converts a count that the size of the file system bounds.
fn number<T: TryFrom<usize>>(count: usize) -> T {
    T::try_from(count).ok().expect("the count fits its field")
}

/// Stores a field at its offset in a structure.
fn put<const N: usize>(structure: &mut [u8], offset: usize, field: [u8; N]) {
    structure[offset..offset + N].copy_from_slice(&field);
}
