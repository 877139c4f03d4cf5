//! The scanner's directory: `tmp` for jobs, `catalogs` by image, and unpacked `databases`.
//!
//! An entry's name includes the version of the program that wrote it. All of it can be rebuilt.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, MutexGuard};
use tempfile::TempDir;
use towline_images::{Digest, Store};

use crate::Installed;

/// Time without use after which an unpacked database is removed.
const DATABASE_TTL: Duration = Duration::from_secs(3600);

#[derive(Debug)]
pub(crate) struct Cache {
    root: PathBuf,
    unpacking: Mutex<()>,
    claimed: Mutex<BTreeSet<Digest>>,
}

/// The exclusive right to write an image's catalogue.
#[derive(Debug)]
pub(crate) struct Claim<'a>(&'a Cache, Digest);

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.0.claimed.lock().remove(&self.1);
    }
}

impl Cache {
    pub(crate) fn new(root: PathBuf) -> Self {
        let root = std::path::absolute(&root).unwrap_or(root);
        let _ = fs::remove_dir_all(root.join("tmp"));
        Self { root, unpacking: Mutex::default(), claimed: Mutex::default() }
    }

    /// Claims an image, unless another job has.
    pub(crate) fn try_claim(&self, image: Digest) -> Option<Claim<'_>> {
        let is_free = self.claimed.lock().insert(image);
        is_free.then(|| Claim(self, image))
    }

    /// Creates a job's directory.
    pub(crate) fn scratch(&self) -> io::Result<TempDir> {
        for dir in ["tmp", "catalogs", "databases"] {
            fs::create_dir_all(self.root.join(dir))?;
        }
        tempfile::tempdir_in(self.root.join("tmp"))
    }

    pub(crate) fn catalog(&self, image: &Digest, syft: &Installed) -> PathBuf {
        self.root.join("catalogs").join(format!("{}-{}.json", image.hex(), syft.version))
    }

    pub(crate) fn database(&self, artifact: &Digest, grype: &Installed) -> PathBuf {
        self.root.join("databases").join(format!("{}-{}", artifact.hex(), grype.version))
    }

    /// Takes the lock for adding or removing a database.
    pub(crate) fn lock_databases(&self) -> MutexGuard<'_, ()> {
        self.unpacking.lock()
    }

    /// Removes the catalogues of images that the store no longer has.
    pub(crate) fn sweep_catalogs(&self, store: &Store) {
        for entry in fs::read_dir(self.root.join("catalogs")).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let image = name.to_str().and_then(|name| Digest::from_hex(name.get(..64)?).ok());
            if image.is_some_and(|image| !store.has_image(&image)) {
                let _ = fs::remove_file(entry.path());
            }
        }
    }

    /// Marks a database as used, and removes the unused ones. The caller has taken the lock.
    pub(crate) fn sweep_databases(&self, used: &Path) {
        let _ = File::open(used).and_then(|dir| dir.set_modified(SystemTime::now()));
        for entry in fs::read_dir(self.root.join("databases")).into_iter().flatten().flatten() {
            let modified = entry.metadata().and_then(|meta| meta.modified());
            let age = modified.ok().and_then(|at| at.elapsed().ok());
            if entry.path() != used && age.is_some_and(|age| age > DATABASE_TTL) {
                let _ = fs::remove_dir_all(entry.path());
            }
        }
    }
}
