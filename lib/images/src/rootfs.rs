//! An image's root file system as data, for tools that inspect an image or derive another.
//!
//! [`Layout`] reads layers from an OCI image layout and writes new ones, and [`Files`] is the tree
//! that layers produce. Contents stay in unnamed temporary files, so no path of an image is ever
//! created on the host.

mod content;
mod layout;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::ops::Bound;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};

pub use content::{Content, ContentReader};
pub use layout::{Image, Layer, Layout, WrittenLayer};

use crate::error::ImageError;
use crate::layer::listing::{Listing, Meta};
use crate::layer::normalize::describe_entry;
use crate::layer::tree::{Body, Tree};
pub use crate::save::document::oci_layer;

/// Maximum number of symlinks followed in one lookup, as on Linux.
const SYMLINKS_MAX: usize = 40;

/// A file of any type. Hard links are equal entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The type and content.
    pub kind: Kind,
    /// The permission bits, with setuid, setgid and sticky.
    pub mode: u32,
    /// The owner.
    pub uid: u32,
    /// The group.
    pub gid: u32,
    /// The modification time in seconds since the Unix epoch.
    pub mtime: i64,
    /// Extended attributes as name and value.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

/// The type and content of an [`Entry`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind {
    /// A directory.
    Directory,
    /// A regular file.
    File(Content),
    /// A symlink with its target.
    Symlink(PathBuf),
    /// A character device with its major and minor number.
    Character((u32, u32)),
    /// A block device with its major and minor number.
    Block((u32, u32)),
    /// A named pipe.
    Fifo,
}

impl Entry {
    /// Creates an entry that root owns.
    pub fn new(kind: Kind, mode: u32) -> Self {
        Self { kind, mode, uid: 0, gid: 0, mtime: 0, xattrs: Vec::new() }
    }

    /// Returns whether this is a directory.
    pub fn is_directory(&self) -> bool {
        self.kind == Kind::Directory
    }

    /// Returns the content of a regular file.
    pub fn content(&self) -> Option<&Content> {
        match &self.kind {
            Kind::File(content) => Some(content),
            _ => None,
        }
    }

    fn of(kind: Kind, Meta { mode, uid, gid, mtime, xattrs }: Meta) -> Self {
        Self { kind, mode, uid, gid, mtime, xattrs }
    }
}

/// A tree of files by absolute path. The root itself has no entry, and every other parent has one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Files(BTreeMap<PathBuf, Entry>);

fn absolute(path: &[u8]) -> PathBuf {
    Path::new("/").join(OsStr::from_bytes(path))
}

/// Returns the names in a path, including `..`, as a stack with the first one on top.
fn reversed_names(path: &Path) -> Vec<OsString> {
    let components = path.components().rev();
    let names = components.filter(|it| !matches!(it, Component::RootDir | Component::CurDir));
    names.map(|name| name.as_os_str().to_owned()).collect()
}

impl Files {
    /// Applies layers, lowest first, as a node does.
    pub fn of(layers: &[Layer]) -> Result<Self, ImageError> {
        let nothing = Listing::default();
        let mut tree = Tree::new(&nothing);
        for (index, layer) in layers.iter().enumerate() {
            for (number, (header, _)) in (0..).zip(&layer.entries) {
                tree.apply(header.clone(), (index, number)).map_err(|why| {
                    let entry = describe_entry(number, &header.path);
                    ImageError::BadEntry { archive: format!("layer {}", index + 1), entry, why }
                })?;
            }
        }

        let outcome = tree.finish();
        let mut files = BTreeMap::new();
        for (path, meta) in outcome.dirs {
            files.insert(absolute(&path), Entry::of(Kind::Directory, meta));
        }
        for (inode, names) in outcome.inodes {
            let kind = match inode.body {
                Body::Regular { source: (index, number), .. } => {
                    let number = usize::try_from(number).unwrap_or(usize::MAX);
                    Kind::File(layers[index].entries[number].1.clone())
                }
                Body::Symlink(target) => Kind::Symlink(OsStr::from_bytes(&target).into()),
                Body::Character(device) => Kind::Character(device),
                Body::Block(device) => Kind::Block(device),
                Body::Fifo => Kind::Fifo,
            };
            let entry = Entry::of(kind, inode.meta);
            files.extend(names.iter().map(|name| (absolute(name), entry.clone())));
        }
        Ok(Self(files))
    }

    /// Returns the entry at exactly this path, without following any symlink.
    pub fn get(&self, path: &Path) -> Option<&Entry> {
        self.0.get(path)
    }

    /// Iterates over all entries, parents first.
    pub fn iter(&self) -> impl Iterator<Item = (&PathBuf, &Entry)> {
        self.0.iter()
    }

    /// Iterates over the descendants of a directory, parents first.
    pub fn beneath<'a>(&'a self, dir: &'a Path) -> impl Iterator<Item = (&'a PathBuf, &'a Entry)> {
        let after = self.0.range::<Path, _>((Bound::Excluded(dir), Bound::Unbounded));
        after.take_while(move |(path, _)| path.starts_with(dir))
    }

    /// Sets the entry at a path without symlinks. Its parents become directories, and anything
    /// other than a directory replaces the path's descendants.
    pub fn insert(&mut self, path: &Path, entry: Entry) {
        let Some(parent) = path.parent() else { return };
        for above in parent.ancestors().filter(|above| above.parent().is_some()) {
            if self.get(above).is_some_and(Entry::is_directory) {
                break;
            }
            self.0.insert(above.to_owned(), Entry::new(Kind::Directory, 0o755));
        }

        if !entry.is_directory() {
            self.remove(path);
        }
        self.0.insert(path.to_owned(), entry);
    }

    /// Removes a path and its descendants.
    pub fn remove(&mut self, path: &Path) {
        let inside: Vec<_> = self.beneath(path).map(|(path, _)| path.clone()).collect();
        for path in inside.iter().map(PathBuf::as_path).chain([path]) {
            self.0.remove(path);
        }
    }

    /// Resolves every symlink in a path within the tree, and calls `visit` for each entry that the
    /// lookup passes. The result need not exist. Returns `None` for a loop.
    pub fn walk(&self, path: &Path, mut visit: impl FnMut(&Path)) -> Option<PathBuf> {
        let mut resolved = PathBuf::from("/");
        let mut remaining = reversed_names(path);
        let mut hops = 0;
        while let Some(name) = remaining.pop() {
            if name == ".." {
                resolved.pop();
                continue;
            }

            resolved.push(name);
            let Some(entry) = self.get(&resolved) else { continue };
            visit(&resolved);
            let Kind::Symlink(target) = &entry.kind else { continue };

            hops += 1;
            if hops > SYMLINKS_MAX {
                return None;
            }
            // Replace the link's name with its target.
            resolved.pop();
            if target.is_absolute() {
                resolved = PathBuf::from("/");
            }
            remaining.extend(reversed_names(target));
        }
        Some(resolved)
    }

    /// Follows a path to its entry, as `open` does.
    pub fn find(&self, path: impl AsRef<Path>) -> Option<(&PathBuf, &Entry)> {
        self.0.get_key_value(&self.walk(path.as_ref(), |_| ())?)
    }

    /// Resolves the symlinks in a path's parent only, as `lstat` does.
    pub fn locate(&self, path: &Path) -> PathBuf {
        if let (Some(parent), Some(name)) = (path.parent(), path.file_name())
            && let Some(parent) = self.walk(parent, |_| ())
        {
            return parent.join(name);
        }
        path.to_owned()
    }

    /// Returns the total size of the regular files.
    pub fn bytes(&self) -> u64 {
        self.0.values().filter_map(Entry::content).map(Content::size).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(target: &str) -> Entry {
        Entry::new(Kind::Symlink(target.into()), 0o777)
    }

    fn sample() -> Files {
        let mut files = Files::default();
        files.insert(Path::new("/usr/bin/dash"), Entry::new(Kind::File("x".into()), 0o755));
        files.insert(Path::new("/usr/bin/sh"), link("../../../usr/bin/dash"));
        files.insert(Path::new("/bin"), link("/usr/bin"));
        files.insert(Path::new("/loop"), link("loop"));
        files
    }

    #[test]
    fn lookups_follow_symlinks_within_the_tree() {
        let files = sample();
        let mut passed = Vec::new();
        let found = files.walk(Path::new("/bin/sh"), |path| passed.push(path.to_owned()));
        assert_eq!(found, Some("/usr/bin/dash".into()));
        assert!(passed.contains(&"/bin".into()) && passed.contains(&"/usr/bin/sh".into()));
        assert_eq!(files.locate(Path::new("/bin/sh")), Path::new("/usr/bin/sh"));
        assert!(files.find("/loop").is_none());
    }

    #[test]
    fn written_layers_reproduce_the_tree() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("blobs/sha256")).unwrap();
        let layout = Layout::new(dir.path());
        let lower = sample();
        let mut upper = lower.clone();
        upper.remove(Path::new("/usr/bin/sh"));
        upper.insert(Path::new("/bin/new"), Entry::new(Kind::File("new".into()), 0o600));
        let first = layout.write_layer(&Files::default(), &lower).unwrap();
        let second = layout.write_layer(&lower, &upper).unwrap();
        let read = Files::of(&layout.unpack(&[first.digest, second.digest]).unwrap()).unwrap();
        assert!(read.iter().map(|it| it.0).eq(upper.iter().map(|it| it.0)));
        let content = read.find("/bin/new").unwrap().1.content().unwrap();
        assert_eq!(content.head(10).unwrap(), b"new");
    }
}
