//! A cache of the chunk digests of a folder's uploaded files. With it, a later sandbox offers a file
//! to the node's chunk store without reading it (decision 0039).
//!
//! The file is a sequence of records, followed by their BLAKE3. A record has a key, the number of
//! blocks (u32), the content hash, and each non-zero block's offset (u64) and digest. Numbers are
//! little endian. A damaged file counts as empty, so it is neither flushed nor locked.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use blake3::{Hash, OUT_LEN};
use bytes::{Buf as _, BufMut as _, Bytes};
use parking_lot::Mutex;
use towline_filesync::chunks::CHUNK_MIN;
use towline_filesync::{ContentId, Entry, Stamp, TreePath};
use towline_system::time::unix_time;

/// The file's name in the folder's shared state directory.
pub(crate) const FILE: &str = "digests.v1";
/// The limit of its records: about 360,000 small files, or 50 GiB of large ones.
const RECORD_BYTES_MAX: usize = 32 << 20;
/// A younger file is not cached. Until the kernel has written a file back, a write through a memory
/// mapping can leave its stamp unchanged.
const AGE_MIN: Duration = Duration::from_secs(60);

const KEY_LEN: usize = 16;
const HEADER_LEN: usize = KEY_LEN + 4 + OUT_LEN;
const BLOCK_LEN: usize = 8 + OUT_LEN;

/// The digest of a path with its stamp.
type Key = [u8; KEY_LEN];

/// The offset and digest of each non-zero block of a file.
pub(crate) type Blocks = Vec<(u64, Hash)>;

/// The cache, loaded for one batch of uploads.
#[derive(Debug)]
pub(crate) struct DigestCache {
    directory: PathBuf,
    records: Mutex<HashMap<Key, Bytes>>,
    /// Only files that were modified before this time are added.
    cutoff_ns: i64,
    is_modified: AtomicBool,
    node_has_most: AtomicBool,
}

impl DigestCache {
    pub(crate) fn load(directory: &Path) -> Self {
        let bytes = fs::read(directory.join(FILE)).unwrap_or_default();
        Self {
            directory: directory.to_owned(),
            records: Mutex::new(decode(bytes.into()).unwrap_or_default()),
            cutoff_ns: cutoff_ns(),
            is_modified: AtomicBool::new(false),
            node_has_most: AtomicBool::new(false),
        }
    }

    /// Returns the entry with its content hash, and its blocks, if this version is cached.
    pub(crate) fn get(&self, path: &TreePath, entry: &Entry) -> Option<(Entry, Blocks)> {
        let record = self.records.lock().get(&key(path, entry.stamp))?.clone();
        let content = ContentId::from_wire(&record[HEADER_LEN - OUT_LEN..HEADER_LEN]);
        let blocks = record[HEADER_LEN..].chunks(BLOCK_LEN);
        let blocks =
            blocks.map(|mut block| Some((block.get_u64_le(), Hash::from_slice(block).ok()?)));
        Some((entry.clone().with_content(content), blocks.collect::<Option<_>>()?))
    }

    /// Adds a file that was read whole. The node never has a block that is shorter than a chunk.
    pub(crate) fn add(&self, path: &TreePath, entry: &Entry, blocks: &[(u64, Hash)]) {
        let last_bytes = blocks.last().map_or(0, |(offset, _)| entry.stamp.size - offset);
        if entry.stamp.mtime_ns >= self.cutoff_ns || last_bytes < CHUNK_MIN as u64 {
            return;
        }
        let Some(content) = entry.content() else { return };
        let Ok(count) = u32::try_from(blocks.len()) else { return };

        let key = key(path, entry.stamp);
        let mut record = [&key[..], &count.to_le_bytes(), &content.to_wire()].concat();
        for (offset, digest) in blocks {
            record.put_u64_le(*offset);
            record.put_slice(digest.as_bytes());
        }

        let record = Bytes::from(record);
        if self.records.lock().insert(key, record.clone()) != Some(record) {
            self.is_modified.store(true, Ordering::Relaxed);
        }
    }

    /// Records which chunks of an offer the node has.
    pub(crate) fn note_reply(&self, have: &[bool]) {
        if !have.is_empty() {
            let hits = have.iter().filter(|has| **has).count();
            self.node_has_most.store(hits * 2 > have.len(), Ordering::Relaxed);
        }
    }

    /// Returns whether the node had most chunks of the latest offer.
    pub(crate) fn node_has_most(&self) -> bool {
        self.node_has_most.load(Ordering::Relaxed)
    }

    /// Deletes the file, so that the next attempt reads everything.
    pub(crate) fn discard(&self) {
        let _ = fs::remove_file(self.directory.join(FILE));
    }

    /// Saves the records of the versions that the folder has now.
    pub(crate) fn save(self, listed: &BTreeMap<TreePath, Entry>) -> io::Result<()> {
        if !self.is_modified.into_inner() {
            return Ok(());
        }

        let records = self.records.into_inner();
        let mut bytes = Vec::new();
        for record in listed.iter().filter_map(|(path, entry)| records.get(&key(path, entry.stamp)))
        {
            if bytes.len() + record.len() <= RECORD_BYTES_MAX {
                bytes.put_slice(record);
            }
        }
        write_checked(&self.directory, &bytes)
    }
}

/// Returns the time before which a file must have been modified for its stamp to identify its content.
fn cutoff_ns() -> i64 {
    unix_time().saturating_sub(AGE_MIN).as_nanos().try_into().unwrap_or(0)
}

/// Replaces the file with these bytes and their checksum.
fn write_checked(directory: &Path, bytes: &[u8]) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    file.write_all(bytes)?;
    file.write_all(blake3::hash(bytes).as_bytes())?;
    file.persist(directory.join(FILE))?;
    Ok(())
}

/// Returns the bytes of the file without the checksum, unless it is damaged.
fn verified(mut bytes: Bytes) -> Option<Bytes> {
    let checksum = bytes.split_off(bytes.len().checked_sub(OUT_LEN)?);
    if blake3::hash(&bytes) == checksum[..] { Some(bytes) } else { None }
}

fn key(path: &TreePath, stamp: Stamp) -> Key {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&stamp.inode.to_le_bytes()).update(&stamp.size.to_le_bytes());
    hasher.update(&stamp.mtime_ns.to_le_bytes()).update(&stamp.ctime_ns.to_le_bytes());
    let mut key = Key::default();
    hasher.update(path.as_bytes()).finalize_xof().fill(&mut key);
    key
}

fn decode(bytes: Bytes) -> Option<HashMap<Key, Bytes>> {
    let mut bytes = verified(bytes)?;
    let mut records = HashMap::new();
    while let Some((&key, mut rest)) = bytes.split_first_chunk() {
        let length = HEADER_LEN + rest.try_get_u32_le().ok()? as usize * BLOCK_LEN;
        if length > bytes.len() {
            return None;
        }
        records.insert(key, bytes.split_to(length));
    }
    Some(records)
}

#[cfg(test)]
mod tests {
    use towline_filesync::Kind;

    use super::*;

    const GOLDEN: &[u8] = include_bytes!("../../tests/golden/digests-1");
    const STAMP: Stamp = Stamp { inode: 1, size: 300, mtime_ns: 3, ctime_ns: 4 };

    fn file(stamp: Stamp) -> (TreePath, Entry, Blocks) {
        let entry = Entry { stamp, ..Entry::new(Kind::File, 0o644) };
        let entry = entry.with_content(ContentId::from_wire(&[5; 32]));
        (TreePath::from_bytes(b"src/a").unwrap(), entry, vec![(0, [6; 32].into())])
    }

    #[test]
    fn version_1_is_unchanged_and_holds_only_listed_versions() {
        let scratch = tempfile::tempdir().unwrap();
        let cache = DigestCache::load(scratch.path());
        let (path, entry, blocks) = file(STAMP);
        cache.add(&path, &entry, &blocks);
        cache.add(&path, &file(Stamp { ctime_ns: 9, ..STAMP }).1, &blocks);
        cache.save(&[(path.clone(), entry.clone())].into()).unwrap();
        assert_eq!(fs::read(scratch.path().join(FILE)).unwrap(), GOLDEN);
        let listed = entry.clone().with_content(None);
        assert_eq!(DigestCache::load(scratch.path()).get(&path, &listed), Some((entry, blocks)));
    }

    #[test]
    fn any_damage_empties_the_cache() {
        for position in 0..GOLDEN.len() {
            let mut damaged = GOLDEN.to_vec();
            damaged[position] ^= 1;
            assert_eq!(decode(damaged.into()), None);
            assert_eq!(decode(GOLDEN[..position].into()), None);
        }
    }

    #[test]
    fn recent_and_tiny_files_are_not_cached() {
        let cache = DigestCache::load(tempfile::tempdir().unwrap().path());
        for stamp in [Stamp { mtime_ns: cache.cutoff_ns, ..STAMP }, Stamp { size: 255, ..STAMP }] {
            let (path, entry, blocks) = file(stamp);
            cache.add(&path, &entry, &blocks);
            assert_eq!(cache.get(&path, &entry), None);
        }
    }
}
