//! Guesses which blocks of a remote image a guest will read soon, from the manifest and the files
//! that it has waited for. Programs load one file after another, and each would cost a round trip.
//!
//! After a miss, the guesses are the rest of that file and the small files of the same type in its
//! directory. Repeated misses of one type below a directory extend that to its tree, as for the
//! packages of Python's library. A program's libraries are guessed from its first block.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::LazyLock;

use regex::bytes::Regex;
use towline_proto::v1::LocalContentWanted;

use super::manifest::{Entry, Kind};
use super::{BLOCK, Manifest};

/// The largest program or library that is fetched whole. A guest's read-ahead serves larger ones.
const WHOLE_BYTES_MAX: u64 = 10 << 20;
/// The largest file that is guessed from its neighbours.
const SMALL_BYTES_MAX: u64 = 256 << 10;
/// The size of the neighbours that one miss fetches, of which each counts as at least a page.
const NEIGHBOURS_BYTES_MAX: u64 = 4 << 20;
const PAGE_BYTES: u64 = 4096;
/// The number of directories above a file's own whose misses are counted.
const ANCESTORS: usize = 2;
/// The number of misses after which a directory's tree is searched.
const MISSES_FOR_TREE: u32 = 3;
/// The number of entries that one miss examines in a directory or tree.
const ENTRIES_MAX: usize = 20_000;
const LIBRARIES_MAX: usize = 32;
const LINKS_MAX: usize = 4;
const LIBRARY_DIRECTORIES: [&str; 4] =
    ["usr/lib/x86_64-linux-gnu", "usr/lib64", "usr/lib", "usr/local/lib"];

/// A library's name in an ELF file's table of strings, which is near its start.
static LIBRARY_NAME: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(?-u)\x00(lib[\w.+-]{1,64}\.so[.0-9]{0,16})").expect("the pattern is valid")
});

/// The guesses for one guest. No file is guessed twice.
#[doc(hidden)] // internal
#[derive(Debug, Default)]
pub struct RelatedFiles {
    requested: HashSet<u32>,
    /// The number of misses by directory and file type.
    misses: HashMap<(u32, Vec<u8>), u32>,
}

impl RelatedFiles {
    /// Returns whether a file has been read or guessed.
    pub fn has(&self, file: u32) -> bool {
        self.requested.contains(&file)
    }

    /// Returns the blocks to prefetch when the guest has to wait for a file.
    pub fn after_miss(&mut self, manifest: &Manifest, file: u32) -> Vec<LocalContentWanted> {
        if self.has(file) {
            return Vec::new();
        }
        let Some(entry) = manifest.entry(file) else { return Vec::new() };
        let mut blocks = self.request(&entry);

        let name = manifest.name(&entry);
        let suffix = file_type(name);
        let is_program = suffix.is_empty() && entry.permissions & 0o111 != 0;
        // The programs or the shared libraries of one directory have nothing to do with each other.
        if is_program || memchr::memmem::find(name, b".so.").is_some() {
            return blocks;
        }

        // Fetch similar files, the nearest first, until they have used up the allowance.
        let trees = self.count_miss(manifest, entry.parent, suffix);
        let siblings = entries_below(manifest, entry.parent, false);
        let cousins = trees.into_iter().flat_map(|tree| entries_below(manifest, tree, true));
        let mut room = NEIGHBOURS_BYTES_MAX;

        for other in siblings.chain(cousins) {
            let is_similar = other.kind == Kind::File
                && other.identity.size <= SMALL_BYTES_MAX
                && file_type(manifest.name(&other)) == suffix;
            if !is_similar || self.has(other.canonical) {
                continue;
            }
            let Some(remaining) = room.checked_sub(other.identity.size.max(PAGE_BYTES)) else {
                break;
            };
            room = remaining;
            blocks.extend(self.request(&other));
        }
        blocks
    }

    /// Returns the blocks of the libraries that a file's first block names.
    pub fn libraries(
        &mut self,
        manifest: &Manifest,
        file: u32,
        first_block: &[u8],
    ) -> Vec<LocalContentWanted> {
        if !first_block.starts_with(b"\x7fELF") {
            return Vec::new();
        }
        let Some(entry) = manifest.entry(file) else { return Vec::new() };

        // Search the file's own directory, then the `lib` beside it, then the standard directories.
        let own = manifest.entry(entry.parent);
        let beside_own = own.and_then(|own| manifest.child(&manifest.entry(own.parent)?, b"lib"));
        let standard = LIBRARY_DIRECTORIES.map(|path| manifest.find(path.as_bytes()));
        let directories = [Some(entry.parent), beside_own].into_iter().chain(standard).flatten();
        let directories: Vec<Entry> = directories.filter_map(|it| manifest.entry(it)).collect();

        let mut blocks = Vec::new();
        for name in LIBRARY_NAME.captures_iter(first_block).take(LIBRARIES_MAX) {
            let library =
                directories.iter().find_map(|directory| find_file(manifest, directory, &name[1]));
            if let Some(library) = library {
                blocks.extend(self.request(&library));
            }
        }
        blocks
    }

    /// Counts a miss in the ancestors of a directory, and returns those whose trees are to be searched.
    fn count_miss(&mut self, manifest: &Manifest, directory: u32, file_type: &[u8]) -> Vec<u32> {
        let ancestors = std::iter::successors(Some(directory), |index| parent_of(manifest, *index));
        let mut trees = Vec::new();
        for tree in ancestors.take(1 + ANCESTORS) {
            // Files in a tree such as /usr, or without a suffix, are too diverse.
            if parent_of(manifest, tree) == Some(0) || file_type.is_empty() {
                continue;
            }

            let misses = self.misses.entry((tree, file_type.to_vec())).or_default();
            *misses += 1;
            if *misses >= MISSES_FOR_TREE {
                trees.push(tree);
            }
        }
        trees
    }

    /// Returns a file's blocks, unless it is large or has been requested. Guests read a hard-linked
    /// file by its first name.
    fn request(&mut self, file: &Entry) -> Vec<LocalContentWanted> {
        let entry = file.canonical;
        let size = file.identity.size;
        if !self.requested.insert(entry) || size > WHOLE_BYTES_MAX {
            return Vec::new();
        }
        let blocks = 0..size.div_ceil(BLOCK as u64);
        blocks.map(|block| LocalContentWanted { entry, block }).collect()
    }
}

fn parent_of(manifest: &Manifest, index: u32) -> Option<u32> {
    manifest.entry(index).map(|entry| entry.parent)
}

/// Returns the indexes of a directory's children.
fn children(entry: Entry) -> std::ops::Range<u32> {
    entry.first_child..entry.first_child.saturating_add(entry.children)
}

/// Returns the suffix of a file's name.
fn file_type(name: &[u8]) -> &[u8] {
    memchr::memrchr(b'.', name).map_or(&[], |dot| &name[dot..])
}

/// Returns a directory's entries, and with `is_recursive` those of its tree, breadth first.
fn entries_below(
    manifest: &Manifest,
    directory: u32,
    is_recursive: bool,
) -> impl Iterator<Item = Entry> {
    let mut pending = VecDeque::from_iter(manifest.entry(directory).map(children));
    std::iter::from_fn(move || {
        let index = loop {
            match pending.front_mut()?.next() {
                Some(index) => break index,
                None => pending.pop_front(),
            };
        };
        let entry = manifest.entry(index)?;
        if is_recursive && entry.kind == Kind::Folder {
            pending.push_back(children(entry));
        }
        Some(entry)
    })
    .take(ENTRIES_MAX)
}

/// Finds a file by its name, following symlinks within its directory.
fn find_file<'a>(manifest: &'a Manifest, directory: &Entry, mut name: &'a [u8]) -> Option<Entry> {
    for _ in 0..LINKS_MAX {
        let entry = manifest.entry(manifest.child(directory, name)?)?;
        match entry.kind {
            Kind::File => return Some(entry),
            Kind::Symlink => name = manifest.target(&entry),
            Kind::Folder => break,
        }
    }
    None
}
