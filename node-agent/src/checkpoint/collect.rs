//! Background care of what checkpoints leave on a node and in the bucket.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::sync::watch;
use tokio::time::sleep;
use towline_checkpoints::{Lineage, Part};
use towline_proto::ids::SandboxId;
use towline_proto::v1::{
    CheckpointPart, Forgotten, ListBucketRootsRequest, ListBucketRootsResponse,
};
use towline_rpc::grpc;
use towline_rpc::status::RpcError;
use towline_system::space::SPARE_BYTES;

use super::work::check_space;
use super::{CheckpointError, Checkpoints, removed};
use crate::crashes::spawn_blocking;
use crate::error::chain;
use crate::store::private_dir;
use crate::vm::launch::blocking;

/// Interval between collections of the node's store after a change of its duties, and otherwise.
const NODE_INTERVAL: Duration = Duration::from_secs(10);
const IDLE_INTERVAL: Duration = Duration::from_secs(600);
/// Time for which an object stays after the last duty that needed it.
const GRACE: Duration = Duration::from_secs(25);
/// Interval between collections of the bucket.
const BUCKET_INTERVAL: Duration = Duration::from_secs(600);
/// Interval between checks that the node's copies are complete.
const MEND_INTERVAL: Duration = Duration::from_secs(300);
/// Time for which the objects from before a data loss window of the control plane stay.
const FORGOTTEN_LIFE: Duration = Duration::from_secs(7 * 24 * 3600);
/// The directory for the disks of sandboxes that were removed or restored elsewhere.
pub(super) const DISPLACED: &str = "displaced";
/// Time for which a disk stays there.
const DISPLACED_LIFE: Duration = Duration::from_secs(24 * 3600);

impl Checkpoints {
    /// Frees the node's space regularly.
    pub(super) async fn collect_node(
        self: &Arc<Self>,
        mut roots: watch::Receiver<Option<Vec<CheckpointPart>>>,
    ) -> ! {
        let mut changed_at = Instant::now();
        let mut collected_at = Instant::now();
        loop {
            if roots.has_changed().unwrap_or(false) {
                changed_at = Instant::now();
            }
            // An object becomes garbage only `GRACE` after the change that released it, so keep
            // collecting for a while after each change.
            let is_due = changed_at.elapsed() < 3 * GRACE || collected_at.elapsed() > IDLE_INTERVAL;

            let all = Arc::clone(self);
            let roots = roots.borrow_and_update().clone();
            let tidy = spawn_blocking(move || {
                all.forget_captures();
                all.sweep_displaced();
                all.sweep_overflow();
                if is_due { all.collect_once(roots) } else { Ok(()) }
            });
            if let Ok(Err(error)) = tidy.await {
                tracing::warn!(reason = chain(&error), "checkpoints not collected");
            }

            if is_due {
                collected_at = Instant::now();
            }
            sleep(NODE_INTERVAL).await;
        }
    }

    fn collect_once(&self, roots: Option<Vec<CheckpointPart>>) -> Result<(), CheckpointError> {
        let forgotten = self.registered.borrow().as_ref().map(|known| known.forgotten.clone());

        // Without the duties and the registration, the node cannot tell what is still needed.
        if let (Some(roots), Some(forgotten)) = (roots, forgotten) {
            self.sweep_shared(&roots);
            let roots: Vec<_> = roots.iter().map(Part::try_from).collect::<Result<_, _>>()?;
            self.store.collect(&roots, GRACE, keep_before(&forgotten, SystemTime::now()))?;
        }
        self.metrics.stored_bytes.store(self.store.used_bytes()?, Ordering::Relaxed);
        Ok(())
    }

    /// Drops the clones of sandboxes that are gone or have had no checkpoint for a while.
    fn forget_captures(&self) {
        let all = self.previous.lock().clone();
        // Dropping a clone can take long. This copy of the table drops it last, outside the lock.
        for (sandbox, previous) in &all {
            if previous.until < Instant::now() || !self.node.sandboxes.sandbox(*sandbox).exists() {
                self.previous.lock().remove(sandbox);
            }
        }
    }

    /// Deletes the objects in the bucket that no checkpoint needs, if that is this node's duty.
    pub(super) async fn collect_bucket(&self) -> ! {
        let roots = async |lineage: Lineage| self.bucket_roots(vec![lineage.0.to_vec()]).await.ok();
        loop {
            sleep(BUCKET_INTERVAL).await;
            if let Ok(Some(bucket)) = self.bucket().await
                && self.bucket_roots(Vec::new()).await.is_ok_and(|duty| !duty.is_other_nodes_duty)
                && let Err(error) = bucket.collect(&roots).await
            {
                tracing::warn!(%error, "bucket not collected");
            }
        }
    }

    /// Asks for the parts that the bucket must keep in these lineages, and for this node's duty.
    pub(super) async fn bucket_roots(
        &self,
        lineages: Vec<Vec<u8>>,
    ) -> Result<ListBucketRootsResponse, RpcError> {
        self.call(|channel| {
            let request = ListBucketRootsRequest { lineages: lineages.clone() };
            async move { grpc::control_plane(channel).list_bucket_roots(request).await }
        })
        .await
    }

    /// Fetches what the node's copies have lost, such as objects that were found to be damaged.
    pub(super) async fn mend_copies(&self) -> ! {
        loop {
            sleep(MEND_INTERVAL).await;
            let copies = self.duties.borrow().clone().unwrap_or_default().hold;
            for copy in copies.iter().filter(|copy| !copy.fetch) {
                if !self.has_whole_copy(&copy.parts)
                    && let Err(error) = self.open_local(&copy.checkpoint_id).await
                {
                    tracing::error!(reason = chain(&error), "a copy of a checkpoint is incomplete");
                }
            }
        }
    }

    /// Returns whether the store has every object of these parts.
    pub(super) fn has_whole_copy(&self, parts: &[CheckpointPart]) -> bool {
        blocking(|| {
            parts.iter().all(|part| {
                let missing = Part::try_from(part).and_then(|part| self.store.missing(part));
                missing.is_ok_and(|missing| missing.is_empty())
            })
        })
    }

    /// Returns whether a sandbox that is no longer listed may live on elsewhere with an older disk:
    /// from a checkpoint, or where it was before a move that the control plane has forgotten.
    pub(crate) fn may_be_displaced(&self, sandbox: SandboxId) -> bool {
        let Some(record) = self.node.sandboxes.sandbox(sandbox).record() else { return false };
        let spec = &record.assignment.spec;
        record.assignment.epoch > 1
            || self.registered.borrow().iter().any(|known| !known.forgotten.is_empty())
            || spec.checkpoint_every_s() > 0
            || !spec.disk_mounts().is_empty()
            || self.store.has_lineage(Lineage(*sandbox.as_bytes()))
    }

    /// Moves the disk of a sandbox that has no VM to where it outlives the sandbox. Blocks.
    pub(crate) fn keep_displaced(&self, sandbox: SandboxId) -> io::Result<()> {
        let dir = self.node.sandboxes.sandbox(sandbox);
        let Some(record) = dir.record() else { return Ok(()) };
        if !dir.upper().exists() {
            return Ok(());
        }

        let path =
            self.set_aside(sandbox, &format!("{sandbox}-{}.img", record.assignment.epoch))?;
        tracing::warn!(%sandbox, path = %path.display(), "keeping a displaced disk for a day");
        Ok(())
    }

    /// Like [`Self::keep_displaced`], for a sandbox that its owner has removed.
    pub(crate) fn keep_removed(&self, sandbox: SandboxId) -> io::Result<()> {
        // An earlier attempt to destroy the sandbox may have moved the disk already.
        if self.node.sandboxes.sandbox(sandbox).upper().exists() {
            let path = self.set_aside(sandbox, &removed::file_name(sandbox))?;
            tracing::info!(%sandbox, path = %path.display(), "keeping a removed disk for a day");
        }
        Ok(())
    }

    /// Moves a sandbox's disk among the displaced ones, starts its time there, and returns its new path.
    fn set_aside(&self, sandbox: SandboxId, file_name: &str) -> io::Result<PathBuf> {
        let folder = self.data_dir.join(DISPLACED);
        private_dir(&folder).map_err(io::Error::other)?;

        let disk = self.node.sandboxes.sandbox(sandbox).upper();
        let path = folder.join(file_name);

        // The modification time tells the sweep how long the disk has been here.
        File::open(&disk)?.set_modified(SystemTime::now())?;
        fs::rename(disk, &path)?;
        Ok(path)
    }

    /// Opens the displaced disk of a sandbox that was set aside last. Blocks.
    pub(super) fn open_displaced(&self, sandbox: SandboxId) -> Result<File, CheckpointError> {
        let prefix = format!("{sandbox}-");
        let entries = fs::read_dir(self.data_dir.join(DISPLACED)).into_iter().flatten().flatten();
        let own = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix));
        let newest = own.max_by_key(|entry| entry.metadata().and_then(|meta| meta.modified()).ok());
        Ok(File::open(newest.ok_or(CheckpointError::NoDisplacedDisk)?.path())?)
    }

    /// Deletes displaced disks after their time, or as soon as running sandboxes need the space.
    fn sweep_displaced(&self) {
        for entry in fs::read_dir(self.data_dir.join(DISPLACED)).into_iter().flatten().flatten() {
            let set_aside_at = entry.metadata().and_then(|meta| meta.modified());
            let is_old =
                set_aside_at.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > DISPLACED_LIFE));
            if is_old || check_space(&self.data_dir, SPARE_BYTES).is_err() {
                tracing::info!(path = %entry.path().display(), "removing a displaced disk");
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

/// Returns the time before which objects may belong to checkpoints that the control plane has
/// forgotten, while those are kept.
pub(super) fn keep_before(forgotten: &[Forgotten], now: SystemTime) -> Option<SystemTime> {
    let until_ms = forgotten.iter().map(|window| window.until_ms).max()?;
    let until = UNIX_EPOCH.checked_add(Duration::from_millis(until_ms))?;
    let age = now.duration_since(until).unwrap_or_default();
    if age < FORGOTTEN_LIFE { Some(until) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_from_before_the_latest_data_loss_stay_for_a_week() {
        let at = |ms| UNIX_EPOCH + Duration::from_millis(ms);
        let windows = [(5000, 9000), (1000, 2000)];
        let windows =
            windows.map(|(from_ms, until_ms)| Forgotten { from_ms, until_ms, generation: 0 });
        assert_eq!(keep_before(&[], at(0)), None);
        assert_eq!(keep_before(&windows, at(8000)), Some(at(9000)));
        assert_eq!(keep_before(&windows, at(8999) + FORGOTTEN_LIFE), Some(at(9000)));
        assert_eq!(keep_before(&windows, at(9000) + FORGOTTEN_LIFE), None);
    }
}
