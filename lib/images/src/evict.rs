//! Deletes chosen images while pulls, imports and saves continue, so that these can wait for room.
//!
//! Unlike [`collect`](crate::collect()), an eviction takes no lock on the store. It spares whatever
//! is [leased](Store::leased) or looked up while it exists, so a decision that the caller makes after
//! [`Eviction::begin`] cannot be overtaken by a use. Leases are in memory: the caller must know that
//! no other process uses the store.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::collect::{Needed, remove};
use crate::{Digest, ImageError, Store, artifact};

/// The kind of an [`Entry`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// An image.
    Image,
    /// An artifact.
    Artifact,
    /// A blob, a partial download or a layer disk that belongs to neither.
    Unreferenced,
}

/// Something that can be evicted.
#[derive(Debug, Clone)]
pub struct Entry {
    /// Its kind.
    pub kind: Kind,
    /// Its digest.
    pub digest: Digest,
    /// The time at which it was last added to the store.
    pub added: SystemTime,
    /// That time, or the time of a later [`Store::mark_used`].
    pub used: SystemTime,
    /// The keys of its parts in [`Eviction::parts`].
    pub parts: BTreeSet<Digest>,
}

/// The files that are named after one digest.
#[derive(Debug, Default)]
pub struct Part {
    /// Their paths.
    pub files: Vec<PathBuf>,
    /// Their allocated size.
    pub bytes: u64,
    modified: Option<SystemTime>,
}

/// A listing of the store, from which entries can be deleted.
#[derive(Debug)]
pub struct Eviction {
    store: Store,
    entries: Vec<Entry>,
    parts: BTreeMap<Digest, Part>,
}

impl Drop for Eviction {
    fn drop(&mut self) {
        self.store.leases.lock().end_eviction();
    }
}

impl Eviction {
    /// Lists the store. Fails with [`ImageError::Busy`] during another eviction.
    pub fn begin(store: &Store) -> Result<Self, ImageError> {
        if !store.leases.lock().begin_eviction() {
            return Err(ImageError::Busy);
        }

        // Create the value at once, because its drop ends the eviction if a later step fails.
        let mut eviction =
            Self { store: store.clone(), entries: Vec::new(), parts: BTreeMap::new() };

        for dir in store.content_dirs() {
            for (digest, path, meta) in list(&dir)? {
                let part = eviction.parts.entry(digest).or_default();
                part.files.push(path);
                part.bytes += meta.blocks() * 512;
                part.modified = part.modified.max(meta.modified().ok());
            }
        }

        eviction.list_entries()?;
        Ok(eviction)
    }

    fn list_entries(&mut self) -> Result<(), ImageError> {
        let store = self.unobserved();
        let mut needed = Needed::default();
        let mut unreferenced: BTreeSet<Digest> = self.parts.keys().copied().collect();
        let mut damaged = Vec::new();

        for (kind, dir) in
            [(Kind::Image, store.images_dir()), (Kind::Artifact, store.artifacts_dir())]
        {
            for (digest, _, meta) in list(&dir)? {
                let read = match kind {
                    Kind::Image => needed.add(&store, &digest),
                    _ => needed.add_artifact(&store, &digest),
                };
                match read {
                    Ok(()) => {}
                    Err(error @ (ImageError::Io { .. } | ImageError::NoImager(_))) => {
                        return Err(error);
                    }
                    // The entry's documents are missing or corrupt. It can still be evicted.
                    Err(_) => damaged.push(self.entries.len()),
                }

                let mut parts = needed.take();
                parts.retain(|key| self.parts.contains_key(key));
                for key in &parts {
                    unreferenced.remove(key);
                }

                let added = meta.modified().unwrap_or(UNIX_EPOCH);
                let used = self.modified(&digest).max(added);
                self.entries.push(Entry { kind, digest, added, used, parts });
            }
        }

        // Any file without a known owner may belong to an entry whose manifest is unreadable.
        for index in damaged {
            self.entries[index].parts.extend(&unreferenced);
        }

        for digest in unreferenced {
            let used = self.modified(&digest);
            let parts = BTreeSet::from([digest]);
            self.entries.push(Entry { kind: Kind::Unreferenced, digest, added: used, used, parts });
        }
        Ok(())
    }

    fn modified(&self, key: &Digest) -> SystemTime {
        self.parts.get(key).and_then(|part| part.modified).unwrap_or(UNIX_EPOCH)
    }

    /// Returns a handle whose lookups protect nothing.
    fn unobserved(&self) -> Store {
        let mut store = self.store.clone();
        store.leases = Arc::default();
        store
    }

    /// Returns the entries.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Returns the parts of all entries.
    pub fn parts(&self) -> &BTreeMap<Digest, Part> {
        &self.parts
    }

    /// Returns whether an entry or a part has been in use since this eviction began.
    pub fn is_protected(&self, digest: &Digest) -> bool {
        self.store.leases.lock().is_protected(digest)
    }

    /// Deletes the unprotected entries at these indexes, and the parts that no other entry has.
    /// Returns the bytes freed.
    pub fn delete(self, chosen: &BTreeSet<usize>) -> Result<u64, ImageError> {
        let store = self.unobserved();

        // Delete the records first. An entry that stays, or is protected, retains all of its parts.
        let mut retained: BTreeSet<&Digest> = BTreeSet::new();
        for (index, entry) in self.entries.iter().enumerate() {
            let record = match entry.kind {
                Kind::Image => Some(store.image(&entry.digest)),
                Kind::Artifact => Some(artifact::record(&store, &entry.digest)),
                Kind::Unreferenced => None,
            };
            let is_deleted =
                chosen.contains(&index) && self.unlink(&entry.digest, record.as_slice())?.is_some();
            if !is_deleted {
                retained.extend(&entry.parts);
            }
        }

        // Make the deletions durable before deleting any part. Otherwise a power cut could bring
        // back a record whose blobs are gone.
        for dir in [store.images_dir(), store.artifacts_dir()] {
            let synced = File::open(&dir).and_then(|opened| opened.sync_all());
            synced.map_err(|error| ImageError::io("sync", &dir, error))?;
        }

        let mut freed_bytes = 0;
        for (key, part) in &self.parts {
            if !retained.contains(key) {
                freed_bytes += self.unlink(key, &part.files)?.unwrap_or(0);
            }
        }
        Ok(freed_bytes)
    }

    /// Deletes a digest's files and returns their size, or returns `None` if it is protected.
    fn unlink(&self, digest: &Digest, files: &[PathBuf]) -> Result<Option<u64>, ImageError> {
        // Freeing a large file is slow, and the lock blocks every lookup. An open file is freed only
        // when it is closed, so open the files here and close them after the lock is released.
        let _open: Vec<_> = files.iter().take(2).map(File::open).collect();

        let leases = self.store.leases.lock();
        if leases.is_protected(digest) {
            return Ok(None);
        }
        let mut freed_bytes = 0;
        for path in files {
            freed_bytes += remove(path)?.unwrap_or(0);
        }
        Ok(Some(freed_bytes))
    }
}

/// Returns the digest after which a file of the store is named.
pub fn digest_of(path: &Path) -> Option<Digest> {
    Digest::from_hex(path.file_stem()?.to_str()?).ok()
}

/// Lists the files in a directory that are named after a digest.
fn list(dir: &Path) -> Result<Vec<(Digest, PathBuf, fs::Metadata)>, ImageError> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(|error| ImageError::io("read", dir, error))?,
    };

    let mut files = Vec::new();
    for entry in entries {
        let path = entry.map_err(|error| ImageError::io("read", dir, error))?.path();
        let Some(digest) = digest_of(&path) else { continue };
        match fs::symlink_metadata(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(ImageError::io("read", dir, error)),
            Ok(meta) => files.push((digest, path, meta)),
        }
    }
    Ok(files)
}
