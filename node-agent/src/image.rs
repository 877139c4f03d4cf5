//! From a sandbox's image reference to layer disks and settings, or to a server of the laptop's own
//! system: this machine's if it is embedded, else that of a laptop that lends it (`image_exports.rs`).
//!
//! Blocking, and safe to repeat: what is there is used. A sandbox keeps the local image that it was
//! made with, whatever happens to the machine's files or the cache.

pub(crate) mod access;
pub(crate) mod export;
pub(crate) mod import;
pub mod peers;
pub(crate) mod pull;
pub(crate) mod push;
pub(crate) mod save;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use towline_images::local::{self, Kept, Manifest, Server};
use towline_images::registry::Private;
use towline_images::{Collected, Digest, ImageConfig, ImageError, Store, collect, prepare};
use towline_node_core::{Assignment, Failure};
use towline_proto::v1::StreamErrorCode;
use towline_proto::v1::image_ref::Source;

use crate::error::{chain, permanent};
use crate::gates::Refused;
use crate::guest::local_image::{LocalImage, RemoteImage};
use crate::guest::remote_image::HostImageExports;
use crate::store::SandboxDir;

/// What was written within this time stays, whoever uses it: its name may be on its way. Longer than
/// a ticket lives, so that what a ticket does not know yet is always younger.
const COLLECT_GRACE: Duration = Duration::from_secs(3600);

/// Most that is kept of laptops' files, in bytes.
const REMOTE_CACHE_MAX: u64 = 16 << 30;
/// Most bytes of manifests in use, of images that are a laptop's own system: they stay in memory.
const MANIFESTS_MAX: usize = 1 << 30;

/// A sandbox's image, ready.
#[derive(Debug)]
pub struct Image {
    /// Manifest digest, or the local image's id.
    pub digest: String,
    /// Squashfs files, the lowest first; empty for a local image.
    pub layers: Vec<PathBuf>,
    /// How its programs are started.
    pub config: ImageConfig,
    /// Serves it, if it is a local one.
    pub local: Option<Arc<LocalImage>>,
}

/// The images of this node.
#[derive(Debug)]
pub struct Images {
    store: Store,
    cache: PathBuf,
    /// What local images are images of: `/`, but in tests.
    root: PathBuf,
    embedded: bool,
    private_registries: Private,
    /// Manifests in use: sandboxes of one image share one.
    manifests: Mutex<BTreeMap<String, Weak<Manifest>>>,
    /// Who lends sandboxes their system, and what is kept of that.
    image_exports: HostImageExports,
    remote_cache: Arc<Kept>,
    /// Locked by each node agent that uses the cache.
    users: fs::File,
    scan_lock: ScanLock,
}

const SCANNING: &str = "looking at this machine's own system";

/// Between two reports of who waits for the look of another.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The look at this machine's own system, which takes memory: one sandbox after another.
#[derive(Debug, Default)]
struct ScanLock {
    /// How many entries the look that is on has seen.
    seen: Mutex<Option<u64>>,
    ended: Condvar,
}

impl ScanLock {
    /// Waits for its turn; `progress` is told how far the look of the other is.
    fn begin(&self, progress: &mut dyn FnMut(String)) -> ScanGuard<'_> {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        while let Some(entries) = *seen {
            let waited = self.ended.wait_timeout(seen, PROGRESS_INTERVAL);
            let waited = waited.unwrap_or_else(PoisonError::into_inner);
            seen = waited.0;
            if waited.1.timed_out() {
                progress(format!(
                    "{SCANNING}, for another sandbox first: {entries} entries so far"
                ));
            }
        }
        *seen = Some(0);
        ScanGuard(self)
    }
}

/// One look; the next begins when it is dropped.
struct ScanGuard<'a>(&'a ScanLock);

impl ScanGuard<'_> {
    fn report(&self, entries: u64, progress: &mut dyn FnMut(String)) {
        *self.0.seen.lock().unwrap_or_else(PoisonError::into_inner) = Some(entries);
        progress(format!("{SCANNING}: {entries} entries so far"));
    }
}

impl Drop for ScanGuard<'_> {
    fn drop(&mut self) {
        *self.0.seen.lock().unwrap_or_else(PoisonError::into_inner) = None;
        self.0.ended.notify_one();
    }
}

impl Images {
    /// Opens the store in the cache.
    pub fn open(
        cache: &Path,
        root: &Path,
        embedded: bool,
        private_registries: Private,
    ) -> Result<Self, ImageError> {
        let store = Store::open(cache)?;
        let (cache, root) = (cache.to_owned(), root.to_owned());
        let users = lock_shared(&cache).map_err(|source| ImageError::Io {
            what: "lock",
            path: cache.clone(),
            source,
        })?;
        let (manifests, image_exports, scan_lock) = Default::default();
        let remote_cache =
            Arc::new(Kept::new(cache.join("images/laptops"), remote_cache_max(&cache)));
        Ok(Self {
            store,
            cache,
            root,
            embedded,
            private_registries,
            manifests,
            image_exports,
            remote_cache,
            users,
            scan_lock,
        })
    }

    /// The store, for imports.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Which registries may be on private addresses.
    pub(crate) fn private_registries(&self) -> &Private {
        &self.private_registries
    }

    /// Laptops that lend sandboxes their system.
    pub(crate) fn image_exports(&self) -> &HostImageExports {
        &self.image_exports
    }

    /// Removes what only images that are not in `keep` need. Blocks.
    pub fn collect(&self, keep: &[String]) -> Result<Collected, Refused> {
        let parsed: Result<BTreeSet<Digest>, _> = keep.iter().map(|text| text.parse()).collect();
        let keep = parsed.map_err(|_| {
            Refused::new(StreamErrorCode::Invalid, "the list of images holds what is no digest")
        })?;
        // Of another node agent's images nothing is known here.
        if flock(&self.users, FlockOperation::NonBlockingLockExclusive).is_err() {
            let _ = flock(&self.users, FlockOperation::LockShared);
            let why = "another node agent uses this cache too: images stay while it does";
            return Err(Refused::new(StreamErrorCode::Limit, why));
        }
        let collected = collect(&self.store, &keep, COLLECT_GRACE);
        let _ = flock(&self.users, FlockOperation::LockShared);
        collected.map_err(|error| {
            let code = match error {
                ImageError::Busy => StreamErrorCode::Limit,
                _ => StreamErrorCode::Internal,
            };
            Refused::new(code, chain(&error))
        })
    }

    /// Makes the image of a sandbox ready. `progress` is told what it does.
    pub fn prepare(
        &self,
        assignment: &Assignment,
        dir: &SandboxDir,
        progress: &mut dyn FnMut(String),
    ) -> Result<Image, Failure> {
        match assignment.spec.image.as_ref().and_then(|image| image.source.as_ref()) {
            Some(Source::Oci(name)) => self.prepare_oci(name, &assignment.image_digest, progress),
            Some(Source::Local(image)) => {
                let home = Path::new(std::ffi::OsStr::from_bytes(&image.home));
                self.prepare_local(home, self.remote(assignment), dir, progress)
            }
            None => Err(permanent("the control plane sent a sandbox without an image".into())),
        }
    }

    fn prepare_oci(
        &self,
        name: &str,
        digest: &str,
        progress: &mut dyn FnMut(String),
    ) -> Result<Image, Failure> {
        let text = if digest.is_empty() { name } else { digest };
        let digest: Digest = text.parse().map_err(|_| {
            permanent(format!(
                "the image `{name}` has no digest here: `tow image pull` or `tow image import` brings it in"
            ))
        })?;
        let mut on_progress =
            |step: towline_images::Progress| progress(format!("image: {}", step.stage));
        let prepared = prepare(&self.store, &digest, &mut on_progress).map_err(|error| {
            let transient = matches!(error, ImageError::Io { .. });
            Failure { reason: chain(&error), transient }
        })?;
        let digest = prepared.digest.to_string();
        Ok(Image { digest, layers: prepared.layers, config: prepared.config, local: None })
    }

    /// Whose files a local image has, where they are not this machine's own.
    fn remote(&self, assignment: &Assignment) -> Option<RemoteImage> {
        let image = assignment.spec.image.as_ref().and_then(|image| image.source.as_ref());
        if self.embedded || !matches!(image, Some(Source::Local(_))) {
            return None;
        }
        let sandbox = assignment.sandbox;
        let cache = match assignment.project.as_str() {
            // An older control plane does not say whose it is: it shares with none.
            "" => self.remote_cache.of_project(&format!("none but {sandbox}")),
            project => self.remote_cache.of_project(project),
        };
        Some(RemoteImage {
            export: self.image_exports.of(sandbox),
            cache,
            owner: assignment.owner.clone(),
        })
    }

    /// Has a laptop say what it has, for a sandbox whose image that will be.
    pub(crate) async fn fetch_manifest(
        &self,
        assignment: &Assignment,
        dir: &SandboxDir,
        progress: impl Fn(String),
    ) -> Result<(), Failure> {
        let own = dir.local_manifest();
        // A copy gets that of its source.
        let has_one = own.exists() || assignment.copies().is_some();
        let Some(remote) = self.remote(assignment).filter(|_| !has_one) else { return Ok(()) };
        if self.bytes_of_manifests() > MANIFESTS_MAX {
            let reason =
                "too many laptops lend their system to this node: name an image (`--image REF`)";
            return Err(permanent(reason.into()));
        }
        progress("waiting for the laptop whose system is the image".into());
        let manifest =
            remote.fetch_manifest().await.map_err(|error| permanent(error.to_string()))?;
        dir.create().map_err(|error| permanent(chain(&error)))?;
        keep(&manifest, &own).map_err(|error| store_failure(&error))
    }

    fn bytes_of_manifests(&self) -> usize {
        let manifests = self.manifests.lock().unwrap_or_else(PoisonError::into_inner);
        manifests.values().filter_map(Weak::upgrade).map(|used| used.bytes().len()).sum()
    }

    fn prepare_local(
        &self,
        home: &Path,
        remote: Option<RemoteImage>,
        dir: &SandboxDir,
        progress: &mut dyn FnMut(String),
    ) -> Result<Image, Failure> {
        let failed = |error: local::LocalError| permanent(chain(&error));
        let stored = dir.local_manifest();
        let manifest = if stored.exists() {
            local::open(&stored).map_err(failed)?
        } else if remote.is_some() {
            let reason = "it is not known any more what the laptop has: `tow run --new`";
            return Err(permanent(reason.into()));
        } else {
            progress(SCANNING.into());
            let scan = self.scan_lock.begin(progress);
            let mut seen = |entries| scan.report(entries, progress);
            let built = local::build(&self.cache, &self.root, home, &mut seen).map_err(failed)?;
            drop(scan);
            keep(&built.path, &stored).map_err(|error| store_failure(&error))?;
            built.manifest
        };
        let manifest = self.shared(manifest);
        crate::memory::trim();
        let digest = manifest.digest().to_string();
        let server = match remote {
            None => local::serve(manifest, &self.root).map_err(failed)?,
            Some(_) => Server::without_files(manifest),
        };
        let local = Some(Arc::new(LocalImage::new(server, remote)));
        Ok(Image { digest, layers: Vec::new(), config: ImageConfig::default(), local })
    }

    /// The manifest that others use already, if it is the same.
    fn shared(&self, manifest: Arc<Manifest>) -> Arc<Manifest> {
        let mut manifests = self.manifests.lock().unwrap_or_else(PoisonError::into_inner);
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

/// How much is kept of laptops' files: no more than a tenth of the disk.
fn remote_cache_max(cache: &Path) -> u64 {
    let disk = rustix::fs::statvfs(cache).map(|disk| disk.f_blocks.saturating_mul(disk.f_frsize));
    REMOTE_CACHE_MAX.min(disk.unwrap_or(u64::MAX) / 10)
}

/// Says that this node agent uses the cache, for as long as the file is held.
fn lock_shared(cache: &Path) -> io::Result<fs::File> {
    let file = fs::File::options().create(true).append(true).open(cache.join("images/.users"))?;
    flock(&file, FlockOperation::LockShared)?;
    Ok(file)
}

/// Links a file of the cache, or copies it where the cache is another file system.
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

fn store_failure(error: &io::Error) -> Failure {
    if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
        let reason = "no space left on the node for the sandbox: free some, or remove sandboxes \
                      (`tow rm`)";
        return permanent(reason.into());
    }
    // The cache may have forgotten the manifest in this moment.
    let transient = error.kind() == io::ErrorKind::NotFound;
    Failure { reason: format!("could not keep the local image's manifest: {error}"), transient }
}
