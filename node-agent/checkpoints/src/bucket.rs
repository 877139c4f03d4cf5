//! Copies of parts in an S3-compatible bucket that all of a cluster's nodes share.
//!
//! Uploads and collections on different nodes exclude each other without conditional writes. Each
//! first announces itself, and then lists the lineage, so at least one of the two sees the other:
//!
//! - An upload writes its manifest first. A collection keeps recent manifests and their packs.
//! - A collection writes a lock before it deletes anything. An upload waits while it sees one.

mod client;
mod collect;
mod records;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::{Semaphore, SemaphorePermit};
use towline_bucket::{BucketConfig, Connector, Folder};

use self::client::{Client, Name};
use crate::error::{Error, Place, Result};
use crate::{Object, Part, Progress, Store};

/// The time for which an uploaded part is safe from collection without being committed.
pub const UPLOAD_VALIDITY: Duration = Duration::from_secs(30 * 60);
/// The interval at which a long upload writes its manifest again.
const RENEW_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The age below which a collection keeps every object.
const GRACE: Duration = Duration::from_secs(60 * 60);
/// The age at which the lock of a collection that has crashed is ignored.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// The shortest interval at which a blocked upload tries again. It grows with the wait. Some services
/// permit one write to a key in a second.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(1100);
/// The number of packs in memory, for all transfers together.
const TRANSFERS_MAX: usize = 3;

/// A bucket. Clones share their connections and their limit on memory.
#[derive(Debug, Clone)]
pub struct Bucket {
    connector: Arc<Connector>,
    transfers: Arc<Semaphore>,
    pub(crate) grace: Duration,
}

impl Bucket {
    /// Checks the configuration and the files that it names, and sends no request. Clusters with
    /// different ids can share a bucket.
    pub fn open(config: &BucketConfig, cluster_id: &str) -> Result<Bucket> {
        let connector = Connector::new(config, Folder::Checkpoints(cluster_id))?;
        connector.client()?;
        let transfers = Arc::new(Semaphore::new(TRANSFERS_MAX));
        Ok(Bucket { connector: Arc::new(connector), transfers, grace: GRACE })
    }

    /// Uploads the objects of a part that the bucket lacks, and returns the bytes sent.
    ///
    /// Commit the part within [`UPLOAD_VALIDITY`], or else call this again.
    pub async fn upload(&self, store: &Store, part: Part, progress: &Progress) -> Result<u64> {
        let _pin = store.pin(part);
        let manifest = Object::manifest(part.manifest);
        let mut sent = 0;
        let mut is_counted = false;
        let mut blocked_since = None;

        loop {
            // The manifest announces the upload, so it is written before the lineage is listed.
            let started = Instant::now();
            let client = self.client().await?;
            sent += self.send(&client, store, part, manifest).await?;

            let Some(missing) = missing_packs(&client, store, part).await? else {
                let waited = blocked_since.get_or_insert(started).elapsed();
                if waited > self.connector.timeout() {
                    let detail = "another node is collecting it, or its listings are out of date";
                    return Err(Error::Bucket { detail: detail.into() });
                }
                progress.advance(0)?;
                tokio::time::sleep(LOCK_POLL_INTERVAL.max(waited / 4)).await;
                continue;
            };

            blocked_since = None;
            if !std::mem::replace(&mut is_counted, true) {
                progress.add_total(missing.iter().filter_map(|pack| pack.size).sum());
                // This finds a bucket that alters what it stores, while other copies still exist.
                client.get(part.lineage, manifest).await?;
            }

            // Start packs only while the manifest is recent. Another round then writes it again.
            let is_listed_whole = missing.is_empty();
            let in_time = missing.into_iter().take_while(|_| started.elapsed() < RENEW_INTERVAL);
            let transfers = stream::iter(in_time).map(|pack| self.send(&client, store, part, pack));
            let mut transfers = transfers.buffer_unordered(TRANSFERS_MAX);
            while let Some(bytes) = transfers.try_next().await? {
                sent += bytes;
                progress.advance(bytes)?;
            }

            if started.elapsed() < RENEW_INTERVAL {
                return Ok(sent);
            }
            if is_listed_whole {
                return Err(Error::TimedOut);
            }
        }
    }

    /// Downloads and verifies the objects of a part that the store lacks, and returns their size.
    pub async fn download(&self, store: &Store, part: Part, progress: &Progress) -> Result<u64> {
        let _pin = store.pin(part);
        let client = self.client().await?;

        let mut received = 0;
        // The packs are known only from the manifest, so the first round may fetch just that. The
        // second fetches the packs. In the third, `missing` finds the part complete and flushes it.
        for _ in 0..3 {
            let missing = blocking(store, move |store| store.missing(part)).await?;
            if missing.is_empty() {
                return Ok(received);
            }
            progress.add_total(missing.iter().filter_map(|pack| pack.size).sum());

            let transfers = stream::iter(missing).map(|object| {
                let client = &client;
                async move {
                    let _permit = self.permit().await;
                    let bytes = client.get(part.lineage, object).await?;
                    let size = bytes.len() as u64;
                    blocking(store, move |store| store.add(part.lineage, object.digest, &bytes))
                        .await?;
                    progress.advance(object.size.unwrap_or(0)).map(|()| size)
                }
            });

            let mut transfers = transfers.buffer_unordered(TRANSFERS_MAX);
            while let Some(bytes) = transfers.try_next().await? {
                received += bytes;
            }
        }
        Err(Error::Corrupt { place: Place::Node, object: part.manifest })
    }

    async fn send(
        &self,
        client: &Client,
        store: &Store,
        part: Part,
        object: Object,
    ) -> Result<u64> {
        // A manifest does not wait for the packs of other uploads, which could outlast its renewal.
        let _permit = if object.size.is_some() { Some(self.permit().await) } else { None };
        let bytes = blocking(store, move |store| store.object_bytes(part.lineage, object.digest));
        let bytes = bytes.await?;
        let size = bytes.len() as u64;
        client.put(part.lineage, Name::of(object), bytes).await?;
        Ok(size)
    }

    async fn permit(&self) -> SemaphorePermit<'_> {
        self.transfers.acquire().await.expect("the semaphore is never closed")
    }

    async fn client(&self) -> Result<Client> {
        blocking(&self.connector, |connector| Ok(Client(connector.client()?))).await
    }
}

/// Returns the packs of a part that the bucket lacks, or `None` if a collection may interfere.
async fn missing_packs(client: &Client, store: &Store, part: Part) -> Result<Option<Vec<Object>>> {
    let needed = blocking(store, move |store| store.needed(part)).await?;
    let mut missing: HashSet<Object> = needed.into_iter().collect();
    let mut now = None;
    let mut lock_time = None;

    // Locks sort first. A collection whose lock is not listed has therefore either finished before
    // the rest is listed, or will see the manifest.
    let listing = client.list(part.lineage, |entry| match entry.name {
        Name::Lock(_) if entry.size > 0 => lock_time = lock_time.max(Some(entry.written)),
        Name::Manifest(digest) if digest == part.manifest => now = Some(entry.written),
        Name::Pack(digest) => drop(missing.remove(&Object { digest, size: Some(entry.size) })),
        _ => {}
    });
    listing.await?;

    // Both times are from the bucket's clock, so the nodes' clocks do not matter.
    let is_free =
        now.is_some_and(|now| lock_time.is_none_or(|lock_time| lock_time + LOCK_TIMEOUT < now));
    Ok(is_free.then(|| missing.into_iter().collect()))
}

/// Runs blocking work on a clone of `shared`.
async fn blocking<S: Clone + Send + 'static, T: Send + 'static>(
    shared: &S,
    work: impl FnOnce(S) -> Result<T> + Send + 'static,
) -> Result<T> {
    let shared = shared.clone();
    tokio::task::spawn_blocking(move || work(shared)).await.unwrap_or_else(|error| {
        Err(Error::Io { action: "copy a checkpoint", source: error.into() })
    })
}
