//! The metadata of one path, and the stamp that detects changes to it.
//!
//! Entries from the wire are validated here once: kind, permission bits, size, symlink target and
//! path. A stamp is meaningful only on its own side.

use towline_proto::v1;

use crate::content::ContentId;
use crate::path::{PATH_BYTES_MAX, PathError, TreePath};

#[doc(hidden)]
pub use crate::compat::aliases::Holds;

/// Maximum file size that either end accepts: the limit of ext4.
pub const FILE_BYTES_MAX: u64 = 16 << 40;

/// The file type of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symlink; its target is data.
    Symlink,
}

/// Identity of one version of a path on its own side.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Stamp {
    /// Inode number.
    pub inode: u64,
    /// Size in bytes; zero for directories.
    pub size: u64,
    /// Modification time, Unix nanoseconds; zero for directories.
    pub mtime_ns: i64,
    /// Change time, Unix nanoseconds; zero for directories.
    pub ctime_ns: i64,
}

/// The metadata of a path. Several exist per file, so rarely used data is boxed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Its kind.
    pub kind: Kind,
    /// Permission bits, 0o777 only; zero for symlinks.
    pub mode: u32,
    /// The version stamp.
    pub stamp: Stamp,
    /// Modified so shortly before the scan that a later change could leave the same stamp.
    pub racy: bool,
    /// A directory with nothing but ignored paths in it.
    pub only_ignored: bool,
    /// The symlink target or content hash, if known: see [`Entry::target`] and [`Entry::content`].
    pub holds: Option<Box<EntryData>>,
}

/// The symlink target or content hash of an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntryData {
    /// A symlink's target.
    Target(Vec<u8>),
    /// A file's content hash.
    Content(ContentId),
}

/// An invalid entry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    /// The path is invalid.
    #[error(transparent)]
    Path(#[from] PathError),
    /// The file type is unknown.
    #[error("`{0}` is of a kind that is not synced")]
    Kind(TreePath),
    /// The mode, size or symlink target is out of bounds.
    #[error("`{path}` has a {what} out of bounds")]
    Bounds {
        /// The entry's path.
        path: TreePath,
        /// The name of the field.
        what: &'static str,
    },
}

impl Entry {
    /// Creates an entry with a default stamp.
    pub fn new(kind: Kind, mode: u32) -> Self {
        let stamp = Stamp::default();
        Self { kind, mode, stamp, racy: false, only_ignored: false, holds: None }
    }

    /// Returns a symlink's target; empty for other kinds.
    pub fn target(&self) -> &[u8] {
        match self.holds.as_deref() {
            Some(EntryData::Target(target)) => target,
            Some(EntryData::Content(_)) | None => &[],
        }
    }

    /// Returns a file's content hash, if known.
    pub fn content(&self) -> Option<ContentId> {
        match self.holds.as_deref() {
            Some(EntryData::Content(content)) => Some(*content),
            Some(EntryData::Target(_)) | None => None,
        }
    }

    /// Returns the entry with this content hash. A symlink is unchanged.
    pub fn with_content(mut self, content: Option<ContentId>) -> Self {
        self.learn(content);
        self
    }

    /// Sets the content hash. A symlink is unchanged.
    pub fn learn(&mut self, content: Option<ContentId>) {
        if self.kind != Kind::Symlink {
            self.holds = content.map(|content| Box::new(EntryData::Content(content)));
        }
    }

    /// Returns whether this is certainly the same version as `earlier`: the stamps match and
    /// `earlier` was not racy.
    pub fn is_version(&self, earlier: &Self) -> bool {
        self.is_same_but_mode(earlier) && self.mode == earlier.mode
    }

    fn is_same_but_mode(&self, earlier: &Self) -> bool {
        self.kind == earlier.kind
            && self.target() == earlier.target()
            && match self.kind {
                Kind::Directory => true,
                Kind::Symlink => true,
                Kind::File => self.stamp == earlier.stamp && !earlier.racy,
            }
    }

    /// Returns whether the content certainly equals that of `earlier`, regardless of mode.
    pub fn has_content_of(&self, earlier: &Self) -> bool {
        self.is_same_but_mode(earlier)
    }

    /// Returns whether this matches `expected` in the fields that a rename preserves.
    pub fn survived_as(&self, expected: &Self) -> bool {
        self.kind == expected.kind
            && self.target() == expected.target()
            && (self.kind != Kind::File
                || (self.mode == expected.mode
                    && self.stamp.inode == expected.stamp.inode
                    && self.stamp.size == expected.stamp.size
                    && self.stamp.mtime_ns == expected.stamp.mtime_ns))
    }

    /// Encodes the entry for a message.
    pub fn to_wire(&self, path: &TreePath) -> v1::Entry {
        v1::Entry {
            path: path.to_wire(),
            kind: match self.kind {
                Kind::File => v1::FileKind::File,
                Kind::Directory => v1::FileKind::Directory,
                Kind::Symlink => v1::FileKind::Symlink,
            }
            .into(),
            mode: self.mode,
            size: self.stamp.size,
            mtime_ns: self.stamp.mtime_ns,
            hash: self.content().map(ContentId::to_wire).unwrap_or_default(),
            target: self.target().to_vec(),
            inode: self.stamp.inode,
            ctime_ns: self.stamp.ctime_ns,
            racy: self.racy,
            only_ignored: self.only_ignored,
        }
    }

    /// Decodes and validates an entry; `None` means that the path does not exist.
    pub fn from_wire(message: v1::Entry) -> Result<(TreePath, Option<Self>), EntryError> {
        let path = TreePath::from_components(&message.path)?;
        let kind = match message.kind() {
            v1::FileKind::Unspecified if message.kind == 0 => return Ok((path, None)),
            v1::FileKind::Unspecified => return Err(EntryError::Kind(path)),
            v1::FileKind::File => Kind::File,
            v1::FileKind::Directory => Kind::Directory,
            v1::FileKind::Symlink => Kind::Symlink,
        };

        if message.mode & !0o777 != 0 {
            return Err(EntryError::Bounds { path, what: "mode" });
        }
        if message.size > FILE_BYTES_MAX {
            return Err(EntryError::Bounds { path, what: "size" });
        }
        let target_fits = match kind {
            Kind::Symlink => {
                !message.target.is_empty()
                    && message.target.len() <= PATH_BYTES_MAX
                    && !message.target.contains(&0)
            }
            Kind::File | Kind::Directory => message.target.is_empty(),
        };
        if !target_fits {
            return Err(EntryError::Bounds { path, what: "symlink target" });
        }

        let content = ContentId::from_wire(&message.hash).map(EntryData::Content);
        let holds = match kind {
            Kind::Symlink => Some(EntryData::Target(message.target)),
            Kind::File | Kind::Directory => content,
        };
        let entry = Self {
            kind,
            mode: message.mode,
            stamp: Stamp {
                inode: message.inode,
                size: message.size,
                mtime_ns: message.mtime_ns,
                ctime_ns: message.ctime_ns,
            },
            racy: message.racy,
            only_ignored: message.only_ignored && kind == Kind::Directory,
            holds: holds.map(Box::new),
        };
        Ok((path, Some(entry)))
    }
}

/// Encodes a path that does not exist, or is expected not to.
pub fn nothing(path: &TreePath) -> v1::Entry {
    v1::Entry { path: path.to_wire(), ..v1::Entry::default() }
}

/// Encodes an entry, or its absence.
pub fn to_wire(path: &TreePath, entry: Option<&Entry>) -> v1::Entry {
    entry.map_or_else(|| nothing(path), |entry| entry.to_wire(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_stays_small() {
        assert!(size_of::<Entry>() <= 48, "four entries exist per file");
    }

    #[test]
    fn setting_the_hash_preserves_a_symlink_target() {
        let holds = Some(Box::new(EntryData::Target(b"there".to_vec())));
        let link = Entry { holds, ..Entry::new(Kind::Symlink, 0) };
        let content = Some(ContentId::of(b"here"));
        for link in [link.clone().with_content(None), link.with_content(content)] {
            assert_eq!((link.target(), link.content()), (&b"there"[..], None));
        }
        let file = Entry::new(Kind::File, 0o644).with_content(content);
        assert_eq!((file.target(), file.content()), (&b""[..], content));
        assert_eq!(file.with_content(None), Entry::new(Kind::File, 0o644));
    }
}
