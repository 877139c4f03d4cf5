//! The thread that owns the write-ahead log. It takes all writes that wait, appends them, and makes
//! them durable with one sync (group commit), then reports them in order. Its first failure is its
//! last word: the driver must end the process, because what is on disk is not known any more.

use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Instant;

use towline_control_core::raft::snapshot::Unencoded;
use towline_control_core::raft::wal::{Disk, DiskError, Wal, WalError, write_snapshot};
use towline_link::metrics::Histogram;
use towline_proto::v1::{HardState, LogEntry, SnapshotRecord, WalRecord};

/// Writes that may wait; a driver that is ahead by so many waits too.
const QUEUE_MAX: usize = 1024;
/// Whoever answers callers goes first, and snapshots still have a tenth as much of a busy processor.
const SNAPSHOT_NICENESS: i32 = 10;

/// What the driver wants written.
#[derive(Debug)]
pub enum Write {
    /// Entries and hard state.
    Persist {
        /// Reported when done.
        number: u64,
        /// New entries.
        entries: Vec<LogEntry>,
        /// Term, vote and commit.
        hard_state: Option<HardState>,
        /// Whether it must be durable to be reported.
        sync: bool,
    },
    /// A received snapshot.
    Install {
        /// Reported when done.
        number: u64,
        /// The snapshot.
        snapshot: SnapshotRecord,
        /// Term, vote and commit.
        hard_state: HardState,
        /// Entries after it.
        entries: Vec<LogEntry>,
    },
    /// A snapshot of our own: another thread encodes and writes it.
    Save(Box<Unencoded>),
    /// That is done. The driver passes it on, so that it comes before what relies on it.
    Saved(u64),
    /// Entries up to here are not needed.
    Compact(u64),
}

/// What the thread reports.
#[derive(Debug)]
pub enum Written {
    /// All writes up to this number are done.
    Persisted(u64),
    /// The snapshot at this index is done.
    Saved(u64),
    /// The log failed; nothing more will be written.
    Failed(WalError),
}

/// What a thread says.
type Report = Arc<dyn Fn(Written) + Send + Sync>;

/// The thread's handle. Dropping it lets the thread finish what was queued.
#[derive(Debug)]
pub struct LogStore {
    writes: mpsc::SyncSender<Write>,
    /// The log's, and that of snapshots, which ends after it.
    threads: [JoinHandle<()>; 2],
}

impl LogStore {
    /// Starts the threads; `report` must not block for long. `snapshots` is the log's disk once more.
    /// `syncs` is told how long each sync took.
    pub fn start<D: Disk + Send + 'static>(
        wal: Wal<D>,
        snapshots: D,
        syncs: Histogram,
        report: impl Fn(Written) + Send + Sync + 'static,
    ) -> std::io::Result<Self> {
        let report: Report = Arc::new(report);
        let (writes, queue) = mpsc::sync_channel(QUEUE_MAX);
        // The core has one under way at a time.
        let (to_save, saves) = mpsc::channel();
        let told = Arc::clone(&report);
        let saver = std::thread::Builder::new()
            .name("snapshots".into())
            .spawn(move || save(snapshots, &saves, &*told))?;
        let thread = std::thread::Builder::new()
            .name("log-store".into())
            .spawn(move || run(Timed { wal, syncs, to_save }, &queue, &*report))?;
        Ok(Self { writes, threads: [thread, saver] })
    }

    /// Queues a write. An error means that the thread has ended, after saying why.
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

/// The log's thread has ended.
#[derive(Debug, thiserror::Error)]
#[error("the log's thread has ended")]
pub struct ThreadEnded;

/// The log, and how long its syncs took.
struct Timed<D: Disk> {
    wal: Wal<D>,
    syncs: Histogram,
    /// Snapshots for the other thread.
    to_save: mpsc::Sender<Box<Unencoded>>,
}

/// Encodes and writes snapshots while the log goes on.
fn save<D: Disk>(
    mut disk: D,
    saves: &mpsc::Receiver<Box<Unencoded>>,
    report: &(dyn Fn(Written) + Send + Sync),
) {
    // Linux has one for each thread. Where it is refused, answers are only slower meanwhile.
    let _ = rustix::process::nice(SNAPSHOT_NICENESS);
    while let Ok(snapshot) = saves.recv() {
        let snapshot = snapshot.encode();
        let written: Result<(), DiskError> = write_snapshot(&mut disk, &snapshot);
        match written {
            Ok(()) => report(Written::Saved(snapshot.index)),
            Err(error) => return report(Written::Failed(error.into())),
        }
    }
}

fn run<D: Disk>(
    mut log: Timed<D>,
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

/// Writes a group with one sync at its end, or before something that must not overtake it.
fn write_group<D: Disk>(
    log: &mut Timed<D>,
    group: impl Iterator<Item = Write>,
    report: &(dyn Fn(Written) + Send + Sync),
) -> Result<(), WalError> {
    let mut open = Open::default();
    for write in group {
        match write {
            Write::Persist { number, entries, hard_state, sync } => {
                if sync {
                    log.wal.append(&WalRecord { entries, hard_state, restored: 0 })?;
                    open.dirty = true;
                }
                // What needs no sync is only a newer commit index: the next record carries it.
                open.number = Some(number);
            }
            Write::Install { number, snapshot, hard_state, entries } => {
                open.close(log, report)?;
                let record = WalRecord { entries, hard_state: Some(hard_state), restored: 0 };
                log.wal.install(&snapshot, record)?;
                report(Written::Persisted(number));
            }
            Write::Save(snapshot) => {
                // All that it holds is on disk before it is.
                open.close(log, report)?;
                // If that thread has ended, it said why.
                let _ = log.to_save.send(snapshot);
            }
            Write::Saved(index) => log.wal.snapshot_written(index)?,
            Write::Compact(through) => {
                // The vote may be in what goes, and in what is not on the disk yet.
                open.close(log, report)?;
                log.wal.compact(through)?;
            }
        }
    }
    open.close(log, report)
}

/// What was appended and is not reported yet.
#[derive(Debug, Default)]
struct Open {
    dirty: bool,
    number: Option<u64>,
}

impl Open {
    fn close<D: Disk>(
        &mut self,
        log: &mut Timed<D>,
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
