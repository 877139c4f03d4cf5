//! A node's content-addressed cache of remote host images: manifests and file blocks. Each project
//! has its own directory and cannot see another project's content.
//!
//! `content/DIGEST` has the data. `known/KEY` is a symlink from a block's
//! [`Server::block_key`](super::Server::block_key) to its content. The cache never has the only
//! copy: corrupt content counts as a miss, and the least recently used content of the project that has
//! the most is evicted. `users/HASH` marks each user whose files may be among the content.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use towline_system::space::{self, eviction_order};

use crate::{Digest, limits};

const CONTENT: &str = "content";
const KEYS: &str = "known";
const USERS: &str = "users";
/// Cache capacity per key. Keys are limited separately, because many can refer to the same content.
const BYTES_PER_KEY: u64 = 16 << 10;
/// Minimum interval between updates of a file's mtime, which records its last use.
const TOUCH_INTERVAL: Duration = Duration::from_secs(3600);

/// The cache of all projects.
#[derive(Debug)]
pub struct BlockCache {
    dir: PathBuf,
    bytes_max: u64,
    /// Bytes written since the last eviction pass.
    written: AtomicU64,
}

/// One project's part of the cache.
#[derive(Debug, Clone)]
pub struct ProjectCache {
    cache: Arc<BlockCache>,
    dir: PathBuf,
}

impl BlockCache {
    /// Creates a cache of at most `bytes_max` bytes in a directory. It can briefly exceed that by a
    /// tenth.
    pub fn new(dir: PathBuf, bytes_max: u64) -> BlockCache {
        // The current size is unknown, so the first write triggers an eviction pass.
        BlockCache { dir, bytes_max, written: AtomicU64::new(bytes_max) }
    }

    /// Returns a project's part of the cache.
    pub fn for_project(self: &Arc<Self>, project: &str) -> ProjectCache {
        ProjectCache { cache: Arc::clone(self), dir: self.dir.join(file_name(project)) }
    }

    /// Deletes the parts of all projects but these, and each part that may have files of a removed
    /// user. Content is shared within a project, so that user's colleagues fetch theirs again.
    #[doc(hidden)] // internal
    pub fn retain<'a>(
        &self,
        projects: impl Iterator<Item = &'a str>,
        removed_users: &[&str],
    ) -> io::Result<()> {
        let retained: BTreeSet<PathBuf> =
            projects.map(|name| self.dir.join(file_name(name))).collect();
        for part in entries(&self.dir) {
            // Earlier releases did not mark the users, so a part without marks may have anyone's files.
            let users = part.join(USERS);
            let may_have_removed_user = removed_users
                .iter()
                .any(|user| !users.exists() || users.join(file_name(user)).exists());
            if !retained.contains(&part) || may_have_removed_user {
                fs::remove_dir_all(&part)?;
            }
        }
        Ok(())
    }

    fn record_write(&self, bytes: u64) {
        let written = self.written.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if written > self.bytes_max / 10 {
            self.written.store(0, Ordering::Relaxed);
            self.evict();
        }
    }

    /// Evicts the least recently used content if the cache is over its limit. After an error, the
    /// cache stays too large until the next pass.
    fn evict(&self) {
        let mut files = Vec::new();
        for path in entries(&self.dir).flat_map(|project| entries(&project.join(CONTENT))) {
            let Ok(meta) = fs::metadata(&path) else { continue };
            files.push((meta.modified().ok(), meta.len().next_multiple_of(4096), path));
        }

        // Evict down to nine tenths of the limit, which leaves room for the writes until the next pass.
        let mut total: u64 = files.iter().map(|(_, bytes, _)| bytes).sum();
        if total > self.bytes_max {
            files.sort_unstable();
            let by_project: Vec<_> =
                files.iter().map(|(_, bytes, path)| (path.parent(), *bytes)).collect();
            for position in eviction_order(&by_project) {
                let (_, bytes, path) = &files[position];
                if total <= self.bytes_max / 10 * 9 {
                    break;
                }
                total -= bytes;
                let _ = fs::remove_file(path);
            }
        }

        // Remove the keys whose content is gone (`exists` follows the link), and those beyond the limit.
        let mut room = self.bytes_max / BYTES_PER_KEY;
        for key in entries(&self.dir).flat_map(|project| entries(&project.join(KEYS))) {
            if room > 0 && key.exists() {
                room -= 1;
            } else {
                let _ = fs::remove_file(key);
            }
        }
    }
}

impl ProjectCache {
    /// Returns the path for a digest, whether or not the content is cached.
    pub fn path(&self, digest: &Digest) -> PathBuf {
        self.dir.join(CONTENT).join(digest.hex())
    }

    /// Returns the content with this digest, if it is cached and intact.
    pub fn get(&self, digest: &Digest) -> Option<Vec<u8>> {
        let path = self.path(digest);
        let mut file = File::open(&path).ok()?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).ok()?;
        if Digest::of(&bytes) != *digest {
            let _ = fs::remove_file(path);
            return None;
        }

        // Record the use for eviction, but not so often that every read causes a write.
        let last_used = file.metadata().and_then(|meta| meta.modified()).ok();
        if last_used
            .is_none_or(|last_used| last_used.elapsed().is_ok_and(|age| age > TOUCH_INTERVAL))
        {
            let _ = file.set_modified(SystemTime::now());
        }
        Some(bytes)
    }

    /// Returns whether content is cached under a key, without verifying it.
    pub fn contains_key(&self, key: &Digest) -> bool {
        self.dir.join(KEYS).join(key.hex()).exists()
    }

    /// Returns the content cached under a key.
    pub fn get_by_key(&self, key: &Digest) -> Option<Vec<u8>> {
        let link = fs::read_link(self.dir.join(KEYS).join(key.hex())).ok()?;
        let digest = Digest::from_hex(link.file_name()?.to_str()?).ok()?;
        self.get(&digest)
    }

    /// Records that a user's files are about to be stored, so that their removal deletes those.
    #[doc(hidden)] // internal
    pub fn add_user(&self, user: &str) -> io::Result<()> {
        let users = self.dir.join(USERS);
        let mark = users.join(file_name(user));
        if !mark.exists() {
            create_private_dir(&users)?;
            File::create(mark)?;
        }
        Ok(())
    }

    /// Stores content and returns its digest.
    pub fn put(&self, bytes: &[u8]) -> io::Result<Digest> {
        let digest = Digest::of(bytes);
        if self.get(&digest).is_none() {
            let dir = self.dir.join(CONTENT);
            create_private_dir(&dir)?;
            let spare_bytes = limits::SPACE_LEFT_MIB << 20;
            let _space = space::reserve_leaving(&dir, bytes.len() as u64, spare_bytes)??;

            // No fsync is needed, because every read verifies the digest.
            let mut file = tempfile::NamedTempFile::new_in(&dir)?;
            file.write_all(bytes)?;
            file.persist(self.path(&digest))?;
            self.cache.record_write(bytes.len() as u64);
        }
        Ok(digest)
    }

    /// Stores content under a key.
    pub fn put_with_key(&self, key: &Digest, bytes: &[u8]) -> io::Result<()> {
        let digest = self.put(bytes)?;
        let dir = self.dir.join(KEYS);
        create_private_dir(&dir)?;
        let link = dir.join(key.hex());
        // Remove a stale link to evicted content.
        let _ = fs::remove_file(&link);
        match symlink(Path::new("..").join(CONTENT).join(digest.hex()), link) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => self.cache.record_write(BYTES_PER_KEY),
        }
        Ok(())
    }
}

fn file_name(name: &str) -> String {
    Digest::of(name.as_bytes()).hex()
}

fn create_private_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn projects_are_isolated_and_corrupt_content_is_a_miss() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Arc::new(BlockCache::new(dir.path().join("a/b"), 1 << 30));
        let ours = cache.for_project("ours");
        let theirs = cache.for_project("theirs");
        let key = Digest::of(b"name");
        let other = Digest::of(b"other name");
        ours.put_with_key(&key, b"content").unwrap();
        ours.put_with_key(&other, b"content").unwrap();
        assert_eq!(ours.get_by_key(&key).unwrap(), b"content");
        assert_eq!(ours.get_by_key(&other).unwrap(), b"content");
        let digest = Digest::of(b"content");
        assert!(theirs.get_by_key(&key).is_none() && theirs.get(&digest).is_none());
        // Truncate the file, as a power failure could.
        fs::write(ours.path(&digest), "cont").unwrap();
        assert!(ours.get_by_key(&key).is_none());
        ours.put_with_key(&key, b"content").unwrap();
        assert_eq!(ours.get_by_key(&other).unwrap(), b"content", "it is the same content");
    }

    #[test]
    fn content_ends_with_its_project_or_its_user() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Arc::new(BlockCache::new(dir.path().to_owned(), 1 << 30));
        let parts = [("web", "ada"), ("ml", "bob"), ("gone", "bob")].map(|(project, user)| {
            let part = cache.for_project(project);
            part.add_user(user).unwrap();
            part.put(b"source").unwrap();
            part
        });
        let present = || parts.each_ref().map(|part| part.get(&Digest::of(b"source")).is_some());

        cache.retain(["web", "ml"].into_iter(), &[]).unwrap();
        assert_eq!(present(), [true, true, false]);
        cache.retain(["web", "ml"].into_iter(), &["ada"]).unwrap();
        assert_eq!(present(), [false, true, false]);
    }

    #[test]
    fn least_recently_used_content_is_evicted() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Arc::new(BlockCache::new(dir.path().to_owned(), 100 << 10));
        let project = cache.for_project("ours");
        let content = |n: u8| vec![n; 20 << 10];
        for n in 0..4 {
            project.put_with_key(&Digest::of(&[n]), &content(n)).unwrap();
            let file = File::open(project.path(&Digest::of(&content(n)))).unwrap();
            let days = Duration::from_secs(24 * 3600) * (9 - u32::from(n));
            file.set_modified(SystemTime::now() - days).unwrap();
        }
        assert_eq!(
            project.get_by_key(&Digest::of(&[0])).unwrap(),
            content(0),
            "this read marks it as used"
        );
        for n in 4..6 {
            project.put_with_key(&Digest::of(&[n]), &content(n)).unwrap();
        }
        let has = |n: u8| project.get_by_key(&Digest::of(&[n])).is_some();
        assert!(has(0) && !has(1) && has(4) && has(5));
        let keys = fs::read_dir(project.dir.join(KEYS)).unwrap().count();
        assert!(keys < 6, "keys of evicted content are removed");
    }
}
