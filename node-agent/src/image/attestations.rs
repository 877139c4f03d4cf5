//! The attestations of images. They belong to a project and an image: the control plane records the
//! digest of their index, and nodes store the index and copy it from each other.

mod attest;
mod serve;
mod verify;

use tokio::time::timeout;
use towline_attest::{Bundle, BundleError};
use towline_images::artifact::{Descriptor, Writer};
use towline_images::referrers::{self, Signed};
use towline_images::{Digest, ImageError, Store};
use towline_proto::v1::{SigningKey, StreamErrorCode};

use crate::error::chain;
use crate::gates::Refused;
use crate::image::access::ImageAccess;
use crate::image::peers::{Peers, RETRY_INTERVAL};
use crate::image::pull::image_code;

pub(crate) use serve::Attestations;

/// Maximum attempts to replace an index that others replace at the same time.
const ATTEMPTS_MAX: usize = 16;

/// The attestations of an image in the caller's project.
#[derive(Debug, Default)]
struct Recorded {
    /// The digest of their index. Empty: there are none.
    index: String,
    /// The keys that the project trusts or has retired.
    keys: Vec<SigningKey>,
}

impl Recorded {
    async fn of(access: &ImageAccess, image: Digest) -> Result<Self, Refused> {
        let trust = access.trust(&image.to_string()).await?;
        Ok(Self { index: trust.image.unwrap_or_default().attestations, keys: trust.keys })
    }

    /// Returns the referrers, and fetches them from another node if necessary.
    async fn referrers(
        &self,
        access: &ImageAccess,
        store: &Store,
        image: Digest,
    ) -> Result<Vec<Descriptor>, Refused> {
        match self.index.as_str() {
            "" => Ok(Vec::new()),
            index => fetch(&access.cluster, store, image, digest(index)?).await,
        }
    }
}

/// Returns the referrers that leave the cluster with an image. Their blobs are in the store.
pub(crate) async fn list(
    access: &ImageAccess,
    store: &Store,
    image: Digest,
) -> Result<Vec<Descriptor>, Refused> {
    match Recorded::of(access, image).await {
        Ok(recorded) => recorded.referrers(access, store, image).await,
        Err(refused) => match refused.code {
            // An older control plane records none, and nor does any for an image without a name.
            StreamErrorCode::Unsupported | StreamErrorCode::NotFound => Ok(Vec::new()),
            _ => Err(refused),
        },
    }
}

/// Returns the readable bundles of an index, and fetches them from another node if necessary.
pub(crate) async fn load(
    peers: &Peers,
    store: &Store,
    image: Digest,
    index: Digest,
) -> Result<Vec<Bundle>, Refused> {
    let listed = fetch(peers, store, image, index).await?;
    blocking(store, move |store| Ok(read(store, &listed)?.iter().flat_map(parse).collect())).await
}

/// Adds referrers that came with an image to those that the caller's project has for it.
pub(crate) async fn merge(
    access: &ImageAccess,
    store: &Store,
    image: Digest,
    incoming: Vec<Descriptor>,
) -> Result<(), Refused> {
    let change = Change { added: incoming, ..Change::default() };
    update(access, store, (image, Recorded::of(access, image).await?), &change).await
}

/// A change of an image's list of referrers.
#[derive(Debug, Default)]
struct Change {
    added: Vec<Descriptor>,
    /// The predicate types and key ids of the referrers to remove.
    superseded: Vec<(String, String)>,
    /// Remove all referrers, without reading them.
    replace: bool,
}

impl Change {
    fn apply(&self, mut listed: Vec<Descriptor>) -> Vec<Descriptor> {
        listed.retain(|referrer| {
            let label = referrers::label(referrer);
            !self.superseded.iter().any(|(kind, key)| label == Some((kind.as_str(), key.as_str())))
        });
        for referrer in &self.added {
            if !listed.iter().any(|known| known.digest == referrer.digest) {
                listed.push(referrer.clone());
            }
        }
        listed
    }
}

/// Applies a change to what was `recorded`, and again if that turns out to be outdated.
async fn update(
    access: &ImageAccess,
    store: &Store,
    (image, mut recorded): (Digest, Recorded),
    change: &Change,
) -> Result<(), Refused> {
    for _ in 0..ATTEMPTS_MAX {
        let current = if change.replace {
            Vec::new()
        } else {
            recorded.referrers(access, store, image).await?
        };
        let listed = change.apply(current);
        let write = blocking(store, move |store| {
            referrers::write_index((store, Writer::new(store)?), &listed)
        });
        let index = write.await?.to_string();

        // The control plane accepts the new index only if it still has the one that we have changed.
        if index == recorded.index
            || access.set_attestations(&image.to_string(), &index, &recorded.index).await?
        {
            return Ok(());
        }
        recorded = Recorded::of(access, image).await?;
    }

    let why = "the image's attestations keep being changed by others: try again";
    Err(Refused::new(StreamErrorCode::Limit, why))
}

/// Keeps fetching the indexes that this node must hold.
pub(crate) async fn replicate(peers: &Peers, store: &Store) {
    let mut duties = peers.duties();
    loop {
        let wanted = duties.borrow_and_update().attestations.clone();

        let mut again = std::time::Duration::MAX;
        for index in wanted.iter().filter_map(|index| index.parse::<Digest>().ok()) {
            if let Err(failure) = peers.fetch_artifact(store, index, index).await {
                tracing::warn!(%index, reason = failure.reason, "could not replicate attestations");
                again = RETRY_INTERVAL;
            }
        }

        if let Ok(Err(_)) = timeout(again, duties.changed()).await {
            return;
        }
    }
}

async fn fetch(
    peers: &Peers,
    store: &Store,
    image: Digest,
    index: Digest,
) -> Result<Vec<Descriptor>, Refused> {
    peers.fetch_artifact(store, index, image).await.map_err(|failure| {
        let why = format!(
            "the image's attestations are not available: {}; if they are lost, \
             `tow image attest --replace` creates new ones",
            failure.reason
        );
        Refused::new(StreamErrorCode::Unreachable, why)
    })?;
    blocking(store, move |store| referrers::list(store, &index)).await
}

/// Reads the layers of referrers, oldest first.
fn read(store: &Store, listed: &[Descriptor]) -> Result<Vec<Signed>, ImageError> {
    let mut listed: Vec<_> = listed.iter().collect();
    listed.sort_by(|a, b| referrers::created(a).cmp(referrers::created(b)));
    let layers = listed.into_iter().map(|referrer| referrers::read(store, referrer));
    Ok(layers.collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect())
}

fn parse(signed: &Signed) -> Result<Bundle, BundleError> {
    match signed {
        Signed::Bundle(bytes) => Bundle::parse(bytes),
        Signed::Envelope(bytes) => Bundle::parse_envelope(bytes),
        Signed::SimpleSigning { payload, signature } => {
            Bundle::parse_simple_signing(payload, signature)
        }
    }
}

pub(super) fn digest(text: &str) -> Result<Digest, Refused> {
    text.parse().map_err(|error| Refused::new(StreamErrorCode::Invalid, format!("{error}")))
}

/// Runs work on the store in a blocking thread.
pub(super) async fn blocking<T: Send + 'static>(
    store: &Store,
    work: impl FnOnce(&Store) -> Result<T, ImageError> + Send + 'static,
) -> Result<T, Refused> {
    let store = store.clone();
    match tokio::task::spawn_blocking(move || work(&store)).await {
        Ok(done) => done.map_err(|error| Refused::new(image_code(&error), chain(&error))),
        Err(error) => Err(Refused::new(StreamErrorCode::Internal, error.to_string())),
    }
}
