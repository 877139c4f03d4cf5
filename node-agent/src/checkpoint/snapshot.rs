//! Copies a disk file as it was at one instant, whatever its guest does.
//!
//! Such a copy is what a power cut would leave, and the disk's journals make that consistent. A
//! reflink is atomic. Any other reading of the file counts only if no write began meanwhile, which
//! the file's timestamps show. Pausing the VM makes that likely, and correctness never depends on it.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use rustix::fs::copy_file_range;
use tokio::time::{sleep, timeout};
use towline_checkpoints::Progress;
use towline_system::files::next_data_range;

use crate::crashes::spawn_blocking;
use crate::guest::Guest;

/// A time after which the clock of file timestamps has advanced. It ticks at least every 10 ms.
const TIMESTAMP_TICK: Duration = Duration::from_millis(12);
/// Time after the latest write by which it has certainly completed.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// Interval between checks of a file that is being read.
const WATCH_INTERVAL: Duration = Duration::from_millis(25);
/// Bytes that are copied between two checks.
const COPY_STEP: u64 = 8 << 20;
/// Copies tried in one pause. Writes that were under way can spoil the first.
const COPIES_MAX: u32 = 3;
/// Longest time for which a VM is paused.
const PAUSE_MAX: Duration = Duration::from_secs(480);
/// Timeout for pausing a VM.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(8);

/// The identity and version of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp {
    inode: u64,
    modified: SystemTime,
    changed: (i64, i64),
}

impl Stamp {
    fn of(file: &File) -> io::Result<Self> {
        let meta = file.metadata()?;
        let changed = (meta.ctime(), meta.ctime_nsec());
        Ok(Self { inode: meta.ino(), modified: meta.modified()?, changed })
    }

    /// Returns a stamp that every write which begins from now on changes.
    pub(super) async fn take(file: &File) -> io::Result<Self> {
        let stamp = Self::of(file)?;
        if !stamp.is_settled() {
            sleep(TIMESTAMP_TICK).await;
        }
        Ok(stamp)
    }

    /// Returns whether no write can be under way, so that the stamp also identifies the content.
    pub(super) fn is_settled(&self) -> bool {
        self.modified.elapsed().is_ok_and(|age| age > SETTLE_TIME)
    }

    pub(super) fn holds_for(&self, file: &File) -> bool {
        Self::of(file).is_ok_and(|latest| latest == *self)
    }

    pub(super) async fn until_changed(&self, file: &File) {
        while self.holds_for(file) {
            sleep(WATCH_INTERVAL).await;
        }
    }
}

/// A pause of a VM for a copy of its disk.
#[derive(Clone)]
struct Pause {
    guest: Arc<Guest>,
    progress: Progress,
    began: Instant,
}

impl Pause {
    /// Returns whether the VM may stay paused. A stop ends the pause, because a paused guest cannot
    /// shut down.
    fn may_continue(&self) -> bool {
        let is_stopping = self.guest.is_stopping.load(Ordering::Relaxed);
        !is_stopping && !self.progress.is_cancelled() && self.began.elapsed() < PAUSE_MAX
    }
}

/// Copies a guest's disk while its VM is paused, and resumes the VM whatever the outcome. Returns
/// whether the copy is valid, and the length of the pause. The future must run to its end; `progress`
/// cancels the copy.
pub(super) async fn copy_paused(
    guest: Arc<Guest>,
    disk: Arc<File>,
    copy: Arc<File>,
    progress: Progress,
) -> (io::Result<bool>, Duration) {
    let _saving = guest.saving.lock().await;
    let began = Instant::now();
    let pause = Pause { guest: Arc::clone(&guest), progress, began };

    let attempts = async {
        for _ in 0..COPIES_MAX {
            if !pause.may_continue() {
                break;
            }

            stop_writes(&guest).await;
            let stamp = Stamp::take(&disk).await?;

            let disk = Arc::clone(&disk);
            let copy = Arc::clone(&copy);
            let pause = pause.clone();
            let is_valid = spawn_blocking(move || {
                copy_while(&disk, &copy, &pause.progress, || {
                    pause.may_continue() && stamp.holds_for(&disk)
                })
            });
            if is_valid.await?? {
                return Ok(true);
            }
        }
        Ok(false)
    };

    // While this flag is set, the guest's silence is not taken for a hang.
    guest.set_saved(true);
    let result = attempts.await;
    guest.resume_unless_paused().await;
    (result, began.elapsed())
}

/// Pauses the VM. `orders` is released before the copy begins, so that the loss of the node's lease
/// can still pause the VM for good.
async fn stop_writes(guest: &Guest) {
    let orders = guest.orders.lock().await;
    let paused = timeout(PAUSE_TIMEOUT, guest.vm.halt()).await;
    drop(orders);
    if !matches!(paused, Ok(Ok(()))) {
        tracing::warn!(sandbox = %guest.sandbox, ?paused, "vm not paused for a checkpoint");
    }
    guest.vm.flush_mounts().await;
}

/// Replaces the content of `to` with that of `from`, preserving holes. Returns whether `is_valid`
/// was true until the end.
fn copy_while(
    from: &File,
    to: &File,
    progress: &Progress,
    is_valid: impl Fn() -> bool,
) -> io::Result<bool> {
    let meta = from.metadata()?;
    to.set_len(0)?;
    to.set_len(meta.len())?;
    progress.add_total(meta.blocks() * 512);

    let mut at = 0;
    loop {
        let Some(data) = next_data_range(from, at)? else { return Ok(is_valid()) };
        at = data.start;
        let end = data.end;
        while at < end {
            if !is_valid() {
                return Ok(false);
            }
            let step = usize::try_from((end - at).min(COPY_STEP)).map_err(io::Error::other)?;
            let mut written = at;
            match copy_file_range(from, Some(&mut at), to, Some(&mut written), step)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                copied => progress.add_done(copied as u64),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;
    use std::sync::atomic::AtomicBool;

    use super::*;

    const SLOTS: u64 = 64;
    const SLOT_BYTES: u64 = 1 << 20;

    fn read_slots(file: &File) -> Vec<u64> {
        let read = |slot| {
            let mut number = [0; 8];
            file.read_exact_at(&mut number, slot * SLOT_BYTES).unwrap();
            u64::from_le_bytes(number)
        };
        (0..SLOTS).map(read).collect()
    }

    /// A writer numbers the slots in order, in bursts. At any instant the numbers therefore fall
    /// with the offset, and a copy that a burst overtakes has them rise.
    #[tokio::test]
    async fn a_valid_copy_is_the_file_at_one_instant() {
        let disk = Arc::new(tempfile::tempfile().unwrap());
        let copy = tempfile::tempfile().unwrap();
        disk.set_len(SLOTS * SLOT_BYTES).unwrap();
        let is_done = Arc::new(AtomicBool::new(false));
        let writer = std::thread::spawn({
            let disk = Arc::clone(&disk);
            let is_done = Arc::clone(&is_done);
            move || {
                for round in (1_u64..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                    for slot in 0..SLOTS {
                        disk.write_all_at(&round.to_le_bytes(), slot * SLOT_BYTES).unwrap();
                    }
                    std::thread::sleep(Duration::from_millis(round % 8 * 6));
                }
            }
        });
        let mut valid = 0;
        let mut spoiled = 0;
        while valid < 5 || spoiled < 5 {
            let stamp = Stamp::take(&disk).await.unwrap();
            if !copy_while(&disk, &copy, &Progress::default(), || stamp.holds_for(&disk)).unwrap() {
                spoiled += 1;
                continue;
            }
            valid += 1;
            let slots = read_slots(&copy);
            assert!(slots.is_sorted_by(|one, next| one >= next), "{slots:?}");
            assert!(copy.metadata().unwrap().blocks() * 512 < SLOTS * SLOT_BYTES / 2);
        }
        is_done.store(true, Ordering::Relaxed);
        writer.join().unwrap();
    }
}
