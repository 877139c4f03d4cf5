//! Checks a listing against a fresh scan, so that a mistake in following changes loses no work.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::Listing;
use crate::entry::{Entry, Kind, Stamp};
use crate::path::TreePath;
use crate::reconcile::zip_trees;
use crate::tree::scan::{Walk, differ};
use crate::tree::{Root, Scan, ScanOptions};

impl Listing {
    /// Compares the listing with a fresh scan, and returns the number of changes that it had missed.
    /// The next refresh repairs the listing and returns their paths.
    #[doc(hidden)] // internal
    pub fn verify(&mut self, root: &Root, keep: &dyn Fn(&TreePath) -> bool) -> io::Result<u64> {
        let Some(state) = &self.state else { return Ok(0) };
        let excludes = state.excludes.clone();
        let options =
            ScanOptions { git: state.git, secrets_stay: state.secrets_stay, excludes: &excludes };

        let mut fresh = Scan::default();
        let mut rules = self.load_rules(root, options)?;
        root.forget_directories();
        Walk { root, rules: &mut rules, keep, scan: &mut fresh, watch: None }.walk_all()?;
        let suspects = differing_paths(&self.scan.entries, &fresh.entries, differ);
        if suspects.is_empty() && fresh.left == self.scan.left {
            return Ok(0);
        }

        // A change that the watcher reports now was made during the scan, and was not missed.
        self.invalidate();
        self.changed = self.refresh(root, options, keep)?;
        self.must_scan = fresh.left != self.scan.left;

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
    let mut record = Vec::new();
    for (path, entry) in entries {
        let (kind, stamp) = match entry.kind {
            Kind::File => (b'f', entry.stamp),
            Kind::Directory => (b'd', Stamp::default()),
            Kind::Symlink => (b'l', Stamp::default()),
        };
        record.clear();
        // Neither a path nor a symlink's target can contain a NUL byte.
        record
            .extend([path.as_bytes(), b"\0", entry.target(), b"\0", &[kind]].into_iter().flatten());
        record.extend(entry.mode.to_le_bytes());
        record.extend(stamp.inode.to_le_bytes());
        record.extend(stamp.size.to_le_bytes());
        record.extend(stamp.mtime_ns.to_le_bytes());
        record.extend(stamp.ctime_ns.to_le_bytes());
        hasher.update(&record);
    }
    hasher.finalize().into()
}
