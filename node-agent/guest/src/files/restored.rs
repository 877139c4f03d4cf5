//! Gives a tree a new incarnation when its disk has come from a checkpoint, with files beside it
//! (`towline_filesync::restoration`).
//!
//! A file that cannot be written, as on a full disk, only makes the client more careful.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use towline_filesync::restoration::{COPIED, Reported, Restoration};
use towline_filesync::tree::{ScanOptions, scan};
use towline_filesync::{Entry, TreePath, initial};
use towline_system::time::unix_time;

use super::{clean_stop, index};

/// The last state that a client was told.
const REPORTED: &str = "reported.v1";
/// The latest restoration. It keeps the incarnation through moves and forks.
const RESTORATION: &str = "restoration.v1";
/// An empty file that exists if the checkpoint of that restoration was taken after a clean stop.
const WHOLE: &str = "restoration-whole.v1";
/// The tree's entries at that restoration. They tell a later deletion from a file that the checkpoint
/// lacks.
const LISTING: &str = "restoration-listing.v1";
/// Time for which a boot waits for that listing. A larger tree is listed while its commands run.
const LISTING_TIMEOUT: Duration = Duration::from_secs(2);

/// A tree's records.
#[derive(Debug)]
pub(super) struct Records {
    pub(super) restoration: Option<Restoration>,
    /// The change time of the restoration's file, or 0. A later one means a write since the restore.
    pub(super) restored_ctime_ns: i64,
    pub(super) is_restored_whole: bool,
    /// The time of the boot, before which no process that is still alive has written anything.
    pub(super) booted_ns: Option<i64>,
    reported: Reported,
    reported_file: PathBuf,
}

impl Records {
    pub(super) fn load(root: &Path) -> Self {
        Self {
            restored_ctime_ns: fs::metadata(root.with_file_name(RESTORATION))
                .map_or(0, |file| ctime_ns(&file)),
            is_restored_whole: root.with_file_name(WHOLE).exists(),
            booted_ns: None,
            restoration: Restoration::decode(&read_beside(root, RESTORATION)),
            reported: Reported::decode(&read_beside(root, REPORTED)).unwrap_or_default(),
            reported_file: root.with_file_name(REPORTED),
        }
    }

    /// Reads the entries that the tree had at its latest restoration. Some may be missing.
    pub(super) fn restored_entries(&self) -> BTreeMap<TreePath, Entry> {
        let listing = fs::read(self.reported_file.with_file_name(LISTING)).unwrap_or_default();
        initial::decode(&listing).unwrap_or_default()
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

/// Reads a file beside the tree. One that cannot be read counts as empty.
fn read_beside(root: &Path, name: &str) -> Vec<u8> {
    fs::read(root.with_file_name(name)).unwrap_or_default()
}

/// Prepares a tree for its first session since the boot. `restored_ms` is as in `GuestConfigure`.
/// Returns whether this is the first boot since that restore. Blocks.
pub fn open_tree(root: &Path, restored_ms: u64) -> bool {
    let _ = File::create_new(root.with_file_name(REPORTED));
    let Records { restoration, reported, .. } = Records::load(root);

    let is_new = restored_ms != 0 && restoration.is_none_or(|last| last.restored_ms != restored_ms);
    let restoration =
        if is_new { Some(Restoration { restored_ms, reported }) } else { restoration };
    if is_new
        && let Some(restoration) = restoration
        && let Err(error) = save(root, &restoration)
    {
        crate::agent::log(&format!("cannot record the disk's restoration: {error}"));
    }

    // No client has synced with a copy of another sandbox's tree, so none would ask for its listing.
    if is_new && restored_ms & COPIED == 0 {
        let (done, listed) = mpsc::channel();
        let root = root.to_owned();
        let _ = std::thread::Builder::new().spawn(move || done.send(save_listing(&root)));
        let _ = listed.recv_timeout(LISTING_TIMEOUT);
    }

    let booted_ns = i64::try_from(unix_time().as_nanos()).ok();
    index::of(root).blocking_lock().records =
        Records { restoration, booted_ns, ..Records::load(root) };
    is_new
}

fn save_listing(root: &Path) -> io::Result<()> {
    let options = ScanOptions { git: true, secrets_stay: false, excludes: &[] };
    let scanned = scan(&crate::outer_repository::open_tree(root)?, options, &|_| true)?;
    let mut listing = Vec::new();
    for (path, entry) in &scanned.entries {
        initial::push(&mut listing, path, entry);
    }
    fs::write(root.with_file_name(LISTING), listing)
}

pub(super) fn ctime_ns(file: &fs::Metadata) -> i64 {
    file.ctime().saturating_mul(1_000_000_000).saturating_add(file.ctime_nsec())
}

fn save(root: &Path, restoration: &Restoration) -> io::Result<()> {
    let _ = fs::remove_file(root.with_file_name(WHOLE));
    let _ = fs::remove_file(root.with_file_name(LISTING));

    // The checkpoint may have the marker of a clean stop. Its source has continued that index with
    // other changes since, so the index is discarded. Only the fact of the clean stop is recorded.
    if clean_stop::take(root).is_some() {
        File::create(root.with_file_name(WHOLE))?;
    }

    let mut file = File::create(root.with_file_name(RESTORATION))?;
    file.write_all(&restoration.encode())?;
    file.sync_all()
}
