//! Finds the directories of the folder that are still exactly as the node wrote them.
//!
//! Before a removal, the guest looks for work in the whole folder, and trusts neither its watcher nor
//! its listing. Opening every file would take longer than the upload did. But the node gave all inodes
//! one change time (decision 0053), and the kernel replaces that time with any change to a file's
//! content or attributes, or to a directory's names. The disk's inode tables therefore show where
//! work can be, and they are read in a few large blocks.
//!
//! This is known only until the guest shuts down. A guest that boots scans its folder anyway.

mod inode_tables;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::OnceLock;

use towline_filesync::{Entry, Kind, TreePath};

/// The environment variable in which a built-in program gets an encoded [`Untouched`].
pub(crate) const VARIABLE: &str = "TOWLINE_UNTOUCHED_INODES";

/// The most ranges in that variable. The directories of further ones are read like any others.
const ENCODED_RANGES_MAX: usize = 2000;

/// ext4 has no inode with this number.
const NO_INODE: u32 = 0;

/// The upload of this guest's folder, if the node wrote it.
static UPLOAD: OnceLock<Upload> = OnceLock::new();

/// The folder as the node wrote it.
#[derive(Debug)]
struct Upload {
    device: u64,
    /// The change time of all its inodes, in Unix nanoseconds.
    written_ns: i64,
    /// The inode of each inode's directory. [`NO_INODE`] for the folder itself, and for the inodes
    /// that are not in it.
    parents: Vec<u32>,
    /// The inodes that are named `.git`.
    repositories: Vec<u32>,
}

/// The inodes that nothing has changed since the upload. For a directory, that includes all of its
/// descendants.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Untouched {
    device: u64,
    /// In ascending order.
    ranges: Vec<Range<u64>>,
}

/// Remembers the entries that the node has written into the folder. Blocks.
pub(crate) fn record_upload(folder: &Path, entries: &BTreeMap<TreePath, Entry>) -> io::Result<()> {
    let directory = fs::File::open(folder)?;
    let (folder_inode, written_ns) = towline_system::files::birth(&directory)?;
    let device = directory.metadata()?.dev();

    if let Some(upload) = Upload::new(device, written_ns, folder_inode, entries) {
        // A guest adopts one folder.
        let _ = UPLOAD.set(upload);
    }
    Ok(())
}

/// Returns the untouched inodes. There are none if the disk cannot be read, as with process
/// isolation. Blocks.
pub(crate) fn find() -> Untouched {
    let Some(upload) = UPLOAD.get() else { return Untouched::default() };
    upload.touched().map(|touched| upload.untouched(&touched)).unwrap_or_default()
}

/// Like [`find`], without the directories that have a git repository in them or below them. A
/// repository's state also depends on files elsewhere.
pub(crate) fn find_without_repositories() -> Untouched {
    let Some(upload) = UPLOAD.get() else { return Untouched::default() };
    let Ok(mut touched) = upload.touched() else { return Untouched::default() };
    touched.extend(&upload.repositories);
    upload.untouched(&touched)
}

impl Upload {
    /// Returns `None` if an inode's number is too large for ext4.
    fn new(
        device: u64,
        written_ns: i64,
        folder_inode: u64,
        entries: &BTreeMap<TreePath, Entry>,
    ) -> Option<Self> {
        let folder_inode = u32::try_from(folder_inode).ok()?;
        let mut parents = vec![NO_INODE; folder_inode as usize + 1];
        let mut repositories = Vec::new();

        // A directory's descendants follow it, so its inode is on this stack while they are visited.
        let mut ancestors: Vec<(&TreePath, u32)> = Vec::new();
        for (path, entry) in entries {
            while ancestors.pop_if(|(ancestor, _)| !path.is_below(ancestor)).is_some() {}

            let inode = u32::try_from(entry.stamp.inode).ok()?;
            if parents.len() <= inode as usize {
                parents.resize(inode as usize + 1, NO_INODE);
            }
            parents[inode as usize] = ancestors.last().map_or(folder_inode, |(_, inode)| *inode);

            if path.name() == b".git" {
                repositories.push(inode);
            }
            if entry.kind == Kind::Directory {
                ancestors.push((path, inode));
            }
        }
        Some(Self { device, written_ns, parents, repositories })
    }

    /// Returns the inodes whose change time is no longer that of the upload.
    fn touched(&self) -> io::Result<Vec<u32>> {
        let disk = inode_tables::open(self.device)?;
        let last_inode = u32::try_from(self.parents.len() - 1).map_err(io::Error::other)?;
        inode_tables::with_other_change_time(&disk, last_inode, self.written_ns)
    }

    /// Returns the uploaded inodes that are neither among the touched ones nor above one of them.
    fn untouched(&self, touched: &[u32]) -> Untouched {
        let mut is_untouched: Vec<bool> =
            self.parents.iter().map(|parent| *parent != NO_INODE).collect();
        for &inode in touched {
            // Clear the flags up to the first that is already clear, whose ancestors are clear too.
            let mut inode = inode as usize;
            while std::mem::take(&mut is_untouched[inode]) {
                inode = self.parents[inode] as usize;
            }
        }

        let mut ranges: Vec<Range<u64>> = Vec::new();
        for (inode, _) in (0..).zip(is_untouched).filter(|(_, is_untouched)| *is_untouched) {
            match ranges.last_mut() {
                Some(last) if last.end == inode => last.end += 1,
                _ => ranges.push(inode..inode + 1),
            }
        }
        Untouched { device: self.device, ranges }
    }
}

impl Untouched {
    /// Returns whether an inode of this device is untouched.
    pub(crate) fn contains(&self, device: u64, inode: u64) -> bool {
        let position = self.ranges.partition_point(|range| range.end <= inode);
        device == self.device
            && self.ranges.get(position).is_some_and(|range| range.contains(&inode))
    }

    /// Returns the value of [`VARIABLE`]: the device, and the start and the end of each range.
    pub(crate) fn encode(&self) -> String {
        let mut numbers = vec![self.device.to_string()];
        for range in self.ranges.iter().take(ENCODED_RANGES_MAX) {
            numbers.extend([range.start.to_string(), range.end.to_string()]);
        }
        numbers.join(" ")
    }

    /// Returns `None` for a text that [`Self::encode`] has not written.
    pub(crate) fn decode(text: &str) -> Option<Self> {
        let numbers: Vec<u64> =
            text.split(' ').map(|number| number.parse().ok()).collect::<Option<_>>()?;
        let (&device, bounds) = numbers.split_first()?;
        let (pairs, []) = bounds.as_chunks::<2>() else { return None };
        Some(Self { device, ranges: pairs.iter().map(|&[start, end]| start..end).collect() })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    const DEVICE: u64 = 7;
    const FOLDER: u64 = 12;

    /// Returns a tree with these files and their directories. Not every inode is in use.
    fn tree(files: &[String]) -> BTreeMap<TreePath, Entry> {
        let mut entries = BTreeMap::new();
        for file in files {
            let file = TreePath::from_bytes(file.as_bytes()).unwrap();
            for path in std::iter::successors(Some(file.clone()), TreePath::parent) {
                let kind = if path == file { Kind::File } else { Kind::Directory };
                let mut entry = Entry::new(kind, 0o700);
                entry.stamp.inode = FOLDER + 1 + entries.len() as u64 * 3 / 2;
                entries.entry(path).or_insert(entry);
            }
        }
        entries
    }

    proptest! {
        #[test]
        fn an_inode_is_untouched_unless_it_or_a_descendant_has_changed(
            files in prop::collection::vec("((a|b|ab)/){0,3}[x-z]", 1..20),
            choices in prop::collection::vec(any::<Index>(), 0..4),
        ) {
            let entries = tree(&files);
            let upload = Upload::new(DEVICE, 0, FOLDER, &entries).unwrap();
            let touched: Vec<u32> = choices
                .iter()
                .map(|choice| u32::try_from(choice.index(upload.parents.len())).unwrap())
                .collect();

            let untouched = Untouched::decode(&upload.untouched(&touched).encode()).unwrap();

            let is_touched = |entry: &Entry| touched.iter().any(|it| u64::from(*it) == entry.stamp.inode);
            for inode in 0..upload.parents.len() as u64 + 2 {
                let top = entries.iter().find(|(_, entry)| entry.stamp.inode == inode);
                let expected = top.is_some_and(|(top, _)| {
                    let mut subtree = entries.iter().filter(|(path, _)| *path == top || path.is_below(top));
                    !subtree.any(|(_, entry)| is_touched(entry))
                });
                prop_assert_eq!(untouched.contains(DEVICE, inode), expected, "{}", inode);
                prop_assert!(!untouched.contains(DEVICE + 1, inode));
            }
        }
    }
}
