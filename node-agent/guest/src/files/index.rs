//! The index of a synced tree: its entries and a change journal for incremental scans.
//!
//! The index is in memory, so a restarted guest agent sends a full listing. States are identified
//! by sequence number, so the guest stores nothing per client.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::task::AbortHandle;
use towline_filesync::initial;
use towline_filesync::layout::GitLayout;
use towline_filesync::restoration::Reported;
use towline_filesync::tree::{Listing, Parts, Root, Scan, ScanOptions};
use towline_filesync::{Entry, TreePath};
use towline_proto::v1::FilesIndex;

use super::restored::Records;

/// Maximum journal length. A client with an older state gets a full listing.
const CHANGES_MAX: usize = 100_000;

/// The index of one tree.
#[derive(Debug)]
pub(super) struct Index {
    id: [u8; 16],
    listing: Listing,
    /// Sequence number of the latest change.
    sequence: u64,
    /// Changes up to this sequence number are no longer in the journal.
    forgotten: u64,
    /// The sequence number of each path's last change, and the inverse map.
    changed: BTreeMap<TreePath, u64>,
    journal: BTreeMap<u64, TreePath>,
    /// Partial files from interrupted transfers.
    pub(super) parts: Parts,
    /// The timer that deletes the partial files if no client resumes.
    pub(super) parts_expiry: Option<AbortHandle>,
    pub(super) records: Records,
}

/// Returns the index of the tree at this path.
pub(super) fn of(root: &Path) -> Arc<tokio::sync::Mutex<Index>> {
    static TREES: Mutex<BTreeMap<PathBuf, Arc<tokio::sync::Mutex<Index>>>> =
        Mutex::new(BTreeMap::new());
    let mut trees = TREES.lock();
    if !trees.contains_key(root) {
        // Each index has an inotify instance, of which a user gets 128 on most systems.
        trees.retain(|root, _| root.exists());
    }
    let tree = trees.entry(root.to_owned()).or_insert_with(|| Arc::new(Index::open(root).into()));
    Arc::clone(tree)
}

impl Index {
    /// Opens an index. After a clean stop it continues the previous id and sequence, with an empty
    /// journal.
    fn open(root: &Path) -> Self {
        let mut index = Self::fresh(Records::load(root));
        if let Some(before) = super::clean_stop::take(root)
            && let Ok(id) = before.id.try_into()
        {
            index.id = id;
            index.sequence = before.sequence;
            index.forget();
        }
        index
    }

    /// Continues the index of the node, which wrote the tree that `listing` describes.
    pub(super) fn adopt(&mut self, id: [u8; 16], listing: Listing) {
        self.id = id;
        self.listing = listing;
        self.sequence = initial::SEQUENCE;
        self.forgotten = initial::SEQUENCE;
    }

    fn fresh(records: Records) -> Self {
        let mut id = [0; 16];
        // Without randomness the id is all zero, and an id of zero never matches.
        let _ = rustix::rand::getrandom(&mut id[..], rustix::rand::GetRandomFlags::empty());
        Self {
            id,
            listing: Listing::default(),
            sequence: 0,
            forgotten: 0,
            changed: BTreeMap::new(),
            journal: BTreeMap::new(),
            parts: Parts::default(),
            parts_expiry: None,
            records,
        }
    }

    /// Returns the index state at this sequence number.
    pub(super) fn state_at(&self, sequence: u64) -> FilesIndex {
        FilesIndex { id: self.id.to_vec(), sequence }
    }

    /// Records on the disk that a client may know all changes so far.
    pub(super) fn note_reported(&mut self) {
        self.records.report(Reported { id: self.id, sequence: self.sequence });
    }

    /// Returns the sequence number of the latest change.
    pub(super) fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Returns the tree as of the last scan.
    pub(super) fn scan(&self) -> &Scan {
        self.listing.scan()
    }

    /// Returns a descriptor that becomes readable on changes, or `None` if the tree is not watched.
    pub(super) fn descriptor(&self) -> Option<OwnedFd> {
        self.listing.descriptor()
    }

    /// Returns whether the watcher may miss changes.
    pub(super) fn is_watcher_degraded(&self) -> bool {
        self.listing.watcher_degraded()
    }

    /// Forces a full listing for older states if the tree is not watched.
    pub(super) fn invalidate_if_unwatched(&mut self) {
        if self.descriptor().is_none() {
            self.forget();
        }
    }

    /// Rescans the tree. With `thorough`, also checks for changes that the watcher cannot report.
    pub(super) fn refresh(
        &mut self,
        root: &Root,
        options: ScanOptions<'_>,
        layout: Option<Arc<GitLayout>>,
        thorough: bool,
    ) -> io::Result<()> {
        self.listing.set_layout(layout);
        if thorough {
            self.listing.invalidate();
        }

        let changed = self.listing.refresh(root, options, &|_| true)?;
        if changed.len() > CHANGES_MAX {
            self.forget();
        } else {
            for path in changed {
                self.note(path);
            }
        }
        Ok(())
    }

    /// Checks the listing against a fresh scan, and returns the number of changes that it had missed.
    /// The next refresh repairs it.
    pub(super) fn verify(&mut self, root: &Root) -> io::Result<u64> {
        let untouched = crate::untouched::find();
        self.listing
            .verify_except(root, &|_| true, &|device, inode| untouched.contains(device, inode))
    }

    /// Records the result of an op and returns the change's sequence number.
    pub(super) fn record(&mut self, path: &TreePath, entry: Option<&Entry>) -> u64 {
        self.listing.record(path, entry);
        self.note(path.clone());
        self.sequence
    }

    /// Returns the paths changed since a state, or `None` if the journal does not cover it.
    pub(super) fn since(&self, known: Option<&FilesIndex>) -> Option<Vec<&TreePath>> {
        let known = known?;
        let is_same_index = self.id != [0; 16] && known.id == self.id;
        if !is_same_index || !(self.forgotten..=self.sequence).contains(&known.sequence) {
            return None;
        }

        Some(self.journal.range(known.sequence + 1..).map(|(_, path)| path).collect())
    }

    /// Marks a path as changed.
    pub(super) fn note(&mut self, path: TreePath) {
        self.sequence += 1;
        if let Some(before) = self.changed.insert(path.clone(), self.sequence) {
            self.journal.remove(&before);
        }
        self.journal.insert(self.sequence, path);
        if self.journal.len() > CHANGES_MAX {
            self.forget();
        }
    }

    fn forget(&mut self) {
        self.sequence += 1;
        self.forgotten = self.sequence;
        self.changed.clear();
        self.journal.clear();
    }
}
