//! Exact names on file systems that find a file under several spellings.
//!
//! The rule: a path exists only if each component is spelled exactly as its directory lists it. A
//! name that the file system finds, but does not list, collides with another one and is never read
//! or written. The file system is asked, so its own tables of case and normalisation apply.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{self as sys, AtFlags, Mode};
use rustix::io::Errno;
use towline_system::Calls;
use towline_system::files::{Purpose, changed_ns, modified_ns};
use unicode_normalization::{UnicodeNormalization as _, is_nfc};

use super::scan::{DIRECTORY, child, names, names_with_inodes};
use super::{Features, Root};
use crate::names::fold;
use crate::path::TreePath;

/// Whether a name exists after a change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    Exists,
    Removed,
}

/// The error for a new path whose name the file system takes for that of another file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "this folder's file system takes the name for `{listed}`, which exists; rename or remove one \
     of the two"
)]
pub struct NameCollision {
    /// The existing path, as its directory lists it.
    pub listed: TreePath,
}

impl From<NameCollision> for io::Error {
    fn from(collision: NameCollision) -> Self {
        Self::new(io::ErrorKind::InvalidFilename, collision)
    }
}

/// The knowledge about a folder's names, which all handles of its root share.
#[derive(Debug, Default)]
pub(super) struct Spelling {
    /// False if the file system is known to compare names byte by byte, so that no check is needed.
    may_fold: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// `None` until the file system has been probed.
    features: Option<Features>,
    /// Decomposed names are listed in their composed form.
    composes: bool,
    /// The names that files were just created with, by [`loose`] path. A file system may store
    /// another spelling.
    created: BTreeMap<TreePath, Vec<u8>>,
    /// The same for files that were synced earlier.
    synced: BTreeMap<TreePath, Vec<u8>>,
    /// The directories that were read since the last scan began; `None` is the root.
    directories: BTreeMap<Option<TreePath>, Directory>,
}

#[derive(Debug)]
struct Directory {
    version: Version,
    names: BTreeSet<Vec<u8>>,
}

/// A directory's inode, modification time and change time.
type Version = (u64, i64, i64);

/// The result of resolving a path by its exact spelling.
enum Resolved {
    /// Each component is listed. Has the parent directory.
    Listed(OwnedFd),
    /// The last component is not listed, and no other file has it. Has the parent directory.
    Free(OwnedFd),
    /// An ancestor is missing.
    NoParent,
    Collides(NameCollision),
}

impl Spelling {
    /// Creates the state for a root directory.
    pub(super) fn of(root: &OwnedFd, calls: Calls) -> Self {
        let may_fold = !calls.compares_bytes(root) || calls.has_casefold(root);
        Self { may_fold: AtomicBool::new(may_fold), ..Self::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl Root {
    /// Takes over what an earlier handle has learned about the folder, or else probes its file
    /// system. The `synced` paths keep their spelling even if the file system stores another.
    pub fn continue_from<'a>(&self, earlier: &Self, synced: impl Iterator<Item = &'a TreePath>) {
        let is_same = self.device == earlier.device;
        self.spelling.may_fold.fetch_or(is_same && earlier.may_fold(), Ordering::Relaxed);
        if !self.may_fold() {
            return;
        }

        let earlier_features = earlier.spelling.state().features;
        let features = if is_same && earlier_features.is_some() {
            earlier_features
        } else {
            Features::probe(self)
        };

        // If the file system keeps spellings, only a decomposed name can be listed in another one.
        let keeps_spelling = features.unwrap_or_default().keeps_spelling;
        let synced = synced.filter(|path| {
            !keeps_spelling || str::from_utf8(path.name()).is_ok_and(|name| !is_nfc(name))
        });
        let synced = synced.filter_map(|path| Some((loose(path)?, path.name().to_vec())));
        *self.spelling.state() = State { features, synced: synced.collect(), ..State::default() };
    }

    /// Returns the file system's features, as far as [`Self::continue_from`] has probed them.
    pub fn features(&self) -> Features {
        self.spelling.state().features.unwrap_or_default()
    }

    /// Lists decomposed names in their composed form if the file system finds both, as git does
    /// with `core.precomposeUnicode`.
    pub fn set_composes(&self, composes: bool) {
        self.spelling.state().composes = composes;
    }

    pub(super) fn composes(&self) -> bool {
        self.spelling.state().composes
    }

    /// Returns a handle that resolves names as the file system does, for a path that the user typed.
    pub(crate) fn in_any_spelling(self) -> Self {
        Self { spelling: Default::default(), ..self }
    }

    /// Returns false if the file system is known to compare names byte by byte.
    pub fn may_fold(&self) -> bool {
        self.spelling.may_fold.load(Ordering::Relaxed)
    }

    /// Returns whether the file system finds one of the root's names in another case.
    pub fn ignores_case(&self) -> bool {
        if !self.may_fold() {
            return false;
        }
        let Ok(names) = self.names(None) else { return false };

        // Look up an upper-case form that is not itself listed.
        let mut upper_case = names.iter().map(|name| name.to_ascii_uppercase());
        let unlisted = upper_case.find(|name| !names.contains(name));
        unlisted.is_some_and(|name| inode(&self.fd, &name).is_ok())
    }

    /// Returns the reason that a path cannot be created, if it or an ancestor has the name of
    /// another file.
    pub fn collision(&self, path: &TreePath) -> Option<NameCollision> {
        if !self.may_fold() {
            return None;
        }
        match self.resolve(path) {
            Ok(Resolved::Collides(collision)) => Some(collision),
            _ => None,
        }
    }

    /// Opens the parent directory of a path that exists in this spelling.
    pub(super) fn exact_parent(&self, path: &TreePath) -> io::Result<OwnedFd> {
        match self.resolve(path)? {
            Resolved::Listed(parent) => Ok(parent),
            _ => Err(Errno::NOENT.into()),
        }
    }

    /// Opens the parent directory of a path that is to be created.
    pub(super) fn parent_for_new(&self, path: &TreePath) -> io::Result<OwnedFd> {
        if !self.may_fold() {
            return self.parent(path);
        }
        match self.resolve(path)? {
            Resolved::Listed(parent) | Resolved::Free(parent) => Ok(parent),
            Resolved::NoParent => Err(Errno::NOENT.into()),
            Resolved::Collides(collision) => Err(collision.into()),
        }
    }

    /// Notices a directory that folds names although the root does not.
    pub(super) fn check_for_casefold(&self, directory: &OwnedFd) {
        if !self.may_fold() && self.calls.has_casefold(directory) {
            self.assume_folding();
        }
    }

    /// Checks the spelling of every name from now on.
    pub(super) fn assume_folding(&self) {
        self.spelling.may_fold.store(true, Ordering::Relaxed);
    }

    /// Forgets the directories that were read. Their versions are too coarse to be trusted for long.
    pub(super) fn forget_directories(&self) {
        self.spelling.state().directories.clear();
    }

    /// Records that a name was just created, replaced or removed, so that its directory need not be
    /// read again.
    pub(super) fn note_change(&self, parent: &OwnedFd, path: &TreePath, presence: Presence) {
        if !self.may_fold() {
            return;
        }

        let exists = presence == Presence::Exists;
        let mut state = self.spelling.state();
        if let Some(key) = loose(path) {
            state.synced.remove(&key);
            state.created.remove(&key);
            if exists && key != *path {
                state.created.insert(key, path.name().to_vec());
            }
        }

        if let Some(directory) = state.directories.get_mut(&path.parent()) {
            directory.version = version(parent).unwrap_or_default();
            directory.names.remove(path.name());
            if exists {
                directory.names.insert(path.name().to_vec());
            }
        }
    }

    /// Reads the names in a directory, in the spelling in which they sync, and adds its grafts.
    pub(super) fn read_names(
        &self,
        directory: Option<&TreePath>,
        fd: &OwnedFd,
    ) -> io::Result<Vec<Vec<u8>>> {
        let mut names = self.read_stored_names(directory, fd)?;
        for grafted in self.grafted_names(directory) {
            if !names.iter().any(|name| name == grafted) {
                names.push(grafted.to_vec());
            }
        }
        Ok(names)
    }

    fn read_stored_names(
        &self,
        directory: Option<&TreePath>,
        fd: &OwnedFd,
    ) -> io::Result<Vec<Vec<u8>>> {
        if !self.may_fold() {
            return names(fd);
        }

        let (stored, inodes): (Vec<_>, Vec<_>) = names_with_inodes(fd)?.into_iter().unzip();
        let state = self.spelling.state();
        if !state.composes && state.created.is_empty() && state.synced.is_empty() {
            return Ok(stored);
        }

        let stored_names: BTreeSet<&Vec<u8>> = stored.iter().collect();
        let mut spellings = Vec::with_capacity(stored.len());
        for (name, listed_inode) in stored.iter().zip(inodes) {
            // Another spelling is used only if it leads to the same file. Either of two inodes proves
            // that. The one in the directory's entry is current, but not every file system provides
            // it. The one from a stat may still be that of a file that was replaced in another
            // spelling.
            let preferred = child(directory, name).and_then(|path| state.preferred(&path));
            let preferred = preferred.filter(|other| {
                !stored_names.contains(other)
                    && inode(fd, other).is_ok_and(|other_inode| {
                        other_inode == listed_inode || inode(fd, name) == Ok(other_inode)
                    })
            });
            spellings.push(preferred.unwrap_or_else(|| name.clone()));
        }
        Ok(spellings)
    }

    /// Returns the paths in a directory; none if it does not exist or cannot be read.
    pub(super) fn children(&self, directory: Option<&TreePath>) -> Vec<TreePath> {
        let opened = match directory {
            Some(path) => self.parent(path).ok().and_then(|parent| {
                let (parent, name) = self.locate(parent.as_fd(), path);
                sys::openat(parent, name, DIRECTORY, Mode::empty()).ok()
            }),
            None => open(&self.fd, b".").ok(),
        };
        let names = opened.and_then(|fd| self.read_names(directory, &fd).ok()).unwrap_or_default();
        names.iter().filter_map(|name| child(directory, name)).collect()
    }

    fn resolve(&self, path: &TreePath) -> io::Result<Resolved> {
        let mut parent = self.directory(None, Purpose::Search)?;
        let mut directory: Option<TreePath> = None;
        for name in path.components() {
            if let Some(directory) = &directory {
                let (above, name) = self.locate(parent.as_fd(), directory);
                parent = self.calls.open_directory(above, name, Purpose::Search)?;
            }
            let listed = self.listed_as(directory.as_ref(), &parent, name)?;
            match listed.and_then(|listed| child(directory.as_ref(), &listed)) {
                Some(listed) if listed.name() == name => directory = Some(listed),
                Some(listed) => return Ok(Resolved::Collides(NameCollision { listed })),
                None if directory == path.parent() => return Ok(Resolved::Free(parent)),
                None => return Ok(Resolved::NoParent),
            }
        }
        Ok(Resolved::Listed(parent))
    }

    /// Returns the listed name of the file that the file system finds for a name.
    fn listed_as(
        &self,
        directory: Option<&TreePath>,
        fd: &OwnedFd,
        name: &[u8],
    ) -> io::Result<Option<Vec<u8>>> {
        if self.grafted_names(directory).contains(&name) {
            return Ok(Some(name.to_vec()));
        }

        let key = directory.cloned();
        let version = version(fd)?;
        if self
            .spelling
            .state()
            .directories
            .get(&key)
            .is_some_and(|cached| cached.version == version && cached.names.contains(name))
        {
            return Ok(Some(name.to_vec()));
        }

        let lookup = inode(fd, name);
        if lookup == Err(Errno::NOENT) {
            return Ok(None);
        }

        let names = BTreeSet::from_iter(self.read_names(directory, &open(fd, b".")?)?);
        let folded = fold(name);
        // The kernel remembers a removed name for a moment, so another file may not be listed.
        let listed = names
            .get(name)
            .or_else(|| names.iter().find(|other| lookup.is_ok() && fold(other) == folded))
            .cloned();
        self.spelling.state().directories.insert(key, Directory { version, names });
        Ok(listed)
    }
}

impl State {
    /// Returns the spelling that a stored name may stand for.
    fn preferred(&self, stored: &TreePath) -> Option<Vec<u8>> {
        let text = str::from_utf8(stored.name()).ok()?;
        let respells = self.composes || !self.features.unwrap_or_default().keeps_spelling;
        let key = loose(stored)?;
        if let Some(name) = self.created.get(&key) {
            return Some(name.clone());
        }
        if respells && let Some(name) = self.synced.get(&key) {
            return Some(name.clone());
        }
        if self.composes { Some(text.nfc().collect::<String>().into()) } else { None }
    }
}

/// Returns a path with its last component composed and in lower case; `None` if it is not text.
fn loose(path: &TreePath) -> Option<TreePath> {
    let name: String = str::from_utf8(path.name()).ok()?.to_lowercase().nfc().collect();
    child(path.parent().as_ref(), name.as_bytes())
}

fn open(parent: &OwnedFd, name: &[u8]) -> Result<OwnedFd, Errno> {
    sys::openat(parent, name, DIRECTORY, Mode::empty())
}

fn inode(directory: &OwnedFd, name: &[u8]) -> Result<u64, Errno> {
    Ok(sys::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)?.st_ino)
}

fn version(directory: &OwnedFd) -> io::Result<Version> {
    let stat = sys::fstat(directory)?;
    Ok((stat.st_ino, modified_ns(&stat), changed_ns(&stat)))
}
