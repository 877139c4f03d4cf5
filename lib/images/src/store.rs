//! The content-addressed image store:
//! `<cache>/images/{blobs/sha256,partial,layers,images,artifacts,origins,proofs,used,locks,tmp}`.
//!
//! Files are published atomically (written in `tmp`, synced and renamed), so any file under its
//! final name is complete. Interrupted work leaves files only in `tmp`, which the next
//! [`Store::open`] cleans, and in `partial`, from which the next pull resumes.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::FlockOperation;
use serde::{Deserialize, Serialize};
use towline_system::space::{self, NoSpace, Reservation};
use towline_system::time::Poll;

use crate::digest::{Digest, Hashing};
use crate::error::ImageError;
use crate::lease::{Lease, Leases};
use crate::limits;

/// Timeout for waiting on another import that builds the same layer.
const LAYER_LOCK_TIMEOUT: Duration = Duration::from_secs(1800);

/// Timeout for the store-wide locks, which separate writers from cleanup and garbage collection.
const STORE_LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which an abandoned partial download can still be resumed.
const PARTIAL_TTL: Duration = Duration::from_secs(7 * 24 * 3600);

/// Progress of an image operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    /// Description of the stage, such as "reading" or "layer 2 of 5".
    pub stage: String,
    /// Bytes or layers done.
    pub done: u64,
    /// The total, or 0 if it is unknown.
    pub total: u64,
}

/// The `created_by` of a layer that was saved from a sandbox.
pub(crate) const SAVED_BY: &str = "tow save";

/// Progress callback. It must return quickly.
pub type OnProgress<'p> = &'p mut dyn FnMut(Progress);

/// A garbage collector that frees space for the store's writes.
pub trait Reclaim: std::fmt::Debug + Send + Sync {
    /// Tries to make room for `bytes` more bytes in `dir`. It is called often, and may block.
    fn reclaim(&self, dir: &Path, bytes: u64);
}

/// An image in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredImage {
    /// Digest of its manifest.
    pub digest: Digest,
    /// Compressed size of its layers.
    pub bytes: u64,
    /// Number of layers.
    pub layers: u32,
}

#[derive(Serialize, Deserialize)]
struct Record {
    bytes: u64,
    layers: u32,
}

/// The content-addressed store. It is cheap to open and clone, and can be shared by any number of
/// processes.
#[derive(Debug, Clone)]
pub struct Store {
    root: PathBuf,
    /// Set by [`Store::for_tenant`].
    pub(crate) tenant: Option<Digest>,
    pub(crate) leases: Arc<Mutex<Leases>>,
    /// Set by [`Store::leased`].
    pub(crate) lease: Option<Arc<Lease>>,
    pub(crate) collector: Option<Arc<dyn Reclaim>>,
}

impl Store {
    /// Opens or creates the store in a cache directory, and removes the leftovers of interrupted
    /// imports.
    pub fn open(cache: &Path) -> Result<Store, ImageError> {
        let root = cache.join("images");
        for dir in
            ["blobs/sha256", "partial", "layers", "images", "artifacts", "origins", "locks", "tmp"]
        {
            let dir = root.join(dir);
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&dir)
                .map_err(|e| ImageError::io("create", dir, e))?;
        }

        let store =
            Store { root, tenant: None, leases: Arc::default(), lease: None, collector: None };
        store.remove_leftovers();
        store.remove_partials(PARTIAL_TTL);
        Ok(store)
    }

    /// Returns a handle that asks `collector` for room before it writes.
    #[must_use]
    pub fn with_collector(self, collector: Arc<dyn Reclaim>) -> Store {
        Store { collector: Some(collector), ..self }
    }

    /// Records the time of an image's use, which orders evictions. A failure is ignored.
    pub fn mark_used(&self, image: &Digest) {
        let _ = fs::create_dir(self.used_dir());
        let _ = File::create(self.used_dir().join(image.hex()));
    }

    /// Returns the stored images, sorted by digest.
    pub fn list(&self) -> Result<Vec<StoredImage>, ImageError> {
        let dir = self.images_dir();
        let entries = fs::read_dir(&dir).map_err(|e| ImageError::io("read", &dir, e))?;
        let mut images: Vec<_> = entries
            .flatten()
            .filter_map(|entry| {
                let digest = Digest::from_hex(entry.file_name().to_str()?).ok()?;
                let record: Record = serde_json::from_slice(&fs::read(entry.path()).ok()?).ok()?;
                Some(StoredImage { digest, bytes: record.bytes, layers: record.layers })
            })
            .collect();
        images.sort_by_key(|image| image.digest);
        Ok(images)
    }

    /// Returns the stored images whose last layer was saved from a sandbox. No registry need have them.
    #[doc(hidden)] // internal
    pub fn saved(&self) -> Vec<Digest> {
        let digests = self.list().unwrap_or_default().into_iter().map(|image| image.digest);
        digests
            .filter(|digest| self.last_creator(digest).is_some_and(|it| it == SAVED_BY))
            .collect()
    }

    /// Returns the `created_by` of an image's newest history entry.
    fn last_creator(&self, image: &Digest) -> Option<serde_json::Value> {
        let manifest = self.read_json(image)?;
        let config_digest = manifest["config"]["digest"].as_str()?.parse().ok()?;
        let config = self.read_json(&config_digest)?;
        Some(config["history"].as_array()?.last()?["created_by"].clone())
    }

    /// Parses a blob without verifying it. Unlike a lookup with `blob`, this does not protect it.
    fn read_json(&self, blob: &Digest) -> Option<serde_json::Value> {
        serde_json::from_slice(&fs::read(self.blobs_dir().join(blob.hex())).ok()?).ok()
    }

    /// Returns whether an image is in the store.
    pub fn has_image(&self, digest: &Digest) -> bool {
        self.image(digest).exists()
    }

    /// Returns the path of an image's record.
    pub(crate) fn image(&self, digest: &Digest) -> PathBuf {
        self.protect(digest);
        self.images_dir().join(digest.hex())
    }

    pub(crate) fn images_dir(&self) -> PathBuf {
        self.root.join("images")
    }

    pub(crate) fn used_dir(&self) -> PathBuf {
        self.root.join("used")
    }

    /// Returns the directories with the files that records lead to, those with large files first.
    pub(crate) fn content_dirs(&self) -> [PathBuf; 6] {
        let partial = self.root.join("partial");
        [
            self.blobs_dir(),
            self.layers_dir(),
            partial,
            self.origins_dir(),
            self.proofs_dir(),
            self.used_dir(),
        ]
    }

    pub(crate) fn blobs_dir(&self) -> PathBuf {
        self.root.join("blobs/sha256")
    }

    pub(crate) fn layers_dir(&self) -> PathBuf {
        self.root.join("layers")
    }

    pub(crate) fn artifacts_dir(&self) -> PathBuf {
        self.root.join("artifacts")
    }

    pub(crate) fn origins_dir(&self) -> PathBuf {
        self.root.join("origins")
    }

    /// Stores how a project has created an image, for as long as the image is in the store.
    pub fn set_origin(&self, image: &Digest, project: &str, json: &[u8]) -> Result<(), ImageError> {
        self.publish(&self.origin_path(image, project), |file| file.write_all(json))
    }

    /// Returns the bytes of [`Store::set_origin`].
    pub fn origin(&self, image: &Digest, project: &str) -> Option<Vec<u8>> {
        fs::read(self.origin_path(image, project)).ok()
    }

    /// Deletes the origins of projects that were removed. Returns the images that only they had created.
    #[doc(hidden)] // internal
    pub fn remove_origins(&self, projects: &[&str]) -> std::io::Result<Vec<Digest>> {
        let removed: Vec<String> =
            projects.iter().map(|project| Digest::of(project.as_bytes()).hex()).collect();

        let mut orphans = Vec::new();
        let mut of_others = Vec::new();
        for entry in fs::read_dir(self.origins_dir())? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let Some((image, project)) = name.split_once('.') else { continue };
            let Ok(image) = Digest::from_hex(image) else { continue };

            if removed.iter().any(|removed| removed == project) {
                fs::remove_file(entry.path())?;
                orphans.push(image);
            } else {
                of_others.push(image);
            }
        }

        orphans.retain(|image| !of_others.contains(image));
        Ok(orphans)
    }

    fn origin_path(&self, image: &Digest, project: &str) -> PathBuf {
        self.origins_dir().join(format!("{}.{}", image.hex(), Digest::of(project.as_bytes()).hex()))
    }

    pub(crate) fn proofs_dir(&self) -> PathBuf {
        self.root.join("proofs")
    }

    /// Records an image whose blobs are all in the store.
    pub(crate) fn record(&self, image: &StoredImage) -> Result<(), ImageError> {
        let record = Record { bytes: image.bytes, layers: image.layers };
        let bytes = serde_json::to_vec(&record).map_err(|e| ImageError::document("record", e))?;
        self.publish(&self.image(&image.digest), |file| file.write_all(&bytes))
    }

    /// Returns whether an image's manifest is stored. Asking does not count as a use of the image.
    #[doc(hidden)] // internal
    pub fn has_manifest(&self, digest: &Digest) -> bool {
        self.blobs_dir().join(digest.hex()).exists()
    }

    pub(crate) fn blob(&self, digest: &Digest) -> PathBuf {
        self.protect(digest);
        self.root.join("blobs/sha256").join(digest.hex())
    }

    /// Returns the path of a blob's partial download. No tenant resumes another's download.
    pub(crate) fn partial(&self, digest: &Digest) -> PathBuf {
        self.protect(digest);
        let suffix = self.tenant.map_or(String::new(), |tenant| format!(".{}", tenant.hex()));
        self.root.join("partial").join(format!("{}{suffix}", digest.hex()))
    }

    /// Returns the path of a layer disk or of its listing.
    pub(crate) fn layer(&self, key: &Digest, suffix: &str) -> PathBuf {
        self.protect(key);
        self.root.join("layers").join(format!("{}.{suffix}", key.hex()))
    }

    /// Creates a temporary directory, which a later [`Store::open`] removes if this process dies.
    /// Garbage collection is blocked while it exists.
    pub(crate) fn scratch(&self) -> Result<Scratch, ImageError> {
        self.reclaim(0);
        let gc_guard = self.gc_guard()?;

        // Cleanup removes directories that are not locked, so block it until this one is.
        let _tmp_lock = self.lock_tmp(FlockOperation::NonBlockingLockShared)?;
        let tmp = self.root.join("tmp");
        let dir = tempfile::Builder::new()
            .prefix("import-")
            .tempdir_in(&tmp)
            .map_err(|e| ImageError::io("create a directory in", &tmp, e))?;

        let path = dir.path().join("lock");
        let lock = File::create(&path).map_err(|e| ImageError::io("create", &path, e))?;
        rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive)
            .map_err(|e| ImageError::io("lock", &path, e.into()))?;
        Ok(Scratch { dir, _lock: lock, _gc_guard: gc_guard })
    }

    /// Blocks [`collect`](crate::collect()) while the file is open. It needs no disk space.
    pub(crate) fn gc_guard(&self) -> Result<File, ImageError> {
        self.lock_file(".adding", FlockOperation::NonBlockingLockShared)
    }

    /// Takes the exclusive lock for garbage collection. Fails with [`ImageError::Busy`] on timeout.
    pub(crate) fn lock_for_gc(&self) -> Result<File, ImageError> {
        self.lock_file(".adding", FlockOperation::NonBlockingLockExclusive).map_err(|error| {
            match error {
                ImageError::Io { source, .. } if source.kind() == io::ErrorKind::WouldBlock => {
                    ImageError::Busy
                }
                error => error,
            }
        })
    }

    /// Locks `tmp`: shared to create a directory in it, exclusive to remove leftovers.
    fn lock_tmp(&self, how: FlockOperation) -> Result<File, ImageError> {
        self.lock_file(".making", how)
    }

    fn lock_file(&self, name: &str, how: FlockOperation) -> Result<File, ImageError> {
        let path = self.root.join(name);
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(&path)
            .map_err(|e| ImageError::io("create", &path, e))?;

        let poll = Poll::new(STORE_LOCK_TIMEOUT, Duration::from_millis(5));
        loop {
            match rustix::fs::flock(&file, how) {
                Ok(()) => return Ok(file),
                Err(rustix::io::Errno::WOULDBLOCK) if poll.pause() => {}
                Err(error) => return Err(ImageError::io("lock", &path, error.into())),
            }
        }
    }

    /// Syncs a complete file and renames it from a scratch directory to its final path.
    pub(crate) fn publish_file(&self, from: &Path, to: &Path) -> Result<(), ImageError> {
        File::open(from)
            .and_then(|file| file.sync_all())
            .map_err(|e| ImageError::io("write", from, e))?;
        fs::rename(from, to).map_err(|e| ImageError::io("rename to", to, e))?;
        self.sync_parent(to)
    }

    /// Writes a file atomically.
    pub(crate) fn publish(
        &self,
        to: &Path,
        write: impl FnOnce(&mut File) -> io::Result<()>,
    ) -> Result<(), ImageError> {
        let tmp = self.root.join("tmp");
        let mut file = tempfile::Builder::new()
            .prefix("file-")
            .tempfile_in(tmp)
            .map_err(|e| ImageError::io("write", to, e))?;
        write(file.as_file_mut())
            .and_then(|()| file.as_file().sync_all())
            .map_err(|e| ImageError::io("write", to, e))?;

        file.persist(to).map_err(|e| ImageError::io("write", to, e.error))?;
        self.sync_parent(to)
    }

    pub(crate) fn sync_parent(&self, path: &Path) -> Result<(), ImageError> {
        let dir = path.parent().unwrap_or(&self.root);
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(|e| ImageError::io("sync", dir, e))
    }

    /// Asks the garbage collector for room. Blocks.
    pub(crate) fn reclaim(&self, bytes: u64) {
        if let Some(collector) = &self.collector {
            collector.reclaim(&self.root, bytes);
        }
    }

    /// Reserves disk space for `bytes` more bytes, after a collection if necessary. Blocks.
    pub(crate) fn reserve(&self, bytes: u64) -> Result<Reservation, ImageError> {
        // Other writers have reserved space that they have not used yet. It looks free, but is not.
        let of_other_writers = space::reserved_bytes(&self.root)
            .map_err(|error| ImageError::io("measure", &self.root, error))?;
        self.reclaim(bytes.saturating_add(of_other_writers));

        space::reserve_leaving(&self.root, bytes, limits::SPACE_LEFT_MIB << 20)
            .map_err(|error| ImageError::io("measure", &self.root, error))?
            .map_err(|NoSpace { needed_mib, free_mib }| ImageError::NoSpace {
                at: self.root.clone(),
                need_mib: needed_mib,
                free_mib,
            })
    }

    /// Takes the lock for building one layer disk, and waits if another build has it.
    pub(crate) fn lock(&self, key: &Digest, progress: OnProgress<'_>) -> Result<Lock, ImageError> {
        let path = self.root.join("locks").join(key.hex());
        let deadline = Instant::now() + LAYER_LOCK_TIMEOUT;
        loop {
            let file = OpenOptions::new()
                .create(true)
                .truncate(false)
                .write(true)
                .mode(0o600)
                .open(&path)
                .map_err(|e| ImageError::io("lock", &path, e))?;
            match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
                // A lock's owner unlinks the file when it is done. A lock on an unlinked file
                // excludes nobody, so open the path again in that case.
                Ok(()) if is_same_file(&file, &path) => return Ok(Lock { path, _file: file }),
                Ok(()) => continue,
                Err(rustix::io::Errno::WOULDBLOCK) if Instant::now() < deadline => {}
                Err(error) => return Err(ImageError::io("lock", &path, error.into())),
            }

            progress(Progress {
                stage: "waiting for another import of the same layer".into(),
                done: 0,
                total: 0,
            });
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Removes partial downloads that have been idle for longer than `older`, and returns their
    /// sizes.
    pub(crate) fn remove_partials(&self, older: Duration) -> Vec<u64> {
        let mut sizes = Vec::new();
        let Ok(entries) = fs::read_dir(self.root.join("partial")) else { return sizes };
        for entry in entries.flatten() {
            let age = entry.metadata().and_then(|meta| meta.modified());
            let age = age.ok().and_then(|at| at.elapsed().ok());
            if age.is_none_or(|age| age <= older) {
                continue;
            }

            // A download that is in progress has the file's lock.
            let Ok(file) = File::open(entry.path()) else { continue };
            if rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok() {
                let bytes = file.metadata().map_or(0, |meta| meta.len());
                if fs::remove_file(entry.path()).is_ok() {
                    sizes.push(bytes);
                }
            }
        }
        sizes
    }

    /// Removes the files and unlocked directories that dead processes left in `tmp`.
    fn remove_leftovers(&self) {
        /// Age after which a temporary file is considered abandoned.
        const TEMP_FILE_TTL: Duration = Duration::from_secs(24 * 3600);
        // On a lock timeout, leave the cleanup to the next open.
        let Ok(_lock) = self.lock_tmp(FlockOperation::NonBlockingLockExclusive) else { return };

        let Ok(entries) = fs::read_dir(self.root.join("tmp")) else { return };
        for entry in entries.flatten() {
            let path = entry.path();
            let Ok(meta) = entry.metadata() else { continue };
            let age = meta.modified().ok().and_then(|at| at.elapsed().ok());
            let is_old = age.is_some_and(|age| age > TEMP_FILE_TTL);
            if !meta.is_dir() {
                if is_old {
                    let _ = fs::remove_file(&path);
                }
                continue;
            }

            let is_abandoned = match File::open(path.join("lock")) {
                Ok(lock) => {
                    rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive).is_ok()
                }
                // Without a lock file, the directory is being created or is partly removed.
                Err(_) => is_old,
            };
            if is_abandoned {
                let _ = fs::remove_dir_all(&path);
            }
        }
    }
}

/// An import's temporary directory, removed on drop.
#[derive(Debug)]
pub(crate) struct Scratch {
    dir: tempfile::TempDir,
    _lock: File,
    _gc_guard: File,
}

impl Scratch {
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

/// The lock for building one layer disk.
#[derive(Debug)]
pub(crate) struct Lock {
    path: PathBuf,
    _file: File,
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Unlink while still locked. A waiter that then locks the unlinked file detects it and
        // retries.
        let _ = fs::remove_file(&self.path);
    }
}

/// Returns whether `path` still refers to the open file.
pub(crate) fn is_same_file(file: &File, path: &Path) -> bool {
    let (Ok(opened), Ok(named)) = (file.metadata(), fs::metadata(path)) else { return false };
    (opened.dev(), opened.ino()) == (named.dev(), named.ino())
}

/// Copies a blob to a sparse file, and returns its digest and size.
pub(crate) fn copy_blob(
    input: &mut dyn Read,
    to: &Path,
    _space: Reservation,
    mut on_copied: impl FnMut(u64),
) -> Result<(Digest, u64), ImageError> {
    let mut file = File::create_new(to).map_err(|e| ImageError::io("write", to, e))?;
    let mut input = Hashing::new(input);
    let mut buffer = vec![0; 128 << 10];
    let mut total = 0u64;

    loop {
        let n = match input.read(&mut buffer) {
            Ok(0) => break,
            Ok(n) => n,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(ImageError::Input(error)),
        };
        total += n as u64;
        let result = if buffer[..n].iter().all(|byte| *byte == 0) {
            file.seek(SeekFrom::Start(total)).map(drop)
        } else {
            file.write_all(&buffer[..n])
        };
        result.map_err(|e| ImageError::io("write", to, e))?;
        on_copied(n as u64);
    }

    // A seek does not extend the file, so a hole at its end would be lost.
    file.set_len(total).map_err(|e| ImageError::io("write", to, e))?;
    let (_, digest, bytes) = input.finish();
    Ok((digest, bytes))
}

/// Reads a document of limited size from a blob's file and verifies its digest.
pub(crate) fn read_document(
    path: &Path,
    digest: &Digest,
    what: &'static str,
) -> Result<Vec<u8>, ImageError> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(ImageError::MissingBlob { what, digest: *digest });
        }
        Err(error) => return Err(ImageError::io("open", path, error)),
    };

    let mut bytes = Vec::new();
    file.take(limits::DOCUMENT_MAX + 1)
        .read_to_end(&mut bytes)
        .map_err(|e| ImageError::io("read", path, e))?;
    if bytes.len() as u64 > limits::DOCUMENT_MAX {
        let limit = format!("{} MiB", limits::DOCUMENT_MAX >> 20);
        return Err(ImageError::Limit { what: format!("size of the {what}"), limit });
    }

    let found = Digest::of(&bytes);
    if found != *digest {
        return Err(ImageError::WrongDigest { what: what.into(), expected: *digest, found });
    }
    Ok(bytes)
}
