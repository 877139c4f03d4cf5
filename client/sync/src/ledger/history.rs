//! The versions that a folder has ever synced with any sandbox. They tell an outdated file on a
//! restored disk from one that exists only there.
//!
//! The file is a sequence of short digests, and is only appended to. A version that it has lost costs
//! a needless conflict copy, so it is neither flushed nor locked.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use towline_filesync::{ContentId, Entry, Kind, TreePath};

/// The newer and the older file, in the folder's shared state directory.
pub(super) const FILES: [&str; 2] = ["synced.v1", "synced.v1.old"];
/// The size at which the newer file replaces the older one: about a million versions.
const FILE_BYTES_MAX: u64 = 8 << 20;

/// The digest of a path with its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version([u8; 8]);

impl Version {
    /// Returns the version of an entry; `None` for a file whose content is unknown.
    pub(crate) fn of(path: &TreePath, entry: &Entry) -> Option<Self> {
        Some(match entry.kind {
            Kind::File => Self::of_file(path, entry.content()?),
            Kind::Directory => Self::digest(path, b'd', &[]),
            Kind::Symlink => Self::of_symlink(path, entry.target()),
        })
    }

    pub(crate) fn of_file(path: &TreePath, content: ContentId) -> Self {
        Self::digest(path, b'f', &content.to_wire())
    }

    pub(crate) fn of_symlink(path: &TreePath, target: &[u8]) -> Self {
        Self::digest(path, b'l', target)
    }

    fn digest(path: &TreePath, kind: u8, data: &[u8]) -> Self {
        let mut digest = [0; 8];
        let mut hasher = blake3::Hasher::new();
        hasher.update(path.as_bytes()).update(&[0, kind]).update(data);
        hasher.finalize_xof().fill(&mut digest);
        Self(digest)
    }
}

/// One engine's access to a folder's history.
#[derive(Debug)]
pub(crate) struct History {
    directory: PathBuf,
    unwritten: Vec<u8>,
}

impl History {
    pub(crate) fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), unwritten: Vec::new() }
    }

    /// Returns whether nothing has been written yet.
    pub(crate) fn is_new(&self) -> bool {
        !FILES.iter().any(|name| self.directory.join(name).exists())
    }

    /// Adds a version on which both sides have agreed.
    pub(crate) fn note(&mut self, path: &TreePath, entry: &Entry) {
        self.unwritten.extend(Version::of(path, entry).into_iter().flat_map(|version| version.0));
    }

    /// Appends the versions that were added.
    pub(crate) fn write(&mut self) {
        let unwritten = std::mem::take(&mut self.unwritten);
        if !unwritten.is_empty()
            && let Err(error) = self.append(&unwritten)
        {
            tracing::debug!(%error, "could not extend the folder's history");
        }
    }

    fn append(&self, versions: &[u8]) -> io::Result<()> {
        let [newer, older] = FILES.map(|name| self.directory.join(name));
        let length = fs::metadata(&newer).map_or(0, |metadata| metadata.len());
        if length >= FILE_BYTES_MAX {
            fs::rename(&newer, older)?;
        } else if length == 0 {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        }

        let mut file = File::options().create(true).append(true).mode(0o600).open(newer)?;
        // A write to a full disk may have ended within a digest.
        let length = file.metadata()?.len();
        if !length.is_multiple_of(8) {
            file.set_len(length / 8 * 8)?;
        }
        file.write_all(versions)
    }

    /// Returns all versions.
    pub(crate) fn read(&mut self) -> BTreeSet<Version> {
        self.write();
        let files = FILES.map(|name| fs::read(self.directory.join(name)).unwrap_or_default());
        files.iter().flat_map(|bytes| bytes.as_chunks().0).map(|digest| Version(*digest)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(history: &mut History, name: &str) -> Version {
        let path = TreePath::from_bytes(name.as_bytes()).unwrap();
        let entry = Entry::new(Kind::Directory, 0o755);
        history.note(&path, &entry);
        history.write();
        Version::of(&path, &entry).unwrap()
    }

    #[test]
    fn version_1_is_written_unchanged() {
        let scratch = tempfile::tempdir().unwrap();
        note(&mut History::new(scratch.path()), "src");
        let written = fs::read(scratch.path().join("synced.v1")).unwrap();
        assert_eq!(written, blake3::hash(b"src\0d").as_bytes()[..8]);
    }

    #[test]
    fn a_torn_end_is_dropped_and_the_size_is_bounded() {
        let scratch = tempfile::tempdir().unwrap();
        let mut history = History::new(scratch.path());
        let grow = |length| {
            let file = File::options().write(true).open(scratch.path().join(FILES[0]));
            file.unwrap().set_len(length).unwrap();
        };
        let first = note(&mut history, "first");
        grow(11);
        let second = note(&mut history, "second");
        assert_eq!(history.read(), BTreeSet::from([first, second]));
        grow(FILE_BYTES_MAX);
        let third = note(&mut history, "third");
        assert!(history.read().contains(&first));
        grow(FILE_BYTES_MAX);
        note(&mut history, "fourth");
        let kept = history.read();
        assert!(kept.contains(&third) && !kept.contains(&first));
    }
}
