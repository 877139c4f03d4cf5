//! Deletes the objects of a bucket that no committed or recent manifest needs.

use std::collections::HashSet;
use std::time::{Duration, Instant, SystemTime};

use towline_proto::v1::ListBucketRootsResponse;

use super::Bucket;
use super::client::{Client, Entry, Name};
use super::records::describes;
use crate::error::{Error, Place, Result};
use crate::format::ClearPart;
use crate::key::new_salt;
use crate::{Digest, Lineage, Object, Part};

/// The time after its lock at which a collection stops. It is far below `LOCK_TIMEOUT`.
const DELETE_TIMEOUT: Duration = Duration::from_secs(2 * 60);
/// The time for which objects from before a recovery of the control plane are kept.
const FORGOTTEN_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
const DELETES_PER_REQUEST: usize = 1000;

impl Bucket {
    /// Deletes unneeded objects, and returns their size. Any node may call this at any time, but
    /// one is enough for a cluster.
    ///
    /// `roots` reads a lineage's committed parts linearizably, or returns `None` to skip it. A
    /// lineage that cannot be examined is left alone, and the first such error is returned after the
    /// others are done.
    pub async fn collect<F, Fut>(&self, roots: F) -> Result<u64>
    where
        F: Fn(Lineage) -> Fut,
        Fut: Future<Output = Option<ListBucketRootsResponse>>,
    {
        let mut freed = Ok(0);
        for lineage in self.client().await?.lineages().await? {
            let asked = Instant::now();
            let Some(roots) = roots(lineage).await else { continue };
            let outcome = self.collect_lineage(lineage, &roots, asked).await;
            freed = freed.and_then(|freed| Ok(freed + outcome?));
        }
        freed
    }

    async fn collect_lineage(
        &self,
        lineage: Lineage,
        roots: &ListBucketRootsResponse,
        asked: Instant,
    ) -> Result<u64> {
        let client = self.client().await?;
        let mut survey = Survey {
            client: &client,
            lineage,
            roots: HashSet::new(),
            forgotten_until: SystemTime::UNIX_EPOCH
                + Duration::from_millis(roots.forgotten_until_ms),
            grace: self.grace,
            asked,
            needed: HashSet::new(),
        };
        for part in &roots.parts {
            survey.roots.insert(Part::try_from(part)?);
        }

        // The first survey takes no lock and trusts the node's clock, so it deletes nothing. It avoids
        // the lock if there is no garbage, and otherwise reads the manifests before uploads must wait.
        if survey.garbage(None).await?.is_empty() {
            return Ok(0);
        }

        let lock = Name::Lock(Digest(new_salt()?));
        let deadline = tokio::time::Instant::now() + DELETE_TIMEOUT;
        client.put(lineage, lock, b"collecting".to_vec()).await?;

        let mut is_deleting = false;
        let sweep = async {
            let garbage = survey.garbage(Some(lock)).await?;
            let mut freed: u64 = 0;
            for batch in garbage.chunks(DELETES_PER_REQUEST) {
                // The rest waits for the next collection.
                if tokio::time::Instant::now() + DELETE_TIMEOUT / 2 > deadline {
                    break;
                }
                is_deleting = true;
                let names: Vec<Name> = batch.iter().map(|entry| entry.name).collect();
                client.delete(lineage, &names).await?;
                freed = batch.iter().fold(freed, |sum, entry| sum.saturating_add(entry.size));
            }
            Ok(freed)
        };
        let outcome =
            tokio::time::timeout_at(deadline, sweep).await.unwrap_or(Err(Error::TimedOut));

        // A deletion without an answer may still take effect, so its lock is left to expire.
        let is_settled = !is_deleting || !matches!(outcome, Err(Error::TimedOut));
        if is_settled && client.delete(lineage, &[lock]).await.is_err() {
            client.put(lineage, lock, Vec::new()).await?;
        }
        outcome
    }
}

/// Finds the garbage of one lineage.
struct Survey<'client> {
    client: &'client Client,
    lineage: Lineage,
    roots: HashSet<Part>,
    forgotten_until: SystemTime,
    grace: Duration,
    /// The time at which the roots were requested.
    asked: Instant,
    /// The manifests that were found to be needed, and their packs.
    needed: HashSet<Digest>,
}

impl Survey<'_> {
    /// Returns the objects to delete. With a `lock`, the time is taken from that object.
    async fn garbage(&mut self, lock: Option<Name>) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        self.client.list(self.lineage, |entry| entries.push(entry)).await?;

        let now = match lock {
            None => Some(SystemTime::now()),
            Some(lock) => {
                entries.iter().find(|entry| entry.name == lock).map(|entry| entry.written)
            }
        };
        let Some(now) = now else { return Ok(Vec::new()) };

        // A part that was committed after the roots were read is not among them. It was recent at that
        // time, so extend the grace period by the time that has passed since.
        let retention = Retention {
            now,
            recent: self.grace + self.asked.elapsed(),
            is_remembered: now < self.forgotten_until + FORGOTTEN_RETENTION,
            forgotten_until: self.forgotten_until + self.grace,
        };
        if entries.iter().all(|entry| retention.covers(entry)) {
            return Ok(Vec::new());
        }

        for entry in &entries {
            let Name::Manifest(manifest) = entry.name else { continue };
            let is_root = self.roots.contains(&Part { lineage: self.lineage, manifest });
            if (is_root || retention.covers(entry)) && self.needed.insert(manifest) {
                let bytes = self.client.get(self.lineage, Object::manifest(manifest)).await?;
                let packs = ClearPart::decode(Place::Bucket, manifest, &bytes)?.packs();
                self.needed.extend(packs.iter().map(|pack| pack.digest));
            }
        }

        entries.retain(|entry| !retention.covers(entry) && !self.is_needed(entry.name));
        Ok(entries)
    }

    fn is_needed(&self, name: Name) -> bool {
        match name {
            Name::Record(name) => self.roots.iter().any(|root| describes(name, root.manifest)),
            Name::Lock(digest) | Name::Manifest(digest) | Name::Pack(digest) => {
                self.needed.contains(&digest)
            }
        }
    }
}

/// The rule by which objects stay because of their age, whether or not a root needs them.
struct Retention {
    now: SystemTime,
    /// The age up to which an object may belong to a part that is not among the roots yet.
    recent: Duration,
    /// Whether the objects from before a recovery of the control plane are still retained.
    is_remembered: bool,
    /// The time up to which an object counts as being from before that recovery.
    forgotten_until: SystemTime,
}

impl Retention {
    fn covers(&self, entry: &Entry) -> bool {
        entry.written + self.recent >= self.now
            || (self.is_remembered && entry.written <= self.forgotten_until)
    }
}
