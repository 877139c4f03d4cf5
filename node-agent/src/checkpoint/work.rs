//! Tools for all checkpoint work: progress, cancellation, locks and the check of free space.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, Semaphore};
use tokio::time::{sleep, timeout};
use towline_checkpoints::Progress;
use towline_proto::v1::{CheckpointKind, TransferProgress};
use towline_system::space::{self, NoSpace, Reservation};

use super::CheckpointError;

/// Interval between checks of the free space during work whose size is unknown.
const SPACE_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which a job that waits for a lock checks which phase the lock's holder is in.
const HOLDER_INTERVAL: Duration = Duration::from_secs(1);

/// The progress of one job, which passes through phases. Clones share it.
#[derive(Debug, Clone, Default)]
pub(super) struct Phases(Arc<Mutex<Progress>>);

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

    fn current(&self) -> Progress {
        self.0.lock().clone()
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
pub(super) struct Locks<K>(Mutex<BTreeMap<K, Lock>>);

#[derive(Debug, Default)]
struct Lock {
    mutex: Weak<tokio::sync::Mutex<()>>,
    /// The progress of the last job that took the lock with [`Locks::lock_with_progress`].
    holder: Phases,
}

impl<K> Default for Locks<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord + Copy> Locks<K> {
    pub(super) async fn lock(&self, key: K) -> OwnedMutexGuard<()> {
        let mutex = {
            let mut locks = self.0.lock();
            locks.retain(|_, lock| lock.mutex.strong_count() > 0);
            let lock = locks.entry(key).or_default();
            let mutex = lock.mutex.upgrade().unwrap_or_default();
            lock.mutex = Arc::downgrade(&mutex);
            mutex
        };
        mutex.lock_owned().await
    }

    /// Takes a lock for the job of `phases`, which shows the holder's progress while it waits.
    ///
    /// A sandbox fails if its preparation reports no progress for some time. That would otherwise happen
    /// to every sandbox but the first that needs a large disk.
    pub(super) async fn lock_with_progress(&self, key: K, phases: &Phases) -> OwnedMutexGuard<()> {
        let own_progress = phases.current();
        let mut locking = pin!(self.lock(key));

        let guard = loop {
            if let Ok(guard) = timeout(HOLDER_INTERVAL, &mut locking).await {
                break guard;
            }
            if let Some(lock) = self.0.lock().get(&key) {
                phases.show(&lock.holder.current());
            }
        };

        phases.show(&own_progress);
        if let Some(lock) = self.0.lock().get_mut(&key) {
            lock.holder = phases.clone();
        }
        guard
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

    #[tokio::test(start_paused = true)]
    async fn a_waiting_job_shows_each_phase_of_the_holder_and_then_its_own() {
        let locks = Locks::default();
        let holder = Phases::default();
        let waiter = Phases::default();
        let own_phase = waiter.begin();
        own_phase.add_total(1);
        let guard = locks.lock_with_progress("disk", &holder).await;

        let work = async {
            for total_bytes in [10, 20] {
                let phase = holder.begin();
                phase.add_total(total_bytes);
                sleep(HOLDER_INTERVAL * 2).await;
                assert_eq!(waiter.current().get().total_bytes, total_bytes);
            }
            drop(guard);
        };
        let _ = tokio::join!(locks.lock_with_progress("disk", &waiter), work);

        assert_eq!(waiter.current().get().total_bytes, 1);
    }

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
