//! Notifications of changes to files.
//!
//! A [`DirectoryWatcher`] is exact: a change is queued before the call that made it returns. Only
//! Linux has one. A [`TreeWatcher`] gives hints, which may be late, out of order or missing. It is
//! FSEvents on macOS, and Linux imitates it with inotify.

#[cfg(target_os = "macos")]
mod fsevents;
#[cfg(target_os = "linux")]
mod imitation;
#[cfg(target_os = "linux")]
mod inotify;

use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;

#[cfg(target_os = "macos")]
pub use fsevents::TreeWatcher;
#[cfg(target_os = "linux")]
pub use imitation::TreeWatcher;
#[cfg(target_os = "linux")]
pub use inotify::DirectoryWatcher;
#[cfg(not(target_os = "linux"))]
pub use unsupported::DirectoryWatcher;

/// A report of a [`TreeWatcher`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hint<'a> {
    /// Something may have changed at this absolute path, which may be in any spelling.
    Path(&'a Path),
    /// Anything may have changed.
    Everything,
}

/// The receiver of hints. It is called on another thread, possibly after its watcher was dropped.
pub type HintSink = Box<dyn Fn(Hint<'_>) + Send + Sync>;

/// A report of a [`DirectoryWatcher`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// An entry of a watched directory has changed.
    Changed {
        /// The directory's watch.
        watch: i32,
        /// The entry's name.
        name: Vec<u8>,
        /// The entry is a directory that was created, removed or moved.
        is_whole_directory: bool,
    },
    /// A watch has ended.
    Ended(i32),
    /// Events were lost.
    Lost,
}

/// Returns whether every change to a file system goes through this kernel, so that a watcher can
/// see it.
pub fn is_local(directory: BorrowedFd<'_>) -> io::Result<bool> {
    let stat = rustix::fs::fstatfs(directory)?;
    #[cfg(target_os = "linux")]
    return Ok(!inotify::NETWORK_FILE_SYSTEMS.contains(&stat.f_type));
    #[cfg(not(target_os = "linux"))]
    return Ok(stat.f_flags & libc::MNT_LOCAL.cast_unsigned() != 0);
}

#[cfg(not(target_os = "linux"))]
mod unsupported {
    use std::io;
    use std::os::fd::{AsFd, BorrowedFd};
    use std::path::Path;

    /// An exact watcher, which this system does not have. No value of this type exists.
    #[derive(Debug)]
    pub enum DirectoryWatcher {}

    impl DirectoryWatcher {
        pub fn new() -> io::Result<Self> {
            Err(io::ErrorKind::Unsupported.into())
        }

        pub fn add(&self, _directory: BorrowedFd<'_>) -> io::Result<i32> {
            match *self {}
        }

        pub fn add_at(&self, _directory: &Path) -> io::Result<i32> {
            match *self {}
        }

        pub fn remove(&self, _watch: i32) {
            match *self {}
        }

        pub fn events(&self) -> io::Result<Vec<super::Event>> {
            match *self {}
        }
    }

    impl AsFd for DirectoryWatcher {
        fn as_fd(&self) -> BorrowedFd<'_> {
            match *self {}
        }
    }
}
