//! The records of what this node stores, which it offers to the control plane in each session.
//!
//! A control plane that has lost data sends no new lists before it has the offer. Its incomplete lists
//! therefore never replace what the node knows. The file `catalog.v1` keeps the records over a restart.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use prost::Message as _;
use tokio::time::{sleep, timeout};
use towline_checkpoints::{Key, Lineage};
use towline_images::Store;
use towline_proto::limits::INVENTORY_BATCH_MAX;
use towline_proto::v1::report_checkpoint_request::Outcome;
use towline_proto::v1::{
    self, Checkpoint, CheckpointCopy, CheckpointKind, NodeCatalog, NodeInventory,
    ReportCheckpointRequest,
};

use super::{CheckpointError, Checkpoints};
use crate::crashes::spawn_blocking;
use crate::error::chain;
use crate::vm::launch::blocking;

const FILE: &str = "catalog.v1";
/// Delay before a failed report or write is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Longest interval between two looks at the saved images.
const IMAGES_INTERVAL: Duration = Duration::from_secs(60);

impl Checkpoints {
    /// Returns the latest records, or `None` if the node has never had any.
    fn catalog(&self) -> Option<NodeCatalog> {
        let stored = blocking(|| std::fs::read(self.data_dir.join(FILE))).ok();
        let stored = stored.and_then(|bytes| NodeCatalog::decode(bytes.as_slice()).ok());
        let copies = self.duties.borrow().as_ref().map(|duties| duties.hold.clone());
        let images = self.node.peers.names.borrow().clone();

        // A list that the control plane has not sent yet keeps its stored value.
        if stored.is_none() && copies.is_none() {
            return None;
        }
        let older = stored.unwrap_or_default();
        Some(NodeCatalog {
            copies: copies.unwrap_or(older.copies),
            images: images.unwrap_or(older.images),
        })
    }

    /// Writes each change of the records to the disk.
    pub(super) async fn keep_catalog(&self) -> ! {
        let mut duties = self.duties.subscribe();
        let mut names = self.node.peers.names.subscribe();
        let mut stored_catalog = None;
        loop {
            let mut wait = Duration::MAX;
            if let Some(latest) =
                self.catalog().filter(|latest| stored_catalog.as_ref() != Some(latest))
            {
                let data_dir = self.data_dir.clone();
                let bytes = latest.encode_to_vec();
                match spawn_blocking(move || crate::store::write(&data_dir, FILE, &bytes)).await {
                    Ok(Ok(())) => stored_catalog = Some(latest),
                    _ => wait = RETRY_INTERVAL,
                }
            }

            tokio::select! {
                _ = duties.changed() => {}
                _ = names.changed() => {}
                () = sleep(wait) => {}
            }
        }
    }

    /// Reports the catalog in each session that asks for it, and the bucket's records after a recovery.
    pub(super) async fn report_inventories(&self) -> ! {
        let mut sessions = self.node.peers.session.subscribe();
        loop {
            let session = sessions.borrow_and_update().clone().filter(|it| it.wants_inventory);
            let report = async {
                let Some(session) = session else { return };
                let catalog = self.catalog();
                while self.report_batches(catalog.clone(), false, session.epoch).await.is_err() {
                    sleep(RETRY_INTERVAL).await;
                }

                // The bucket's records matter only to a control plane that has lost data.
                let has_bucket = self.bucket_config.is_some() && !session.forgotten.is_empty();
                while has_bucket && !self.report_bucket(session.epoch).await {
                    sleep(2 * RETRY_INTERVAL).await;
                }
            };

            // A new session cancels the report. A finished report waits for the next session.
            let mut later = sessions.clone();
            tokio::select! {
                () = report => drop(later.changed().await),
                _ = sessions.changed() => {}
            }
        }
    }

    async fn report_batches(
        &self,
        catalog: Option<NodeCatalog>,
        from_bucket: bool,
        node_epoch: u64,
    ) -> Result<(), CheckpointError> {
        for inventory in NodeInventory::batches(catalog, from_bucket, INVENTORY_BATCH_MAX) {
            let outcome = Some(Outcome::Inventory(NodeInventory { node_epoch, ..inventory }));
            self.report(ReportCheckpointRequest {
                checkpoint_id: Vec::new(),
                outcome,
                fetch_id: 0,
            })
            .await?;
        }
        Ok(())
    }

    /// Reports the bucket's records if that is this node's duty. Returns whether nobody waits for them.
    async fn report_bucket(&self, node_epoch: u64) -> bool {
        let report = async {
            let duty = self.bucket_roots(Vec::new()).await?;
            let Some(bucket) = self.bucket().await? else { return Ok(true) };
            if duty.inventory_since_ms == 0 {
                return Ok(true);
            }

            if !duty.is_other_nodes_duty {
                let since = UNIX_EPOCH + Duration::from_millis(duty.inventory_since_ms);
                let records = bucket.records(&Key::try_from(&duty.records_key[..])?, since).await?;
                let catalog = NodeCatalog { copies: worth_adopting(records), images: Vec::new() };
                self.report_batches(Some(catalog), true, node_epoch).await?;
            }
            Ok::<_, CheckpointError>(!duty.is_other_nodes_duty)
        };
        report.await.unwrap_or_else(|error| {
            tracing::warn!(reason = chain(&error), "records of the bucket not reported");
            false
        })
    }

    /// Tells the leader which saved and which assigned images the node has, in each session and after
    /// each change.
    pub(super) async fn report_saved_images(&self) -> ! {
        let peers = &self.node.peers;
        let mut sessions = peers.session.subscribe();
        let mut changes = peers.stored.subscribe();
        let mut lists = peers.replicated_images.subscribe();
        let mut reported = v1::SavedImages::default();
        loop {
            let is_wanted =
                sessions.borrow_and_update().as_ref().is_some_and(|it| it.wants_inventory);
            let assigned = lists.borrow_and_update().clone();
            let store = self.node.images.store().clone();
            let images = spawn_blocking(move || survey_images(&store, assigned)).await;
            let images = images.unwrap_or_default();

            let mut wait = IMAGES_INTERVAL;
            if is_wanted && images != reported {
                let outcome = Some(Outcome::SavedImages(images.clone()));
                let request =
                    ReportCheckpointRequest { checkpoint_id: Vec::new(), outcome, fetch_id: 0 };
                match self.report(request).await {
                    Ok(()) => reported = images,
                    Err(_) => wait = RETRY_INTERVAL,
                }
            }

            tokio::select! {
                _ = sessions.changed() => reported = v1::SavedImages::default(),
                // The leader repeats a list when it no longer knows the answer.
                _ = lists.changed() => reported.replicas = None,
                _ = timeout(wait, changes.changed()) => {}
            }
        }
    }
}

/// Returns the saved images of a store, and which of the assigned ones it has.
fn survey_images(store: &Store, assigned: Vec<String>) -> v1::SavedImages {
    let digests = store.saved().iter().map(ToString::to_string).collect();
    if assigned.is_empty() {
        return v1::SavedImages { digests, replicas: None };
    }

    let (present, missing) = assigned
        .into_iter()
        .partition(|digest| digest.parse().is_ok_and(|digest| store.has_image(&digest)));
    v1::SavedImages { digests, replicas: Some(v1::ImageReplicas { present, missing }) }
}

/// Returns the users' checkpoints, and the newest of each sandbox and of each named disk.
fn worth_adopting(records: Vec<(Lineage, Checkpoint)>) -> Vec<CheckpointCopy> {
    let mut copies = Vec::new();
    let mut newest: BTreeMap<Lineage, Checkpoint> = BTreeMap::new();
    for (lineage, record) in records {
        if record.sandbox_id == lineage.0 && record.kind() != CheckpointKind::Automatic {
            copies.extend(copy_of(lineage, record));
        } else if newest.get(&lineage).is_none_or(|other| other.captured_ms < record.captured_ms) {
            newest.insert(lineage, record);
        }
    }
    copies.extend(newest.into_iter().filter_map(|(lineage, record)| copy_of(lineage, record)));
    copies
}

/// Returns a checkpoint, or its content of a named disk if it was found in that disk's lineage.
fn copy_of(lineage: Lineage, mut record: Checkpoint) -> Option<CheckpointCopy> {
    let mut copy =
        CheckpointCopy { parts: std::mem::take(&mut record.parts), ..Default::default() };
    if record.sandbox_id == lineage.0 {
        return Some(CheckpointCopy {
            checkpoint_id: record.id.clone(),
            record: Some(record),
            ..copy
        });
    }

    // The lineage is a named disk's. Reduce the writer's checkpoint to the content of that disk.
    let spec = record.spec?;
    let mount = spec.disk_mounts().iter().find(|mount| mount.disk_id == lineage.0)?;
    copy.parts.retain(|part| part.disk_id == lineage.0);
    copy.disk = Some(v1::Disk {
        id: mount.disk_id.clone(),
        name: mount.name.clone(),
        project: record.project.clone(),
        owner: record.owner,
        size_mib: mount.size_mib,
        ..Default::default()
    });

    copy.record = Some(Checkpoint {
        project: record.project,
        kind: CheckpointKind::Disk.into(),
        state: record.state,
        captured_ms: record.captured_ms,
        writer_id: record.sandbox_id,
        epoch: record.epoch,
        spec: Some(v1::SandboxSpec { isolation: spec.isolation, ..Default::default() }),
        in_bucket: true,
        ..Default::default()
    });
    Some(copy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_of_the_catalog_is_read_and_written_unchanged() {
        let record = Checkpoint { name: "clean".into(), ..Default::default() };
        let copy =
            CheckpointCopy { checkpoint_id: vec![1], record: Some(record), ..Default::default() };
        let image = v1::ImageName { name: "tools:1".into(), created_ms: 7, ..Default::default() };
        let catalog = NodeCatalog { copies: vec![copy], images: vec![image] };
        let golden = b"\x0a\x0c\x0a\x01\x01\x2a\x07\x12\x05clean\x12\x0b\x12\x07tools:1\x28\x07";
        assert_eq!(catalog.encode_to_vec(), golden);
        assert_eq!(NodeCatalog::decode(&golden[..]), Ok(catalog));
    }
}
