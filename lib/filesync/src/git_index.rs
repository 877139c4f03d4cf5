//! Parses `.git/index`. A tracked path is synced regardless of ignore rules and is not treated as a
//! secret. An index that stages the same content as before counts as unchanged.
//!
//! Pure. Reads versions 2 to 4 of gitformat-index(5), with SHA-1 or SHA-256, whole or split. Files
//! below a directory entry of a sparse index are not checked out, and do not count as tracked.

use std::collections::BTreeSet;

use crate::content::ContentId;
use crate::path::TreePath;

/// Largest index that is read.
pub const INDEX_BYTES_MAX: u64 = 256 << 20;

/// Sizes of an object id: SHA-1 and SHA-256. An index does not record which it uses.
const ID_SIZES: [usize; 2] = [20, 32];

/// Offset of an entry's mode.
const MODE: usize = 24;

/// Offset of an entry's object id, which the flags follow.
const OBJECT: usize = 40;

/// The bits of the flags that contain the length of the name.
const NAME_LENGTH: u16 = 0xfff;

/// The flag of a path that `git update-index --assume-unchanged` marked.
const ASSUME_UNCHANGED: u16 = 0x8000;

/// The flag that announces two more bytes of flags.
const EXTENDED: u16 = 0x4000;

/// The bits of the flags that contain the merge stage.
const STAGE: u16 = 0x3000;

/// The extended flag of a path that is left out of a sparse checkout.
const SKIP_WORKTREE: u16 = 0x4000;

/// The extended flag of a path added with `git add --intent-to-add`.
const INTENT_TO_ADD: u16 = 0x2000;

/// The entries of an index.
#[derive(Debug)]
pub struct Index {
    entries: Vec<Entry>,
    id_size: usize,
}

/// One stage of one path in an index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StagedObject {
    /// The mode. A directory of a sparse index has 0o40000.
    pub mode: u32,
    /// The object id.
    pub id: Vec<u8>,
    /// 0, or 1 to 3 for the ancestor, ours and theirs of an unmerged path.
    pub stage: u16,
    /// The path was added with `--intent-to-add`.
    pub is_intent_to_add: bool,
    /// The path is left out of a sparse checkout.
    pub skips_worktree: bool,
}

#[derive(Debug)]
struct Entry {
    name: Vec<u8>,
    /// The mode, the object id and the flags, which include the merge stage.
    staged: Vec<u8>,
    /// The entry's offset in its file.
    offset: usize,
}

impl Index {
    /// Parses an index; `None` if it is malformed. `read_shared` reads the file of the given name in the
    /// index's directory.
    pub fn parse(bytes: &[u8], read_shared: impl FnOnce(&str) -> Option<Vec<u8>>) -> Option<Self> {
        let file = ID_SIZES.into_iter().find_map(|id_size| IndexFile::parse(bytes, id_size))?;
        let id_size = file.id_size;
        let Some(mut link) = file.link else {
            return Some(Self { entries: file.entries, id_size });
        };

        // A split index names its shared part, with bitmaps of that part's deleted and replaced entries.
        let id = link.split_off(..file.id_size)?;
        if id.iter().all(|byte| *byte == 0) {
            return Some(Self { entries: file.entries, id_size });
        }
        let id = hex::encode(id);
        let shared = read_shared(&format!("sharedindex.{id}"))?;
        let shared = IndexFile::parse(&shared, file.id_size)?.entries;
        let deleted = bitmap(&mut link, shared.len())?;
        let replaced = bitmap(&mut link, shared.len())?;

        // Replacements come first and have no names; the remaining entries are additions.
        let mut own_entries = file.entries.into_iter();
        let mut entries = Vec::new();
        for (at, mut entry) in shared.into_iter().enumerate() {
            if replaced[at] {
                let flags = 4 + file.id_size;
                let mut staged = own_entries.next()?.staged;
                // Its flags lack the length of the name.
                staged[flags] |= entry.staged[flags] & NAME_LENGTH.to_be_bytes()[0];
                staged[flags + 1] = entry.staged[flags + 1];
                entry.staged = staged;
            }
            if !deleted[at] {
                entries.push(entry);
            }
        }

        entries.extend(own_entries);
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Some(Self { entries, id_size })
    }

    /// Returns each path with one of its stages.
    pub fn objects(&self) -> impl Iterator<Item = (&[u8], StagedObject)> {
        self.entries.iter().filter_map(|entry| {
            let (mode, rest) = entry.staged.split_first_chunk()?;
            let (id, rest) = rest.split_at_checked(self.id_size)?;
            let (flags, rest) = rest.split_first_chunk()?;
            let extended = rest.first_chunk().copied().map_or(0, u16::from_be_bytes);
            let object = StagedObject {
                mode: u32::from_be_bytes(*mode),
                id: id.to_vec(),
                stage: (u16::from_be_bytes(*flags) & STAGE) >> STAGE.trailing_zeros(),
                is_intent_to_add: extended & INTENT_TO_ADD != 0,
                skips_worktree: extended & SKIP_WORKTREE != 0,
            };
            Some((&entry.name[..], object))
        })
    }

    /// Returns the paths whose files git assumes to be unchanged.
    #[doc(hidden)] // internal
    pub fn assumed_unchanged(&self) -> impl Iterator<Item = &[u8]> {
        self.entries.iter().filter_map(|entry| {
            let flags = entry.staged.get(4 + self.id_size..)?.first_chunk()?;
            let is_assumed = u16::from_be_bytes(*flags) & ASSUME_UNCHANGED != 0;
            if is_assumed { Some(&entry.name[..]) } else { None }
        })
    }

    /// Hashes the staged content: each path with its mode, object and stage, without the cached
    /// file status.
    pub fn staged(&self) -> ContentId {
        let parts =
            self.entries.iter().flat_map(|entry| [&entry.staged[..], &entry.name[..], &[0][..]]);
        ContentId::of(&parts.collect::<Vec<_>>().concat())
    }
}

/// The tracked paths.
#[derive(Debug, Default, Clone)]
pub struct Tracked(BTreeSet<TreePath>);

impl Tracked {
    /// Parses an index that is not split; empty if it is malformed.
    pub fn parse(index: &[u8]) -> Self {
        Index::parse(index, |_| None).map(|index| Self::of(&index, None)).unwrap_or_default()
    }

    /// Returns the paths of an index whose working tree is at `top`; `None` is the root.
    pub fn of(index: &Index, top: Option<&TreePath>) -> Self {
        let prefix = top.map(|top| [top.as_bytes(), b"/"].concat()).unwrap_or_default();
        index
            .entries
            .iter()
            .filter_map(|entry| TreePath::from_bytes(&[&prefix[..], &entry.name].concat()).ok())
            .collect()
    }

    /// Returns the paths below a directory, relative to it.
    pub(crate) fn relative_to(&self, directory: &TreePath) -> Self {
        let start = directory.as_bytes().len() + 1;
        let inside = self.0.iter().filter(|path| path.is_below(directory));
        inside.filter_map(|path| TreePath::from_bytes(&path.as_bytes()[start..]).ok()).collect()
    }

    /// Returns whether the path is tracked.
    pub fn contains(&self, path: &TreePath) -> bool {
        self.0.contains(path)
    }

    /// Returns the paths in order.
    pub fn paths(&self) -> impl Iterator<Item = &TreePath> {
        self.0.iter()
    }

    /// Returns the paths that are in only one of the sets, and whether each is in this one.
    pub fn differing_from(&self, other: &Self) -> Vec<(TreePath, bool)> {
        let differing = self.0.symmetric_difference(&other.0);
        differing.map(|path| (path.clone(), self.contains(path))).collect()
    }

    /// Returns whether something below the directory is tracked.
    pub fn has_below(&self, directory: &TreePath) -> bool {
        self.0
            .range(directory..)
            .find(|path| *path != directory)
            .is_some_and(|path| path.is_below(directory))
    }
}

impl FromIterator<TreePath> for Tracked {
    fn from_iter<I: IntoIterator<Item = TreePath>>(paths: I) -> Self {
        Self(paths.into_iter().collect())
    }
}

/// Returns [`Index::staged`] of an index that is not split; `None` if it is malformed.
pub fn staged(index: &[u8]) -> Option<ContentId> {
    Index::parse(index, |_| None).map(|index| index.staged())
}

/// The file status that an index caches for a path: ctime and mtime as seconds and nanoseconds,
/// device, inode, mode, user, group and size. Each is truncated to 32 bits.
pub type CachedStatus = [u32; 10];

/// Lets `edit` change the cached status of each path. Returns the size of the checksum that ends
/// the file, which the caller must update, or `None` for a split or malformed index.
pub fn edit_cached_status(
    index: &mut [u8],
    mut edit: impl FnMut(&[u8], &mut CachedStatus),
) -> Option<usize> {
    let file = ID_SIZES.into_iter().find_map(|id_size| IndexFile::parse(index, id_size))?;
    let IndexFile { id_size, entries, link: None } = file else { return None };
    for entry in entries {
        let (fields, _) = index[entry.offset..entry.offset + OBJECT].as_chunks_mut::<4>();
        let mut status: CachedStatus = std::array::from_fn(|at| u32::from_be_bytes(fields[at]));
        edit(&entry.name, &mut status);
        fields.copy_from_slice(&status.map(u32::to_be_bytes));
    }
    Some(id_size)
}

/// One file of an index.
struct IndexFile<'a> {
    id_size: usize,
    entries: Vec<Entry>,
    /// The extension that refers to the shared part of a split index.
    link: Option<&'a [u8]>,
}

impl<'a> IndexFile<'a> {
    /// With the wrong `id_size` the name lengths and the end of the file do not fit, and this returns
    /// `None`.
    fn parse(bytes: &'a [u8], id_size: usize) -> Option<Self> {
        let mut header = bytes.strip_prefix(b"DIRC")?;
        let version = number(&mut header).filter(|version| (2..=4).contains(version))?;

        let mut at = 12;
        let mut name = Vec::new();
        let mut entries = Vec::new();
        let mut names_size = 0;
        for _ in 0..number(&mut header)? {
            let start = at;
            at += OBJECT + id_size;
            let flags = u16::from_be_bytes(*bytes.get(at..)?.first_chunk()?);
            at += if version >= 3 && flags & EXTENDED != 0 { 4 } else { 2 };
            let fixed = bytes.get(start..at)?;

            // In version 4, a name is the previous one without some bytes at its end, plus a new suffix.
            if version == 4 {
                let prefix_length = name.len().checked_sub(variable_length(bytes, &mut at)?)?;
                name.truncate(prefix_length);
            } else {
                name.clear();
            }
            let length = bytes.get(at..)?.iter().position(|byte| *byte == 0)?;
            name.extend_from_slice(&bytes[at..at + length]);
            // Version 4 can repeat a long name at almost no cost, so the total is bounded too.
            names_size += name.len() as u64;
            if name.len() != usize::from(flags & NAME_LENGTH) || names_size > INDEX_BYTES_MAX {
                return None;
            }

            // Before version 4, an entry is padded to a multiple of eight bytes.
            at += length + 1;
            if version < 4 {
                at = start + (at - start).next_multiple_of(8);
            }
            let staged = [&fixed[MODE..MODE + 4], &fixed[OBJECT..]].concat();
            entries.push(Entry { name: name.clone(), staged, offset: start });
        }

        let mut extensions = bytes.get(at..bytes.len().checked_sub(id_size)?)?;
        let mut link = None;
        while !extensions.is_empty() {
            let signature = extensions.split_off(..4)?;
            let size = number(&mut extensions)?;
            let data = extensions.split_off(..size)?;
            if signature == b"link" {
                link = Some(data);
            }
        }
        Some(Self { id_size, entries, link })
    }
}

/// Takes a 32-bit number.
fn number(bytes: &mut &[u8]) -> Option<usize> {
    usize::try_from(u32::from_be_bytes(bytes.split_off(..4)?.try_into().ok()?)).ok()
}

/// Takes an EWAH bitmap and returns its first `length` bits. Each marker word describes a run of
/// equal words and the number of literal words that follow.
fn bitmap(bytes: &mut &[u8], length: usize) -> Option<Vec<bool>> {
    let _bit_count = number(bytes)?;
    let word_count = number(bytes)?;
    let words = bytes.split_off(..word_count.checked_mul(8)?)?;
    let _last_marker = number(bytes)?;

    let mut words = words.as_chunks::<8>().0.iter().copied().map(u64::from_be_bytes);
    let mut bits = Vec::new();
    while bits.len() < length
        && let Some(marker) = words.next()
    {
        let run = usize::try_from(((marker >> 1) & 0xffff_ffff) * 64).ok()?;
        bits.extend(std::iter::repeat_n(marker & 1 == 1, run.min(length)));
        let literals = usize::try_from(marker >> 33).ok()?;
        for word in words.by_ref().take(literals.min(length.div_ceil(64))) {
            bits.extend((0..64).map(|bit| (word >> bit) & 1 == 1));
        }
    }
    bits.resize(length, false);
    Some(bits)
}

/// Reads a number in git's offset encoding, as used in packs.
fn variable_length(index: &[u8], at: &mut usize) -> Option<usize> {
    let mut value = 0usize;
    for turn in 0..5 {
        let byte = *index.get(*at)?;
        *at += 1;
        value = (value << 7) + usize::from(byte & 0x7f) + usize::from(turn > 0) * 128;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(version: u32, id_size: usize, previous: &str, name: &str) -> Vec<u8> {
        let mut entry = vec![0; OBJECT + id_size];
        entry.extend_from_slice(&u16::try_from(name.len()).unwrap().to_be_bytes());
        if version == 4 {
            let common = previous.bytes().zip(name.bytes()).take_while(|(a, b)| a == b).count();
            entry.push(u8::try_from(previous.len() - common).unwrap());
            entry.extend_from_slice(&name.as_bytes()[common..]);
            entry.push(0);
        } else {
            entry.extend_from_slice(name.as_bytes());
            entry.push(0);
            entry.resize(entry.len().next_multiple_of(8), 0);
        }
        entry
    }

    #[test]
    fn names_are_read_in_each_version() {
        for (version, id_size) in (2..=4).flat_map(|version| ID_SIZES.map(|size| (version, size))) {
            let names = ["a.log", "src/lib.rs", "src/main.rs", "target/kept"];
            let mut index = b"DIRC".to_vec();
            index.extend_from_slice(&u32::to_be_bytes(version));
            index.extend_from_slice(&4u32.to_be_bytes());
            let mut previous = "";
            for name in names {
                index.extend(entry(version, id_size, previous, name));
                previous = name;
            }
            index.extend(vec![0; id_size]);
            let tracked = Tracked::parse(&index);
            let path = |name: &str| TreePath::from_bytes(name.as_bytes()).unwrap();
            assert!(names.iter().all(|name| tracked.contains(&path(name))), "{version}");
            assert!(!tracked.contains(&path("src")));
            assert!(tracked.has_below(&path("target")) && !tracked.has_below(&path("tar")));
            for cut in 0..index.len() {
                let _ = Tracked::parse(&index[..cut]);
            }
        }
    }
}
