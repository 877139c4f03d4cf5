//! Watches a tree with inotify(7) to find the paths to rescan.
//!
//! Every listed directory is watched. A failed watch or a lost event forces a full scan, so
//! watching is only an optimisation and correctness never depends on it.

use std::collections::BTreeMap;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::Path;

use rustix::fs::FsWord;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags};
use rustix::io::Errno;

use super::Root;
use crate::path::TreePath;
use crate::reconcile::below;

const EVENTS: WatchFlags = WatchFlags::CREATE
    .union(WatchFlags::DELETE)
    .union(WatchFlags::MOVE)
    .union(WatchFlags::MODIFY)
    .union(WatchFlags::CLOSE_WRITE)
    .union(WatchFlags::ATTRIB)
    .union(WatchFlags::ONLYDIR)
    .union(WatchFlags::EXCL_UNLINK);

/// File systems that can change without this kernel's knowledge (`linux/magic.h`): 9p, AFS, Ceph,
/// CIFS, Coda, FUSE, NFS, SMB.
const NETWORK_FILE_SYSTEMS: [FsWord; 9] = [
    0x0102_1997,
    0x5346_414f,
    0x00c3_6400,
    0xff53_4d42,
    0x7375_7245,
    0x6573_5546,
    0x6969,
    0xfe53_4d42,
    0x517b,
];

const MOVED: ReadFlags = ReadFlags::MOVED_FROM.union(ReadFlags::MOVED_TO);

/// Maximum number of events per read, far above the kernel's default queue size.
const EVENTS_MAX: usize = 1 << 20;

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
    fd: OwnedFd,
    /// The directory of each watch; `None` is the root.
    directories: BTreeMap<i32, Option<TreePath>>,
    watches: BTreeMap<TreePath, i32>,
    /// A directory is unwatched, or events were lost.
    degraded: bool,
}

impl Watch {
    /// Creates an empty watcher; `None` if inotify is unavailable or would miss changes.
    pub(super) fn new(root: &Root) -> Option<Self> {
        let kind = rustix::fs::fstatfs(&root.fd).ok()?.f_type;
        if NETWORK_FILE_SYSTEMS.contains(&kind) {
            return None;
        }
        Self::on_any_file_system()
    }

    /// Creates an empty watcher, which sees only the changes that are made through this kernel.
    pub(super) fn on_any_file_system() -> Option<Self> {
        let fd = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok()?;
        Some(Self { fd, directories: BTreeMap::new(), watches: BTreeMap::new(), degraded: false })
    }

    /// Removes all watches and discards pending events.
    pub(super) fn cleared(mut self) -> Option<Self> {
        for watch in std::mem::take(&mut self.directories).into_keys() {
            let _ = inotify::remove_watch(&self.fd, watch);
        }
        self.watches.clear();
        self.degraded = false;
        events(&self.fd)?;
        Some(self)
    }

    /// Returns whether a directory is unwatched or events were lost.
    pub(super) fn watcher_degraded(&self) -> bool {
        self.degraded
    }

    /// Returns a descriptor that is readable while events are pending.
    pub(super) fn descriptor(&self) -> std::io::Result<OwnedFd> {
        self.fd.try_clone()
    }

    /// Watches a directory; `None` is the root.
    pub(super) fn add(&mut self, path: Option<&TreePath>, directory: &OwnedFd) {
        self.add_at(path, format!("/proc/self/fd/{}", directory.as_raw_fd()).as_ref());
    }

    /// Like [`Self::add`], for a directory that `place` is known to lead to.
    pub(super) fn add_at(&mut self, path: Option<&TreePath>, place: &Path) {
        let Ok(watch) = inotify::add_watch(&self.fd, place, EVENTS) else {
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
        let mut gone: Vec<TreePath> = below(&self.watches, path).cloned().collect();
        gone.push(path.clone());
        for path in gone {
            let Some(watch) = self.watches.remove(&path) else { continue };
            // If the directory was moved, the watch may belong to its new path by now.
            if self.directories.get(&watch) == Some(&Some(path)) {
                self.directories.remove(&watch);
                let _ = inotify::remove_watch(&self.fd, watch);
            }
        }
    }

    /// Returns the changes since the last call; `None` if a full scan is needed.
    pub(super) fn take_dirty(&mut self) -> Option<DirtyPaths> {
        let mut dirty = DirtyPaths::new();
        for event in events(&self.fd)? {
            self.take(&event, &mut dirty);
        }
        (!self.degraded).then_some(dirty)
    }

    fn take(&mut self, event: &Event, dirty: &mut DirtyPaths) {
        if event.kinds.intersects(ReadFlags::QUEUE_OVERFLOW | ReadFlags::UNMOUNT) {
            self.degraded = true;
            return;
        }
        if event.kinds.contains(ReadFlags::IGNORED) {
            if let Some(Some(path)) = self.directories.remove(&event.watch)
                && self.watches.get(&path) == Some(&event.watch)
            {
                self.watches.remove(&path);
            }
            return;
        }
        let path = match self.directories.get(&event.watch) {
            Some(Some(directory)) => directory.join(&event.name),
            Some(None) => TreePath::from_components(&[&event.name]),
            None => return,
        };
        // A directory's own events have no name; its parent has them as well.
        let Ok(path) = path else { return };
        let came_or_went = MOVED.union(ReadFlags::CREATE).union(ReadFlags::DELETE);
        let whole = event.kinds.contains(ReadFlags::ISDIR) && event.kinds.intersects(came_or_went);
        if whole {
            self.forget(&path);
        }
        let extent = if whole { Extent::Subtree } else { Extent::Entry };
        let known = dirty.entry(path).or_insert(extent);
        *known = extent.max(*known);
    }
}

struct Event {
    watch: i32,
    kinds: ReadFlags,
    name: Vec<u8>,
}

/// Reads the pending events; `None` on an error or if they do not end.
fn events(fd: &OwnedFd) -> Option<Vec<Event>> {
    let mut buffer = [MaybeUninit::uninit(); 16 << 10];
    let mut reader = Reader::new(fd, &mut buffer);
    let mut events = Vec::new();
    while events.len() < EVENTS_MAX {
        match reader.next() {
            Ok(event) => events.push(Event {
                watch: event.wd(),
                kinds: event.events(),
                name: event.file_name().map(|name| name.to_bytes().to_vec()).unwrap_or_default(),
            }),
            Err(Errno::AGAIN) => return Some(events),
            Err(Errno::INTR) => {}
            Err(_) => return None,
        }
    }
    None
}
