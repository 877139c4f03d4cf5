//! The manifest of a local image: one compact file with the metadata of every entry and no content.
//!
//! Records have a fixed size and are in breadth-first order, so a directory's children are
//! contiguous and sorted by name. An entry's FUSE node id is its index plus one, which keeps ids
//! stable across restarts of the node agent. The file's SHA-256 is the image's id.
//! [`Manifest::parse`] validates everything once, after which no index or offset can be out of
//! range.

use crate::Digest;

/// Size of the blocks in which files are sent. The last block of a file is shorter, and may be empty.
pub const BLOCK: usize = 512 << 10;

const MAGIC: &[u8; 8] = b"TOWLOCL1";
const HEADER: usize = 8 + 4 * 4;
const RECORD: usize = 68;

/// Maximum number of entries in a local image. The walk fails beyond it.
pub const ENTRIES_MAX: usize = 8_000_000;
/// Maximum directory depth.
pub const DEPTH_MAX: usize = 200;

/// Type of an entry. Other file types are never served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A host directory, or a synthetic one that the guest uses as a mount point.
    Folder,
    /// A regular file.
    File,
    /// A symbolic link.
    Symlink,
}

/// The metadata that is compared to detect a change to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Identity {
    /// Device number.
    pub device: u64,
    /// Inode number, or 0 for a synthetic entry.
    pub inode: u64,
    /// Size in bytes.
    pub size: u64,
    /// Modification time, in nanoseconds since the Unix epoch.
    pub mtime_ns: i64,
    /// Status change time, in nanoseconds since the Unix epoch.
    pub ctime_ns: i64,
    /// Link count.
    pub links: u32,
}

/// One entry of a manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    /// File type.
    pub kind: Kind,
    /// Permission bits, without the type.
    pub permissions: u16,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// The identity that the file must still have when it is read.
    pub identity: Identity,
    /// Index of the parent directory. The root is its own parent.
    pub parent: u32,
    /// For a directory, the index of its first child.
    pub first_child: u32,
    /// For a directory, the number of children.
    pub children: u32,
    /// For a file, the index of the first entry with the same inode. That is its own index unless
    /// it is hard-linked.
    pub canonical: u32,
    /// Number of entries that share the inode.
    pub names: u32,
    name: (u32, u8),
    target: (u32, u16),
}

/// The manifest is corrupt or is not a manifest.
#[derive(Debug, thiserror::Error)]
#[error("damaged manifest of a local image: {0}")]
pub struct BadManifest(&'static str);

/// A validated manifest in memory.
#[derive(Debug)]
pub struct Manifest {
    digest: Digest,
    devices: Vec<u64>,
    count: u32,
    /// The raw file. It can be tens of megabytes, so entries are decoded on demand.
    bytes: Vec<u8>,
    records_at: usize,
    strings_at: usize,
}

impl Manifest {
    /// Parses and validates a manifest.
    pub fn parse(bytes: impl Into<Vec<u8>>) -> Result<Manifest, BadManifest> {
        let bytes = bytes.into();
        let digest = Digest::of(&bytes);

        let mut rest = bytes.strip_prefix(MAGIC).ok_or(BadManifest("bad magic number"))?;
        let count = take_u32(&mut rest)?;
        let strings_len = take_u32(&mut rest)? as usize;
        let devices_len = take_u32(&mut rest)? as usize;
        if take_u32(&mut rest)? as usize != RECORD {
            return Err(BadManifest("unsupported record size"));
        }
        if count == 0 || count as usize > ENTRIES_MAX || devices_len > 256 {
            return Err(BadManifest("counts out of range"));
        }

        // The header is followed by the devices, the records and the strings, and by nothing else.
        let records_len = count as usize * RECORD;
        if rest.len() != devices_len * 8 + records_len + strings_len {
            return Err(BadManifest("truncated"));
        }

        let (devices, _) = rest[..devices_len * 8].as_chunks();
        let devices = devices.iter().copied().map(u64::from_le_bytes).collect();
        let strings_at = bytes.len() - strings_len;
        let records_at = strings_at - records_len;
        let manifest = Manifest { digest, devices, count, bytes, records_at, strings_at };
        manifest.check()?;
        Ok(manifest)
    }

    fn check(&self) -> Result<(), BadManifest> {
        let mut next_child = 1;
        for index in 0..self.count {
            let raw = self.record(index);
            if raw[1] as usize >= self.devices.len().max(1) || raw[0] > 2 {
                return Err(BadManifest("invalid entry type or device"));
            }
            let entry = self.decode(raw);

            if self.string(entry.name.0, entry.name.1 as usize).is_none()
                || self.string(entry.target.0, entry.target.1 as usize).is_none()
            {
                return Err(BadManifest("name offset out of range"));
            }
            let name = self.name(&entry);
            if index > 0 && (name.is_empty() || name.iter().any(|b| matches!(b, 0 | b'/'))) {
                return Err(BadManifest("invalid name"));
            }
            if matches!(name, b"." | b"..") {
                return Err(BadManifest("invalid name"));
            }

            // A parent precedes its children, so walking up the tree always terminates.
            if (index > 0 && entry.parent >= index) || entry.canonical > index {
                return Err(BadManifest("entry out of order"));
            }

            // In breadth-first order, a directory's children follow those of the previous directory.
            if entry.kind == Kind::Folder {
                if entry.children > 0 && entry.first_child != next_child {
                    return Err(BadManifest("invalid child range"));
                }
                next_child = entry
                    .children
                    .checked_add(next_child)
                    .ok_or(BadManifest("invalid child range"))?;
                if next_child > self.count {
                    return Err(BadManifest("invalid child range"));
                }
            } else if entry.children != 0 {
                return Err(BadManifest("non-directory with children"));
            }
        }
        Ok(())
    }

    /// Returns the image's id.
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// Returns the serialised manifest.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the number of entries.
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Returns an entry, or `None` if the index is out of range.
    pub fn entry(&self, index: u32) -> Option<Entry> {
        (index < self.count).then(|| self.decode(self.record(index)))
    }

    /// Returns an entry's name; the root's is empty.
    pub fn name(&self, entry: &Entry) -> &[u8] {
        self.string(entry.name.0, entry.name.1 as usize).unwrap_or_default()
    }

    /// Returns a symlink's target. It is empty for other entries.
    pub fn target(&self, entry: &Entry) -> &[u8] {
        self.string(entry.target.0, entry.target.1 as usize).unwrap_or_default()
    }

    /// Finds a child by name.
    pub fn child(&self, dir: &Entry, name: &[u8]) -> Option<u32> {
        let mut low = dir.first_child;
        let mut high = dir.first_child + dir.children;
        while low < high {
            let middle = low + (high - low) / 2;
            let entry = self.entry(middle)?;
            match self.name(&entry).cmp(name) {
                std::cmp::Ordering::Equal => return Some(middle),
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        None
    }

    /// Returns an entry's path relative to the image's root, without a leading slash.
    pub fn path(&self, index: u32) -> Vec<u8> {
        let mut components = Vec::new();
        let mut at = index;
        while at != 0
            && components.len() <= DEPTH_MAX
            && let Some(entry) = self.entry(at)
        {
            components.push(self.name(&entry));
            at = entry.parent;
        }
        components.reverse();
        components.join(&b'/')
    }

    /// Finds an entry by path, without following symlinks.
    pub fn find(&self, path: &[u8]) -> Option<u32> {
        path.split(|b| *b == b'/').filter(|name| !name.is_empty()).try_fold(0, |at, name| {
            let dir = self.entry(at)?;
            self.child(&dir, name)
        })
    }

    fn string(&self, offset: u32, len: usize) -> Option<&[u8]> {
        self.bytes[self.strings_at..].get(offset as usize..)?.get(..len)
    }

    fn record(&self, index: u32) -> &[u8] {
        &self.bytes[self.records_at + index as usize * RECORD..][..RECORD]
    }

    fn decode(&self, raw: &[u8]) -> Entry {
        let kind = match raw[0] {
            0 => Kind::Folder,
            1 => Kind::File,
            _ => Kind::Symlink,
        };
        // The meaning of these two depends on the kind: see `NewEntry` and `Writer::push`.
        let first = le_u32(&raw[48..52]);
        let number = le_u32(&raw[52..56]);
        let name_len = raw[56];
        let target_len = u16::from_le_bytes([raw[57], raw[58]]);
        let is_dir = kind == Kind::Folder;

        Entry {
            kind,
            permissions: u16::from_le_bytes([raw[2], raw[3]]),
            uid: le_u32(&raw[4..8]),
            gid: le_u32(&raw[8..12]),
            identity: Identity {
                device: self.devices.get(raw[1] as usize).copied().unwrap_or_default(),
                inode: le_u64(&raw[12..20]),
                size: le_u64(&raw[20..28]),
                mtime_ns: le_u64(&raw[28..36]).cast_signed(),
                ctime_ns: le_u64(&raw[36..44]).cast_signed(),
                links: le_u32(&raw[60..64]),
            },
            parent: le_u32(&raw[44..48]),
            first_child: if is_dir { first } else { 0 },
            children: if is_dir { number } else { 0 },
            canonical: if kind == Kind::File { first } else { 0 },
            names: if kind == Kind::File { number } else { 1 },
            name: (le_u32(&raw[64..68]), name_len),
            target: if kind == Kind::Symlink { (first, target_len) } else { (0, 0) },
        }
    }
}

/// An entry to be written to a manifest.
#[derive(Debug)]
pub(crate) struct NewEntry<'a> {
    pub(crate) kind: Kind,
    pub(crate) permissions: u16,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) identity: Identity,
    pub(crate) parent: u32,
    /// Index of a directory's first child, or a file's canonical index.
    pub(crate) first: u32,
    /// Number of a directory's children, or of a file's hard links.
    pub(crate) number: u32,
    pub(crate) name: &'a [u8],
    pub(crate) target: &'a [u8],
}

/// Serialises a manifest. Entries must be pushed in breadth-first order.
#[derive(Debug, Default)]
pub(crate) struct Writer {
    devices: Vec<u64>,
    records: Vec<u8>,
    strings: Vec<u8>,
    count: u32,
}

impl Writer {
    /// Adds an entry. Fails if there are too many devices, or a name is longer than Linux allows.
    pub(crate) fn push(&mut self, entry: &NewEntry<'_>) -> Result<(), BadManifest> {
        // A record has one byte for its device: an index into the manifest's table of devices.
        let device = match self.devices.iter().position(|d| *d == entry.identity.device) {
            Some(at) => at,
            None => {
                self.devices.push(entry.identity.device);
                self.devices.len() - 1
            }
        };
        let device = u8::try_from(device).map_err(|_| BadManifest("too many devices"))?;
        let name_len =
            u8::try_from(entry.name.len()).map_err(|_| BadManifest("a name is too long"))?;
        let target_len =
            u16::try_from(entry.target.len()).map_err(|_| BadManifest("a symlink is too long"))?;

        let name_at = self.push_string(entry.name)?;
        let target_at = self.push_string(entry.target)?;
        // A symlink has no children and no canonical index, so `first` locates its target instead.
        let first = if entry.kind == Kind::Symlink { target_at } else { entry.first };
        let kind = match entry.kind {
            Kind::Folder => 0,
            Kind::File => 1,
            Kind::Symlink => 2,
        };

        let out = &mut self.records;
        out.extend([kind, device]);
        out.extend(entry.permissions.to_le_bytes());
        out.extend(entry.uid.to_le_bytes());
        out.extend(entry.gid.to_le_bytes());
        out.extend(entry.identity.inode.to_le_bytes());
        out.extend(entry.identity.size.to_le_bytes());
        out.extend(entry.identity.mtime_ns.to_le_bytes());
        out.extend(entry.identity.ctime_ns.to_le_bytes());
        out.extend(entry.parent.to_le_bytes());
        out.extend(first.to_le_bytes());
        out.extend(entry.number.to_le_bytes());
        out.push(name_len);
        out.extend(target_len.to_le_bytes());
        out.push(0);
        out.extend(entry.identity.links.to_le_bytes());
        out.extend(name_at.to_le_bytes());
        self.count += 1;
        Ok(())
    }

    fn push_string(&mut self, bytes: &[u8]) -> Result<u32, BadManifest> {
        let at = u32::try_from(self.strings.len()).map_err(|_| BadManifest("too many names"))?;
        self.strings.extend_from_slice(bytes);
        Ok(at)
    }

    /// Returns the manifest's bytes.
    pub(crate) fn finish(self) -> Result<Vec<u8>, BadManifest> {
        let mut out = Vec::with_capacity(HEADER + self.records.len() + self.strings.len() + 64);
        out.extend(MAGIC);
        out.extend(self.count.to_le_bytes());
        for len in [self.strings.len(), self.devices.len(), RECORD] {
            let len = u32::try_from(len).map_err(|_| BadManifest("too many names"))?;
            out.extend(len.to_le_bytes());
        }

        for device in &self.devices {
            out.extend(device.to_le_bytes());
        }
        out.extend(&self.records);
        out.extend(&self.strings);
        Ok(out)
    }
}

fn take_u32(bytes: &mut &[u8]) -> Result<u32, BadManifest> {
    let (word, rest) = bytes.split_at_checked(4).ok_or(BadManifest("truncated"))?;
    *bytes = rest;
    Ok(le_u32(word))
}

fn le_u32(bytes: &[u8]) -> u32 {
    bytes.iter().rev().fold(0, |word, byte| (word << 8) | u32::from(*byte))
}

fn le_u64(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |word, byte| (word << 8) | u64::from(*byte))
}
