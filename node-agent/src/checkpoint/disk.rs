//! Builds disk files from checkpoints.
//!
//! A sandbox that may soon start here has a ready disk in `<data_dir>/standby`, which follows its
//! checkpoints by their differences. A start brings that file up to date, or builds a new one, and
//! renames it into place. A ready disk has a temporary name, so no restarted node agent trusts it.
//!
//! A checkpoint may have another layout than the sandbox, so the unit of this work is a file system.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tempfile::NamedTempFile;
use towline_checkpoints::{Error, Key, Part, Pin, Progress, punch};
use towline_node_core::{Assignment, Failure};
use towline_proto::ids::SandboxId;
use towline_proto::v1::{
    CheckpointDuties, CheckpointPart, DiskAttachment, SandboxSpec, TransferProgress,
};

use super::layout::{self, PartLayout, Placement};
use super::work::{Phase, Phases, while_space};
use super::{CheckpointError, Checkpoints, Opened};
use crate::crashes::spawn_blocking;
use crate::error::chain;
use crate::guest::log;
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
    /// The file systems that come from a checkpoint. The pins keep the base of the next update.
    copies: Vec<(Placement, Part, Pin)>,
    attachments: Vec<DiskAttachment>,
}

/// Everything that an update of a ready disk needs.
struct Update {
    store: towline_checkpoints::Store,
    folder: PathBuf,
    cache_dir: PathBuf,
    sandbox: SandboxId,
    spec: SandboxSpec,
    /// The content of each of the spec's ranges. `None`: empty file systems.
    parts: Vec<Option<Content>>,
}

/// A part of a checkpoint that is in the store.
#[derive(Clone)]
struct Content {
    part: Part,
    key: Key,
    /// The size of the Docker disk at its end, if it has one.
    docker_mib: Option<u64>,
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

/// Runs work that a start waits for, and reports its progress. The texts describe the work and its
/// failure.
pub(super) async fn follow_start(
    work: impl Future<Output = Result<(), CheckpointError>>,
    phases: &Phases,
    (action, failure): (&str, &str),
    on_progress: impl Fn(String),
) -> Result<(), Failure> {
    let following =
        phases.follow(PROGRESS_INTERVAL, |TransferProgress { done_bytes, total_bytes }| {
            on_progress(format!("{action}: {} of {} MiB", done_bytes >> 20, total_bytes >> 20));
            std::future::ready(())
        });
    let result = tokio::select! {
        result = work => result,
        never = following => never,
    };

    result.map_err(|error| Failure {
        reason: format!("{failure}: {}", chain(&error)),
        transient: matches!(
            error,
            CheckpointError::ControlPlane(_) | CheckpointError::Unavailable { .. }
        ),
    })
}

impl Checkpoints {
    /// Builds a sandbox's disk from its sources, and reports to `on_progress`.
    pub(crate) async fn build_disk(
        &self,
        assignment: &Assignment,
        on_progress: impl Fn(String),
    ) -> Result<(), Failure> {
        let phases = Phases::default();
        let action = ("restoring its disk", "its disk could not be restored");
        follow_start(self.build(assignment, &phases), &phases, action, on_progress).await
    }

    /// Writes the disk that a sandbox's next start would get to `path`, and leaves the sandbox alone.
    pub(crate) async fn copy_unbuilt_disk(
        &self,
        assignment: &Assignment,
        path: &Path,
    ) -> Result<(), CheckpointError> {
        let guard = self.ready_disk(assignment, &Phases::default()).await?;
        let disk = guard.as_ref().ok_or(CheckpointError::LostDisk)?;
        Ok(blocking(|| disks::replace(disk.file.path(), path))?)
    }

    /// Gives a stopped sandbox the logs in its sources, if it has none. Otherwise they would arrive only
    /// with its next start, and a finished job that has moved here may never start again.
    pub(crate) async fn adopt_logs(&self, sandbox: SandboxId) -> Result<(), CheckpointError> {
        let dir = self.node.sandboxes.sandbox(sandbox);
        let Some(record) = blocking(|| dir.record()) else { return Ok(()) };
        let lacks_logs = blocking(|| {
            needs_build(&dir, &record.assignment) && log::commands(&dir.log()).execs.is_empty()
        });
        if !lacks_logs || !record.is_stopped_without_memory() {
            return Ok(());
        }

        let guard = self.ready_disk(&record.assignment, &Phases::default()).await?;
        let disk = guard.as_ref().ok_or(CheckpointError::LostDisk)?;
        blocking(|| super::commands::adopt(&dir, sandbox, &disk.attachments));
        Ok(())
    }

    /// Brings a sandbox's ready disk up to date with its sources.
    async fn ready_disk(
        &self,
        assignment: &Assignment,
        phases: &Phases,
    ) -> Result<SlotGuard, CheckpointError> {
        let mut sources = Vec::new();
        for id in &assignment.storage.source_ids {
            sources.push(self.open_checkpoint(id).await?);
        }

        let sources: Vec<_> = sources.iter().collect();
        self.bring_up_to(assignment.sandbox, &assignment.spec, &sources, phases, || true).await
    }

    async fn build(&self, assignment: &Assignment, phases: &Phases) -> Result<(), CheckpointError> {
        let sandbox = assignment.sandbox;
        let mut guard = self.ready_disk(assignment, phases).await?;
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

        // The source of a sandbox that is here already goes into the layout that its start will need.
        let assignment = blocking(|| dir.record()).map(|record| record.assignment);
        let spec = match assignment {
            Some(it) if it.storage.source_ids.contains(&opened.checkpoint.id) => it.spec,
            _ => opened.checkpoint.spec.clone().unwrap_or_default(),
        };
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
                        let own_spec = source.checkpoint.spec.as_ref().unwrap_or(spec);
                        let is_own = part.disk_id.is_empty();
                        Some(Content {
                            part: Part::try_from(part)?,
                            key: source.key(part)?,
                            docker_mib: if is_own { own_spec.docker_disk_mib() } else { None },
                        })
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
                    self.set_damage_aside(
                        parts.iter().flatten().map(|it| it.part).collect(),
                        phases,
                    )
                    .await?;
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
    pub(super) async fn set_damage_aside(
        &self,
        parts: Vec<Part>,
        phases: &Phases,
    ) -> Result<(), CheckpointError> {
        let store = self.store.clone();
        let phase = phases.begin();
        let progress = phase.clone();
        let verify = spawn_blocking(move || -> Result<(), Error> {
            for part in parts {
                match store.verify(part, &progress) {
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
        let (file, bases) = match old {
            Some(old) => (old.file, old.copies),
            None => (self.create()?, Vec::new()),
        };
        file.as_file().set_len(self.spec.shape.unwrap_or_default().disk_mib << 20)?;

        let mut disk = ReadyDisk { file, copies: Vec::new(), attachments: Vec::new() };
        for (range, content) in self.spec.part_ranges().iter().zip(&self.parts) {
            let mut part_layout = None;
            if let Some(Content { part, key, docker_mib }) = content {
                let contents = self.store.contents(key, *part)?;
                let docker_bytes = docker_mib.map(|mib| mib << 20);
                part_layout = Some(PartLayout { size: contents.size, docker_bytes });
                if range.mount.is_none() {
                    disk.attachments = contents.attachments;
                }
            }

            for placement in layout::place(&self.spec, range, part_layout)? {
                let content = if placement.source.is_some() { content.as_ref() } else { None };
                let Some(content) = content else {
                    punch(disk.file.as_file(), placement.target.clone())?;
                    disks::format_range(&self.cache_dir, disk.file.as_file(), placement.target)?;
                    continue;
                };

                let pin = self.store.pin(content.part);
                self.copy(content, &placement, &bases, disk.file.as_file(), progress)?;
                disk.copies.push((placement, content.part, pin));
            }
        }

        disk.file.as_file().sync_all()?;
        Ok(disk)
    }

    fn create(&self) -> Result<NamedTempFile, CheckpointError> {
        private_dir(&self.folder)?;
        let prefix = format!(".disk-{}-", self.sandbox);
        Ok(tempfile::Builder::new().prefix(&prefix).tempfile_in(&self.folder)?)
    }

    /// Writes one file system of a part into a file that had `bases` before this update.
    fn copy(
        &self,
        Content { part, key, .. }: &Content,
        Placement { target, source }: &Placement,
        bases: &[(Placement, Part, Pin)],
        file: &File,
        progress: &Progress,
    ) -> Result<(), CheckpointError> {
        // If the file has an earlier version at the same place, only the differences are written. The
        // ranges of one disk do not overlap, so this update has not touched that version.
        let base = bases.iter().find(|(old, old_part, _)| {
            old.target.start == target.start
                && old.source == *source
                && old_part.lineage == part.lineage
        });
        let base = base.map(|(_, old_part, _)| old_part.manifest);

        let source = source.clone().unwrap_or_default();
        punch(file, target.start + (source.end - source.start)..target.end)?;
        if base != Some(part.manifest) {
            self.store.read_range(key, (*part, source), base, file, target.start, progress)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
