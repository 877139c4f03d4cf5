//! Watches a tree exactly, where the system can, to find the paths to rescan.
//!
//! Every listed directory is watched. A failed watch or a lost event forces a scan, so watching is
//! only an optimisation and correctness never depends on it.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;

use towline_system::watch::{DirectoryWatcher, Event, is_local};

use super::Root;
use crate::path::TreePath;
use crate::reconcile::below;

/// The extent of a possible change at a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Extent {
    /// The entry itself.
    Entry,
    /// The entry and all of its descendants.
    Subtree,
}

/// The paths to rescan.
pub(super) type DirtyPaths = BTreeMap<TreePath, Extent>;

/// Watches the directories of one tree.
#[derive(Debug)]
pub(super) struct Watch {
    watcher: DirectoryWatcher,
    /// The directory of each watch; `None` is the root.
    directories: BTreeMap<i32, Option<TreePath>>,
    watches: BTreeMap<TreePath, i32>,
    /// A directory is unwatched, or events were lost.
    degraded: bool,
}

impl Watch {
    /// Creates an empty watcher; `None` if none is available or it would miss changes.
    pub(super) fn new(root: &Root) -> Option<Self> {
        let mut directories = root.with_grafts();
        let are_local = directories.all(|top| is_local(top.fd.as_fd()).unwrap_or(false));
        if are_local { Self::on_any_file_system() } else { None }
    }

    /// Creates an empty watcher, which sees only the changes that are made through this kernel.
    pub(super) fn on_any_file_system() -> Option<Self> {
        let watcher = DirectoryWatcher::new().ok()?;
        Some(Self {
            watcher,
            directories: BTreeMap::new(),
            watches: BTreeMap::new(),
            degraded: false,
        })
    }

    /// Removes all watches and discards pending events.
    pub(super) fn cleared(mut self) -> Option<Self> {
        for watch in std::mem::take(&mut self.directories).into_keys() {
            self.watcher.remove(watch);
        }
        self.watches.clear();
        self.degraded = false;
        self.watcher.events().ok()?;
        Some(self)
    }

    /// Returns whether a directory is unwatched or events were lost.
    pub(super) fn watcher_degraded(&self) -> bool {
        self.degraded
    }

    /// Returns a descriptor that is readable while events are pending.
    pub(super) fn descriptor(&self) -> io::Result<OwnedFd> {
        self.watcher.as_fd().try_clone_to_owned()
    }

    /// Watches a directory; `None` is the root.
    pub(super) fn add(&mut self, path: Option<&TreePath>, directory: &OwnedFd) {
        self.note(path, self.watcher.add(directory.as_fd()).ok());
    }

    /// Like [`Self::add`], for a directory that `place` is known to lead to.
    pub(super) fn add_at(&mut self, path: Option<&TreePath>, place: &Path) {
        self.note(path, self.watcher.add_at(place).ok());
    }

    fn note(&mut self, path: Option<&TreePath>, watch: Option<i32>) {
        let Some(watch) = watch else {
            // Usually the system's watch limit is reached.
            self.degraded = true;
            return;
        };
        if let Some(path) = path {
            self.watches.insert(path.clone(), watch);
        }
        self.directories.insert(watch, path.cloned());
    }

    /// Removes the watches of a moved or deleted directory and its descendants.
    pub(super) fn forget(&mut self, path: &TreePath) {
        let mut directories: Vec<TreePath> = below(&self.watches, path).cloned().collect();
        directories.push(path.clone());
        for path in directories {
            let Some(watch) = self.watches.remove(&path) else { continue };
            // If the directory was moved, the watch may belong to its new path by now.
            if self.directories.get(&watch) == Some(&Some(path)) {
                self.directories.remove(&watch);
                self.watcher.remove(watch);
            }
        }
    }

    /// Returns the changes since the last call; `None` if they are not all known.
    pub(super) fn take_dirty(&mut self) -> Option<DirtyPaths> {
        let mut dirty = DirtyPaths::new();
        for event in self.watcher.events().ok()? {
            self.take(event, &mut dirty);
        }
        if self.degraded { None } else { Some(dirty) }
    }

    fn take(&mut self, event: Event, dirty: &mut DirtyPaths) {
        match event {
            Event::Lost => self.degraded = true,
            Event::Ended(watch) => {
                if let Some(Some(path)) = self.directories.remove(&watch)
                    && self.watches.get(&path) == Some(&watch)
                {
                    self.watches.remove(&path);
                }
            }
            Event::Changed { watch, name, is_whole_directory } => {
                let Some(directory) = self.directories.get(&watch) else { return };
                let Some(path) = super::scan::child(directory.as_ref(), &name) else { return };
                if is_whole_directory {
                    self.forget(&path);
                }
                let extent = if is_whole_directory { Extent::Subtree } else { Extent::Entry };
                let widest = dirty.entry(path).or_insert(extent);
                *widest = extent.max(*widest);
            }
        }
    }
}
