//! A hot layer: a squashfs disk with the files of a local image that earlier sandboxes have read. A guest
//! stacks it above the FUSE mount, so that reading them involves neither agent.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::path::Path;

use towline_proto::v1::LocalContentWanted;

use super::manifest::{Entry, Identity, Kind};
use super::{BLOCK, Server};
use crate::ImageError;
use crate::layer::{listing::Meta, squashfs};
use crate::tar::{Header, Type, Writer};

/// Limits of one layer. Each of its entries is validated at each boot.
const BYTES_MAX: u64 = 512 << 20;
const ENTRIES_MAX: usize = 20_000;
const PATH_MAX: usize = 512;
/// A layer is rebuilt once this many bytes or entries can be added.
const NEW_BYTES_MIN: u64 = 8 << 20;
const NEW_ENTRIES_MIN: usize = 100;

/// Everything that a guest can see of an entry, or that shows a change of its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Version {
    kind: Kind,
    permissions: u16,
    owner: (u32, u32),
    identity: Identity,
    mtime_s: u32,
}

impl Version {
    /// Returns `None` for an entry that a layer cannot represent. That includes a hard-linked file,
    /// because its copy in the layer would no longer share an inode with its other names.
    fn of(entry: &Entry) -> Option<Self> {
        let Entry { kind, permissions, uid, gid, identity, names, .. } = *entry;
        let mtime_s = identity.mtime_ns.div_euclid(1_000_000_000).try_into().ok()?;
        (names == 1).then_some(Self { kind, permissions, owner: (uid, gid), identity, mtime_s })
    }

    fn bytes(&self) -> u64 {
        if self.kind == Kind::File { self.identity.size } else { 0 }
    }
}

/// The files of a hot layer and their directories, by path.
#[derive(Debug, Default)]
pub struct HotSet {
    entries: BTreeMap<Vec<u8>, Version>,
    bytes: u64,
}

impl HotSet {
    /// Returns whether an image has exactly these versions.
    pub fn is_part_of(&self, image: &Server) -> bool {
        self.entries.iter().all(|(path, version)| lookup(image, path) == Some(*version))
    }

    /// Returns the current versions of these files and of those in `read`, if that is worth a new layer.
    /// Files for which `is_available` fails are left out.
    pub fn extended(
        &self,
        image: &Server,
        read: &BTreeSet<u32>,
        is_available: impl Fn(u32) -> bool,
    ) -> Option<Self> {
        let current_files = self.entries.keys().filter_map(|path| image.manifest().find(path));
        let mut next = Self::default();
        for file in current_files.chain(read.iter().copied()) {
            next.add(image, file, &is_available);
        }

        // A layer with an outdated file cannot be used, so all of the next one counts as a gain.
        let (bytes, entries) =
            if self.is_part_of(image) { (self.bytes, self.entries.len()) } else { (0, 0) };
        let is_worthwhile =
            next.bytes >= bytes + NEW_BYTES_MIN || next.entries.len() >= entries + NEW_ENTRIES_MIN;
        is_worthwhile.then_some(next)
    }

    /// Adds a file and its directories. Returns `None`, and adds nothing, if it has to be left out.
    fn add(&mut self, image: &Server, file: u32, is_available: impl Fn(u32) -> bool) -> Option<()> {
        let path = image.manifest().path(file);
        let version = lookup(image, &path).filter(|version| version.kind == Kind::File)?;
        let fits = version.bytes() <= BYTES_MAX - self.bytes
            && self.entries.len() < ENTRIES_MAX
            && path.len() <= PATH_MAX;
        if !fits || self.entries.contains_key(&path) || !is_available(file) {
            return None;
        }

        let mut parents = Vec::new();
        for end in memchr::memchr_iter(b'/', &path) {
            let parent = &path[..end];
            parents.push((parent.to_vec(), lookup(image, parent)?));
        }

        self.entries.extend(parents);
        self.entries.insert(path, version);
        self.bytes += version.bytes();
        Some(())
    }

    /// Returns the size of the files.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Writes the layer, with the content that `read` returns. Blocks.
    pub fn build(
        &self,
        image: &Server,
        to: &Path,
        read: &dyn Fn(LocalContentWanted) -> Option<Vec<u8>>,
    ) -> Result<(), ImageError> {
        squashfs::make(to, &Meta::default(), |out| Ok(self.write_archive(image, out, read)?))
    }

    fn write_archive(
        &self,
        image: &Server,
        out: &mut dyn Write,
        read: &dyn Fn(LocalContentWanted) -> Option<Vec<u8>>,
    ) -> io::Result<()> {
        let mut archive = Writer::new(out);
        for (path, version) in &self.entries {
            let size = version.bytes();
            archive.header(&Header {
                kind: if version.kind == Kind::File { Type::Regular } else { Type::Directory },
                path: path.clone(),
                link: Vec::new(),
                mode: u32::from(version.permissions) & 0o7777,
                uid: version.owner.0,
                gid: version.owner.1,
                mtime: version.mtime_s.into(),
                size,
                device: (0, 0),
                xattrs: Vec::new(),
            })?;

            let entry = image.manifest().find(path).ok_or_else(file_changed)?;
            for (block, offset) in (0..).zip((0..size).step_by(BLOCK)) {
                let len = (size - offset).min(BLOCK as u64);
                match read(LocalContentWanted { entry, block }) {
                    Some(bytes) if bytes.len() as u64 == len => archive.piece(&bytes)?,
                    _ => return Err(file_changed()),
                }
            }
            archive.pad(size)?;
        }
        archive.finish().map(drop)
    }
}

fn file_changed() -> io::Error {
    io::Error::other("a file has changed")
}

fn lookup(image: &Server, path: &[u8]) -> Option<Version> {
    Version::of(&image.entry(image.manifest().find(path)?)?)
}

impl Server {
    /// Returns all blocks of a file.
    #[doc(hidden)] // internal
    pub fn blocks_of(&self, entry: u32) -> impl Iterator<Item = LocalContentWanted> {
        let size = self.entry(entry).map_or(0, |file| file.identity.size);
        (0..size.div_ceil(BLOCK as u64)).map(move |block| LocalContentWanted { entry, block })
    }

    /// Reads a block of a file on this machine, unless the file has changed.
    #[doc(hidden)] // internal
    pub fn local_block(&self, wanted: LocalContentWanted) -> Option<Vec<u8>> {
        let offset = wanted.block * BLOCK as u64;
        let remaining = self.entry(wanted.entry)?.identity.size.saturating_sub(offset);
        let mut block =
            vec![0; usize::try_from(remaining).map_or(BLOCK, |remaining| remaining.min(BLOCK))];
        self.content(wanted.entry, offset, &mut block).ok().map(|()| block)
    }
}
