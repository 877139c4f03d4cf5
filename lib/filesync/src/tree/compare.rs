//! Compares a scan with the disk, to find the paths to rescan without a watcher.
//!
//! It reads every listed directory and stats every listed path, on several threads, as `git status`
//! does. It evaluates no rule and builds no map. A directory's own time is never trusted: FAT and
//! network file systems do not keep it reliably.

use std::io;
use std::num::NonZeroUsize;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::thread;

use parking_lot::Mutex;
use rustix::fs::{self as sys, Dir, DirEntry, FileType, Mode};
use towline_system::files::Purpose;

use super::scan::{DIRECTORY, Exclusion, RULE_FILES, child, differ, rule_stamps};
use super::watch::{DirtyPaths, Extent};
use super::{Root, Scan, stat_at};
use crate::entry::{Entry, Kind};
use crate::path::TreePath;
use crate::reconcile::zip_trees;

/// Maximum number of threads. More of them mostly wait for the kernel's locks.
const THREADS_MAX: usize = 8;

/// Number of paths that is worth another thread.
const PATHS_PER_THREAD: usize = 1000;

/// Returns the paths at which the disk may differ from a scan of the client's folder; `None` if a
/// full scan is needed.
pub(super) fn differences(root: &Root, scan: &Scan) -> Option<DirtyPaths> {
    let directories = Mutex::new(directories(scan));
    let processors = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let threads = (scan.entries.len() / PATHS_PER_THREAD).min(processors).min(THREADS_MAX);

    thread::scope(|scope| {
        // This thread works too, so the result is complete even if no other one can be started.
        let mut others = Vec::new();
        for _ in 1..threads {
            let spawned = thread::Builder::new()
                .spawn_scoped(scope, || compare_directories(root, scan, &directories));
            others.extend(spawned.ok());
        }
        let mut dirty = compare_directories(root, scan, &directories)?;

        for other in others {
            for (path, extent) in other.join().ok()?? {
                let widest = dirty.entry(path).or_insert(extent);
                *widest = extent.max(*widest);
            }
        }
        Some(dirty)
    })
}

/// Compares directories from a shared queue until it is empty; `None` if the root must be rescanned.
fn compare_directories<'a>(
    root: &'a Root,
    scan: &'a Scan,
    queue: &Mutex<impl Iterator<Item = Directory<'a>>>,
) -> Option<DirtyPaths> {
    let mut worker = Worker { root, scan, open: Vec::new(), dirty: DirtyPaths::new() };
    loop {
        // The queue is locked only for this statement.
        let Some(directory) = queue.lock().next() else { return Some(worker.dirty) };
        if worker.compare(&directory).is_none() {
            worker.dirty.insert(directory.path?.clone(), Extent::Subtree);
        }
    }
}

/// The scan's knowledge of one directory.
struct Directory<'a> {
    /// `None` is the root.
    path: Option<&'a TreePath>,
    /// Sorted by name.
    children: Vec<(&'a TreePath, Known<'a>)>,
}

#[derive(Clone, Copy)]
enum Known<'a> {
    Entry(&'a Entry),
    /// It stays ignored until a rule or its file type changes.
    Ignored,
    Clutter,
    /// Its exclusion may end without a change to its stamp.
    Uncertain,
}

/// Groups the paths of a scan by directory.
fn directories(scan: &Scan) -> impl Iterator<Item = Directory<'_>> {
    let mut rows = zip_trees(&scan.entries, &scan.left, &scan.clutter).peekable();
    let mut open = vec![Directory { path: None, children: Vec::new() }];
    std::iter::from_fn(move || {
        loop {
            let innermost = open.last_mut()?;
            let next = rows.next_if(|(path, ..)| {
                innermost.path.is_none_or(|directory| path.is_below(directory))
            });
            let Some((path, entry, exclusion, _)) = next else {
                return open.pop();
            };

            let known = match (entry, exclusion) {
                (Some(entry), None | Some(Exclusion::Ignored)) => Known::Entry(entry),
                (None, Some(Exclusion::Ignored)) => Known::Ignored,
                (None, None) => Known::Clutter,
                (_, Some(_)) => Known::Uncertain,
            };
            innermost.children.push((path, known));
            if entry.is_some_and(|entry| entry.kind == Kind::Directory) {
                open.push(Directory { path: Some(path), children: Vec::new() });
            }
        }
    })
}

struct Worker<'a> {
    root: &'a Root,
    scan: &'a Scan,
    /// The ancestors of the last directory, outermost first.
    open: Vec<(&'a [u8], OwnedFd)>,
    dirty: DirtyPaths,
}

impl<'a> Worker<'a> {
    /// Notes the children of a directory that may differ; `None` if all of it must be rescanned.
    fn compare(&mut self, directory: &Directory<'a>) -> Option<()> {
        let Directory { path, children } = directory;
        let mut reader = Dir::new(self.open(*path).ok()?).ok()?;
        let stored: Vec<DirEntry> = reader.by_ref().collect::<Result<_, _>>().ok()?;
        let fd = reader.fd().ok()?;

        let respelled = self.respelled(*path, fd, &stored).ok()?;
        let mut on_disk: Vec<(&[u8], FileType)> = match &respelled {
            Some(names) => names.iter().map(|name| (&name[..], FileType::Unknown)).collect(),
            None => stored
                .iter()
                .map(|entry| (entry.file_name().to_bytes(), entry.file_type()))
                .collect(),
        };
        on_disk.retain(|(name, _)| !matches!(*name, b"." | b".."));
        for grafted in self.root.grafted_names(*path) {
            on_disk.retain(|(name, _)| *name != grafted);
            on_disk.push((grafted, FileType::Directory));
        }
        on_disk.sort_unstable_by_key(|(name, _)| *name);

        if !self.has_same_rules(*path, fd, |name| {
            on_disk.binary_search_by_key(&name, |(name, _)| name).is_ok()
        }) {
            return None;
        }

        // Both lists are sorted by name, so one pass finds the new, the missing and the changed names.
        let start = path.map_or(0, |path| path.as_bytes().len() + 1);
        let mut on_disk = on_disk.into_iter().peekable();
        for (known_path, known) in children {
            let name = &known_path.as_bytes()[start..];
            while let Some((new, _)) = on_disk.next_if(|(other, _)| *other < name) {
                self.note_new(*path, new)?;
            }
            let now = on_disk.next_if(|(other, _)| *other == name);
            if !now.is_some_and(|(_, kind)| self.is_same(fd, known_path, name, kind, *known)) {
                self.dirty.insert((*known_path).clone(), Extent::Subtree);
            }
        }
        on_disk.try_for_each(|(new, _)| self.note_new(*path, new))
    }

    /// Opens a directory without following symlinks.
    fn open(&mut self, path: Option<&'a TreePath>) -> io::Result<OwnedFd> {
        if path.is_some_and(|path| self.root.graft_around(path).is_some()) {
            return self.root.directory(path, Purpose::Read);
        }

        let mut names: Vec<&[u8]> = path.into_iter().flat_map(TreePath::components).collect();
        let last = names.pop().unwrap_or(b".");
        let shared = self.open.iter().zip(&names).take_while(|((open, _), name)| open == *name);
        let shared = shared.count();
        self.open.truncate(shared);

        for name in &names[shared..] {
            self.open.push((name, self.open_in_innermost(name)?));
        }
        self.open_in_innermost(last)
    }

    /// Opens a directory in the innermost open one, or in the root.
    fn open_in_innermost(&self, name: &[u8]) -> io::Result<OwnedFd> {
        let parent = self.open.last().map_or(self.root.fd.as_fd(), |(_, fd)| fd.as_fd());
        Ok(sys::openat(parent, name, DIRECTORY, Mode::empty())?)
    }

    /// Returns a directory's names if they may sync in another spelling than the stored one.
    fn respelled(
        &self,
        path: Option<&TreePath>,
        fd: BorrowedFd<'_>,
        stored: &[DirEntry],
    ) -> io::Result<Option<Vec<Vec<u8>>>> {
        if !self.root.may_fold()
            || self.root.features().keeps_spelling
                && stored.iter().all(|entry| entry.file_name().to_bytes().is_ascii())
        {
            return Ok(None);
        }
        self.root.read_names(path, &fd.try_clone_to_owned()?).map(Some)
    }

    /// Returns whether a directory's rule files are the ones by which its content was classified.
    fn has_same_rules(
        &self,
        path: Option<&TreePath>,
        fd: BorrowedFd<'_>,
        has: impl Fn(&[u8]) -> bool,
    ) -> bool {
        let before = self.scan.rule_stamps.get(&path.cloned());
        let now = rule_stamps(fd, has);
        (0..RULE_FILES.len()).all(|index| {
            !differ(before.and_then(|before| before[index].as_ref()), now[index].as_ref())
        })
    }

    fn is_same(
        &self,
        fd: BorrowedFd<'_>,
        path: &TreePath,
        name: &[u8],
        kind: FileType,
        known: Known<'_>,
    ) -> bool {
        match known {
            Known::Entry(before) => {
                self.root.stat_in(fd, path).ok().and_then(|result| result.entry).is_some_and(
                    |now| {
                        // A mount or a replaced directory has another inode.
                        now.is_version(before) && now.stamp.inode == before.stamp.inode
                    },
                )
            }
            Known::Ignored => {
                let is_directory = match kind {
                    FileType::Unknown => stat_at(fd, name).is_ok_and(|result| {
                        result.entry.is_some_and(|entry| entry.kind == Kind::Directory)
                    }),
                    kind => kind == FileType::Directory,
                };
                is_directory == self.scan.ignored_directories.contains_key(path)
            }
            Known::Clutter => true,
            Known::Uncertain => false,
        }
    }

    /// Notes a name that the scan does not have; `None` if its path is too long.
    fn note_new(&mut self, directory: Option<&TreePath>, name: &[u8]) -> Option<()> {
        let path = child(directory, name)?;
        // A scan has no hidden path, and a new `.git` or rule file would cause a full one each time.
        if !(self.scan.ways.hides(&path) && (name == b".git" || RULE_FILES.contains(&name))) {
            self.dirty.insert(path, Extent::Subtree);
        }
        Some(())
    }
}
