//! Collects hints about a tree from a watcher that may delay, reorder or drop them.
//!
//! Only a hint's path is used, to choose what to rescan first. A listing that was refreshed from
//! hints may be out of date anywhere else.

use std::collections::BTreeSet;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, iter};

use parking_lot::Mutex;
use towline_system::Calls;
use towline_system::watch::{Hint, HintSink, TreeWatcher, is_local};

use super::watch::{DirtyPaths, Extent};
use super::{Root, Scan};
use crate::classes::OWN_NAMES;
use crate::entry::Kind;
use crate::names::fold;
use crate::path::TreePath;

/// Maximum number of pending hints. Above it, the whole tree is checked.
const HINTS_MAX: usize = 16_384;

/// The directories of macOS whose content also appears in `/`, through a firmlink and a symlink.
const ALIASES: [&str; 2] = ["System/Volumes/Data", "private"];

/// A watcher that stops when it is dropped.
pub type Running = Box<dyn fmt::Debug + Send + Sync>;

type Start = dyn Fn(&Root, &Path, HintSink) -> io::Result<Running> + Send + Sync;

/// A way to start a watcher that gives hints.
#[derive(Clone)]
pub struct HintSource(Arc<Start>);

impl HintSource {
    /// Returns the system's watcher; `None` if the selected calls have an exact one.
    pub fn selected() -> Option<Self> {
        if Calls::selected() == Calls::Portable { Some(Self::portable()) } else { None }
    }

    /// Returns the watcher of the portable calls.
    pub fn portable() -> Self {
        Self(Arc::new(|root, top, sink| {
            if !is_local(root.fd.as_fd())? {
                return Err(io::ErrorKind::Unsupported.into());
            }
            Ok(Box::new(TreeWatcher::start(top, sink)?))
        }))
    }

    /// Wraps a function that starts to watch the tree at a canonical path.
    pub fn new(
        start: impl Fn(&Path, HintSink) -> io::Result<Running> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(move |_, top, sink| start(top, sink)))
    }
}

impl fmt::Debug for HintSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HintSource").finish_non_exhaustive()
    }
}

/// The hints about one folder.
#[derive(Debug)]
pub(super) struct Hints {
    source: HintSource,
    /// It outlives the watchers, because a caller may be polling its descriptor.
    queue: Option<Arc<Queue>>,
    /// The watchers of the folder and its grafts.
    running: Option<(Vec<Running>, Place)>,
}

/// The path of a folder, and the births of the folder and its grafts.
type Place = (PathBuf, Vec<[u8; 16]>);

#[derive(Debug)]
struct Queue {
    pending: Mutex<Pending>,
    /// Readable while hints are pending.
    reader: UnixStream,
    writer: UnixStream,
}

#[derive(Debug, Default)]
struct Pending {
    paths: BTreeSet<TreePath>,
    everything: bool,
    /// The directories whose content wakes nobody, such as a build's output.
    ignored: BTreeSet<TreePath>,
}

impl Hints {
    pub(super) fn new(source: HintSource) -> Self {
        Self { source, queue: None, running: None }
    }

    /// Starts the watcher, unless it already watches this root at its current path. A failure leaves
    /// the tree unwatched.
    pub(super) fn follow(&mut self, root: &Root) {
        self.running = self.start(root).ok();
    }

    fn start(&mut self, root: &Root) -> io::Result<(Vec<Running>, Place)> {
        let place = (root.canonical_path()?, root.births()?);
        if let Some(running) = self.running.take().filter(|(_, known)| *known == place) {
            return Ok(running);
        }

        let queue = self.queue.clone().map_or_else(Queue::new, Ok)?;
        self.queue = Some(queue.clone());

        // Grafts contain git's files, and a change to those leads to a scan in any case.
        let mut watchers = Vec::new();
        for directory in root.with_grafts().skip(1) {
            let queue = queue.clone();
            let sink = Box::new(move |_: Hint<'_>| queue.push(Path::new("/"), Hint::Everything));
            watchers.push((self.source.0)(directory, &directory.canonical_path()?, sink)?);
        }

        let top = place.0.clone();
        let sink = Box::new(move |hint: Hint<'_>| queue.push(&top, hint));
        watchers.push((self.source.0)(root, &place.0, sink)?);
        Ok((watchers, place))
    }

    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Returns a descriptor that is readable while hints are pending.
    pub(super) fn descriptor(&self) -> Option<OwnedFd> {
        Some(self.queue.as_ref()?.reader.try_clone().ok()?.into())
    }

    /// Drops later hints about the content of a scan's ignored directories.
    pub(super) fn ignore_as(&self, scan: &Scan) {
        let Some(queue) = &self.queue else { return };
        let ignored = &mut queue.pending.lock().ignored;
        if !ignored.iter().eq(scan.ignored_directories.keys()) {
            *ignored = scan.ignored_directories.keys().cloned().collect();
        }
    }

    /// Takes the pending hints as paths to rescan; `None` if anything may have changed.
    pub(super) fn take_dirty(&self, scan: &Scan) -> Option<DirtyPaths> {
        let paths = self.queue.as_ref()?.take()?;
        if !self.is_running() {
            return None;
        }

        let mut dirty = DirtyPaths::new();
        for path in paths {
            // A path may lie in a directory that is not listed: the hint about a new directory may come
            // later, or a hint may have another spelling. Rescan the outermost such directory then.
            let unlisted = ancestors(&path).filter(|directory| {
                scan.entries.get(directory).is_none_or(|entry| entry.kind != Kind::Directory)
            });
            if let Some(directory) = unlisted.last() {
                dirty.insert(directory, Extent::Subtree);
            } else {
                dirty.entry(path).or_insert(Extent::Entry);
            }
        }
        Some(dirty)
    }
}

impl Queue {
    fn new() -> io::Result<Arc<Self>> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        Ok(Arc::new(Self { pending: Mutex::default(), reader, writer }))
    }

    fn push(&self, top: &Path, hint: Hint<'_>) {
        let inside = match hint {
            Hint::Path(path) => inside(top, path),
            Hint::Everything => None,
        };

        let mut pending = self.pending.lock();
        let was_empty = pending.paths.is_empty() && !pending.everything;
        match inside.map(|inside| TreePath::from_bytes(inside.as_os_str().as_bytes())) {
            // The root itself has no entry, and neither has a path above the limits.
            Some(Err(_)) => return,
            Some(Ok(path)) if pending.ignores(&path) => return,
            Some(Ok(path)) if pending.paths.len() < HINTS_MAX => {
                pending.paths.insert(path);
            }
            _ => pending.everything = true,
        }

        if was_empty {
            // The socket is empty and has a reader, so this neither blocks nor fails.
            let _ = (&self.writer).write(&[0]);
        }
    }

    fn take(&self) -> Option<BTreeSet<TreePath>> {
        let mut pending = self.pending.lock();
        let _ = (&self.reader).read(&mut [0]);
        let paths = std::mem::take(&mut pending.paths);
        if std::mem::take(&mut pending.everything) { None } else { Some(paths) }
    }
}

impl Pending {
    fn ignores(&self, path: &TreePath) -> bool {
        let before = self.ignored.range::<TreePath, _>(..path).next_back();
        before.is_some_and(|directory| path.is_below(directory))
            || path.components().next().is_some_and(|first| OWN_NAMES.contains(&first))
    }
}

fn ancestors(path: &TreePath) -> impl Iterator<Item = TreePath> {
    iter::successors(path.parent(), TreePath::parent)
}

/// Returns an absolute path relative to `top`, which it may spell differently; `None` if it is
/// elsewhere.
fn inside<'a>(top: &Path, path: &'a Path) -> Option<&'a Path> {
    if let Ok(relative) = path.strip_prefix(top) {
        return Some(relative);
    }

    let mut names = without_aliases(path).iter();
    for top_name in without_aliases(top) {
        if fold(names.next()?.as_bytes()) != fold(top_name.as_bytes()) {
            return None;
        }
    }
    Some(names.as_path())
}

/// Returns an absolute path relative to `/`, or to an alias of it.
fn without_aliases(path: &Path) -> &Path {
    let mut rest = path.strip_prefix("/").unwrap_or(path);
    for alias in ALIASES {
        rest = rest.strip_prefix(alias).unwrap_or(rest);
    }
    rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_found_under_every_name_of_the_root() {
        let tops = ["/private/tmp/Caf\u{e9}", "/System/Volumes/Data/private/tmp/Caf\u{e9}"];
        let others = ["/tmp/Caf\u{e9}", "/private/TMP/cafe\u{301}"];
        for top in tops.map(Path::new) {
            for other in tops.iter().chain(&others).map(Path::new) {
                assert_eq!(inside(top, &other.join("Src/a")), Some(Path::new("Src/a")));
                assert_eq!(inside(top, other), Some(Path::new("")));
            }
            for elsewhere in ["/private/tmp", "/private/tmp/Caf\u{e9}s/a", "/Users/a"] {
                assert_eq!(inside(top, Path::new(elsewhere)), None);
            }
        }
    }

    #[test]
    fn ignored_content_wakes_nobody_and_a_flood_means_everything() {
        let queue = Queue::new().unwrap();
        let push = |path: &str| queue.push(Path::new("/top"), Hint::Path(Path::new(path)));
        let paths = |text: &str| BTreeSet::from([TreePath::from_bytes(text.as_bytes()).unwrap()]);
        queue.pending.lock().ignored = paths("target");
        ["/top/target/debug/a", "/top/.tow/stage/1", "/top"].into_iter().for_each(push);
        assert!((&queue.reader).read(&mut [0]).is_err());
        push("/top/target");
        assert_eq!(queue.take(), Some(paths("target")));
        push("/elsewhere");
        assert_eq!(queue.take(), None);
        (0..=HINTS_MAX).for_each(|number| push(&format!("/top/{number}")));
        assert_eq!(queue.take(), None);
        assert!((&queue.reader).read(&mut [0]).is_err());
    }
}
