//! The thread that owns the write-ahead log. It appends all queued writes, makes them durable with
//! one sync (group commit), then reports them in order.
//!
//! The first failure is fatal: the contents of the disk are unknown, so the driver must exit.

use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Instant;

use towline_control_core::raft::snapshot::Unencoded;
use towline_control_core::raft::wal::{Disk, Wal, WalError, stream_snapshot};
use towline_proto::v1::{HardState, LogEntry, SnapshotRecord, WalRecord};
use towline_telemetry::metrics::Histogram;

/// Capacity of the write queue. The driver blocks when it is full.
const QUEUE_MAX: usize = 1024;
/// Nice value of the snapshot thread. It yields to request handling, but still gets a tenth as much
/// of a busy CPU.
const SNAPSHOT_NICENESS: i32 = 10;

/// A write request from the driver.
#[derive(Debug)]
pub enum Write {
    /// Entries and hard state.
    Persist {
        /// The sequence number to report on completion.
        number: u64,
        /// New entries.
        entries: Vec<LogEntry>,
        /// Term, vote and commit.
        hard_state: Option<HardState>,
        /// Whether the write must be durable before it is reported.
        sync: bool,
    },
    /// A snapshot received from the leader.
    Install {
        /// The sequence number to report on completion.
        number: u64,
        /// The snapshot.
        snapshot: SnapshotRecord,
        /// Term, vote and commit.
        hard_state: HardState,
        /// Entries that follow the snapshot.
        entries: Vec<LogEntry>,
    },
    /// A local snapshot, which the snapshot thread encodes and writes.
    Save(Box<Unencoded>),
    /// The completion of a `Save`. The driver forwards it, so that it precedes the writes that
    /// depend on it.
    Saved(u64),
    /// Compaction of the entries up to this index.
    Compact(u64),
}

/// A completion or failure reported to the driver.
#[derive(Debug)]
pub enum Written {
    /// All writes up to this number are complete.
    Persisted(u64),
    /// The snapshot at this index is durable.
    Saved(u64),
    /// The log failed; nothing more will be written.
    Failed(WalError),
}

/// The callback through which the threads report.
type Report = Arc<dyn Fn(Written) + Send + Sync>;

/// The handle to the log's threads. They finish the queued writes after it is dropped.
#[derive(Debug)]
pub struct LogStore {
    writes: mpsc::SyncSender<Write>,
    /// The log thread, and the snapshot thread, which exits after it.
    threads: [JoinHandle<()>; 2],
}

impl LogStore {
    /// Starts the threads. `report` must not block for long. `snapshots` is a second handle to the
    /// log's directory. `syncs` records the duration of each sync.
    pub fn start<D: Disk + Send + 'static>(
        wal: Wal<D>,
        snapshots: D,
        syncs: Histogram,
        report: impl Fn(Written) + Send + Sync + 'static,
    ) -> std::io::Result<Self> {
        let report: Report = Arc::new(report);
        let (writes, queue) = mpsc::sync_channel(QUEUE_MAX);

        // The core saves one snapshot at a time.
        let (to_save, saves) = mpsc::channel();
        let snapshot_report = Arc::clone(&report);
        let saver = std::thread::Builder::new()
            .name("snapshots".into())
            .spawn(move || save(snapshots, &saves, &*snapshot_report))?;

        let thread = std::thread::Builder::new()
            .name("log-store".into())
            .spawn(move || run(TimedWal { wal, syncs, to_save }, &queue, &*report))?;
        Ok(Self { writes, threads: [thread, saver] })
    }

    /// Queues a write. Fails if the log thread has exited, in which case it has reported the cause.
    pub fn write(&self, write: Write) -> Result<(), ThreadEnded> {
        self.writes.send(write).map_err(|_| ThreadEnded)
    }

    /// Waits until everything queued is written.
    pub fn finish(self) {
        drop(self.writes);
        for thread in self.threads {
            let _ = thread.join();
        }
    }
}

/// The log thread has exited.
#[derive(Debug, thiserror::Error)]
#[error("the log thread has exited")]
pub struct ThreadEnded;

/// The log and its sync histogram.
struct TimedWal<D: Disk> {
    wal: Wal<D>,
    syncs: Histogram,
    /// The queue of the snapshot thread.
    to_save: mpsc::Sender<Box<Unencoded>>,
}

/// Encodes and writes snapshots without blocking the log.
fn save<D: Disk>(
    mut disk: D,
    saves: &mpsc::Receiver<Box<Unencoded>>,
    report: &(dyn Fn(Written) + Send + Sync),
) {
    // Linux applies the nice value per thread. A failure only slows responses during a snapshot.
    let _ = rustix::process::nice(SNAPSHOT_NICENESS);
    while let Ok(snapshot) = saves.recv() {
        match stream_snapshot(&mut disk, *snapshot) {
            Ok(index) => report(Written::Saved(index)),
            Err(error) => return report(Written::Failed(error.into())),
        }
    }
}

fn run<D: Disk>(
    mut log: TimedWal<D>,
    queue: &mpsc::Receiver<Write>,
    report: &(dyn Fn(Written) + Send + Sync),
) {
    while let Ok(first) = queue.recv() {
        let group = std::iter::once(first).chain(queue.try_iter().take(QUEUE_MAX));
        if let Err(error) = write_group(&mut log, group, report) {
            report(Written::Failed(error));
            return;
        }
    }
}

/// Writes a group with one sync at its end, or earlier if an operation must not be reordered with
/// it.
fn write_group<D: Disk>(
    log: &mut TimedWal<D>,
    group: impl Iterator<Item = Write>,
    report: &(dyn Fn(Written) + Send + Sync),
) -> Result<(), WalError> {
    let mut unreported = Unreported::default();
    for write in group {
        match write {
            Write::Persist { number, entries, hard_state, sync } => {
                if sync {
                    log.wal.append(&WalRecord { entries, hard_state, restored: 0 })?;
                    unreported.dirty = true;
                }
                // A write without sync only advances the commit index, which the next record
                // includes.
                unreported.number = Some(number);
            }
            Write::Install { number, snapshot, hard_state, entries } => {
                unreported.flush(log, report)?;
                let record = WalRecord { entries, hard_state: Some(hard_state), restored: 0 };
                log.wal.install(&snapshot, record)?;
                report(Written::Persisted(number));
            }
            Write::Save(snapshot) => {
                // The entries that a snapshot covers must be durable before it is.
                unreported.flush(log, report)?;
                // If the snapshot thread has exited, it has reported the cause.
                let _ = log.to_save.send(snapshot);
            }
            Write::Saved(index) => log.wal.snapshot_written(index)?,
            Write::Compact(through) => {
                // The only durable copy of the vote may be in a segment that is about to be
                // deleted.
                unreported.flush(log, report)?;
                log.wal.compact(through)?;
            }
        }
    }

    unreported.flush(log, report)
}

/// Appended writes that are not reported yet.
#[derive(Debug, Default)]
struct Unreported {
    dirty: bool,
    number: Option<u64>,
}

impl Unreported {
    fn flush<D: Disk>(
        &mut self,
        log: &mut TimedWal<D>,
        report: &(dyn Fn(Written) + Send + Sync),
    ) -> Result<(), WalError> {
        if std::mem::take(&mut self.dirty) {
            let began = Instant::now();
            log.wal.sync()?;
            log.syncs.observe(began.elapsed().as_secs_f64());
        }
        if let Some(number) = self.number.take() {
            report(Written::Persisted(number));
        }
        Ok(())
    }
}
