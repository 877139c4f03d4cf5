//! Discards the free blocks of the sandbox's file systems, so that its disk file and its checkpoints
//! shrink. A trim reads every block bitmap, so it runs only if enough may have been deleted.
#![expect(unsafe_code, reason = "FITRIM has no safe form")]

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use parking_lot::Mutex;

use crate::configure::blocking;
use crate::{containers, named_disks, root};

const FITRIM: libc::Ioctl = 0xc018_5879;
/// The amount of deleted data for which a trim is worthwhile.
const GARBAGE_MIN: u64 = 4 << 20;
/// Time for which a checkpoint, a fork or a stop waits for a trim, which then continues beside it.
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);
const SECTOR_BYTES: u64 = 512;

/// The usage at the last trim, or at the boot. `None` on a shared kernel, where the node trims.
static BASELINE: Mutex<Option<Usage>> = Mutex::new(None);

/// The totals of the sandbox's disk, in bytes.
#[derive(Debug, Clone, Copy)]
struct Usage {
    used: u64,
    written: u64,
}

impl Usage {
    fn measure() -> io::Result<Self> {
        // The other file systems are parts of the same device.
        let device = fs::metadata(root::UPPER)?.dev();
        let major = rustix::fs::major(device);
        let minor = rustix::fs::minor(device);
        let counters = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat"))?;
        let sectors = counters.split_whitespace().nth(6).and_then(|text| text.parse::<u64>().ok());
        let written = sectors.ok_or(io::ErrorKind::InvalidData)? * SECTOR_BYTES;

        let mut used = 0;
        for counts in mount_points().iter().flat_map(rustix::fs::statvfs) {
            used += counts.f_blocks.saturating_sub(counts.f_bfree) * counts.f_frsize;
        }
        Ok(Self { used, written })
    }

    /// Returns an upper bound on the bytes that have become free on the disk since `earlier`.
    fn garbage_since(self, earlier: Self) -> u64 {
        (earlier.used + self.written.saturating_sub(earlier.written)).saturating_sub(self.used)
    }
}

/// Enables trimming. The disks must be mounted.
pub(super) async fn begin() {
    *BASELINE.lock() = blocking(Usage::measure).await.ok();
}

/// Trims the file systems if that may free enough space.
pub(crate) async fn if_due() {
    let trim = blocking(|| {
        let mut baseline = BASELINE.lock();
        let Some(earlier) = *baseline else { return Ok(()) };
        let now = Usage::measure()?;
        if now.garbage_since(earlier) < GARBAGE_MIN {
            return Ok(());
        }

        *baseline = Some(now);
        mount_points().iter().flat_map(File::open).try_for_each(|root| trim(&root))
    });

    // A disk that cannot be trimmed only stays larger.
    let _ = tokio::time::timeout(WAIT_TIMEOUT, trim).await;
}

fn mount_points() -> Vec<PathBuf> {
    let mut all = named_disks::mount_points();
    all.extend([root::UPPER, containers::DATA].map(PathBuf::from));
    all
}

fn trim(root: &File) -> io::Result<()> {
    // A deleted file's blocks are free only after the journal has committed the deletion.
    rustix::fs::syncfs(root)?;
    // `struct fstrim_range`: the start, the length, and the shortest extent to discard.
    let mut range = [0, u64::MAX, 0];
    // SAFETY: the kernel reads and writes three 64-bit words.
    let result = unsafe { libc::ioctl(root.as_raw_fd(), FITRIM, range.as_mut_ptr()) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn garbage_is_what_was_there_or_was_written_and_is_no_longer_used() {
        let earlier = Usage { used: 100, written: 1000 };
        for (used, written, garbage) in
            [(100, 1000, 0), (150, 1050, 0), (150, 1000, 0), (100, 1050, 50), (30, 1000, 70)]
        {
            assert_eq!(Usage { used, written }.garbage_since(earlier), garbage);
        }
    }
}
