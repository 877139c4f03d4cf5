//! The client's host system as an image (`--image local`).
//!
//! [`build`] walks the allowed directories ([`rules`]) and stores their metadata in a [`Manifest`],
//! from which a [`Server`] answers the guest's FUSE requests. On the same machine, the server reads
//! file content in place, without copying or hashing it. Instead, it checks a file's identity
//! (device, inode, size, times) around each read. A remote node fetches files in blocks, which the
//! client reads in the same way, and stores them in a [`BlockCache`] for later sandboxes.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Write;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{Mode, OFlags};

#[doc(hidden)] // internal
pub mod activated;
mod cache;
mod files;
mod fuse;
mod hot;
pub mod manifest;
mod prefetch;
mod related;
mod remote;
pub mod rules;
mod server;
mod walk;

pub use cache::{BlockCache, ProjectCache};
#[doc(hidden)] // internal
pub use hot::HotSet;
pub use manifest::{BLOCK, Manifest};
pub use prefetch::Prefetcher;
#[doc(hidden)] // internal
pub use related::RelatedFiles;
pub use remote::unpack;
pub use server::{READ_MAX, ReadRange, Server};
pub use walk::{Summary, WalkError};

use crate::Digest;
#[doc(hidden)]
pub use crate::compat::local::*;

/// Number of manifests retained in the cache, beside those that sandboxes use.
const MANIFESTS_RETAINED: usize = 4;

/// A newly built local image.
#[derive(Debug)]
pub struct Built {
    /// The image's id: the digest of its manifest.
    pub id: Digest,
    /// The manifest's file. The cache evicts old manifests, so hard-link it to retain it.
    pub path: PathBuf,
    /// The parsed manifest.
    pub manifest: Arc<Manifest>,
    /// Counts of included and excluded entries.
    pub summary: Summary,
    /// A sample of the paths that the deny list excluded, to explain a missing file to the user.
    pub denied: Vec<PathBuf>,
}

/// A local image could not be built or opened.
#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    /// The home directory's path is invalid.
    #[error("the home `{0}` is not an absolute path below `/`")]
    Home(String),
    /// The walk failed.
    #[error(transparent)]
    Walk(#[from] WalkError),
    /// The stored manifest is corrupt.
    #[error("the local image at `{path}` cannot be used; run again with --new")]
    Damaged {
        /// The manifest's file.
        path: PathBuf,
        /// The parse error.
        #[source]
        source: manifest::BadManifest,
    },
    /// A file system operation failed.
    #[error("could not {what} `{path}`")]
    Io {
        /// The operation.
        what: &'static str,
        /// The path.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: std::io::Error,
    },
}

/// Builds the image of the system under `root` (`/` except in tests) for the user whose home
/// directory is `home`, and stores its manifest under `<cache>/images/local`.
///
/// An unchanged system gives the same id and file. A build takes about a second per 300,000
/// entries. During a longer one, `progress` is called every few seconds with the number of entries
/// seen.
pub fn build(
    cache: &Path,
    root: &Path,
    home: &Path,
    progress: &mut dyn FnMut(u64),
) -> Result<Built, LocalError> {
    Reusable::build(cache, root, home, progress).map(|reusable| reusable.built)
}

/// A built image that later sandboxes on the same machine can use, while the system has the same
/// entries.
#[derive(Debug)]
pub struct Reusable {
    /// The image.
    pub built: Built,
    probes: walk::Probes,
}

impl Reusable {
    /// Like [`build`].
    pub fn build(
        cache: &Path,
        root: &Path,
        home: &Path,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Self, LocalError> {
        let (built, probes) = walk_and_store(cache, root, home, progress)?;
        Ok(Self { built, probes })
    }

    /// Checks that a new build would list the same entries. If so, returns the time to pass to
    /// [`Server::with_cutoff`], which covers the files that were modified in place.
    pub fn validate(&self, root: &Path, home: &Path) -> Option<i64> {
        let cutoff_ns = coarse_now_ns();
        let root = open_root(root).ok()?;
        let home = checked_home(home).ok()?;
        self.probes.still_match(root.as_fd(), &home).then_some(cutoff_ns)
    }
}

/// Returns the Unix time in nanoseconds by the coarse clock that file systems use. The precise clock
/// runs ahead of it, so a file that changes later could have a timestamp before that clock's time.
fn coarse_now_ns() -> i64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::RealtimeCoarse);
    now.tv_sec * 1_000_000_000 + now.tv_nsec
}

fn walk_and_store(
    cache: &Path,
    root: &Path,
    home: &Path,
    progress: &mut dyn FnMut(u64),
) -> Result<(Built, walk::Probes), LocalError> {
    let home = checked_home(home)?;
    let root = open_root(root)?;
    let walk::Walked { manifest: bytes, summary, denied, probes } =
        walk::walk(root.as_fd(), &home, progress)?;
    let denied = denied.into_iter().map(|path| Path::new("/").join(OsStr::from_bytes(&path)));

    let dir = cache.join("images/local");
    std::fs::create_dir_all(&dir).map_err(|source| LocalError::Io {
        what: "create",
        path: dir.clone(),
        source,
    })?;
    let manifest = Manifest::parse(bytes)
        .map_err(|source| LocalError::Damaged { path: dir.clone(), source })?;
    let id = manifest.digest();
    let path = dir.join(format!("{}.manifest", id.hex()));

    if std::fs::metadata(&path).is_ok_and(|meta| meta.len() == manifest.bytes().len() as u64) {
        // Update the mtime, because eviction retains the newest manifests.
        let file = File::options().append(true).open(&path);
        let _ = file.and_then(|file| file.set_modified(std::time::SystemTime::now()));
    } else {
        write_atomically(&dir, &path, manifest.bytes()).map_err(|source| LocalError::Io {
            what: "write a manifest in",
            path: dir.clone(),
            source,
        })?;
        evict_old(&dir);
    }

    let manifest = Arc::new(manifest);
    Ok((Built { id, path, manifest, summary, denied: denied.collect() }, probes))
}

/// Opens a manifest that [`build`] wrote, to resume serving an existing sandbox.
pub fn open(path: &Path) -> Result<Arc<Manifest>, LocalError> {
    let bytes = std::fs::read(path).map_err(|source| LocalError::Io {
        what: "read",
        path: path.to_owned(),
        source,
    })?;
    let manifest = Manifest::parse(bytes)
        .map_err(|source| LocalError::Damaged { path: path.to_owned(), source })?;
    Ok(Arc::new(manifest))
}

/// Creates a server for an image of the system under `root`.
pub fn serve(manifest: Arc<Manifest>, root: &Path) -> Result<Server, LocalError> {
    Ok(Server::new(manifest, open_root(root)?))
}

fn open_root(root: &Path) -> Result<OwnedFd, LocalError> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    rustix::fs::open(root, flags, Mode::empty()).map_err(|error| LocalError::Io {
        what: "open",
        path: root.to_owned(),
        source: error.into(),
    })
}

/// Validates the home directory's path and returns it relative to the root.
fn checked_home(home: &Path) -> Result<Vec<u8>, LocalError> {
    if let Some(path) = home.as_os_str().as_bytes().strip_prefix(b"/") {
        let path = path.strip_suffix(b"/").unwrap_or(path);
        if path.len() <= 4000 && path.split(|b| *b == b'/').all(is_plain_name) {
            return Ok(path.to_vec());
        }
    }
    Err(LocalError::Home(home.display().to_string()))
}

/// Returns whether a path component is a valid file name other than `.` and `..`.
fn is_plain_name(name: &[u8]) -> bool {
    !name.is_empty() && !matches!(name, b"." | b"..") && name.len() <= 255 && !name.contains(&0)
}

fn write_atomically(dir: &Path, path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut file = tempfile::Builder::new().prefix(".new-").tempfile_in(dir)?;
    file.write_all(bytes)?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    File::open(dir)?.sync_all()
}

/// Removes all but the newest manifests and those that a sandbox has a hard link to. `tow` compares the
/// system with those to update a sandbox. Errors are ignored, because extra manifests are harmless.
fn evict_old(dir: &Path) {
    let Ok(entries) = std::fs::read_dir(dir) else { return };
    let mut manifests: Vec<_> = entries
        .flatten()
        .filter(|entry| entry.file_name().as_bytes().ends_with(b".manifest"))
        .filter_map(|entry| Some((entry.metadata().ok()?.modified().ok()?, entry.path())))
        .collect();

    manifests.sort();
    for (_, path) in manifests.iter().rev().skip(MANIFESTS_RETAINED) {
        if rustix::fs::stat(path).is_ok_and(|stat| stat.st_nlink == 1) {
            let _ = std::fs::remove_file(path);
        }
    }
}
