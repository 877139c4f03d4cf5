//! What is in a synced tree, and when that changed: whoever asks again is told the difference only.
//!
//! Kept in memory: a guest agent that started anew simply lists everything again. States are numbered
//! by changes, so that laptops need no memory here of their own.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::task::AbortHandle;
use towline_filesync::layout::GitLayout;
use towline_filesync::tree::{Listing, Parts, Root, Scan, ScanOptions};
use towline_filesync::{Entry, TreePath};
use towline_proto::v1::FilesIndex;

/// Changes that are remembered; whoever knows an older state is told everything.
const CHANGES_MAX: usize = 100_000;

/// The index of one tree.
#[derive(Debug)]
pub(super) struct Index {
    id: [u8; 16],
    listing: Listing,
    /// Changes since the beginning.
    sequence: u64,
    /// Changes up to this one are forgotten.
    forgotten: u64,
    /// When each path changed last, and the same the other way round.
    changed: BTreeMap<TreePath, u64>,
    journal: BTreeMap<u64, TreePath>,
    /// What came of files whose streams broke.
    pub(super) parts: Parts,
    /// Drops it when nobody comes back.
    pub(super) forgetting: Option<AbortHandle>,
}

/// The index of the tree at this path.
pub(super) fn of(root: &Path) -> Arc<tokio::sync::Mutex<Index>> {
    static TREES: Mutex<BTreeMap<PathBuf, Arc<tokio::sync::Mutex<Index>>>> =
        Mutex::new(BTreeMap::new());
    let mut trees = TREES.lock().unwrap_or_else(PoisonError::into_inner);
    if !trees.contains_key(root) {
        // Each holds an inotify instance, of which a user has 128 on most systems.
        trees.retain(|root, _| root.exists());
    }
    let tree = trees.entry(root.to_owned()).or_insert_with(|| Arc::new(Index::open(root).into()));
    Arc::clone(tree)
}

impl Index {
    /// Continues the index of a guest that stopped cleanly, without its changes.
    fn open(root: &Path) -> Self {
        let mut index = Self::fresh();
        if let Some(before) = super::clean_stop::take(root)
            && let Ok(id) = before.id.try_into()
        {
            (index.id, index.sequence) = (id, before.sequence);
            index.forget();
        }
        index
    }

    fn fresh() -> Self {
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
            forgetting: None,
        }
    }

    /// The state after so many changes.
    pub(super) fn state_at(&self, sequence: u64) -> FilesIndex {
        FilesIndex { id: self.id.to_vec(), sequence }
    }

    /// How many changes there were.
    pub(super) fn sequence(&self) -> u64 {
        self.sequence
    }

    /// The tree as it was last seen.
    pub(super) fn scan(&self) -> &Scan {
        self.listing.scan()
    }

    /// A descriptor that can be read as soon as something has changed; `None` where nobody tells.
    pub(super) fn descriptor(&self) -> Option<OwnedFd> {
        self.listing.descriptor()
    }

    /// Whether some changes are not told.
    pub(super) fn is_blind(&self) -> bool {
        self.listing.is_blind()
    }

    /// Has whoever knows an older state ask for everything, if nobody has told what changed since.
    pub(super) fn doubt(&mut self) {
        if self.descriptor().is_none() {
            self.forget();
        }
    }

    /// Looks at the tree again; `thorough`: also at what nobody would tell of.
    pub(super) fn refresh(
        &mut self,
        root: &Root,
        options: ScanOptions<'_>,
        layout: Option<Arc<GitLayout>>,
        thorough: bool,
    ) -> io::Result<()> {
        self.listing.set_layout(layout);
        if thorough {
            self.listing.doubt();
        }
        let changed = self.listing.refresh(root, options, &|_| true)?;
        if changed.len() > CHANGES_MAX {
            self.forget();
        } else {
            changed.into_iter().for_each(|path| self.note(path));
        }
        Ok(())
    }

    /// Records what an op made of a path; returns the number of that change.
    pub(super) fn record(&mut self, path: &TreePath, entry: Option<&Entry>) -> u64 {
        self.listing.record(path, entry);
        self.note(path.clone());
        self.sequence
    }

    /// What has changed since a state; `None`: nobody remembers.
    pub(super) fn since(&self, known: Option<&FilesIndex>) -> Option<Vec<&TreePath>> {
        let known = known.filter(|known| self.id != [0; 16] && known.id == self.id)?.sequence;
        let remembered = self.forgotten..=self.sequence;
        remembered
            .contains(&known)
            .then(|| self.journal.range(known + 1..).map(|(_, p)| p).collect())
    }

    /// Counts a path as changed.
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
