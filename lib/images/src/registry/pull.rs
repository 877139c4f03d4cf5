//! Pulls an image: manifest, config and layers. Layers are converted to disks while later ones
//! download.
//!
//! The image is recorded last, after all blobs are verified and all disks are built. A cancelled
//! pull leaves complete blobs, complete disks and partial downloads, all of which the next pull
//! reuses.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::spawn_blocking;

use super::address_policy::PrivateRegistries;
use super::blob;
use super::credentials::Credentials;
use super::error::PullError;
use super::manifest::{self, Resolved};
use super::progress::TransferProgress;
use super::reference::Reference;
use super::referrers;
use super::retry::RetryPolicy;
use super::session::{Options, Session};
use crate::artifact::Descriptor;
use crate::document::{self, Blob, Config};
use crate::error::ImageError;
use crate::prepare::{Blobs, build_disks, disk_bytes};
use crate::referrers::Signed;
use crate::store::{Scratch, read_document};
use crate::{Digest, Imported, Progress, Store, StoredImage, limits};

/// Maximum number of concurrent layer downloads per image.
const DOWNLOADS_MAX: usize = 3;
/// Interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// Parameters of a pull.
#[derive(Debug)]
pub struct PullRequest {
    /// The image reference, as given by the user.
    pub reference: String,
    /// Credentials, used for this pull only.
    pub credentials: Option<Credentials>,
    /// Whether plain HTTP, or an untrusted certificate, is allowed.
    pub insecure: bool,
}

/// The attestations of a pulled image, whose blobs are in the store, or the reason why they could
/// not be pulled.
pub type PulledReferrers = Result<Vec<Descriptor>, PullError>;

/// Pulls images into a store.
#[derive(Debug, Clone)]
pub struct Puller {
    /// The destination store.
    pub store: Store,
    /// Limits concurrent disk builds, each of which uses all CPUs.
    pub turns: Arc<Semaphore>,
    /// The registries that are allowed to have private addresses.
    pub private: PrivateRegistries,
    /// Retry limits and timeouts.
    pub pace: RetryPolicy,
}

impl Puller {
    /// Pulls an image, reporting to `progress`. Dropping the future cancels the pull.
    pub async fn pull(
        &self,
        request: PullRequest,
        progress: &watch::Sender<Option<Progress>>,
    ) -> Result<Imported, PullError> {
        let (session, reference, _gc_guard) = self.open(request, progress).await?;
        self.image(&session, &reference, progress).await
    }

    /// Like [`Puller::pull`], and also pulls the image's attestations.
    pub async fn pull_with_referrers(
        &self,
        request: PullRequest,
        progress: &watch::Sender<Option<Progress>>,
    ) -> Result<(Imported, PulledReferrers), PullError> {
        let (session, reference, _gc_guard) = self.open(request, progress).await?;
        let imported = self.image(&session, &reference, progress).await?;
        set_stage(progress, "looking for attestations".into());
        let referrers = referrers::pull(&session, &self.store, &imported.digest).await;
        Ok((imported, referrers))
    }

    /// Downloads an image and its attestations into a temporary store, which verifies the digest of
    /// every byte that the registry serves. Returns the image's digest and its attestations.
    pub async fn inspect(
        &self,
        request: PullRequest,
        progress: &watch::Sender<Option<Progress>>,
    ) -> Result<(Digest, Vec<Signed>), PullError> {
        let (session, reference, scratch) = self.open(request, progress).await?;

        let mut store = Store::open(&scratch.path("inspected"))?;
        store.collector.clone_from(&self.store.collector);
        let resolved = manifest::resolve(&session, &store, &reference).await?;
        self.check(&resolved)?;

        let parts = [&[resolved.manifest.config][..], &resolved.manifest.layers[..]].concat();
        let transfer = TransferProgress::new(parts.iter().map(|part| part.size));
        let download = async {
            for (number, part) in parts.iter().enumerate() {
                let what =
                    if number == 0 { "the config".into() } else { format!("layer {number}") };
                blob::fetch(&session, &store, *part, &what, transfer.layer(number)).await?;
            }
            referrers::pull(&session, &store, &resolved.digest).await
        };
        let attestations = reporting(Box::pin(download), &transfer, progress).await?;

        // The temporary store is in the scratch directory, which must outlive the read.
        let read = spawn_blocking(move || {
            let _scratch = scratch;
            let read = attestations.iter().map(|referrer| crate::referrers::read(&store, referrer));
            read.collect::<Result<Vec<_>, _>>()
        });
        Ok((resolved.digest, read.await.map_err(|_| PullError::Interrupted)??.concat()))
    }

    /// Connects to the registry. The scratch directory blocks garbage collection, so blobs that a
    /// pull finds in the store remain.
    async fn open(
        &self,
        request: PullRequest,
        progress: &watch::Sender<Option<Progress>>,
    ) -> Result<(Session, Reference, Scratch), PullError> {
        let reference = Reference::parse(&request.reference)?;
        set_stage(progress, format!("connecting to {}", reference.registry));

        let store = self.store.clone();
        let scratch = spawn_blocking(move || store.scratch());
        let scratch = scratch.await.map_err(|_| PullError::Interrupted)??;

        let options = Options {
            credentials: request.credentials,
            insecure: request.insecure,
            private: &self.private,
            retry: self.pace.clone(),
            scopes: vec![format!("repository:{}:pull", reference.repository)],
        };
        let session = Session::open(&reference, options).await?;
        Ok((session, reference, scratch))
    }

    async fn image(
        &self,
        session: &Session,
        reference: &Reference,
        progress: &watch::Sender<Option<Progress>>,
    ) -> Result<Imported, PullError> {
        let resolved = manifest::resolve(session, &self.store, reference).await?;
        self.check(&resolved)?;

        let config_blob = resolved.manifest.config;
        let unreported = TransferProgress::new([config_blob.size]);
        blob::fetch(session, &self.store, config_blob, "the config", unreported.layer(0)).await?;
        let config =
            read_document(&self.store.blob(&config_blob.digest), &config_blob.digest, "config")?;
        let config = document::config(&config)?;

        let transfer = Arc::new(TransferProgress::new(
            resolved.manifest.layers.iter().map(|layer| layer.size),
        ));

        // Make room for all layers at once. They download concurrently, so checks of their own would
        // each count on the same free space.
        let missing =
            resolved.manifest.layers.iter().filter(|layer| !self.store.has_blob(&layer.digest));
        let bytes = missing.map(|layer| layer.size + disk_bytes(layer)).sum();
        let store = self.store.clone();
        spawn_blocking(move || store.reclaim(bytes)).await.map_err(|_| PullError::Interrupted)?;

        let work = self.layers(session, &resolved, config, &transfer);
        reporting(Box::pin(work), &transfer, progress).await?;
        self.record(resolved).await
    }

    fn check(&self, resolved: &Resolved) -> Result<(), ImageError> {
        let manifest = &resolved.manifest;
        if manifest.config.size > limits::DOCUMENT_MAX {
            let limit = format!("{} MiB", limits::DOCUMENT_MAX >> 20);
            return Err(ImageError::Limit { what: "size of the config".into(), limit });
        }

        let total = manifest.layers.iter().fold(0u64, |sum, layer| sum.saturating_add(layer.size));
        if total > limits::IMAGE_BYTES_MAX {
            let limit = format!("{} GiB", limits::IMAGE_BYTES_MAX >> 30);
            return Err(ImageError::Limit { what: "size of the layers".into(), limit });
        }
        Ok(())
    }

    /// Downloads the layers and builds their disks concurrently.
    async fn layers(
        &self,
        session: &Session,
        resolved: &Resolved,
        config: Config,
        transfer: &Arc<TransferProgress>,
    ) -> Result<(), PullError> {
        // The disks are built on a blocking thread, which learns of each finished download through
        // this channel.
        let (downloaded, downloads) = mpsc::channel();
        let aborted = Arc::new(AtomicBool::new(false));
        let pending = PendingBlobs {
            store: self.store.clone(),
            downloads,
            aborted: Arc::clone(&aborted),
            available: BTreeSet::new(),
            turns: Arc::clone(&self.turns),
            runtime: Handle::current(),
        };

        let store = self.store.clone();
        let manifest = resolved.manifest.clone();
        let build_progress = Arc::clone(transfer);
        let building = spawn_blocking(move || {
            let mut pending = pending;
            build_disks(&store, &manifest, &config, &mut pending, &mut |step: Progress| {
                build_progress.set_unpacking(format!("unpacking {}", step.stage));
            })
        });
        let building = async {
            match building.await {
                Ok(Ok(_disks)) => Ok(()),
                // The build failed because a download did. Wait, so that the download's error is
                // returned.
                Ok(Err(_)) if aborted.load(Ordering::Relaxed) => std::future::pending().await,
                Ok(Err(error)) => Err(error.into()),
                Err(_) => Err(PullError::Interrupted),
            }
        };

        let count = resolved.manifest.layers.len();
        let mut fetches: Vec<BoxFuture<'_, Result<(), PullError>>> = Vec::with_capacity(count);
        for (number, layer) in resolved.manifest.layers.iter().enumerate() {
            let downloaded = downloaded.clone();
            let what = format!("layer {} of {count}", number + 1);
            fetches.push(Box::pin(async move {
                blob::fetch(session, &self.store, *layer, &what, transfer.layer(number)).await?;
                // The send fails only if the builder has already exited.
                let _ = downloaded.send(layer.digest);
                Ok(())
            }));
        }

        // Each download has its own sender. Without this one, the channel closes when the last ends.
        drop(downloaded);
        let downloading = stream::iter(fetches).buffer_unordered(DOWNLOADS_MAX).try_collect::<()>();
        tokio::try_join!(downloading, building).map(|((), ())| ())
    }

    async fn record(&self, resolved: Resolved) -> Result<Imported, PullError> {
        let store = self.store.clone();
        let task = spawn_blocking(move || {
            manifest::publish(&store, &resolved)?;
            let digest = resolved.digest;
            let bytes = resolved.manifest.layers.iter().map(|layer| layer.size).sum();
            let layers = u32::try_from(resolved.manifest.layers.len()).unwrap_or(u32::MAX);
            store.record(&StoredImage { digest, bytes, layers })?;
            Ok::<_, ImageError>(Imported { digest, bytes, layers })
        });
        Ok(task.await.map_err(|_| PullError::Interrupted)??)
    }
}

fn set_stage(progress: &watch::Sender<Option<Progress>>, stage: String) {
    progress.send_replace(Some(Progress { stage, done: 0, total: 0 }));
}

/// Runs `work`, and reports the transfer's progress meanwhile.
async fn reporting<T>(
    mut work: impl Future<Output = T> + Unpin,
    transfer: &TransferProgress,
    progress: &watch::Sender<Option<Progress>>,
) -> T {
    loop {
        progress.send_replace(Some(transfer.progress()));
        if let Ok(done) = tokio::time::timeout(REPORT_INTERVAL, &mut work).await {
            return done;
        }
    }
}

/// Source of blobs that are still being downloaded.
struct PendingBlobs {
    store: Store,
    downloads: mpsc::Receiver<Digest>,
    /// Set if the channel closed before all blobs arrived.
    aborted: Arc<AtomicBool>,
    available: BTreeSet<Digest>,
    turns: Arc<Semaphore>,
    runtime: Handle,
}

impl Blobs for PendingBlobs {
    fn path(&self, digest: &Digest) -> PathBuf {
        self.store.blob(digest)
    }

    fn wait(&mut self, blobs: &[Blob]) -> Result<(), ImageError> {
        while !blobs.iter().all(|blob| self.available.contains(&blob.digest)) {
            let downloaded = self.downloads.recv().map_err(|_| {
                self.aborted.store(true, Ordering::Relaxed);
                ImageError::Input(std::io::ErrorKind::ConnectionAborted.into())
            })?;
            self.available.insert(downloaded);
        }
        Ok(())
    }

    fn acquire_permit(&mut self) -> Option<OwnedSemaphorePermit> {
        // The semaphore is never closed, and each permit is released after one disk.
        self.runtime.block_on(Arc::clone(&self.turns).acquire_owned()).ok()
    }
}
