//! Lists a tree: the synced paths, and the excluded paths with their reasons.
//!
//! Follows no symlink and crosses no mount point. Sockets, devices and pipes are reported but not
//! synced. An unreadable directory is listed without children and reported; callers must not treat
//! its content as deleted. `listing.rs` updates a scan incrementally.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::path::PathBuf;

use rustix::fs::{self as sys, Dir, Mode, OFlags};

use super::read::read_beginning;
use super::rule_files::{fail_closed, read_ignore_file, rules};
use super::watch::Watch;
use super::{Root, is_absence, stat_at};
use crate::classes::{
    Class, RuleFiles, Rules, holds_private_key, is_git_lock, is_leftover, is_never_synced,
};
use crate::direction::DirectionRules;
use crate::entry::{Entry, Kind};
use crate::path::TreePath;
use crate::reconcile::below;

/// Maximum number of entries in a tree, and of excluded paths.
pub const ENTRIES_MAX: usize = 2_000_000;

/// Maximum number of paths that a report names per category; the rest are only counted.
pub const LISTED_MAX: usize = 1000;

/// How much of the beginning of a file is searched for a private key.
const KEY_FILE_BYTES_MAX: usize = 1 << 20;

/// The options of a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScanOptions<'a> {
    /// `.gitignore` files count even if the tree has no `.git`.
    pub git: bool,
    /// Set on the client: secrets are excluded, and an unusable ignore file is an error.
    pub secrets_stay: bool,
    /// Ignore rules from outside, unless a layout is set ([`super::Listing::set_layout`]).
    pub excludes: &'a [u8],
}

/// The reason that a path is not synced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Exclusion {
    /// An ignore rule excludes it and its descendants.
    Ignored,
    /// It looks like a secret.
    Secret,
    /// The lock of a git command.
    GitLock,
    /// It or one of its descendants cannot be synced, for this reason.
    Unfit(String),
}

/// Metadata of a synced path that does not reach the other side.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[doc(hidden)] // internal
pub enum LostMetadata {
    /// The file has several names, which arrive as separate files.
    HardLinks,
    /// A set-id or sticky bit.
    SpecialMode,
}

/// The set-user-id, set-group-id and sticky bits.
const SPECIAL_BITS: sys::RawMode = 0o7000;

/// The names of the files that contain a directory's rules.
pub(super) const RULE_FILES: [&[u8]; 2] = [b".gitignore", b".towignore"];

/// The entries of a directory's [`RULE_FILES`].
pub(super) type RuleStamps = [Option<Entry>; 2];

/// A listed tree.
#[derive(Debug, Default)]
pub struct Scan {
    /// The synced paths.
    pub entries: BTreeMap<TreePath, Entry>,
    /// The excluded paths. Never-synced names are in neither map.
    pub left: BTreeMap<TreePath, Exclusion>,
    /// The upload-only and download-only rules.
    pub ways: DirectionRules,
    /// On the client: the `.towignore` rules that cannot match, by directory.
    pub(super) dead_rules: BTreeMap<Option<TreePath>, Vec<String>>,
    /// The inodes of hard-linked files. inotify reports a write for only one of the links.
    pub(super) linked: BTreeMap<TreePath, u64>,
    /// The paths whose metadata does not sync whole.
    pub(super) lost_metadata: BTreeMap<TreePath, LostMetadata>,
    /// The directories among the ignored paths.
    pub(super) ignored_directories: BTreeMap<TreePath, ()>,
    /// The files that an editor or the Finder left. They are never synced.
    pub(super) clutter: BTreeMap<TreePath, ()>,
    /// On the client: the versions of the rule files before they were read, by directory. A rule file
    /// applies even if it is not synced.
    pub(super) rule_stamps: BTreeMap<Option<TreePath>, RuleStamps>,
}

impl Scan {
    /// Returns the ignored paths.
    pub fn ignored(&self) -> impl Iterator<Item = &TreePath> {
        self.excluded_paths(|exclusion| *exclusion == Exclusion::Ignored)
    }

    /// Returns the paths excluded as secrets.
    pub fn secrets(&self) -> impl Iterator<Item = &TreePath> {
        self.excluded_paths(|exclusion| *exclusion == Exclusion::Secret)
    }

    /// Returns the paths that cannot be synced, with the reasons.
    pub fn unfit(&self) -> impl Iterator<Item = (&TreePath, &str)> {
        self.left.iter().filter_map(|(path, exclusion)| match exclusion {
            Exclusion::Unfit(reason) => Some((path, reason.as_str())),
            _ => None,
        })
    }

    /// Returns the paths that have this kind of metadata.
    #[doc(hidden)] // internal
    pub fn losing(&self, metadata: LostMetadata) -> impl Iterator<Item = &TreePath> {
        self.lost_metadata.iter().filter(move |(_, lost)| **lost == metadata).map(|(path, _)| path)
    }

    /// Describes the rules of `.towignore` files and of the policy that can never match.
    pub fn dead_rules(&self) -> impl Iterator<Item = &String> {
        // A directory that is no longer listed has no rules.
        let current = self
            .dead_rules
            .iter()
            .filter(|(directory, _)| directory.iter().all(|path| self.entries.contains_key(path)));
        current.flat_map(|(_, rules)| rules)
    }

    /// Returns whether a git command has taken a lock.
    pub fn git_locked(&self) -> bool {
        self.git_locks().next().is_some()
    }

    /// Returns the lock files of git commands.
    #[doc(hidden)] // internal
    pub fn git_locks(&self) -> impl Iterator<Item = &TreePath> {
        self.excluded_paths(|exclusion| *exclusion == Exclusion::GitLock)
    }

    fn excluded_paths(
        &self,
        select: impl Fn(&Exclusion) -> bool,
    ) -> impl Iterator<Item = &TreePath> {
        self.left.iter().filter(move |(_, exclusion)| select(exclusion)).map(|(path, _)| path)
    }

    /// Returns whether a path or one of its ancestors is excluded.
    pub fn leaves(&self, path: &TreePath) -> bool {
        let mut lineage = std::iter::successors(Some(path.clone()), TreePath::parent);
        is_never_synced(path)
            || self.ways.hides(path)
            || self.left.len() >= ENTRIES_MAX
            || lineage.any(|path| self.left.contains_key(&path))
    }

    /// Returns whether a path or a descendant is unreadable or cannot be synced.
    pub(super) fn is_unfit(&self, path: &TreePath) -> bool {
        let mut paths = std::iter::once(path).chain(below(&self.left, path));
        paths.any(|path| matches!(self.left.get(path), Some(Exclusion::Unfit(_))))
    }

    /// Returns whether a directory contains only ignored paths, secrets and clutter.
    pub(super) fn has_only_excluded(&self, directory: &TreePath) -> bool {
        below(&self.entries, directory).next().is_none()
            && (below(&self.left, directory).any(|path| {
                matches!(self.left.get(path), Some(Exclusion::Ignored | Exclusion::Secret))
            }) || below(&self.clutter, directory).next().is_some())
    }
}

/// Lists the tree beneath a root. `keep` reports previously synced paths, which stay synced even if
/// they look like secrets.
pub fn scan(
    root: &Root,
    options: ScanOptions<'_>,
    keep: &dyn Fn(&TreePath) -> bool,
) -> io::Result<Scan> {
    let mut scan = Scan::default();
    let mut rules = rules(root, options, None)?;
    Walk { root, rules: &mut rules, keep, scan: &mut scan, watch: None, skips: NOTHING }
        .walk_all()?;
    Ok(scan)
}

/// The reason given for a directory whose content cannot be listed.
pub(super) const UNREADABLE: &str = "it cannot be read (permission denied)";

pub(super) const DIRECTORY: OFlags =
    OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Walks all or part of a tree and records its entries.
pub(super) struct Walk<'a> {
    pub(super) root: &'a Root,
    pub(super) rules: &'a mut Rules,
    pub(super) keep: &'a dyn Fn(&TreePath) -> bool,
    pub(super) scan: &'a mut Scan,
    pub(super) watch: Option<&'a mut Watch>,
    /// Returns whether the content of a directory is left out.
    pub(super) skips: &'a dyn Fn(&TreePath, &sys::Stat) -> bool,
}

/// The value of [`Walk::skips`] that lists every directory.
pub(super) const NOTHING: &dyn Fn(&TreePath, &sys::Stat) -> bool = &|_, _| false;

impl Walk<'_> {
    pub(super) fn walk_all(&mut self) -> io::Result<()> {
        let fd = sys::openat(&self.root.fd, c".", DIRECTORY, Mode::empty())?;
        self.directory(None, &fd, false)
    }

    fn directory(
        &mut self,
        path: Option<&TreePath>,
        fd: &OwnedFd,
        ignored: bool,
    ) -> io::Result<()> {
        // Add the watch first, so that no change after the directory read is missed.
        if let Some(watch) = &mut self.watch {
            watch.add(path, fd);
        }
        if self.rules.is_laptop() {
            self.root.check_for_casefold(fd);
        }

        let names = self.root.read_names(path, fd)?;
        if self.rules.is_laptop() {
            match rule_stamps(fd.as_fd(), |name| names.iter().any(|other| other == name)) {
                [None, None] => self.scan.rule_stamps.remove(&path.cloned()),
                stamps => self.scan.rule_stamps.insert(path.cloned(), stamps),
            };
        }

        self.enter(path, ignored, |name| names.iter().any(|other| other == name))?;
        for name in &names {
            self.name(path, fd.as_fd(), name)?;
        }
        self.rules.leave();
        Ok(())
    }

    /// Loads the rules of a directory. `has` reports whether a file of a given name may exist.
    pub(super) fn enter(
        &mut self,
        path: Option<&TreePath>,
        ignored: bool,
        has: impl Fn(&[u8]) -> bool,
    ) -> io::Result<()> {
        let in_git = path.is_some_and(|path| path.components().any(|name| name == b".git"));
        // The ignore files that packages ship are not the user's rules.
        let in_package =
            path.is_some_and(|path| self.rules.directions().dependencies().is_inside(path));
        let has_rules = !in_git && !in_package;

        // Git does not read the `.gitignore` of an ignored directory.
        let mut files = RuleFiles::default();
        if has_rules && !ignored && has(b".gitignore") {
            files.git = self.read_rule_file(path, b".gitignore")?;
        }
        if has_rules && has(b".towignore") {
            files.tow = self.read_rule_file(path, b".towignore")?;
        }
        let result = self.rules.try_enter(path.cloned(), &files, ignored);
        fail_closed(self.rules, result)?;

        if self.rules.is_laptop() {
            self.record_dead_rules(path, &files.tow);
        }
        if path.is_none() {
            self.scan.ways = self.rules.directions().clone();
        }
        Ok(())
    }

    fn read_rule_file(&self, directory: Option<&TreePath>, name: &[u8]) -> io::Result<Vec<u8>> {
        let Some(file) = child(directory, name) else { return Ok(Vec::new()) };
        fail_closed(self.rules, read_ignore_file(self.root, &file))
    }

    /// Records the ineffective rules of a directory's `.towignore`, and at the root those of the policy.
    fn record_dead_rules(&mut self, directory: Option<&TreePath>, towignore: &[u8]) {
        let restrictions = self.rules.directions().restrictions();
        let checks_policy = directory.is_none() && !restrictions.is_empty();
        let has_rules = checks_policy || !towignore.is_empty();
        if !has_rules && self.scan.dead_rules.is_empty() {
            return;
        }

        let folder = if has_rules { self.unambiguous_path(directory) } else { None };
        let mut dead = crate::lint::dead_rules(towignore, directory, self.rules, folder.as_deref());
        if checks_policy && let Some(folder) = &folder {
            dead.extend(crate::lint::dead_restrictions(restrictions, folder));
        }
        if dead.is_empty() {
            self.scan.dead_rules.remove(&directory.cloned());
        } else {
            self.scan.dead_rules.insert(directory.cloned(), dead);
        }
    }

    /// Returns the folder's absolute path, unless it is also a path in `directory`, as in `/app/app`.
    fn unambiguous_path(&self, directory: Option<&TreePath>) -> Option<PathBuf> {
        let folder = self.root.canonical_path().ok()?;
        let mut repeated = folder.clone();
        repeated.extend(directory.map(TreePath::as_path));
        repeated.push(folder.strip_prefix("/").ok()?);
        if repeated.exists() { None } else { Some(folder) }
    }

    /// Scans one name in the current directory.
    pub(super) fn name(
        &mut self,
        directory: Option<&TreePath>,
        fd: BorrowedFd<'_>,
        name: &[u8],
    ) -> io::Result<()> {
        let Some(path) = child(directory, name) else {
            if let Some(directory) = directory {
                self.unfit(directory.clone(), "something in it has too long a path");
            }
            return Ok(());
        };
        let stat_result = match self.root.stat_in(fd, &path) {
            Ok(stat_result) => stat_result,
            // Deleted since the directory was read.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => {
                self.unfit(path, &error.to_string());
                return Ok(());
            }
        };

        // An excluded path is recorded with its reason, and gets no entry.
        let is_directory =
            stat_result.entry.as_ref().is_some_and(|entry| entry.kind == Kind::Directory);
        if is_git_lock(&path) {
            self.leave(path, Exclusion::GitLock);
            return Ok(());
        }
        let class = self.rules.class(&path, is_directory);
        match class {
            Class::Never => {
                if is_leftover(&path) && self.scan.clutter.len() < ENTRIES_MAX {
                    self.scan.clutter.insert(path, ());
                }
                return Ok(());
            }
            Class::Ignored if !(is_directory && self.rules.tracks_below(&path)) => {
                if is_directory && self.rules.is_laptop() && self.scan.left.len() < ENTRIES_MAX {
                    self.scan.ignored_directories.insert(path.clone(), ());
                }
                self.leave(path, Exclusion::Ignored);
                return Ok(());
            }
            Class::Secret | Class::SecretIfKey if self.is_secret(&path, class) => {
                self.leave(path, Exclusion::Secret);
                return Ok(());
            }
            Class::Ignored | Class::Sync | Class::Secret | Class::SecretIfKey => {}
        }

        // A directory's content comes before its own entry, which says whether all of it is ignored.
        let Some(mut entry) = stat_result.entry else {
            self.unfit(path, "it is a socket, a pipe or a device");
            return Ok(());
        };
        if is_directory {
            if stat_result.stat.st_dev != self.root.device_of(&path) {
                self.unfit(path, "it is on another file system");
                return Ok(());
            }
            let is_skipped = (self.skips)(&path, &stat_result.stat);
            if !is_skipped && !self.below(fd, &path, class == Class::Ignored)? {
                return Ok(());
            }
            entry.only_ignored = self.scan.has_only_excluded(&path);
        }

        if self.scan.entries.len() >= ENTRIES_MAX {
            return Err(io::Error::other(format!("the folder has more than {ENTRIES_MAX} paths")));
        }
        if entry.kind == Kind::File && stat_result.stat.st_nlink > 1 {
            self.scan.linked.insert(path.clone(), entry.stamp.inode);
        }
        if let Some(lost) = self.lost_metadata(&path, &stat_result.stat) {
            self.scan.lost_metadata.insert(path.clone(), lost);
        }
        self.scan.entries.insert(path, entry);
        Ok(())
    }

    /// Returns the metadata of a path that does not sync and is worth a message. Git and package
    /// managers cope without theirs, and a local backup may have linked every file.
    pub(super) fn lost_metadata(&self, path: &TreePath, stat: &sys::Stat) -> Option<LostMetadata> {
        let is_file = sys::FileType::from_raw_mode(stat.st_mode).is_file();
        let lost = if stat.st_mode & SPECIAL_BITS != 0 {
            LostMetadata::SpecialMode
        } else if is_file && stat.st_nlink > 1 && !self.rules.is_laptop() {
            LostMetadata::HardLinks
        } else {
            return None;
        };
        let is_of_tool = path.components().any(|name| name == b".git")
            || crate::guard::vcs::is_inside(path)
            || self.rules.directions().dependencies().contains(path);
        if is_of_tool { None } else { Some(lost) }
    }

    /// Scans a subdirectory. Returns false if it no longer exists.
    fn below(&mut self, fd: BorrowedFd<'_>, path: &TreePath, ignored: bool) -> io::Result<bool> {
        let (fd, name) = self.root.locate(fd, path);
        let opened = sys::openat(fd, name, DIRECTORY, Mode::empty()).map_err(io::Error::from);
        match opened.and_then(|fd| self.directory(Some(path), &fd, ignored)) {
            Err(error) if is_denied(&error) => {
                self.unfit(path.clone(), UNREADABLE);
                Ok(true)
            }
            Err(error) if is_absence(&error) => Ok(false),
            other => other.map(|()| true),
        }
    }

    fn is_secret(&self, path: &TreePath, class: Class) -> bool {
        if (self.keep)(path) {
            return false;
        }
        if class == Class::Secret {
            return true;
        }

        match read_beginning(self.root, path, KEY_FILE_BYTES_MAX) {
            Ok(beginning) => holds_private_key(&beginning),
            // Such a file cannot be sent either, and the scan goes on to report the real reason.
            Err(error) if is_denied(&error) || is_absence(&error) => false,
            // A later read might succeed, and would then send a key that nobody has checked.
            Err(_) => true,
        }
    }

    pub(super) fn unfit(&mut self, path: TreePath, reason: &str) {
        self.leave(path, Exclusion::Unfit(reason.to_owned()));
    }

    pub(super) fn leave(&mut self, path: TreePath, why: Exclusion) {
        if self.scan.left.len() < ENTRIES_MAX {
            self.scan.left.insert(path, why);
        }
    }
}

/// Stats the rule files of a directory. `has` reports whether it lists a name.
pub(super) fn rule_stamps(directory: BorrowedFd<'_>, has: impl Fn(&[u8]) -> bool) -> RuleStamps {
    RULE_FILES.map(|name| if has(name) { stat_at(directory, name).ok()?.entry } else { None })
}

/// Returns whether a path may have changed between two looks at it.
pub(super) fn differ(before: Option<&Entry>, now: Option<&Entry>) -> bool {
    match (before, now) {
        (Some(before), Some(now)) => {
            !now.is_version(before) || now.only_ignored != before.only_ignored
        }
        (None, None) => false,
        _ => true,
    }
}

fn is_denied(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::PermissionDenied
}

pub(super) fn child(directory: Option<&TreePath>, name: &[u8]) -> Option<TreePath> {
    match directory {
        Some(directory) => directory.join(name).ok(),
        None => TreePath::from_components(&[name]).ok(),
    }
}

pub(super) fn names(fd: &OwnedFd) -> io::Result<Vec<Vec<u8>>> {
    Ok(names_with_inodes(fd)?.into_iter().map(|(name, _)| name).collect())
}

pub(super) fn names_with_inodes(fd: &OwnedFd) -> io::Result<Vec<(Vec<u8>, u64)>> {
    let mut names = Vec::new();
    for item in Dir::read_from(fd)? {
        let item = item?;
        let name = item.file_name().to_bytes();
        if name != b"." && name != b".." {
            names.push((name.to_vec(), item.ino()));
        }
    }
    Ok(names)
}
