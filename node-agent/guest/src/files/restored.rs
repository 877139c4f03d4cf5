//! Gives a tree a new incarnation when its disk has come from a checkpoint, with two files beside it
//! (`towline_filesync::restoration`).
//!
//! A file that cannot be written, as on a full disk, only makes the client more careful.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use towline_filesync::restoration::{Reported, Restoration};

use super::{clean_stop, index};

/// The last state that a client was told.
const REPORTED: &str = "reported.v1";
/// The latest restoration. It keeps the incarnation through moves and forks.
const RESTORATION: &str = "restoration.v1";

/// A tree's records.
#[derive(Debug)]
pub(super) struct Records {
    pub(super) restoration: Option<Restoration>,
    reported: Reported,
    reported_file: PathBuf,
}

impl Records {
    pub(super) fn load(root: &Path) -> Self {
        let read = |name| fs::read(root.with_file_name(name)).unwrap_or_default();
        Self {
            restoration: Restoration::decode(&read(RESTORATION)),
            reported: Reported::decode(&read(REPORTED)).unwrap_or_default(),
            reported_file: root.with_file_name(REPORTED),
        }
    }

    /// Records a state that a client is about to be told.
    pub(super) fn report(&mut self, reported: Reported) {
        if std::mem::replace(&mut self.reported, reported) != reported
            && let Ok(file) = File::options().write(true).open(&self.reported_file)
        {
            let _ = file.write_all_at(&reported.encode(), 0);
        }
    }
}

/// Prepares a tree for its first session since the boot. `restored_ms` is as in `GuestConfigure`.
/// Returns whether this is the first boot since that restore. Blocks.
pub fn open_tree(root: &Path, restored_ms: u64) -> bool {
    let _ = File::create_new(root.with_file_name(REPORTED));
    let Records { restoration, reported, .. } = Records::load(root);
    if restored_ms == 0 || restoration.is_some_and(|last| last.restored_ms == restored_ms) {
        return false;
    }
    // The index of that stop has been continued since, with other changes.
    clean_stop::take(root);
    let restoration = Restoration { restored_ms, reported };
    if let Err(error) = save(root, &restoration) {
        crate::agent::log(&format!("cannot record the disk's restoration: {error}"));
    }
    index::of(root).blocking_lock().records.restoration = Some(restoration);
    true
}

fn save(root: &Path, restoration: &Restoration) -> io::Result<()> {
    let mut file = File::create(root.with_file_name(RESTORATION))?;
    file.write_all(&restoration.encode())?;
    file.sync_all()
}
