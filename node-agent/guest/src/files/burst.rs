//! Decides when a live session delays its changes, because a command such as `npm install` is
//! creating or deleting many files. Syncing them meanwhile would slow that command, and send
//! temporary files. A barrier never waits for a burst.
//!
//! New directories have no watch until they are scanned. The end of a burst is therefore read from
//! the file system's count of free inodes, which costs one system call.

use std::time::{Duration, Instant};

/// A burst begins when scans find this many changes within [`WINDOW`]. Scans that find as few as
/// [`EDIT_MAX`] do not count, so that a series of edits never waits.
const CHANGES_MIN: usize = 200;
const EDIT_MAX: usize = 3;
const WINDOW: Duration = Duration::from_secs(1);
/// Interval between checks for the end of a burst.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A burst lasts while the number of files changes by this much between two checks.
const INODES_MIN: u64 = 20;
/// The longest time for which changes are delayed.
const DELAY_MAX: Duration = Duration::from_secs(10);

/// The recent activity in a tree.
#[derive(Debug, Default)]
pub(super) enum Burst {
    #[default]
    Quiet,
    Counting {
        since: Instant,
        changes: usize,
    },
    Delaying {
        since: Instant,
        free_inodes: u64,
    },
    /// The changes of the next scan have been delayed already.
    Ended,
}

impl Burst {
    /// Returns whether the next scan has to wait for a further check.
    pub(super) fn continues(&mut self, now: Instant, free_inodes: u64) -> bool {
        let Self::Delaying { since, free_inodes: before } = *self else { return false };
        let continues = before.abs_diff(free_inodes) >= INODES_MIN && now < since + DELAY_MAX;
        *self = if continues { Self::Delaying { since, free_inodes } } else { Self::Ended };
        continues
    }

    /// Counts the changes that a scan has found, and returns whether to delay them.
    pub(super) fn begins(&mut self, now: Instant, free_inodes: u64, new_changes: usize) -> bool {
        let new_changes = if new_changes > EDIT_MAX { new_changes } else { 0 };
        *self = match *self {
            Self::Ended => Self::Quiet,
            Self::Counting { since, changes } if now < since + WINDOW => {
                Self::Counting { since, changes: changes + new_changes }
            }
            _ => Self::Counting { since: now, changes: new_changes },
        };

        let begins = matches!(self, Self::Counting { changes: CHANGES_MIN.., .. });
        if begins {
            *self = Self::Delaying { since: now, free_inodes };
        }
        begins
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Creates this many files in each interval, and returns whether each ended with a push.
    fn pushes(created: &[usize]) -> Vec<bool> {
        let mut burst = Burst::default();
        let mut now = Instant::now();
        let mut free_inodes = u64::MAX;
        let mut pending = 0;
        let step = |files: &usize| {
            now += CHECK_INTERVAL;
            free_inodes -= *files as u64;
            pending += files;
            if burst.continues(now, free_inodes) || burst.begins(now, free_inodes, pending) {
                return false;
            }
            pending = 0;
            true
        };
        created.iter().map(step).collect()
    }

    #[test]
    fn a_burst_is_pushed_at_its_end() {
        assert_eq!(pushes(&[150, 150, 30, 900, 5, 1]), [true, false, false, false, true, true]);
    }

    proptest! {
        #[test]
        fn slow_work_never_waits(created in prop::collection::vec(0..20usize, 0..300)) {
            prop_assert!(!pushes(&created).contains(&false));
        }

        #[test]
        fn no_change_waits_beyond_the_limit(created in prop::collection::vec(0..5000usize, 0..300)) {
            for held in pushes(&created).split(|is_pushed| *is_pushed) {
                prop_assert!(CHECK_INTERVAL * u32::try_from(held.len()).unwrap() <= DELAY_MAX);
            }
        }
    }
}
