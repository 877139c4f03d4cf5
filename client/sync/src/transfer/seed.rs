//! The versions of a folder's files that a node has kept from an earlier initial upload (decision 0039).
//!
//! Each seed has a file, named after the upload's index id. It is a sequence of records, followed by
//! their BLAKE3. A record has the key of a version and its content hash. A damaged file counts as empty,
//! so it is neither flushed nor locked.

use std::collections::HashMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use towline_filesync::{ContentId, Entry, Kind, TreePath, guard};

use crate::transfer::digests::{self, Key};

/// The directory's name in the folder's shared state directory.
const DIRECTORY: &str = "seeds.v1";
/// The number of seeds that are remembered. Each node has its own.
const SEEDS_MAX: usize = 4;
const RECORD_LEN: usize = size_of::<Key>() + blake3::OUT_LEN;

/// The files of a node's seed, loaded for one upload.
#[derive(Debug)]
pub(crate) struct Seed {
    directory: PathBuf,
    contents: HashMap<Key, ContentId>,
    /// Only files that were modified before this time are recorded.
    cutoff_ns: i64,
    reused_bytes: AtomicU64,
}

impl Seed {
    /// Loads the seed that a node has named. An unknown one is empty.
    pub(crate) fn load(shared_state: &Path, id: &[u8]) -> Self {
        let directory = shared_state.join(DIRECTORY);
        let bytes = fs::read(directory.join(file_name(id))).unwrap_or_default();
        let records = digests::verified(bytes.into()).unwrap_or_default();
        let contents = records.chunks_exact(RECORD_LEN).filter_map(|record| {
            let (key, content) = record.split_first_chunk()?;
            Some((*key, ContentId::from_wire(content)?))
        });
        Self {
            directory,
            contents: contents.collect(),
            cutoff_ns: digests::cutoff_ns(),
            reused_bytes: AtomicU64::new(0),
        }
    }

    /// Returns the entry with its content hash if the seed has this version, and counts it as reused.
    pub(crate) fn reuse(&self, path: &TreePath, listed: &Entry) -> Option<Entry> {
        let content = *self.contents.get(&digests::key(path, listed.stamp))?;
        self.reused_bytes.fetch_add(listed.stamp.size, Ordering::Relaxed);
        Some(listed.clone().with_content(Some(content)))
    }

    pub(crate) fn reused_bytes(&self) -> u64 {
        self.reused_bytes.load(Ordering::Relaxed)
    }

    /// Records the seed that follows this one, and forgets the oldest.
    pub(crate) fn save_next<'a>(
        &self,
        id: &[u8],
        uploaded: impl Iterator<Item = (&'a TreePath, Entry)>,
    ) -> io::Result<()> {
        let mut records = Vec::new();
        for (path, entry) in uploaded {
            // The hash of a git index is not that of its bytes.
            if entry.kind == Kind::File
                && entry.stamp.mtime_ns < self.cutoff_ns
                && !guard::goes_up_only(path)
                && let Some(content) = entry.content()
            {
                records.extend(digests::key(path, entry.stamp));
                records.extend(content.to_wire());
            }
        }

        digests::write_checked(&self.directory, &file_name(id), &records)?;

        let mut files: Vec<_> = fs::read_dir(&self.directory)?.flatten().collect();
        files.sort_by_cached_key(|file| {
            file.metadata().and_then(|metadata| metadata.modified()).ok()
        });
        files.iter().rev().skip(SEEDS_MAX).try_for_each(|file| fs::remove_file(file.path()))
    }
}

/// Returns a name that is safe whatever id a peer has sent.
fn file_name(id: &[u8]) -> String {
    blake3::hash(id).to_hex()[..32].to_owned()
}

#[cfg(test)]
mod tests {
    use towline_filesync::Stamp;

    use super::*;

    const STAMP: Stamp = Stamp { inode: 1, size: 300, mtime_ns: 3, ctime_ns: 4 };

    fn file(stamp: Stamp) -> Entry {
        Entry { stamp, ..Entry::new(Kind::File, 0o644) }
            .with_content(ContentId::from_wire(&[5; 32]))
    }

    #[test]
    fn version_1_is_unchanged_and_has_only_settled_versions() {
        let scratch = tempfile::tempdir().unwrap();
        let path = TreePath::from_bytes(b"src/a").unwrap();
        let empty = Seed::load(scratch.path(), b"");
        let recent = file(Stamp { mtime_ns: empty.cutoff_ns, ..STAMP });
        empty.save_next(b"id", [(&path, file(STAMP)), (&path, recent)].into_iter()).unwrap();
        let saved = fs::read(empty.directory.join(file_name(b"id"))).unwrap();
        assert_eq!(saved, include_bytes!("../../tests/golden/seed-1"));

        let seed = Seed::load(scratch.path(), b"id");
        assert_eq!(seed.reuse(&path, &file(STAMP).with_content(None)), Some(file(STAMP)));
        assert_eq!(seed.reuse(&path, &file(Stamp { ctime_ns: 5, ..STAMP })), None);
        assert_eq!(Seed::load(scratch.path(), b"other").reuse(&path, &file(STAMP)), None);
    }

    #[test]
    fn only_a_few_seeds_are_remembered() {
        let scratch = tempfile::tempdir().unwrap();
        let seed = Seed::load(scratch.path(), b"");
        (0..10).for_each(|id| seed.save_next(&[id], std::iter::empty()).unwrap());
        assert_eq!(fs::read_dir(&seed.directory).unwrap().count(), SEEDS_MAX);
    }
}
