//! A set of changes to a folder, and its file format.

use std::path::Path;
use std::{fs, io};

use bytes::Bytes;
use prost::Message as _;
use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};
use towline_filesync::{ContentId, Entry, Kind, TreePath};
use towline_sdk::config::write_private;

use super::base::is_branch;
use super::{ReviewError, failed, text};

/// The first bytes of a file of changes. They include the format's version.
const MAGIC: &[u8] = b"towline-changes-1\n";

/// The type of a file, as git distinguishes them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// A regular file.
    File = 0o100_644,
    /// A file that its owner may execute.
    Executable = 0o100_755,
    /// A symlink, whose content is its target.
    Symlink = 0o120_000,
}

impl Mode {
    /// Returns the mode of an entry that is not a directory.
    pub(super) fn of(entry: &Entry) -> Self {
        match entry.kind {
            Kind::Symlink => Self::Symlink,
            _ if entry.mode & 0o100 != 0 => Self::Executable,
            _ => Self::File,
        }
    }

    /// Returns git's notation, such as `100644`.
    pub fn octal(self) -> String {
        format!("{:o}", self as u32)
    }
}

/// One version of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// The file's type.
    pub mode: Mode,
    pub(super) id: ContentId,
    /// The id of git's blob; empty if it is unknown.
    pub(super) git_id: String,
    /// The content. An old version lacks it if this machine no longer has it.
    pub(super) bytes: Option<Bytes>,
}

impl Version {
    pub(super) fn new(mode: Mode, bytes: impl Into<Bytes>) -> Self {
        let bytes = bytes.into();
        Self { mode, id: ContentId::of(&bytes), git_id: git_id(&bytes), bytes: Some(bytes) }
    }

    /// Returns the content if it is known. A new version always has it.
    #[doc(hidden)] // internal
    pub fn content(&self) -> Option<&[u8]> {
        self.bytes.as_deref()
    }

    /// Returns the content if it is known and is text.
    pub(super) fn text(&self) -> Option<&[u8]> {
        self.bytes.as_deref().filter(|bytes| text::is_text(bytes))
    }
}

/// Returns whether two versions are equal. `None` is a missing file.
pub(super) fn same(one: Option<&Version>, other: Option<&Version>) -> bool {
    one.map(|version| (version.mode, version.id)) == other.map(|version| (version.mode, version.id))
}

/// Returns the id of a blob in a SHA-1 repository.
pub(super) fn git_id(bytes: &[u8]) -> String {
    let mut hasher = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    hasher.update(format!("blob {}\0", bytes.len()).as_bytes());
    hasher.update(bytes);
    hex::encode(hasher.finish())
}

/// The change of one file or symlink.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The path in the folder.
    pub path: TreePath,
    /// The version in the base.
    pub old: Option<Version>,
    /// The version in the sandbox.
    pub new: Option<Version>,
    /// The number of added lines.
    pub added: u64,
    /// The number of removed lines.
    pub removed: u64,
    /// The reason that the change needs the user's acceptance.
    pub guarded: Option<String>,
}

impl Change {
    pub(super) fn new(path: TreePath, old: Option<Version>, new: Option<Version>) -> Self {
        let counts = texts(old.as_ref(), new.as_ref()).map(|(old, new)| text::count(old, new));
        let (added, removed) = counts.unwrap_or_default();
        Self { path, old, new, added, removed, guarded: None }
    }

    /// Returns `added`, `modified` or `deleted`.
    pub fn status(&self) -> &'static str {
        status(self.old.as_ref(), self.new.as_ref())
    }

    /// Returns whether the change cannot be shown as lines.
    pub fn is_binary(&self) -> bool {
        texts(self.old.as_ref(), self.new.as_ref()).is_none()
    }
}

pub(super) fn status(old: Option<&Version>, new: Option<&Version>) -> &'static str {
    match (old, new) {
        (None, _) => "added",
        (_, None) => "deleted",
        _ => "modified",
    }
}

/// Returns both contents if they are text. A missing file is empty.
pub(super) fn texts<'a>(
    old: Option<&'a Version>,
    new: Option<&'a Version>,
) -> Option<(&'a [u8], &'a [u8])> {
    let old = old.map_or(Some(&[][..]), Version::text)?;
    let new = new.map_or(Some(&[][..]), Version::text)?;
    Some((old, new))
}

/// A path that changed in the sandbox but is not among the changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Skipped {
    /// The path in the folder.
    pub path: TreePath,
    /// The reason.
    pub reason: String,
    /// No rule of the user's excludes the path, so it may be work worth keeping.
    pub is_work: bool,
}

/// The differences between a sandbox's folder and its base.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changes {
    /// The changed files, in path order.
    pub files: Vec<Change>,
    /// The first of the paths that were left out.
    pub skipped: Vec<Skipped>,
}

impl Changes {
    /// Returns whether no file changed.
    pub fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Returns a changed file that was skipped for its size, if there is one.
    pub fn oversized(&self) -> Option<&TreePath> {
        self.skipped
            .iter()
            .find(|skipped| skipped.is_work && !is_branch(&skipped.path))
            .map(|skipped| &skipped.path)
    }

    /// Returns the numbers of added and removed lines.
    pub fn lines(&self) -> (u64, u64) {
        self.files.iter().fold((0, 0), |(added, removed), change| {
            (added + change.added, removed + change.removed)
        })
    }

    /// Returns a hash that is equal for equal changes.
    pub fn digest(&self) -> String {
        let mut hasher = blake3::Hasher::new();
        for change in &self.files {
            hasher.update(change.path.as_bytes()).update(b"\0");
            if let Some(new) = &change.new {
                hasher.update(new.mode.octal().as_bytes()).update(&new.id.to_wire());
            }
            hasher.update(b"\0");
        }
        hasher.finalize().to_hex()[..32].to_owned()
    }

    /// Reads the changes that [`Self::store`] wrote; `None` if there is no such file.
    pub fn load(path: &Path) -> Result<Option<Self>, ReviewError> {
        let bytes = match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => Bytes::from(read.map_err(failed("read", path))?),
        };
        Self::decode(&bytes).map(Some).ok_or_else(|| ReviewError::Damaged(path.to_owned()))
    }

    /// Writes the changes to a file that only this user can read.
    pub fn store(&self, path: &Path) -> Result<(), ReviewError> {
        write_private(path, &self.encode()).map_err(failed("write", path))
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let files = self.files.iter().map(|change| StoredChange {
            path: change.path.as_bytes().to_vec(),
            old: change.old.as_ref().map(StoredVersion::of),
            new: change.new.as_ref().map(StoredVersion::of),
            added: change.added,
            removed: change.removed,
            guarded: change.guarded.clone(),
        });
        let skipped = self.skipped.iter().map(|skipped| StoredSkipped {
            path: skipped.path.as_bytes().to_vec(),
            reason: skipped.reason.clone(),
            is_work: skipped.is_work,
        });
        let stored = Stored { files: files.collect(), skipped: skipped.collect() };
        [MAGIC, &stored.encode_to_vec()].concat()
    }

    pub(super) fn decode(bytes: &Bytes) -> Option<Self> {
        let stored = Stored::decode(bytes.slice_ref(bytes.strip_prefix(MAGIC)?)).ok()?;
        let files = stored.files.into_iter().map(|change| {
            let StoredChange { path, old, new, added, removed, guarded } = change;
            let path = TreePath::from_bytes(&path).ok()?;
            let old = match old {
                Some(old) => Some(old.into_version()?),
                None => None,
            };
            let new = match new {
                Some(new) => Some(new.into_version()?),
                None => None,
            };
            Some(Change { path, old, new, added, removed, guarded })
        });
        let skipped = stored.skipped.into_iter().map(|StoredSkipped { path, reason, is_work }| {
            Some(Skipped { path: TreePath::from_bytes(&path).ok()?, reason, is_work })
        });
        Some(Self {
            files: files.collect::<Option<_>>()?,
            skipped: skipped.collect::<Option<_>>()?,
        })
    }
}

#[derive(prost::Message)]
struct Stored {
    #[prost(message, repeated, tag = "1")]
    files: Vec<StoredChange>,
    #[prost(message, repeated, tag = "2")]
    skipped: Vec<StoredSkipped>,
}

#[derive(prost::Message)]
struct StoredChange {
    #[prost(bytes = "vec", tag = "1")]
    path: Vec<u8>,
    #[prost(message, optional, tag = "2")]
    old: Option<StoredVersion>,
    #[prost(message, optional, tag = "3")]
    new: Option<StoredVersion>,
    #[prost(uint64, tag = "4")]
    added: u64,
    #[prost(uint64, tag = "5")]
    removed: u64,
    #[prost(string, optional, tag = "6")]
    guarded: Option<String>,
}

#[derive(prost::Message)]
struct StoredVersion {
    #[prost(uint32, tag = "1")]
    mode: u32,
    #[prost(bytes = "vec", tag = "2")]
    id: Vec<u8>,
    #[prost(string, tag = "3")]
    git_id: String,
    #[prost(bytes = "bytes", optional, tag = "4")]
    bytes: Option<Bytes>,
}

impl StoredVersion {
    fn of(version: &Version) -> Self {
        Self {
            mode: version.mode as u32,
            id: version.id.to_wire(),
            git_id: version.git_id.clone(),
            bytes: version.bytes.clone(),
        }
    }

    /// Returns the version; `None` if its mode or its id is invalid.
    fn into_version(self) -> Option<Version> {
        let modes = [Mode::File, Mode::Executable, Mode::Symlink];
        let mode = modes.into_iter().find(|mode| *mode as u32 == self.mode)?;
        let id = ContentId::from_wire(&self.id)?;
        Some(Version { mode, id, git_id: self.git_id, bytes: self.bytes })
    }
}

#[derive(prost::Message)]
struct StoredSkipped {
    #[prost(bytes = "vec", tag = "1")]
    path: Vec<u8>,
    #[prost(string, tag = "2")]
    reason: String,
    #[prost(bool, tag = "3")]
    is_work: bool,
}
