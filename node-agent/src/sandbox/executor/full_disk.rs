//! Pauses all sandboxes while the file system of their disks is full.
//!
//! A failed write would make a guest's file system read-only, or stop its VMM. The node therefore
//! watches the free space, the more often the less there is. It also keeps a reserve file, whose space
//! takes the writes that are under way when the sandboxes are paused.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate};
use tokio::time::{sleep, timeout};
use towline_node_core::Input;
use towline_node_core::space::Amount;

use super::EffectExecutor;
use super::pause::VMM_COMMAND_TIMEOUT;
use crate::guest::Guest;
use crate::store::room::measure;
use crate::vm::launch::blocking;

const RESERVE: &str = "reserve";
/// The reserve is a fiftieth of the file system, and at most this.
const RESERVE_BYTES_MAX: u64 = 64 << 20;
/// Below this, the file system is full. It has room again with twice as much beside the reserve.
const FULL_BELOW_BYTES: u64 = 16 << 20;
/// The next check comes before a program that takes this much in a second can have filled the rest.
const FILL_BYTES_PER_S: u64 = 32 << 30;
const INTERVAL_MIN: Duration = Duration::from_millis(20);
const INTERVAL_MAX: Duration = Duration::from_secs(1);

const READ_ONLY: &str =
    "its disk is read-only since a write failed on its node: `tow restart` repairs it";

impl EffectExecutor {
    /// Tells the core whenever the file system of `data_dir` becomes full, or has room again.
    pub(crate) async fn watch_disk(self: Arc<Self>, data_dir: PathBuf) -> ! {
        let reserve = data_dir.join(RESERVE);
        let mut is_full = false;
        let mut has_reserve = false;

        loop {
            let Ok(space) = measure(&data_dir) else {
                sleep(INTERVAL_MAX).await;
                continue;
            };

            let Amount { bytes: free, .. } = space.available;
            let reserve_bytes = RESERVE_BYTES_MAX.min(space.total.bytes / 50);
            let guests = self.guests.all();

            if !is_full && free < FULL_BELOW_BYTES {
                tracing::warn!("the disk is full, pausing all sandboxes");
                is_full = true;
                has_reserve = false;
                self.notify(Input::DiskFull(true)).await;
                let _ = blocking(|| fs::remove_file(&reserve));
                // The host would write a process sandbox's cache later, when the reserve may be gone.
                for guest in &guests {
                    guest.vm.flush_mounts().await;
                }
            } else if free >= 2 * FULL_BELOW_BYTES + reserve_bytes {
                if !has_reserve && !guests.is_empty() {
                    has_reserve = true;
                    blocking(|| create_reserve(&reserve, reserve_bytes));
                }
                if std::mem::take(&mut is_full) {
                    tracing::info!("the disk has room again");
                    self.notify(Input::DiskFull(false)).await;
                }
            }

            // The next measurement comes before the fastest writer could use up what is free now.
            let interval = Duration::from_millis(free / (FILL_BYTES_PER_S / 1000));
            let is_watched = !guests.is_empty() && !is_full;
            drop(guests);
            let interval =
                if is_watched { interval.clamp(INTERVAL_MIN, INTERVAL_MAX) } else { INTERVAL_MAX };
            let _ = timeout(interval, self.guests.added.notified()).await;
        }
    }

    /// Deals with a write that has failed before the sandbox was paused.
    pub(super) async fn check_for_failed_writes(&self, guest: &Guest, has_answered: bool) {
        if blocking(|| guest.vm.has_read_only_disk()) {
            let text = READ_ONLY.to_owned();
            self.notify(Input::GuestNotice { sandbox: guest.sandbox, run: guest.run, text }).await;
        }
        // QEMU stops at such a write, and repeats it when it is continued.
        if !has_answered
            && let (Ok(_saving), Ok(is_paused)) = (guest.saving.try_lock(), guest.orders.try_lock())
            && !*is_paused
            && guest.vm.is_qemu()
        {
            let _ = timeout(VMM_COMMAND_TIMEOUT, guest.vm.resume()).await;
        }
    }
}

/// Allocates the reserve. The node does without one if the file system cannot.
fn create_reserve(path: &Path, bytes: u64) {
    let file = File::options().create(true).truncate(false).write(true).open(path);
    if let Err(error) =
        file.and_then(|file| Ok(fallocate(file, FallocateFlags::empty(), 0, bytes)?))
    {
        tracing::debug!(%error, "no reserve of disk space");
    }
}
