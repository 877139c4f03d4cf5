//! An imitation of FSEvents for Linux. Like FSEvents, it reports absolute paths from another thread,
//! for every directory of a tree.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::io::{self, PipeReader, PipeWriter};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::{fs, thread};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{Errno, retry_on_intr};

use super::{DirectoryWatcher, Event, Hint, HintSink};

/// A source of hints about a tree. It stops when dropped.
#[derive(Debug)]
pub struct TreeWatcher {
    _running: PipeWriter,
}

impl TreeWatcher {
    /// Starts to watch the tree at a canonical path.
    pub fn start(top: &Path, sink: HintSink) -> io::Result<Self> {
        let mut tree = Tree { watcher: DirectoryWatcher::new()?, directories: HashMap::new() };
        tree.add(top, &|_| {})?;

        // Dropping the watcher closes this pipe, which wakes the thread and ends it.
        let (stopped, running) = io::pipe()?;
        thread::Builder::new().name("watcher".into()).spawn(move || tree.run(&stopped, &sink))?;
        Ok(Self { _running: running })
    }
}

struct Tree {
    watcher: DirectoryWatcher,
    directories: HashMap<i32, PathBuf>,
}

impl Tree {
    /// Watches a directory and its descendants, and reports their paths. Fails only at the limit of
    /// watches.
    fn add(&mut self, top: &Path, sink: &dyn Fn(Hint<'_>)) -> io::Result<()> {
        let mut pending = vec![top.to_owned()];
        while let Some(directory) = pending.pop() {
            let watch = match self.watcher.add_at(&directory) {
                Ok(watch) => watch,
                Err(error) if Errno::from_io_error(&error) == Some(Errno::NOSPC) => {
                    return Err(error);
                }
                Err(_) => continue,
            };

            // Entries that were created before the watch existed cause no event, so report them all.
            for entry in fs::read_dir(&directory).into_iter().flatten().flatten() {
                sink(Hint::Path(&entry.path()));
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    pending.push(entry.path());
                }
            }
            self.directories.insert(watch, directory);
        }
        Ok(())
    }

    fn run(mut self, stopped: &PipeReader, sink: &dyn Fn(Hint<'_>)) {
        loop {
            let mut waits =
                [PollFd::new(stopped, PollFlags::IN), PollFd::new(&self.watcher, PollFlags::IN)];
            if retry_on_intr(|| poll(&mut waits, None)).is_err() || !waits[0].revents().is_empty() {
                return;
            }

            for event in self.watcher.events().unwrap_or_else(|_| vec![Event::Lost]) {
                self.report(event, sink);
            }
        }
    }

    fn report(&mut self, event: Event, sink: &dyn Fn(Hint<'_>)) {
        match event {
            Event::Lost => sink(Hint::Everything),
            Event::Ended(watch) => drop(self.directories.remove(&watch)),
            Event::Changed { watch, name, is_whole_directory } => {
                let Some(directory) = self.directories.get(&watch) else { return };
                let path = directory.join(OsStr::from_bytes(&name));
                sink(Hint::Path(&path));
                if is_whole_directory && !path.is_symlink() && self.add(&path, sink).is_err() {
                    sink(Hint::Everything);
                }
            }
        }
    }
}
