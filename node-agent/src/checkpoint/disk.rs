//! Builds disk files from checkpoints.
//!
//! A sandbox that may soon start here has a ready disk in `<data_dir>/standby`, which follows its
//! checkpoints by their differences. A start brings that file up to date, or builds a new one, and
//! renames it into place. A ready disk has a temporary name, so no restarted node agent trusts it.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tempfile::NamedTempFile;
use towline_checkpoints::{Error, Key, Part, Pin, Progress};
use towline_node_core::{Assignment, Failure};
use towline_proto::ids::SandboxId;
use towline_proto::v1::{
    CheckpointDuties, CheckpointPart, DiskAttachment, SandboxSpec, TransferProgress,
};

use super::work::{Phase, Phases, while_space};
use super::{CheckpointError, Checkpoints, Opened};
use crate::crashes::spawn_blocking;
use crate::error::chain;
use crate::store::{SandboxDir, StoreError, private_dir};
use crate::vm::disks;
use crate::vm::launch::blocking;

/// Interval between progress reports of a start. The control plane commits each.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The place of one sandbox's ready disk.
#[derive(Debug, Default)]
pub(super) struct Slot {
    disk: Arc<tokio::sync::Mutex<Option<ReadyDisk>>>,
    /// The update in progress. It outlives its job, because a cancelled update loses the disk, and a
    /// large disk would then never catch up with frequent checkpoints.
    update: Mutex<Phase>,
}

type SlotGuard = tokio::sync::OwnedMutexGuard<Option<ReadyDisk>>;

/// A complete, synced disk file.
#[derive(Debug)]
struct ReadyDisk {
    file: NamedTempFile,
    /// The ranges that come from a checkpoint. The pins keep the base of the next update.
    ranges: Vec<(Range<u64>, Part, Pin)>,
    attachments: Vec<DiskAttachment>,
}

/// Everything that an update of a ready disk needs.
struct Update {
    store: towline_checkpoints::Store,
    folder: PathBuf,
    cache_dir: PathBuf,
    sandbox: SandboxId,
    spec: SandboxSpec,
    /// The content of each of the spec's ranges. `None`: an empty file system.
    parts: Vec<Option<(Part, Key)>>,
}

/// Returns whether the sandbox's disk has yet to be built from its sources.
pub(crate) fn needs_build(dir: &SandboxDir, assignment: &Assignment) -> bool {
    assignment.has_sources() && dir.disk_epoch() != Some(assignment.epoch)
}

/// Makes a synced file the sandbox's disk for `epoch`, while no VM runs. Blocks. The epoch is written
/// last, so that the disk is built again after a crash.
pub(crate) fn install(
    dir: &SandboxDir,
    disk: &Path,
    attachments: &[DiskAttachment],
    epoch: u64,
) -> Result<(), StoreError> {
    dir.create()?;
    dir.set_attachments(attachments)?;
    dir.set_repair_notice(None)?;
    dir.replace_disk(disk)?;
    dir.set_disk_epoch(epoch)
}

impl Checkpoints {
    /// Builds a sandbox's disk from its sources, and reports to `on_progress`.
    pub(crate) async fn build_disk(
        &self,
        assignment: &Assignment,
        on_progress: impl Fn(String),
    ) -> Result<(), Failure> {
        let phases = Phases::default();
        let report = |TransferProgress { done_bytes, total_bytes }| {
            let done = done_bytes >> 20;
            let total = total_bytes >> 20;
            on_progress(format!("restoring its disk: {done} of {total} MiB"));
            std::future::ready(())
        };
        let result = tokio::select! {
            result = self.build(assignment, &phases) => result,
            never = phases.follow(PROGRESS_INTERVAL, report) => match never {},
        };

        result.map_err(|error| Failure {
            reason: format!("its disk could not be restored: {}", chain(&error)),
            transient: matches!(
                error,
                CheckpointError::ControlPlane(_) | CheckpointError::Unavailable { .. }
            ),
        })
    }

    async fn build(&self, assignment: &Assignment, phases: &Phases) -> Result<(), CheckpointError> {
        let mut sources = Vec::new();
        for id in &assignment.storage.source_ids {
            sources.push(self.open_checkpoint(id).await?);
        }
        let sources: Vec<_> = sources.iter().collect();
        let sandbox = assignment.sandbox;
        let spec = &assignment.spec;

        let mut guard = self.bring_up_to(sandbox, spec, &sources, phases, || true).await?;
        let disk = guard.take().ok_or(CheckpointError::LostDisk)?;

        let dir = self.node.sandboxes.sandbox(sandbox);
        // Nothing is awaited from here on, so a cancelled start cannot replace the disk of the next.
        blocking(|| {
            dir.create()?;
            super::commands::adopt(&dir, sandbox, &disk.attachments);
            install(&dir, disk.file.path(), &disk.attachments, assignment.epoch)
        })?;
        Ok(())
    }

    /// Fetches one of a sandbox's own checkpoints, and updates its ready disk.
    pub(super) async fn make_ready(
        &self,
        sandbox: SandboxId,
        opened: &Opened,
        phases: &Phases,
    ) -> Result<(), CheckpointError> {
        let dir = self.node.sandboxes.sandbox(sandbox);
        // A source stays among the duties for a moment after a start has taken the ready disk.
        let is_needed = || {
            let Some(record) = blocking(|| dir.record()) else { return true };
            let is_source = record.assignment.storage.source_ids.contains(&opened.checkpoint.id);
            !is_source || needs_build(&dir, &record.assignment)
        };
        let spec = opened.checkpoint.spec.clone().unwrap_or_default();
        self.bring_up_to(sandbox, &spec, &[opened], phases, is_needed).await.map(drop)
    }

    /// Fetches the sources and updates the ready disk. Replaces damaged objects from other copies.
    async fn bring_up_to(
        &self,
        sandbox: SandboxId,
        spec: &SandboxSpec,
        sources: &[&Opened],
        phases: &Phases,
        is_needed: impl Fn() -> bool,
    ) -> Result<SlotGuard, CheckpointError> {
        let slot = Arc::clone(self.ready.lock().entry(sandbox).or_default());
        let chosen = choose_parts(spec, sources);
        let mut is_verified = false;
        loop {
            // Fetch before locking the disk, so that a slow transfer does not block its other users.
            let mut parts = Vec::new();
            for choice in &chosen {
                parts.push(match *choice {
                    Some((source, part)) => {
                        self.fetch(source, std::slice::from_ref(part), phases).await?;
                        Some((Part::try_from(part)?, source.key(part)?))
                    }
                    None => None,
                });
            }

            let guard = Arc::clone(&slot.disk).lock_owned().await;
            if !is_needed() {
                return Ok(guard);
            }

            let update = Update {
                store: self.store.clone(),
                folder: self.data_dir.join("standby"),
                cache_dir: self.cache_dir.clone(),
                sandbox,
                spec: spec.clone(),
                parts: parts.clone(),
            };

            // A damaged object is only noticed when it is read. Verifying the parts makes it count
            // as missing, so that the second attempt fetches it from another copy.
            match self.update(&slot, guard, update, phases).await {
                Err(CheckpointError::Objects(error)) if error.is_local_damage() && !is_verified => {
                    tracing::warn!(%sandbox, %error, "fetching a damaged checkpoint again");
                    self.set_damage_aside(parts, phases).await?;
                    is_verified = true;
                }
                result => return result,
            }
        }
    }

    async fn update(
        &self,
        slot: &Slot,
        mut guard: SlotGuard,
        update: Update,
        phases: &Phases,
    ) -> Result<SlotGuard, CheckpointError> {
        let phase = Phase::default();
        let progress = phase.clone();
        phases.show(&progress);
        *slot.update.lock() = phase;

        let cancel = progress.clone();
        let work = async {
            spawn_blocking(move || {
                *guard = Some(update.apply(guard.take(), &progress)?);
                Ok(guard)
            })
            .await?
        };
        while_space(&self.node.sandboxes, work).await.inspect_err(|_| cancel.cancel())
    }

    /// Checks all objects of these parts, after which the damaged ones count as missing.
    async fn set_damage_aside(
        &self,
        parts: Vec<Option<(Part, Key)>>,
        phases: &Phases,
    ) -> Result<(), CheckpointError> {
        let store = self.store.clone();
        let phase = phases.begin();
        let progress = phase.clone();
        let verify = spawn_blocking(move || -> Result<(), Error> {
            for (part, _) in parts.iter().flatten() {
                match store.verify(*part, &progress) {
                    Err(error) if !error.is_local_damage() => return Err(error),
                    _ => {}
                }
            }
            Ok(())
        });
        Ok(verify.await??)
    }

    /// Deletes the ready disks that neither a duty nor a start needs.
    pub(super) fn retain_ready_disks(&self, duties: &CheckpointDuties) {
        let mut ready = self.ready.lock();

        let (wanted, unwanted): (_, BTreeMap<_, _>) =
            std::mem::take(&mut *ready).into_iter().partition(|(sandbox, _)| {
                duties.hold.iter().any(|copy| copy.ready_for == sandbox.as_bytes())
            });
        *ready = wanted;

        // Deleting a large file takes a while.
        if !unwanted.is_empty() {
            spawn_blocking(move || drop(unwanted));
        }
    }
}

/// Returns the part for each range of a spec: that of the first source that has one.
fn choose_parts<'a>(
    spec: &SandboxSpec,
    sources: &[&'a Opened],
) -> Vec<Option<(&'a Opened, &'a CheckpointPart)>> {
    let mut chosen = Vec::new();
    for range in spec.part_ranges() {
        let disk_id: &[u8] = range.mount.map_or(&[], |mount| &mount.disk_id);
        chosen.push(sources.iter().find_map(|source| {
            let part = source.checkpoint.parts.iter().find(|part| part.disk_id == disk_id)?;
            Some((*source, part))
        }));
    }
    chosen
}

impl Update {
    /// Returns the wanted disk, made from `old` where that helps. Blocks.
    fn apply(
        &self,
        old: Option<ReadyDisk>,
        progress: &Progress,
    ) -> Result<ReadyDisk, CheckpointError> {
        let size = self.spec.shape.unwrap_or_default().disk_mib << 20;
        let (file, bases) = match old.filter(|old| self.can_update(old, size)) {
            Some(old) => (old.file, old.ranges),
            None => (self.create(size)?, Vec::new()),
        };

        let mut disk = ReadyDisk { file, ranges: Vec::new(), attachments: Vec::new() };
        for (range, content) in self.spec.part_ranges().iter().zip(&self.parts) {
            let Some((part, key)) = content else {
                disks::format_range(&self.cache_dir, disk.file.as_file(), &self.spec, range)?;
                continue;
            };

            let bytes = range.mib.start << 20..range.mib.end << 20;

            // If the old disk had the same lineage in this range, only the differences are written.
            let pin = self.store.pin(*part);
            let base =
                bases.iter().find(|(at, old, _)| *at == bytes && old.lineage == part.lineage);
            let base = base.map(|(_, old, _)| *old);
            let attachments = self.read(key, *part, base, disk.file.as_file(), &bytes, progress)?;
            if range.mount.is_none() {
                disk.attachments = attachments;
            }
            disk.ranges.push((bytes, *part, pin));
        }

        disk.file.as_file().sync_all()?;
        Ok(disk)
    }

    /// Returns whether `old` can become the wanted disk. It cannot if a range needs an empty file
    /// system, because that can only be written into a hole.
    fn can_update(&self, old: &ReadyDisk, size: u64) -> bool {
        let has_size = old.file.as_file().metadata().is_ok_and(|meta| meta.len() == size);
        has_size && self.parts.iter().all(Option::is_some)
    }

    fn create(&self, size: u64) -> Result<NamedTempFile, CheckpointError> {
        private_dir(&self.folder)?;
        let prefix = format!(".disk-{}-", self.sandbox);
        let file = tempfile::Builder::new().prefix(&prefix).tempfile_in(&self.folder)?;
        file.as_file().set_len(size)?;
        Ok(file)
    }

    /// Writes a part into a range that has `base` now, and returns its attachments.
    fn read(
        &self,
        key: &Key,
        part: Part,
        base: Option<Part>,
        file: &File,
        bytes: &Range<u64>,
        progress: &Progress,
    ) -> Result<Vec<DiskAttachment>, CheckpointError> {
        let contents = self.store.contents(key, part)?;
        if contents.size != bytes.end - bytes.start {
            let found_mib = contents.size >> 20;
            let wanted_mib = (bytes.end - bytes.start) >> 20;
            return Err(CheckpointError::WrongSize { found_mib, wanted_mib });
        }
        if base != Some(part) {
            let base = base.map(|base| base.manifest);
            self.store.read_part(key, part, base, file, bytes.start, progress)?;
        }
        Ok(contents.attachments)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt as _, MetadataExt as _};

    use proptest::prelude::*;
    use towline_checkpoints::{Capture, Lineage, Store};
    use towline_proto::v1::{DiskMount, Shape, StorageSpec};

    use super::*;

    /// Captures a disk of 3 MiB, whose last is a named disk, and returns the update that builds it.
    fn capture(store: &Store, folder: &Path, disk: &File, history: u8) -> Update {
        let disks = vec![DiskMount { disk_id: vec![1; 16], size_mib: 1, ..DiskMount::default() }];
        let spec = SandboxSpec {
            shape: Some(Shape { disk_mib: 3, ..Shape::default() }),
            storage: Some(Box::new(StorageSpec { disks, ..StorageSpec::default() })),
            ..SandboxSpec::default()
        };
        let attachments = [DiskAttachment { name: "history".into(), content: vec![history] }];
        let write = |(number, range): (u8, Range<u64>)| {
            let key = Key::try_from(&[number; 32][..]).unwrap();
            let capture = Capture {
                lineage: Lineage([number; 16]),
                file: disk,
                range: range.start << 20..range.end << 20,
                parent: None,
                parent_file: None,
                attachments: if number == 0 { &attachments } else { &[] },
            };
            Some((store.write_part(&key, &capture, &Progress::default()).unwrap().part, key))
        };
        Update {
            store: store.clone(),
            folder: folder.join("standby"),
            cache_dir: folder.to_owned(),
            sandbox: SandboxId::from_bytes([0; 16]),
            parts: [(0, 0..2), (1, 2..3)].map(write).into(),
            spec,
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 6, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn one_ready_disk_follows_checkpoints_in_any_order(
            writes in prop::collection::vec((0..40_u64, 0..3_u8), 4),
            visits in prop::collection::vec(0..4_usize, 1..6),
        ) {
            let folder = tempfile::tempdir().unwrap();
            let store = Store::open(&folder.path().join("store")).unwrap();
            let disk = NamedTempFile::new().unwrap();
            disk.as_file().set_len(3 << 20).unwrap();
            let mut versions = Vec::new();
            for (history, (step, byte)) in (0..).zip(writes) {
                disk.as_file().write_all_at(&vec![byte; 300_000], step * 70_000).unwrap();
                let update = capture(&store, folder.path(), disk.as_file(), history);
                versions.push((update, std::fs::read(disk.path()).unwrap(), history));
            }
            let mut ready = None;
            let mut inode = None;
            for (update, content, history) in visits.into_iter().map(|visit| &versions[visit]) {
                let next = update.apply(ready.take(), &Progress::default()).unwrap();
                prop_assert!(std::fs::read(next.file.path()).unwrap() == *content);
                prop_assert_eq!(&next.attachments[0].content, &[*history]);
                let number = next.file.as_file().metadata().unwrap().ino();
                prop_assert_eq!(*inode.get_or_insert(number), number);
                ready = Some(next);
            }
        }
    }

    #[test]
    fn a_part_of_another_size_is_refused_and_leaves_no_file() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(&folder.path().join("store")).unwrap();
        let disk = tempfile::tempfile().unwrap();
        disk.set_len(3 << 20).unwrap();
        let mut update = capture(&store, folder.path(), &disk, 0);
        update.parts.reverse();
        let error = update.apply(None, &Progress::default()).unwrap_err();
        assert!(matches!(error, CheckpointError::WrongSize { found_mib: 1, wanted_mib: 2 }));
        assert_eq!(std::fs::read_dir(&update.folder).unwrap().count(), 0);
    }
}
