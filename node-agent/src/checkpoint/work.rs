//! Tools for all checkpoint work: progress, cancellation, locks and the check of free space.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, Semaphore};
use tokio::time::sleep;
use towline_checkpoints::Progress;
use towline_proto::v1::{CheckpointKind, TransferProgress};
use towline_system::space::{self, NoSpace, Reservation};

use super::CheckpointError;

/// Interval between checks of the free space during work whose size is unknown.
const SPACE_INTERVAL: Duration = Duration::from_millis(100);

/// The progress of one job, which passes through phases.
#[derive(Debug, Default)]
pub(super) struct Phases(Mutex<Progress>);

impl Phases {
    /// Begins a phase.
    pub(super) fn begin(&self) -> Phase {
        let phase = Phase::default();
        self.show(&phase);
        phase
    }

    /// Shows the progress of work that outlives the job.
    pub(super) fn show(&self, progress: &Progress) {
        *self.0.lock() = progress.clone();
    }

    /// Passes each change of the progress to `report`, at most once per `interval`.
    pub(super) async fn follow<F: Future<Output = ()>>(
        &self,
        interval: Duration,
        report: impl Fn(TransferProgress) -> F,
    ) -> ! {
        let mut last = TransferProgress::default();
        loop {
            sleep(interval).await;
            let latest = self.0.lock().get();
            if std::mem::replace(&mut last, latest) != latest {
                report(latest).await;
            }
        }
    }
}

/// The progress of blocking work. Dropping it cancels that work, as it would cancel a future.
#[derive(Debug, Default)]
pub(super) struct Phase(Progress);

impl Deref for Phase {
    type Target = Progress;

    fn deref(&self) -> &Progress {
        &self.0
    }
}

impl Drop for Phase {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// A limit on concurrent work. What a stopped sandbox may be waiting for has a limit of its own, so
/// that it never queues behind background work.
#[derive(Debug)]
pub(super) struct Lanes {
    urgent: Semaphore,
    background: Semaphore,
}

impl Lanes {
    pub(super) fn new(width: usize) -> Self {
        Self { urgent: Semaphore::new(width), background: Semaphore::new(width) }
    }

    pub(super) fn of(&self, kind: CheckpointKind) -> &Semaphore {
        match kind {
            CheckpointKind::Move | CheckpointKind::BeforeRestore => &self.urgent,
            _ => &self.background,
        }
    }
}

/// One lock for each key, alive while any task wants it.
#[derive(Debug)]
pub(super) struct Locks<K>(Mutex<BTreeMap<K, Weak<tokio::sync::Mutex<()>>>>);

impl<K> Default for Locks<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord> Locks<K> {
    pub(super) async fn lock(&self, key: K) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.0.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(&key).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(key, Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }
}

fn no_space(NoSpace { needed_mib, free_mib }: NoSpace) -> CheckpointError {
    CheckpointError::NoSpace { needed_mib, free_mib }
}

/// Reserves the space to write `bytes` to `folder`.
pub(super) fn reserve(folder: &Path, bytes: u64) -> Result<Reservation, CheckpointError> {
    space::reserve(folder, bytes)?.map_err(no_space)
}

/// Checks that `bytes` are free in `folder` beside the spare space, whatever has been reserved.
pub(super) fn check_space(folder: &Path, bytes: u64) -> Result<(), CheckpointError> {
    space::check(bytes, space::free_bytes(folder)?).map_err(no_space)
}

/// Runs work that writes an unknown amount to the data directory, and drops it as soon as only the spare
/// space is left. The garbage collector is asked to stay ahead of it.
pub(super) async fn while_space<T>(
    store: &crate::store::Store,
    work: impl Future<Output = Result<T, CheckpointError>>,
) -> Result<T, CheckpointError> {
    const AHEAD_BYTES: u64 = 64 << 20;

    store.make_room(AHEAD_BYTES).await;
    let collect = async {
        loop {
            sleep(SPACE_INTERVAL).await;
            store.make_room(AHEAD_BYTES).await;
        }
    };

    let folder = store.root();
    let watch = async {
        loop {
            check_space(folder, 0)?;
            sleep(SPACE_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        full = watch => full,
        result = work => result,
        never = collect => never,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_that_does_not_fit_is_refused_with_the_amounts() {
        let folder = tempfile::tempdir().unwrap();
        let error = check_space(folder.path(), 1 << 60).unwrap_err();
        let needed = (1 << 40) + (space::SPARE_BYTES >> 20);
        assert!(
            matches!(error, CheckpointError::NoSpace { needed_mib, .. } if needed_mib == needed)
        );
    }
}
