//! The listing of an initial upload, which a node writes into a new disk beside the folder. With it
//! the guest need not scan the folder (decision 0053).
//!
//! A guest also keeps the listing of a restored tree in this format, so a change needs a new version.

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _};

use crate::entry::{Entry, EntryData, Kind, Stamp};
use crate::path::TreePath;

/// The name of the folder in the root of the disk.
pub const FOLDER: &str = "folder";

/// The name of the listing, beside the folder.
pub const LISTING: &str = "folder-listing";

/// The sequence number with which the guest's index starts. The node announces a lower one, and a
/// client assumes this one only once it has the result of every op.
pub const SEQUENCE: u64 = 1;

/// Appends an entry to a listing.
pub fn push(listing: &mut Vec<u8>, path: &TreePath, entry: &Entry) {
    listing.put_u8(entry.kind as u8);
    listing.put_u32_le(entry.mode);
    listing.put_u64_le(entry.stamp.inode);
    listing.put_u64_le(entry.stamp.size);
    listing.put_i64_le(entry.stamp.mtime_ns);
    listing.put_i64_le(entry.stamp.ctime_ns);
    for text in [path.as_bytes(), entry.target()] {
        listing.put_slice(text);
        listing.put_u8(0);
    }
}

/// Decodes a listing; `None` if it is malformed.
pub fn decode(mut listing: &[u8]) -> Option<BTreeMap<TreePath, Entry>> {
    std::iter::from_fn(|| if listing.is_empty() { None } else { Some(take_entry(&mut listing)) })
        .collect()
}

fn take_entry(rest: &mut &[u8]) -> Option<(TreePath, Entry)> {
    let number = rest.try_get_u8().ok()?;
    let kinds = [Kind::File, Kind::Directory, Kind::Symlink];
    let kind = kinds.into_iter().find(|kind| *kind as u8 == number)?;
    let mut entry = Entry::new(kind, rest.try_get_u32_le().ok()?);
    entry.stamp = Stamp {
        inode: rest.try_get_u64_le().ok()?,
        size: rest.try_get_u64_le().ok()?,
        mtime_ns: rest.try_get_i64_le().ok()?,
        ctime_ns: rest.try_get_i64_le().ok()?,
    };

    let path = take_text(rest)?;
    let target = take_text(rest)?;
    if kind == Kind::Symlink {
        entry.holds = Some(Box::new(EntryData::Target(target.to_vec())));
    }
    Some((TreePath::from_bytes(path).ok()?, entry))
}

fn take_text<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let text = std::ffi::CStr::from_bytes_until_nul(rest).ok()?.to_bytes();
    rest.advance(text.len() + 1);
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_is_read_and_written_unchanged() {
        let stamp = Stamp { inode: 1, size: 2, mtime_ns: 3, ctime_ns: 4 };
        let entry = Entry { stamp, ..Entry::new(Kind::File, 0o600) };
        let path = TreePath::from_bytes(b"a/b").unwrap();
        let numbers = [1u64, 2, 3, 4].map(u64::to_le_bytes).concat();
        let golden = [&[0, 0x80, 1, 0, 0][..], &numbers, b"a/b\0\0"].concat();
        let mut listing = Vec::new();
        push(&mut listing, &path, &entry);
        assert_eq!(listing, golden);
        assert_eq!(decode(&golden), Some(BTreeMap::from([(path, entry)])));
    }

    #[test]
    fn a_listing_round_trips_and_a_truncated_one_is_refused() {
        let stamp = Stamp { inode: 12, size: 3, mtime_ns: -1, ctime_ns: 7 };
        let target = Some(Box::new(EntryData::Target(b"../\xff".to_vec())));
        let entries = BTreeMap::from(
            [
                ("a", Entry::new(Kind::Directory, 0o755)),
                ("a/b", Entry { stamp, ..Entry::new(Kind::File, 0o600) }),
                ("a/c", Entry { holds: target, ..Entry::new(Kind::Symlink, 0) }),
            ]
            .map(|(path, entry)| (TreePath::from_bytes(path.as_bytes()).unwrap(), entry)),
        );
        let mut listing = Vec::new();
        entries.iter().rev().for_each(|(path, entry)| push(&mut listing, path, entry));
        assert_eq!(decode(&listing), Some(entries));
        assert_eq!(decode(&listing[..listing.len() - 1]), None);
    }
}
