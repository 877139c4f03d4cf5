//! Exact notifications, with inotify(7).

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::FsWord;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags};
use rustix::io::Errno;

use super::Event;

/// File systems that can change without this kernel's knowledge (`linux/magic.h`): 9p, AFS, Ceph,
/// CIFS, Coda, FUSE, NFS, SMB.
pub(super) const NETWORK_FILE_SYSTEMS: [FsWord; 9] = [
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

const EVENTS: WatchFlags = WatchFlags::CREATE
    .union(WatchFlags::DELETE)
    .union(WatchFlags::MOVE)
    .union(WatchFlags::MODIFY)
    .union(WatchFlags::CLOSE_WRITE)
    .union(WatchFlags::ATTRIB)
    .union(WatchFlags::ONLYDIR)
    .union(WatchFlags::EXCL_UNLINK);

const CAME_OR_WENT: ReadFlags = ReadFlags::MOVED_FROM
    .union(ReadFlags::MOVED_TO)
    .union(ReadFlags::CREATE)
    .union(ReadFlags::DELETE);

/// Maximum number of events per read, far above the kernel's default queue size.
const EVENTS_MAX: usize = 1 << 20;

/// A watcher of single directories. Its descriptor is readable while events are pending.
#[derive(Debug)]
pub struct DirectoryWatcher(OwnedFd);

impl DirectoryWatcher {
    /// Creates a watcher without directories.
    pub fn new() -> io::Result<Self> {
        Ok(Self(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?))
    }

    /// Watches a directory, and returns its watch. A directory has only one.
    pub fn add(&self, directory: BorrowedFd<'_>) -> io::Result<i32> {
        self.add_at(format!("/proc/self/fd/{}", directory.as_raw_fd()).as_ref())
    }

    /// Like [`Self::add`], for a path.
    pub fn add_at(&self, directory: &Path) -> io::Result<i32> {
        Ok(inotify::add_watch(&self.0, directory, EVENTS)?)
    }

    /// Ends a watch.
    pub fn remove(&self, watch: i32) {
        // It may have ended with its directory.
        let _ = inotify::remove_watch(&self.0, watch);
    }

    /// Takes the pending events, without waiting. Fails if they do not end.
    pub fn events(&self) -> io::Result<Vec<Event>> {
        let mut buffer = [MaybeUninit::uninit(); 16 << 10];
        let mut reader = Reader::new(&self.0, &mut buffer);
        let mut events = Vec::new();
        for _ in 0..EVENTS_MAX {
            match reader.next() {
                Ok(event) => events.extend(convert(&event)),
                Err(Errno::AGAIN) => return Ok(events),
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(io::Error::other("the events do not end"))
    }
}

impl AsFd for DirectoryWatcher {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

fn convert(event: &inotify::Event<'_>) -> Option<Event> {
    let kinds = event.events();
    if kinds.intersects(ReadFlags::QUEUE_OVERFLOW | ReadFlags::UNMOUNT) {
        return Some(Event::Lost);
    }
    if kinds.contains(ReadFlags::IGNORED) {
        return Some(Event::Ended(event.wd()));
    }
    // A directory's own events have no name; its parent has them as well.
    let name = event.file_name()?.to_bytes().to_vec();
    let is_whole_directory = kinds.contains(ReadFlags::ISDIR) && kinds.intersects(CAME_OR_WENT);
    Some(Event::Changed { watch: event.wd(), name, is_whole_directory })
}
