//! Pushes an image: layers, config, attestations, and finally the tag.
//!
//! A tag therefore never refers to an incomplete image, or to one that lacks its attestations. A
//! cancelled push leaves complete blobs, which the next push reuses. A few layers are uploaded
//! concurrently, as in a pull.

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use reqwest::Method;
use reqwest::header::CONTENT_TYPE;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::address_policy::PrivateRegistries;
use super::credentials::Credentials;
use super::error::PullError;
use super::manifest::CONTENT_DIGEST;
use super::progress::TransferProgress;
use super::push_error::PushError;
use super::reference::{Reference, Version};
use super::referrers;
use super::retry::RetryPolicy;
use super::session::{Body, Options, RegistryRequest, Session};
use super::upload::{Mounts, Outcome, upload};
use crate::artifact::Descriptor;
use crate::document::Blob;
use crate::export::{CONFIG, Stored, open_blob};
use crate::{Digest, ImageError, Progress, Store};

/// Maximum number of concurrent layer uploads per image.
const UPLOADS_MAX: usize = 3;
/// Maximum number of repositories considered as mount sources.
const MOUNT_SOURCES_MAX: usize = 8;
/// Interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// Parameters of a push.
#[derive(Debug)]
pub struct PushRequest {
    /// Digest of the image's manifest.
    pub digest: Digest,
    /// The target reference, as given by the user.
    pub reference: String,
    /// Credentials, used for this push only.
    pub credentials: Option<Credentials>,
    /// Whether plain HTTP and untrusted certificates are allowed.
    pub insecure: bool,
    /// References of images that may share layers with this one. Those in other registries are
    /// ignored.
    pub mount_from: Vec<String>,
}

/// Result of a push.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pushed {
    /// Digest of the manifest.
    pub digest: Digest,
    /// The fully qualified reference.
    pub reference: String,
    /// Total size of the uploaded blobs.
    pub bytes_sent: u64,
    /// Number of uploaded blobs, including the config.
    pub blobs_sent: u32,
    /// Number of blobs that the repository already had.
    pub blobs_there: u32,
    /// Number of blobs mounted from another repository.
    pub blobs_mounted: u32,
}

/// Pushes images from a store.
#[derive(Debug, Clone)]
pub struct Pusher {
    /// The source store.
    pub store: Store,
    /// The registries that are allowed to have private addresses.
    pub private: PrivateRegistries,
    /// Retry limits and timeouts.
    pub pace: RetryPolicy,
}

impl Pusher {
    /// Pushes an image, reporting to `progress`. Dropping the future cancels the push.
    pub async fn push(
        &self,
        request: PushRequest,
        progress: &watch::Sender<Option<Progress>>,
    ) -> Result<Pushed, PushError> {
        self.push_image(request, &[], progress, None).await
    }

    /// Like [`Pusher::push`], and attaches attestations whose blobs are in the store.
    pub async fn push_with_referrers(
        &self,
        request: PushRequest,
        referrers: &[Descriptor],
        progress: &watch::Sender<Option<Progress>>,
    ) -> Result<Pushed, PushError> {
        self.push_image(request, referrers, progress, None).await
    }

    /// Like [`Pusher::push`], but uploads large blobs in chunks of `chunk_size` bytes, not whole.
    pub async fn push_with_chunk_size(
        &self,
        request: PushRequest,
        progress: &watch::Sender<Option<Progress>>,
        chunk_size: NonZeroU64,
    ) -> Result<Pushed, PushError> {
        self.push_image(request, &[], progress, Some(chunk_size)).await
    }

    async fn push_image(
        &self,
        request: PushRequest,
        referrers: &[Descriptor],
        progress: &watch::Sender<Option<Progress>>,
        chunk_size: Option<NonZeroU64>,
    ) -> Result<Pushed, PushError> {
        let to = Reference::parse(&request.reference)?;
        let version = match &to.version {
            Version::Tag(tag) => tag.clone(),
            Version::Digest(named) if *named == request.digest => named.to_string(),
            Version::Digest(named) => {
                return Err(PushError::NamedByDigest { named: *named, digest: request.digest });
            }
        };

        set_stage(progress, format!("connecting to {}", to.registry));
        let store = self.store.leased();
        let digest = request.digest;
        let opening = spawn_blocking(move || {
            // The guard and the lease keep the image until the push ends.
            let gc_guard = (store.gc_guard()?, store.clone());
            let image = Stored::open(&store, &digest)?;
            // Report missing blobs before sending anything.
            for (blob, what) in parts(&image) {
                open_blob(&store, blob, &what)?;
            }
            Ok::<_, ImageError>((image, gc_guard))
        });
        let (image, _gc_guard) = opening.await.map_err(|_| PullError::Interrupted)??;

        // Mounting a blob from another repository takes the right to pull from that one.
        let mount_sources = repositories(&to, &request.mount_from);
        let scopes = std::iter::once(format!("repository:{}:pull,push", to.repository));
        let options = Options {
            credentials: request.credentials,
            insecure: request.insecure,
            private: &self.private,
            retry: self.pace.clone(),
            scopes: scopes
                .chain(mount_sources.iter().map(|f| format!("repository:{f}:pull")))
                .collect(),
        };
        let session = Session::open(&to, options).await.map_err(|e| PushError::of(&to, e))?;

        let push = Push {
            session: &session,
            store: &self.store,
            chunk_size,
            counters: Counters::default(),
        };
        let result = push.blobs(&image, &Mounts::new(mount_sources), progress).await;
        result.map_err(|error| PushError::of(&to, error))?;

        // Attestations need their subject in the registry, but the tag must come last. So the manifest
        // is first uploaded under its digest alone.
        if !referrers.is_empty() {
            set_stage(progress, "uploading attestations".into());
            push.manifest(&image, &digest.to_string(), &to).await?;
            let result = referrers::push(&session, &self.store, &digest, referrers).await;
            result.map_err(|error| PushError::Attestations(Box::new(PushError::of(&to, error))))?;
        }

        set_stage(progress, "uploading the manifest".into());
        push.manifest(&image, &version, &to).await?;
        Ok(push.counters.pushed(digest, to.to_string()))
    }
}

fn set_stage(progress: &watch::Sender<Option<Progress>>, stage: String) {
    progress.send_replace(Some(Progress { stage, done: 0, total: 0 }));
}

/// Returns an image's blobs: its layers, then its config.
fn parts(image: &Stored) -> Vec<(Blob, String)> {
    let mut parts = image.layers();
    let config = image.manifest.config;
    parts.retain(|(blob, _)| blob.digest != config.digest);
    parts.push((config, CONFIG.into()));
    parts
}

/// Returns the other repositories of the target registry that `names` refer to.
fn repositories(to: &Reference, names: &[String]) -> Vec<String> {
    let mut sources: Vec<String> = Vec::new();
    for name in names {
        let Ok(other) = Reference::parse(name) else { continue };
        let is_new = other.repository != to.repository && !sources.contains(&other.repository);
        if other.registry == to.registry && is_new && sources.len() < MOUNT_SOURCES_MAX {
            sources.push(other.repository);
        }
    }
    sources
}

/// A push in progress.
struct Push<'a> {
    session: &'a Session,
    store: &'a Store,
    chunk_size: Option<NonZeroU64>,
    counters: Counters,
}

#[derive(Default)]
struct Counters {
    bytes: AtomicU64,
    sent: AtomicU32,
    existing: AtomicU32,
    mounted: AtomicU32,
}

impl Push<'_> {
    async fn blobs(
        &self,
        image: &Stored,
        mounts: &Mounts,
        progress: &watch::Sender<Option<Progress>>,
    ) -> Result<(), PullError> {
        let mut layers = parts(image);
        let config = layers.pop();
        let transfer = TransferProgress::for_push(layers.iter().map(|(blob, _)| blob.size));

        let mut uploads: Vec<BoxFuture<'_, Result<(), PullError>>> =
            Vec::with_capacity(layers.len());
        for (number, (blob, what)) in layers.iter().enumerate() {
            let layer_progress = transfer.layer(number);
            uploads.push(Box::pin(async move {
                let outcome = upload(
                    self.session,
                    self.store,
                    *blob,
                    what,
                    mounts,
                    layer_progress,
                    self.chunk_size,
                )
                .await?;
                self.counters.add(*blob, outcome);
                Ok(())
            }));
        }

        // The report never ends, so the selection ends with the uploads.
        let sending = stream::iter(uploads).buffer_unordered(UPLOADS_MAX).try_collect::<()>();
        let report = async {
            loop {
                progress.send_replace(Some(transfer.progress()));
                tokio::time::sleep(REPORT_INTERVAL).await;
            }
        };
        tokio::select! {
            sent = sending => sent?,
            () = report => {}
        }

        if let Some((blob, what)) = config {
            let unreported = TransferProgress::for_push([blob.size]);
            let layer_progress = unreported.layer(0);
            let outcome = upload(
                self.session,
                self.store,
                blob,
                &what,
                mounts,
                layer_progress,
                self.chunk_size,
            )
            .await?;
            self.counters.add(blob, outcome);
        }
        Ok(())
    }

    /// Uploads the manifest, which tags the image.
    async fn manifest(
        &self,
        image: &Stored,
        version: &str,
        to: &Reference,
    ) -> Result<(), PushError> {
        let what = format!("manifest {version} of {}", to.repository);
        let request = RegistryRequest {
            method: Method::PUT,
            url: self
                .session
                .url(&format!("manifests/{version}"))
                .map_err(|error| PushError::of(to, error))?,
            headers: vec![(CONTENT_TYPE, image.media_type.clone())],
            body: Body::Bytes(image.bytes.clone().into()),
            what: &what,
        };
        let response = self
            .session
            .retrying(|| self.session.send_request(&request))
            .await
            .map_err(|error| PushError::of(to, error))?;

        // The digest header is optional. A different digest means that the registry altered the
        // manifest.
        let Some(reported) = response.headers().get(CONTENT_DIGEST) else { return Ok(()) };
        let reported = reported.to_str().unwrap_or("an unreadable digest");
        if reported == image.digest.to_string() {
            return Ok(());
        }
        Err(PushError::OtherDigest {
            host: self.session.host(),
            expected: image.digest,
            found: reported.chars().filter(|c| !c.is_control()).take(100).collect(),
        })
    }
}

impl Counters {
    fn add(&self, blob: Blob, outcome: Outcome) {
        let count = match outcome {
            Outcome::Existed => &self.existing,
            Outcome::Mounted => &self.mounted,
            Outcome::Sent => {
                self.bytes.fetch_add(blob.size, Ordering::Relaxed);
                &self.sent
            }
        };
        count.fetch_add(1, Ordering::Relaxed);
    }

    fn pushed(self, digest: Digest, reference: String) -> Pushed {
        Pushed {
            digest,
            reference,
            bytes_sent: self.bytes.into_inner(),
            blobs_sent: self.sent.into_inner(),
            blobs_there: self.existing.into_inner(),
            blobs_mounted: self.mounted.into_inner(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_sources_are_other_repositories_of_the_same_registry() {
        let to = Reference::parse("reg:5000/mine:1").unwrap();
        let names = ["reg:5000/base:1", "reg:5000/base:2", "other/base", "reg:5000/mine", "A B"];
        assert_eq!(repositories(&to, &names.map(str::to_owned)), ["base"]);
    }
}
