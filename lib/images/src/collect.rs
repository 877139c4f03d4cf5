//! Garbage collection: removes unwanted image records, then the layer disks and blobs that no
//! remaining image references.
//!
//! The caller chooses the images to retain. Files younger than the grace period are always
//! retained, because their image may be about to be named. Collection is exclusive: writers hold
//! the shared lock of [`Store::scratch`]. A file that a recorded image references is never removed,
//! and nothing is removed if a retained image cannot be read.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use crate::Digest;
use crate::artifact;
use crate::document;
use crate::error::ImageError;
use crate::layer::squashfs;
use crate::prepare::disks_of;
use crate::store::{Store, read_document};

/// Result of a garbage collection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Collected {
    /// Number of images removed.
    pub images: u64,
    /// Number of layer disks and blobs removed.
    pub files: u64,
    /// Disk space freed, unless a running VM still has a removed file open.
    pub bytes: u64,
}

/// Files that retained images reference.
#[derive(Default)]
pub(crate) struct Needed {
    blobs: BTreeSet<Digest>,
    layers: BTreeSet<Digest>,
    /// The format of layer disks. Finding it starts a process, so that is done once.
    format_version: Option<String>,
}

/// Removes all images and artifacts except those in `keep` and those recorded within `grace`, and
/// the files that only the removed ones referenced.
pub fn collect(
    store: &Store,
    keep: &BTreeSet<Digest>,
    grace: Duration,
) -> Result<Collected, ImageError> {
    let _lock = store.lock_for_gc()?;

    // Read all retained images first, so that an unreadable one stops the collection before it
    // has removed anything.
    let mut needed = Needed::default();
    let mut unwanted = Vec::new();
    for image in store.list()? {
        let path = store.image(&image.digest);
        if keep.contains(&image.digest) || is_recent(&path, grace) {
            needed.add(store, &image.digest)?;
        } else {
            unwanted.push(path);
        }
    }
    needed.add_artifacts(store, keep, grace)?;

    // Remove the records before their files, so that no recorded image is ever incomplete.
    let mut collected = Collected::default();
    for path in unwanted {
        collected.images += u64::from(remove(&path)?.is_some());
    }

    sweep(&store.layers_dir(), grace, &mut collected, |name| {
        leading_digest(name).is_some_and(|key| !needed.layers.contains(&key))
    })?;
    sweep(&store.blobs_dir(), grace, &mut collected, |name| {
        Digest::from_hex(name).is_ok_and(|blob| !needed.blobs.contains(&blob))
    })?;
    sweep(&store.origins_dir(), grace, &mut Collected::default(), |name| {
        leading_digest(name).is_some_and(|image| !needed.blobs.contains(&image))
    })?;
    for dir in [store.proofs_dir(), store.used_dir()].iter().filter(|dir| dir.exists()) {
        // These files are empty, so they are not counted.
        sweep(dir, grace, &mut Collected::default(), |name| {
            leading_digest(name).is_some_and(|blob| !needed.blobs.contains(&blob))
        })?;
    }

    // Remove abandoned downloads. Active ones are locked and are skipped.
    for bytes in store.remove_partials(grace) {
        collected.files += 1;
        collected.bytes += bytes;
    }

    Ok(collected)
}

/// Returns the digest that a file's name has before its first dot.
fn leading_digest(name: &str) -> Option<Digest> {
    Digest::from_hex(name.split('.').next().unwrap_or("")).ok()
}

impl Needed {
    /// Removes the records of unwanted artifacts, and adds the blobs of the others.
    fn add_artifacts(
        &mut self,
        store: &Store,
        keep: &BTreeSet<Digest>,
        grace: Duration,
    ) -> Result<(), ImageError> {
        let dir = store.artifacts_dir();
        sweep(&dir, grace, &mut Collected::default(), |name| {
            Digest::from_hex(name).is_ok_and(|digest| !keep.contains(&digest))
        })?;

        let records = fs::read_dir(&dir).map_err(|e| ImageError::io("read", &dir, e))?;
        for entry in records.flatten() {
            let name = entry.file_name();
            let Some(Ok(digest)) = name.to_str().map(Digest::from_hex) else { continue };
            match self.add_artifact(store, &digest) {
                Ok(()) => {}
                // An older release that does not know artifacts collects their blobs, but leaves
                // their records. That is no error, because the node fetches the blobs again.
                Err(ImageError::LostBlob { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    pub(crate) fn add_artifact(
        &mut self,
        store: &Store,
        digest: &Digest,
    ) -> Result<(), ImageError> {
        self.blobs.extend(artifact::blobs(store, digest)?.iter().map(|blob| blob.digest));
        Ok(())
    }

    /// Removes and returns the digests of the blobs and the keys of the layer disks.
    pub(crate) fn take(&mut self) -> BTreeSet<Digest> {
        self.blobs.append(&mut self.layers);
        std::mem::take(&mut self.blobs)
    }

    pub(crate) fn add(&mut self, store: &Store, digest: &Digest) -> Result<(), ImageError> {
        let manifest = read_document(&store.blob(digest), digest, "manifest")?;
        let manifest = document::manifest(&manifest)?;
        let config_digest = manifest.config.digest;
        let config = read_document(&store.blob(&config_digest), &config_digest, "config")?;
        let config = document::config(&config)?;

        self.blobs.extend([*digest, config_digest]);
        self.blobs.extend(manifest.layers.iter().map(|layer| layer.digest));

        let format_version = match &mut self.format_version {
            Some(known) => known,
            none => none.insert(squashfs::version()?),
        };
        self.layers.extend(disks_of(&manifest, &config, format_version));
        Ok(())
    }
}

/// Removes the files in a directory that are unwanted and older than `grace`.
fn sweep(
    dir: &Path,
    grace: Duration,
    collected: &mut Collected,
    unwanted: impl Fn(&str) -> bool,
) -> Result<(), ImageError> {
    let entries = fs::read_dir(dir).map_err(|e| ImageError::io("read", dir, e))?;
    for entry in entries.flatten() {
        // Files with unrecognised names are left alone.
        let name = entry.file_name();
        let is_unwanted = name.to_str().is_some_and(&unwanted);
        if !is_unwanted || is_recent(&entry.path(), grace) {
            continue;
        }
        if let Some(bytes) = remove(&entry.path())? {
            collected.files += 1;
            collected.bytes += bytes;
        }
    }
    Ok(())
}

/// Removes a file and returns the bytes freed, or `None` if it did not exist.
pub(crate) fn remove(path: &Path) -> Result<Option<u64>, ImageError> {
    let Ok(meta) = fs::symlink_metadata(path) else { return Ok(None) };
    match fs::remove_file(path) {
        Ok(()) => Ok(Some(if meta.nlink() == 1 { meta.blocks() * 512 } else { 0 })),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(ImageError::io("remove", path, error)),
    }
}

/// Returns whether a file was modified within `grace`, or its age is unknown.
fn is_recent(path: &Path, grace: Duration) -> bool {
    let age = fs::symlink_metadata(path).ok().and_then(|meta| meta.modified().ok()?.elapsed().ok());
    age.is_none_or(|age| age < grace)
}
