//! Images: prepares a sandbox's image, and serves the streams that import, pull, export, push and
//! save images.
//!
//! An OCI reference becomes layer disks and settings. A local image becomes a server of the
//! client's own system: this host's on an embedded node, otherwise the one that the client exports
//! (`guest/remote_image.rs`).
//!
//! Preparation blocks and is idempotent. A sandbox retains the manifest of the local image that it
//! was created with, whatever happens to the host's files or the cache.

pub(crate) mod access;
pub(crate) mod admission;
pub(crate) mod attestations;
pub(crate) mod export;
pub(crate) mod import;
pub mod peers;
pub(crate) mod provenance;
pub(crate) mod pull;
pub(crate) mod push;
pub(crate) mod save;
pub(crate) mod scans;
mod trust;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rustix::fs::{FlockOperation, flock};
use towline_images::local::{self, BlockCache, Manifest, Server};
use towline_images::registry::PrivateRegistries;
use towline_images::{Collected, Digest, ImageConfig, ImageError, Store, collect, prepare_beside};
use towline_node_core::{Assignment, Failure};
use towline_proto::v1::StreamErrorCode;
use towline_proto::v1::image_ref::Source;
use towline_scanner::{Scanner, Settings};

use crate::error::{chain, permanent};
use crate::gates::Refused;
use crate::guest::hot_layers::HotLayers;
use crate::guest::local_image::{LocalImage, RemoteImage};
use crate::guest::remote_image::HostImageExports;
use crate::store::SandboxDir;
use crate::store::room::Room;

/// Age below which garbage collection spares a file, since its name may be about to be registered.
/// It exceeds a ticket's lifetime, so an image that a ticket does not list yet is always younger.
pub(crate) const COLLECT_GRACE: Duration = Duration::from_secs(3600);

/// Maximum size of the cache of remote image content, in bytes.
const REMOTE_CACHE_MAX: u64 = 16 << 30;
/// Maximum total size of the local image manifests in use, which stay in memory.
const MANIFESTS_MAX: usize = 1 << 30;

/// A sandbox's prepared image.
#[derive(Debug)]
pub struct Image {
    /// Manifest digest, or the local image's id.
    pub digest: String,
    /// Squashfs files, the lowest first. A local image has at most its hot layer.
    pub layers: Vec<PathBuf>,
    /// The image's defaults for starting programs.
    pub config: ImageConfig,
    /// The image's server, if it is a local image.
    pub local: Option<Arc<LocalImage>>,
}

/// The images of this node.
#[derive(Debug)]
pub struct Images {
    store: Store,
    cache: PathBuf,
    /// The root of local images: `/`, except in tests.
    root: PathBuf,
    embedded: bool,
    private_registries: PrivateRegistries,
    /// Manifests in use, shared between sandboxes of the same image.
    manifests: Mutex<BTreeMap<String, Weak<Manifest>>>,
    /// The latest image of this host, which new sandboxes reuse while it is valid.
    latest_local: Mutex<Option<Arc<local::Reusable>>>,
    /// The clients that export their system to sandboxes, and the cache of their content.
    image_exports: HostImageExports,
    remote_cache: Arc<BlockCache>,
    /// `None` without warm starts.
    pub(crate) hot: Option<Arc<HotLayers>>,
    /// A lock file that every node agent using the cache holds in shared mode.
    users: Mutex<fs::File>,
    scan_lock: ScanLock,
    /// Locked while admission scans an image, so that sandboxes which start together share the scan.
    admission_scans: tokio::sync::Mutex<()>,
    scanner: Scanner,
}

const SCANNING: &str = "looking at this machine's own system";

/// Interval of progress reports while waiting for another sandbox's scan.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Serialises scans of the host's file system, which use much memory.
#[derive(Debug, Default)]
struct ScanLock {
    /// The number of entries seen by the current scan, if one is running.
    entries: Mutex<Option<u64>>,
    ended: Condvar,
}

impl ScanLock {
    /// Waits for the lock, and reports the running scan's progress meanwhile.
    fn begin(&self, progress: &mut dyn FnMut(String)) -> ScanGuard<'_> {
        let mut current_scan = self.entries.lock();
        while let Some(entries) = *current_scan {
            if self.ended.wait_for(&mut current_scan, PROGRESS_INTERVAL).timed_out() {
                progress(format!(
                    "{SCANNING}, for another sandbox first: {entries} entries so far"
                ));
            }
        }
        *current_scan = Some(0);
        ScanGuard(self)
    }
}

/// A running scan. Dropping it lets the next one start.
struct ScanGuard<'a>(&'a ScanLock);

impl ScanGuard<'_> {
    fn report(&self, entries: u64, progress: &mut dyn FnMut(String)) {
        *self.0.entries.lock() = Some(entries);
        progress(format!("{SCANNING}: {entries} entries so far"));
    }
}

impl Drop for ScanGuard<'_> {
    fn drop(&mut self) {
        *self.0.entries.lock() = None;
        self.0.ended.notify_one();
    }
}

impl Images {
    /// Opens the store in the cache.
    pub fn open(
        cache: &Path,
        root: &Path,
        embedded: bool,
        private_registries: PrivateRegistries,
    ) -> Result<Self, ImageError> {
        let store = Store::open(cache)?;
        let cache = cache.to_owned();
        let root = root.to_owned();
        let users = lock_shared(&cache).map_err(|source| ImageError::Io {
            what: "lock",
            path: cache.clone(),
            source,
        })?;

        let remote_cache =
            Arc::new(BlockCache::new(cache.join("images/laptops"), remote_cache_max(&cache)));
        Ok(Self {
            scanner: Scanner::new(&Settings::default(), cache.join("images/scanner"), &cache),
            store,
            cache,
            root,
            embedded,
            private_registries,
            manifests: Mutex::default(),
            latest_local: Mutex::default(),
            image_exports: HostImageExports::default(),
            remote_cache,
            hot: None,
            users: Mutex::new(users),
            scan_lock: ScanLock::default(),
            admission_scans: tokio::sync::Mutex::default(),
        })
    }

    /// Configures Syft and Grype, which keep their files in the node's `data_dir`.
    pub(crate) fn with_scanner(self, settings: &Settings, data_dir: &Path) -> Self {
        Self { scanner: Scanner::new(settings, data_dir.join("scanner"), &self.cache), ..self }
    }

    /// Lets writes to the store wait for the garbage collector.
    pub(crate) fn with_room(self, room: &Room) -> Self {
        Self { store: self.store.with_collector(Arc::new(room.clone())), ..self }
    }

    /// Runs `work` unless another node agent has the cache open, whose needs are unknown here. Blocks.
    pub(crate) fn if_sole_user<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        let users = self.users.lock();
        let is_sole_user = flock(&*users, FlockOperation::NonBlockingLockExclusive).is_ok();
        let result = if is_sole_user { Some(work()) } else { None };

        // Converting a lock is not atomic, so even a failed attempt has released the shared one.
        let _ = flock(&*users, FlockOperation::LockShared);
        result
    }

    /// Returns the cache of the files that clients have sent for their local images.
    pub(crate) fn remote_cache(&self) -> &BlockCache {
        &self.remote_cache
    }

    /// Returns the runner of Syft and Grype.
    pub fn scanner(&self) -> &Scanner {
        &self.scanner
    }

    /// Returns the OCI image store.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the registries that may have private addresses.
    pub(crate) fn private_registries(&self) -> &PrivateRegistries {
        &self.private_registries
    }

    /// Returns the clients that export their system to sandboxes.
    pub(crate) fn image_exports(&self) -> &HostImageExports {
        &self.image_exports
    }

    /// Deletes all data that the images in `keep` do not need. Blocks.
    pub fn collect(&self, keep: &[String]) -> Result<Collected, Refused> {
        let parsed: Result<BTreeSet<Digest>, _> = keep.iter().map(|text| text.parse()).collect();
        let keep = parsed.map_err(|_| {
            Refused::new(StreamErrorCode::Invalid, "the list of images contains an invalid digest")
        })?;

        let Some(collected) = self.if_sole_user(|| collect(&self.store, &keep, COLLECT_GRACE))
        else {
            let why =
                "another node agent uses this cache too: images cannot be removed until it stops";
            return Err(Refused::new(StreamErrorCode::Limit, why));
        };
        collected.map_err(|error| {
            let code = match error {
                ImageError::Busy => StreamErrorCode::Limit,
                _ => StreamErrorCode::Internal,
            };
            Refused::new(code, chain(&error))
        })
    }

    /// Prepares a sandbox's image and reports each step to `progress`.
    pub fn prepare(
        &self,
        assignment: &Assignment,
        dir: &SandboxDir,
        progress: &mut dyn FnMut(String),
    ) -> Result<Image, Failure> {
        match assignment.spec.image.as_ref().and_then(|image| image.source.as_ref()) {
            Some(Source::Oci(name)) => {
                let other_disks = assignment.spec.read_only_mounts().len();
                self.prepare_oci(name, &assignment.image_digest, other_disks, progress)
            }
            Some(Source::Local(image)) => {
                let home = Path::new(std::ffi::OsStr::from_bytes(&image.home));
                self.prepare_local(home, assignment, dir, progress)
            }
            None => Err(permanent("the control plane sent a sandbox without an image".into())),
        }
    }

    fn prepare_oci(
        &self,
        name: &str,
        digest: &str,
        other_disks: usize,
        progress: &mut dyn FnMut(String),
    ) -> Result<Image, Failure> {
        let text = if digest.is_empty() { name } else { digest };
        let digest: Digest = text.parse().map_err(|_| {
            permanent(format!(
                "the image `{name}` has no digest on this node: run `tow image pull` or `tow image import`"
            ))
        })?;

        let prepared = prepare_beside(&self.store, &digest, other_disks, &mut |step| {
            progress(format!("image: {}", step.stage));
        });
        let prepared = prepared.map_err(|error| {
            let transient = matches!(error, ImageError::Io { .. });
            Failure { reason: chain(&error), transient }
        })?;

        self.store.mark_used(&digest);
        let digest = prepared.digest.to_string();
        Ok(Image { digest, layers: prepared.layers, config: prepared.config, local: None })
    }

    /// Returns the remote source of a sandbox's local image, unless the files are this host's own.
    fn remote(&self, assignment: &Assignment) -> Option<RemoteImage> {
        let image = assignment.spec.image.as_ref().and_then(|image| image.source.as_ref());
        if self.embedded || !matches!(image, Some(Source::Local(_))) {
            return None;
        }

        let sandbox = assignment.sandbox;
        let cache = match assignment.project.as_str() {
            // An older control plane names no project, so the sandbox gets a cache of its own.
            "" => self.remote_cache.for_project(&format!("none but {sandbox}")),
            project => self.remote_cache.for_project(project),
        };
        Some(RemoteImage {
            export: self.image_exports.of(sandbox),
            cache,
            owner: assignment.owner.clone(),
        })
    }

    /// Fetches the manifest from the client, if the sandbox uses a remote image. A sandbox that has one
    /// takes a newer one before it boots, and keeps its own if the client is away.
    pub(crate) async fn fetch_manifest(
        &self,
        assignment: &Assignment,
        dir: &SandboxDir,
        progress: impl Fn(String),
    ) -> Result<(), Failure> {
        let own = dir.local_manifest();
        let Some(remote) = self.remote(assignment) else { return Ok(()) };
        // A clone inherits its source's manifest.
        if assignment.pending_fork().is_some() {
            return Ok(());
        }

        let is_full = self.bytes_of_manifests() > MANIFESTS_MAX;

        // A sandbox that has a manifest can boot with it, so nothing below insists on a newer one.
        if own.exists() {
            // Saved memory needs the manifest that it had.
            let is_suspended = dir.record().is_some_and(|record| record.suspended);
            if assignment.sleep.memory_id != 0 || is_suspended || is_full {
                return Ok(());
            }

            let current = dir.record().map(|record| record.image_digest).unwrap_or_default();
            let Some(newer) = remote.fetch_newer_manifest(assignment.generation, &current).await
            else {
                return Ok(());
            };

            // Replace the manifest in one step, so that a crash leaves the old one or the new one.
            let next = own.with_extension("next");
            let _ = fs::remove_file(&next);
            let replaced = keep(&newer, &next).and_then(|()| fs::rename(&next, &own));
            return replaced.map_err(|error| store_failure(&error));
        }

        if is_full {
            let reason =
                "too many local images are in use on this node: use an OCI image (`--image REF`)";
            return Err(permanent(reason.into()));
        }

        progress("waiting for the machine whose system is the image".into());
        let manifest =
            remote.fetch_manifest().await.map_err(|error| permanent(error.to_string()))?;
        dir.create().map_err(|error| permanent(chain(&error)))?;
        keep(&manifest, &own).map_err(|error| store_failure(&error))
    }

    /// Makes a sandbox's local image follow this host, before a boot. A guest that continues from
    /// saved memory needs the manifest that it had.
    pub(crate) fn renew_local(&self, dir: &SandboxDir) {
        let _ = fs::remove_file(dir.hot_layer());
        if self.embedded {
            // A sandbox with an OCI image has no manifest.
            let _ = fs::remove_file(dir.local_manifest());
        }
    }

    /// Returns whether this node runs on its client's machine.
    pub(crate) fn is_embedded(&self) -> bool {
        self.embedded
    }

    fn bytes_of_manifests(&self) -> usize {
        let manifests = self.manifests.lock();
        manifests.values().filter_map(Weak::upgrade).map(|used| used.bytes().len()).sum()
    }

    fn prepare_local(
        &self,
        home: &Path,
        assignment: &Assignment,
        dir: &SandboxDir,
        progress: &mut dyn FnMut(String),
    ) -> Result<Image, Failure> {
        let remote = self.remote(assignment);
        let stored = dir.local_manifest();

        // A sandbox keeps the manifest that it has. Only an embedded node can make a new one, from
        // its own files.
        let manifest = if stored.exists() {
            self.latest_if_linked(&stored)
                .map_or_else(|| local::open(&stored), Ok)
                .map_err(local_failure)?
        } else if remote.is_some() {
            let reason =
                "the manifest of the local image is lost: create a new sandbox (`tow run --new`)";
            return Err(permanent(reason.into()));
        } else {
            let (image, cutoff_ns) = self.current_local(home, progress).map_err(local_failure)?;
            dir.set_local_cutoff_ns(cutoff_ns).map_err(|error| store_failure(&error))?;
            keep(&image.built.path, &stored).map_err(|error| store_failure(&error))?;
            Arc::clone(&image.built.manifest)
        };

        // Building or parsing a manifest needs much memory for a moment, which is returned here.
        let manifest = self.shared(manifest);
        crate::memory::trim();

        let digest = manifest.digest().to_string();
        let cutoff_ns = dir.local_cutoff_ns();
        let mut server = match remote {
            None => local::serve(manifest, &self.root).map_err(local_failure)?,
            Some(_) => Server::without_files(manifest),
        };
        if let Some(cutoff_ns) = cutoff_ns {
            server = server.with_cutoff(cutoff_ns);
        }

        let owner = (assignment.project.clone(), assignment.owner.clone());
        let local = Some(Arc::new(LocalImage::new(server, remote, owner, self.hot.clone())));

        // Prefer the path that all sandboxes share, which a ready guest may have attached already.
        let shared = self.hot.as_ref().and_then(|hot| hot.shared_path(dir));
        let layer = shared.unwrap_or_else(|| dir.hot_layer());
        let layers = if layer.exists() { vec![layer] } else { Vec::new() };
        Ok(Image { digest, layers, config: ImageConfig::default(), local })
    }

    /// Returns the image of this host. If that is the latest one again, also returns the time of
    /// its validation.
    fn current_local(
        &self,
        home: &Path,
        progress: &mut dyn FnMut(String),
    ) -> Result<(Arc<local::Reusable>, Option<i64>), local::LocalError> {
        // Wait for any running scan first, because its result may be valid for this sandbox too.
        let scan = self.scan_lock.begin(progress);
        let previous = self.latest_local.lock().clone().filter(|it| it.built.path.exists());
        if let Some(image) = previous
            && let Some(cutoff_ns) = image.validate(&self.root, home)
        {
            return Ok((image, Some(cutoff_ns)));
        }

        *self.latest_local.lock() = None;
        progress(SCANNING.into());
        let image = local::Reusable::build(&self.cache, &self.root, home, &mut |entries| {
            scan.report(entries, progress);
        });
        let image = Arc::new(image?);
        *self.latest_local.lock() = Some(Arc::clone(&image));
        Ok((image, None))
    }

    /// Returns the latest manifest of this host if `stored` is a hard link to its file.
    fn latest_if_linked(&self, stored: &Path) -> Option<Arc<Manifest>> {
        let latest = self.latest_local.lock().clone()?;
        let stored = rustix::fs::stat(stored).ok()?;
        let built = rustix::fs::stat(&latest.built.path).ok()?;
        let is_same_file = (stored.st_dev, stored.st_ino) == (built.st_dev, built.st_ino);
        is_same_file.then(|| Arc::clone(&latest.built.manifest))
    }

    /// Returns an identical manifest that is already in use, or else registers this one.
    fn shared(&self, manifest: Arc<Manifest>) -> Arc<Manifest> {
        let mut manifests = self.manifests.lock();
        manifests.retain(|_, used| used.strong_count() > 0);
        let entry = manifests.entry(manifest.digest().to_string()).or_default();
        match entry.upgrade() {
            Some(used) => used,
            None => {
                *entry = Arc::downgrade(&manifest);
                manifest
            }
        }
    }
}

/// Returns the size limit of the remote image cache: at most a tenth of the disk.
fn remote_cache_max(cache: &Path) -> u64 {
    let disk = rustix::fs::statvfs(cache).map(|disk| disk.f_blocks.saturating_mul(disk.f_frsize));
    REMOTE_CACHE_MAX.min(disk.unwrap_or(u64::MAX) / 10)
}

/// Takes the shared lock that marks the cache as in use, until the file is closed.
fn lock_shared(cache: &Path) -> io::Result<fs::File> {
    let file = fs::File::options().create(true).append(true).open(cache.join("images/.users"))?;
    flock(&file, FlockOperation::LockShared)?;
    Ok(file)
}

/// Hard-links a file from the cache, or copies it across file systems.
fn keep(from: &Path, to: &Path) -> io::Result<()> {
    match fs::hard_link(from, to) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
            let new = to.with_extension("new");
            fs::copy(from, &new)?;
            fs::File::open(&new)?.sync_all()?;
            fs::rename(&new, to)
        }
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

fn local_failure(error: local::LocalError) -> Failure {
    permanent(chain(&error))
}

fn store_failure(error: &io::Error) -> Failure {
    if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
        let reason = "no space left on the node for the sandbox: free some, or remove sandboxes \
                      (`tow rm`)";
        return permanent(reason.into());
    }
    // The manifest may just have been evicted from the cache.
    let transient = error.kind() == io::ErrorKind::NotFound;
    Failure { reason: format!("could not store the local image's manifest: {error}"), transient }
}
