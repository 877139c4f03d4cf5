//! Checks a listing against a fresh scan, so that a mistake in following changes loses no work.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

use rustix::fs::{Dev, Stat};

use super::Listing;
use crate::entry::{Entry, Kind, Stamp};
use crate::path::TreePath;
use crate::reconcile::zip_trees;
use crate::tree::scan::{Walk, differ};
use crate::tree::{Root, Scan, ScanOptions};

/// The bytes of records that [`digest`] hashes in one call.
const HASHED_AT_ONCE: usize = 64 << 10;

impl Listing {
    /// Compares the listing with a fresh scan, and returns the number of changes that it had missed.
    /// The next refresh repairs the listing and returns their paths.
    #[doc(hidden)] // internal
    pub fn verify(&mut self, root: &Root, keep: &dyn Fn(&TreePath) -> bool) -> io::Result<u64> {
        self.verify_except(root, keep, &|_, _| false)
    }

    /// Like [`Self::verify`], but does not open the directories for whose device and inode
    /// `is_untouched` holds. The caller must know, from a source other than this listing, that nothing
    /// in or below them has changed since they were first listed.
    #[doc(hidden)] // internal
    pub fn verify_except(
        &mut self,
        root: &Root,
        keep: &dyn Fn(&TreePath) -> bool,
        is_untouched: &dyn Fn(Dev, u64) -> bool,
    ) -> io::Result<u64> {
        let Some(state) = &self.state else { return Ok(0) };
        let excludes = state.excludes.clone();
        let options =
            ScanOptions { git: state.git, secrets_stay: state.secrets_stay, excludes: &excludes };

        let (fresh, skipped) = self.scan_except(root, options, keep, is_untouched)?;
        let listed = outside(&self.scan.entries, &skipped);
        let suspects = differing_paths(&listed, &fresh.entries, differ);
        let has_same_exclusions = fresh.left == *outside(&self.scan.left, &skipped);
        if suspects.is_empty() && has_same_exclusions {
            return Ok(0);
        }

        // A change that the watcher reports now was made during the scan, and was not missed.
        self.invalidate();
        self.changed = self.refresh(root, options, keep)?;
        self.must_scan = fresh.left != *outside(&self.scan.left, &skipped);

        let mut missed = 0;
        for path in suspects.iter().filter(|path| !self.changed.contains(*path)) {
            let listed = self.scan.entries.get(path);
            let scanned = fresh.entries.get(path);
            self.must_scan = true;
            // No watcher sees the writes through a memory mapping.
            missed += u64::from(differ_visibly(listed, scanned) && !root.is_open_for_writing(path));
        }
        Ok(missed)
    }

    /// Scans the tree without the content of its untouched directories, and returns those too.
    fn scan_except(
        &self,
        root: &Root,
        options: ScanOptions<'_>,
        keep: &dyn Fn(&TreePath) -> bool,
        is_untouched: &dyn Fn(Dev, u64) -> bool,
    ) -> io::Result<(Scan, BTreeSet<TreePath>)> {
        let skipped = RefCell::new(BTreeSet::new());
        let skips = |path: &TreePath, stat: &Stat| {
            // An untouched directory may have moved with its parent. The listing then has to show it
            // in its new place.
            let is_skipped = is_untouched(stat.st_dev, stat.st_ino)
                && self.scan.entries.get(path).is_some_and(|listed| {
                    listed.kind == Kind::Directory && listed.stamp.inode == stat.st_ino
                })
                && !root.grafts.iter().any(|graft| graft.path.is_below(path));
            if is_skipped {
                skipped.borrow_mut().insert(path.clone());
            }
            is_skipped
        };

        let mut fresh = Scan::default();
        let mut rules = self.load_rules(root, options)?;
        root.forget_directories();
        Walk { root, rules: &mut rules, keep, scan: &mut fresh, watch: None, skips: &skips }
            .walk_all()?;

        // This part of a directory's entry describes its content.
        let skipped = skipped.into_inner();
        for directory in &skipped {
            if let Some(entry) = fresh.entries.get_mut(directory) {
                entry.only_ignored = self.scan.entries[directory].only_ignored;
            }
        }
        Ok((fresh, skipped))
    }
}

/// Returns a tree without the content of these directories, none of which is below another.
fn outside<'a, T: Clone>(
    tree: &'a BTreeMap<TreePath, T>,
    directories: &BTreeSet<TreePath>,
) -> Cow<'a, BTreeMap<TreePath, T>> {
    if directories.is_empty() {
        return Cow::Borrowed(tree);
    }

    // A directory's content follows it, so only the last directory before a path can contain it.
    let mut later = directories.iter().peekable();
    let mut latest: Option<&TreePath> = None;
    let mut rest = Vec::new();
    for (path, value) in tree {
        if latest.is_some_and(|directory| path.is_below(directory)) {
            continue;
        }
        while let Some(directory) = later.next_if(|directory| *directory <= path) {
            latest = Some(directory);
        }
        if latest.is_none_or(|directory| !path.is_below(directory)) {
            rest.push((path.clone(), value.clone()));
        }
    }
    Cow::Owned(rest.into_iter().collect())
}

/// Returns the paths whose entries differ between two listings, according to `differ`.
#[doc(hidden)] // internal
pub fn differing_paths(
    first: &BTreeMap<TreePath, Entry>,
    second: &BTreeMap<TreePath, Entry>,
    differ: impl Fn(Option<&Entry>, Option<&Entry>) -> bool,
) -> BTreeSet<TreePath> {
    let nothing = BTreeMap::<TreePath, ()>::new();
    zip_trees(first, second, &nothing)
        .filter(|(_, first, second, _)| differ(*first, *second))
        .map(|(path, ..)| path.clone())
        .collect()
}

/// Returns whether two entries differ in what `ls -l` shows. A new hard link, for example, changes
/// only a file's change time.
#[doc(hidden)] // internal
pub fn differ_visibly(first: Option<&Entry>, second: Option<&Entry>) -> bool {
    fn visible(entry: &Entry) -> (Kind, u32, &[u8], Option<(u64, i64)>) {
        let content = if entry.kind == Kind::File {
            Some((entry.stamp.size, entry.stamp.mtime_ns))
        } else {
            None
        };
        (entry.kind, entry.mode, entry.target(), content)
    }
    first.map(visible) != second.map(visible)
}

/// Returns the digest of a listing. Two ends with the same digest know the same version of each path.
#[doc(hidden)] // internal
pub fn digest(entries: &BTreeMap<TreePath, Entry>) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    // BLAKE3 can use vector instructions only on long inputs, so records are collected first.
    let mut records = Vec::new();
    for (path, entry) in entries {
        let (kind, stamp) = match entry.kind {
            Kind::File => (b'f', entry.stamp),
            Kind::Directory => (b'd', Stamp::default()),
            Kind::Symlink => (b'l', Stamp::default()),
        };

        // Neither a path nor a symlink's target can contain a NUL byte.
        for text in [path.as_bytes(), entry.target()] {
            records.extend_from_slice(text);
            records.push(0);
        }
        records.push(kind);
        records.extend_from_slice(&entry.mode.to_le_bytes());
        records.extend_from_slice(&stamp.inode.to_le_bytes());
        records.extend_from_slice(&stamp.size.to_le_bytes());
        records.extend_from_slice(&stamp.mtime_ns.to_le_bytes());
        records.extend_from_slice(&stamp.ctime_ns.to_le_bytes());

        if records.len() >= HASHED_AT_ONCE {
            hasher.update(&records[..HASHED_AT_ONCE]);
            records.drain(..HASHED_AT_ONCE);
        }
    }
    hasher.update(&records).finalize().into()
}
