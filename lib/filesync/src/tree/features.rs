//! The metadata that a file system stores. exFAT, for one, has no modes and only coarse times.

use std::io;

use rustix::fs::{self as sys, Mode, OFlags};
use towline_system::files::{modified_ns, permissions};

use super::apply::times;
use super::scan::names;
use super::{Root, Stage};

/// The name of the probe's file, in both cases.
const NAME: &[u8] = b"Probe";
/// A mode that no file system gives to all of its files.
const MODE: u32 = 0o641;
/// The last nanosecond of an odd second, which every coarser clock rounds down by one whole step.
const TIME_NS: i64 = 1_700_000_001_999_999_999;

/// The metadata that a file system stores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Features {
    /// Each file has its own permission bits.
    pub has_modes: bool,
    /// The resolution of modification times.
    time_step_ns: i64,
    /// A directory lists a name as it was given.
    pub(super) keeps_spelling: bool,
}

impl Default for Features {
    /// Returns the features of Linux's own file systems.
    fn default() -> Self {
        Self { has_modes: true, time_step_ns: 1, keeps_spelling: true }
    }
}

impl Features {
    /// Returns whether a file that is given the modification time `given_ns` has `stored_ns`.
    pub fn stores_time(self, given_ns: i64, stored_ns: i64) -> bool {
        (0..self.time_step_ns).contains(&given_ns.saturating_sub(stored_ns))
    }

    /// Tries the features on a file in a stage; `None` while the folder is read-only.
    pub(super) fn probe(root: &Root) -> Option<Self> {
        if root.why_unwritable().is_some() {
            return None;
        }
        Some(Self::try_probe(root).unwrap_or_default())
    }

    fn try_probe(root: &Root) -> io::Result<Self> {
        let stage = Stage::open(root, None, false)?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = sys::openat(&stage.fd, NAME, flags, Mode::RUSR | Mode::WUSR)?;
        stage.set_mode(&file, MODE)?;
        sys::futimens(&file, &times(TIME_NS))?;

        let stat = sys::fstat(&file)?;
        let stored_ns = modified_ns(&stat);
        Ok(Self {
            has_modes: permissions(&stat) == MODE,
            time_step_ns: (TIME_NS - stored_ns).max(0) + 1,
            keeps_spelling: names(&stage.fd)?.iter().any(|name| name == NAME),
        })
    }
}
