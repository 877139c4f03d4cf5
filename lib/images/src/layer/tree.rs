//! Applies the entries of one or more layer archives on top of the lower layers.
//!
//! Entries are applied in order to an in-memory tree. File contents stay in the archives and are
//! referenced by archive and entry number. As in a container runtime, parent directories are
//! resolved through symlinks within the image, so no entry can escape it. Whiteouts, including
//! opaque ones, are expanded to the exact paths to hide in these lower layers.

use std::collections::{BTreeMap, BTreeSet};

use crate::limits;
use crate::tar::{Header, Type};

use super::listing::{Listing, Lower, Meta, subtree};

/// Maximum number of symlinks followed in one lookup, as on Linux.
const SYMLINKS_MAX: usize = 40;

/// Maximum total length of all created paths. A short entry can imply thousands of parent
/// directories.
const PATH_BYTES_MAX: usize = 256 << 20;

/// Location of a regular file's content: archive and entry number.
pub(crate) type Source = (usize, u64);

/// A file, symlink, FIFO or device, shared by all its hard links.
#[derive(Debug, Clone)]
pub(crate) struct Inode {
    pub(crate) meta: Meta,
    pub(crate) body: Body,
}

/// Type and content of an inode.
#[derive(Debug, Clone)]
pub(crate) enum Body {
    Regular { source: Source, size: u64 },
    Symlink(Vec<u8>),
    Character((u32, u32)),
    Block((u32, u32)),
    Fifo,
}

#[derive(Debug, Clone)]
enum NodeKind {
    Folder(Meta),
    Inode(usize),
}

#[derive(Debug, Clone)]
struct Node {
    /// The archive that created the node. A whiteout hides only the nodes of earlier archives.
    archive: usize,
    kind: NodeKind,
}

/// The tree that some archives create on top of a listing.
#[derive(Debug)]
pub(crate) struct Tree<'l> {
    lower: &'l Listing,
    names: BTreeMap<Vec<u8>, Node>,
    inodes: Vec<Inode>,
    hidden: BTreeSet<Vec<u8>>,
    opaque: BTreeSet<Vec<u8>>,
    /// Total length of the paths created so far.
    path_bytes: usize,
    /// Limit on `path_bytes`. Tests lower it.
    path_bytes_limit: usize,
}

/// The finished tree: the contents of a layer disk.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) root: Meta,
    /// Directories, sorted so that parents precede their children.
    pub(crate) dirs: Vec<(Vec<u8>, Meta)>,
    pub(crate) whiteouts: Vec<Vec<u8>>,
    /// Inodes, each with a sorted, non-empty list of paths.
    pub(crate) inodes: Vec<(Inode, Vec<Vec<u8>>)>,
    /// The listing of this tree merged with the lower layers.
    pub(crate) merged: Listing,
}

impl Outcome {
    /// Returns whether the tree changes nothing.
    pub(crate) fn is_empty(&self) -> bool {
        self.dirs.is_empty() && self.whiteouts.is_empty() && self.inodes.is_empty()
    }
}

impl<'l> Tree<'l> {
    pub(crate) fn new(lower: &'l Listing) -> Tree<'l> {
        Tree {
            lower,
            names: BTreeMap::new(),
            inodes: Vec::new(),
            hidden: BTreeSet::new(),
            opaque: BTreeSet::new(),
            path_bytes: 0,
            path_bytes_limit: PATH_BYTES_MAX,
        }
    }

    fn charge(&mut self, path: &[u8]) -> Result<(), String> {
        self.path_bytes += path.len();
        if self.path_bytes > self.path_bytes_limit {
            let limit = self.path_bytes_limit;
            return Err(format!("total length of paths exceeds {limit} bytes"));
        }
        Ok(())
    }

    /// Applies one entry, whose content is at `source`.
    pub(crate) fn apply(&mut self, header: Header, source: Source) -> Result<(), String> {
        let archive = source.0;
        let path = clean(&header.path, false)?;
        let Some((parent, name)) = split(&path) else {
            if header.kind != Type::Directory {
                return Err("the root entry is not a directory".into());
            }
            self.set_dir(Vec::new(), meta_of(header), archive);
            return Ok(());
        };

        // Whiteouts, and the other names that start with `.wh.`, create no entry of their own.
        if components(parent).any(|name| name.starts_with(b".wh..wh.")) {
            // Skip the contents of an aufs metadata directory.
            return Ok(());
        }
        if name == b".wh..wh..opq" {
            let dir = self.resolve(parent, Some(archive))?;
            self.make_opaque(&dir, archive);
            return Ok(());
        }
        if name.starts_with(b".wh..wh.") {
            // Skip aufs metadata.
            return Ok(());
        }
        if let Some(name) = name.strip_prefix(b".wh.") {
            if name.is_empty() || matches!(name, b"." | b"..") {
                return Err("whiteout without a valid target name".into());
            }
            let dir = self.resolve(parent, Some(archive))?;
            self.hide(&join(&dir, name), archive);
            return Ok(());
        }

        let dir = self.resolve(parent, Some(archive))?;
        let path = join(&dir, name);
        if path.len() > limits::PATH_MAX {
            return Err("path longer than 4095 bytes".into());
        }
        self.charge(&path)?;

        if header.kind == Type::Directory {
            self.set_dir(path, meta_of(header), archive);
            return Ok(());
        }

        // Anything but a directory replaces what is at its path, including a whole tree.
        let inode = self.inode_of(header, source)?;
        self.remove_subtree(&path);
        if matches!(self.lower.get(&path), Some(Lower::Folder(_))) {
            // The lower contents stay hidden even if a later archive recreates the directory.
            self.hidden.insert(path.clone());
        }
        self.names.insert(path, Node { archive, kind: NodeKind::Inode(inode) });
        Ok(())
    }

    fn inode_of(&mut self, header: Header, source: Source) -> Result<usize, String> {
        let body = match header.kind {
            Type::HardLink => return self.linked(&header.link),
            Type::Regular => Body::Regular { source, size: header.size },
            Type::Symlink => {
                if header.link.is_empty() || header.link.len() > limits::PATH_MAX {
                    return Err("symlink target is empty or too long".into());
                }
                Body::Symlink(header.link.clone())
            }
            Type::Character if header.device == (0, 0) => {
                return Err("character device 0:0, which overlayfs treats as a whiteout".into());
            }
            Type::Character => Body::Character(header.device),
            Type::Block => Body::Block(header.device),
            Type::Fifo => Body::Fifo,
            Type::Directory => return Err("unexpected directory".into()),
        };

        self.inodes.push(Inode { meta: meta_of(header), body });
        Ok(self.inodes.len() - 1)
    }

    /// Returns the inode of a hard link's target.
    fn linked(&mut self, target: &[u8]) -> Result<usize, String> {
        let path = clean(target, true)?;
        let path_text = String::from_utf8_lossy(target).into_owned();
        let Some((parent, name)) = split(&path) else {
            return Err("hard link to the root directory".into());
        };

        let path = join(&self.resolve(parent, None)?, name);
        match self.names.get(&path).map(|node| &node.kind) {
            Some(NodeKind::Inode(inode)) => Ok(*inode),
            Some(NodeKind::Folder(_)) => Err(format!("hard link to the directory `{path_text}`")),
            None if self.lower.get(&path).is_some() => Err(format!(
                "hard link to `{path_text}` in a lower layer: rebuild the image with a standard tool, \
                 which copies the file instead"
            )),
            None => Err(format!("hard link to `{path_text}`, which is not in the layer")),
        }
    }

    fn set_dir(&mut self, path: Vec<u8>, meta: Meta, archive: usize) {
        if let Some(node) = self.names.get_mut(&path)
            && let NodeKind::Folder(old) = &mut node.kind
        {
            *old = meta;
            return;
        }
        self.names.insert(path, Node { archive, kind: NodeKind::Folder(meta) });
    }

    /// Resolves a directory path through symlinks within the image. Missing directories are created
    /// on behalf of the archive `creator`, if it is given.
    fn resolve(&mut self, path: &[u8], creator: Option<usize>) -> Result<Vec<u8>, String> {
        let mut resolved = Vec::new();
        let mut hops = 0;
        // The components that are still to be resolved, as a stack with the next one on top.
        let mut remaining: Vec<Vec<u8>> = components(path).rev().map(<[u8]>::to_vec).collect();
        while let Some(name) = remaining.pop() {
            match &*name {
                b"." => continue,
                b".." => {
                    resolved.truncate(resolved.iter().rposition(|b| *b == b'/').unwrap_or(0));
                    continue;
                }
                _ => {}
            }

            let next = join(&resolved, &name);
            let target = match self.lookup(&next) {
                Lookup::Folder(lower) => {
                    // A directory of a lower layer is repeated on this disk, with the same metadata.
                    if let (Some(archive), Some(meta)) = (creator, lower) {
                        self.set_dir(next.clone(), meta, archive);
                    }
                    resolved = next;
                    continue;
                }
                Lookup::Missing => {
                    if let Some(archive) = creator {
                        if name.starts_with(b".wh.") {
                            return Err("directory with a whiteout name".into());
                        }
                        self.charge(&next)?;
                        self.set_dir(next.clone(), Meta::default(), archive);
                    }
                    resolved = next;
                    continue;
                }
                Lookup::File => {
                    let path_text = String::from_utf8_lossy(&next).into_owned();
                    return Err(format!("`{path_text}` is not a directory"));
                }
                Lookup::Symlink(target) => target,
            };

            // Continue with the link's target. An absolute one starts at the image's root.
            hops += 1;
            if hops > SYMLINKS_MAX || remaining.len() > limits::PATH_MAX {
                return Err("symlink loop".into());
            }
            if target.starts_with(b"/") {
                resolved.clear();
            }
            remaining.extend(components(&target).rev().map(<[u8]>::to_vec));
        }
        Ok(resolved)
    }

    /// Looks up a path whose parent is resolved.
    fn lookup(&self, path: &[u8]) -> Lookup {
        if let Some(node) = self.names.get(path) {
            return match &node.kind {
                NodeKind::Folder(_) => Lookup::Folder(None),
                NodeKind::Inode(inode) => match &self.inodes[*inode].body {
                    Body::Symlink(target) => Lookup::Symlink(target.clone()),
                    _ => Lookup::File,
                },
            };
        }

        if !self.is_lower_visible(path) {
            return Lookup::Missing;
        }
        match self.lower.get(path) {
            Some(Lower::Folder(meta)) => Lookup::Folder(Some(meta.clone())),
            Some(Lower::Symlink(target)) => Lookup::Symlink(target.clone()),
            Some(Lower::Other) => Lookup::File,
            None => Lookup::Missing,
        }
    }

    /// Returns whether a lower path is still visible, given the whiteouts so far.
    fn is_lower_visible(&self, path: &[u8]) -> bool {
        !self.hidden.contains(path)
            && !parents(path)
                .any(|above| self.hidden.contains(above) || self.opaque.contains(above))
    }

    /// Applies a whiteout, which hides a path of the lower layers and earlier archives.
    fn hide(&mut self, path: &[u8], archive: usize) {
        self.hidden.insert(path.to_vec());
        self.remove_earlier(path, archive);
        if self.names.get(path).is_some_and(|node| node.archive < archive)
            && subtree(&self.names, path).next().is_none()
        {
            self.names.remove(path);
        }
    }

    fn make_opaque(&mut self, dir: &[u8], archive: usize) {
        self.opaque.insert(dir.to_vec());
        self.remove_earlier(dir, archive);
    }

    /// Removes the entries of earlier archives from a directory, except for ancestors of this
    /// archive's entries.
    fn remove_earlier(&mut self, dir: &[u8], archive: usize) {
        let inside: Vec<_> = subtree(&self.names, dir)
            .filter(|(_, node)| node.archive < archive)
            .map(|(path, _)| path.clone())
            .collect();
        // In reverse order, children precede their parents, so an emptied directory goes too.
        for path in inside.into_iter().rev() {
            if subtree(&self.names, &path).next().is_none() {
                self.names.remove(&path);
            }
        }
    }

    fn remove_subtree(&mut self, path: &[u8]) {
        let inside: Vec<_> = subtree(&self.names, path).map(|(path, _)| path.clone()).collect();
        for path in inside {
            self.names.remove(&path);
        }
        self.names.remove(path);
    }

    /// Returns the entries to write and the merged listing.
    pub(crate) fn finish(mut self) -> Outcome {
        let root = match self.names.remove(&Vec::new()).map(|node| node.kind) {
            Some(NodeKind::Folder(meta)) => meta,
            _ => match self.lower.get(b"") {
                Some(Lower::Folder(meta)) => meta.clone(),
                _ => Meta::default(),
            },
        };

        // Derive the merged listing from the lower one: remove what is hidden, then add our entries.
        let whiteouts = self.whiteouts();
        let mut merged = self.lower.clone();
        for path in &whiteouts {
            merged.remove(path);
        }
        merged.set(b"", Lower::Folder(root.clone()));

        let mut dirs = Vec::new();
        let mut names: BTreeMap<usize, Vec<Vec<u8>>> = BTreeMap::new();
        for (path, node) in self.names {
            match node.kind {
                NodeKind::Folder(meta) => {
                    merged.set(&path, Lower::Folder(meta.clone()));
                    dirs.push((path, meta));
                }
                NodeKind::Inode(inode) => {
                    merged.remove(&path);
                    let lower = match &self.inodes[inode].body {
                        Body::Symlink(target) => Lower::Symlink(target.clone()),
                        _ => Lower::Other,
                    };
                    merged.set(&path, lower);
                    names.entry(inode).or_default().push(path);
                }
            }
        }

        let inodes =
            names.into_iter().map(|(inode, names)| (self.inodes[inode].clone(), names)).collect();
        Outcome { root, dirs, whiteouts: whiteouts.into_iter().collect(), inodes, merged }
    }

    /// Returns the lower paths that need a whiteout: hidden paths that exist, and the children of
    /// opaque directories.
    fn whiteouts(&self) -> BTreeSet<Vec<u8>> {
        let mut whiteouts = BTreeSet::new();
        for path in &self.hidden {
            self.hide_lower(path, &mut whiteouts);
        }
        for dir in self.opaque.iter().filter(|dir| self.is_dir(dir)) {
            self.hide_lower_children(dir, &mut whiteouts);
        }

        // A whiteout needs its parent on this disk. If the parent is gone, the path is already
        // hidden.
        whiteouts.retain(|path| split(path).is_some_and(|(parent, _)| self.is_dir(parent)));
        whiteouts
    }

    fn is_dir(&self, path: &[u8]) -> bool {
        path.is_empty()
            || self.names.get(path).is_some_and(|node| matches!(node.kind, NodeKind::Folder(_)))
    }

    fn hide_lower(&self, path: &[u8], whiteouts: &mut BTreeSet<Vec<u8>>) {
        let Some(lower) = self.lower.get(path) else { return };
        match self.names.get(path).map(|node| &node.kind) {
            None => {
                whiteouts.insert(path.to_vec());
            }
            Some(NodeKind::Folder(_)) if matches!(lower, Lower::Folder(_)) => {
                self.hide_lower_children(path, whiteouts);
            }
            // Any other entry replaces the lower one.
            Some(_) => {}
        }
    }

    fn hide_lower_children(&self, dir: &[u8], whiteouts: &mut BTreeSet<Vec<u8>>) {
        if !dir.is_empty() && !matches!(self.lower.get(dir), Some(Lower::Folder(_))) {
            return;
        }
        // Depth is bounded by the longest path.
        for child in self.lower.children(dir) {
            self.hide_lower(child, whiteouts);
        }
    }
}

enum Lookup {
    /// A directory, with the lower layer's metadata if this tree does not have it yet.
    Folder(Option<Meta>),
    Symlink(Vec<u8>),
    File,
    Missing,
}

fn meta_of(header: Header) -> Meta {
    let mut xattrs = header.xattrs;
    xattrs.retain(|(name, _)| {
        name == b"security.capability"
            || (name.starts_with(b"user.") && !name.starts_with(b"user.overlay."))
    });
    Meta { mode: header.mode, uid: header.uid, gid: header.gid, mtime: header.mtime, xattrs }
}

/// Validates an untrusted path and removes its empty and `.` components.
fn clean(path: &[u8], may_begin_with_slash: bool) -> Result<Vec<u8>, String> {
    if path.starts_with(b"/") && !may_begin_with_slash {
        return Err("absolute path".into());
    }
    if path.is_empty() || path.contains(&0) {
        return Err("path is empty or contains a NUL byte".into());
    }
    if path.len() > limits::PATH_MAX + 1 {
        return Err("path longer than 4095 bytes".into());
    }

    let names: Vec<&[u8]> = components(path).filter(|name| *name != b".").collect();
    for name in &names {
        if *name == b".." {
            return Err("path contains `..`".into());
        }
        // The whiteout prefix does not count towards the length limit.
        let name = name.strip_prefix(b".wh.").unwrap_or(name);
        if name.len() > limits::NAME_MAX {
            return Err("name longer than 255 bytes".into());
        }
    }
    Ok(names.join(&b'/'))
}

fn components(path: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    path.split(|b| *b == b'/').filter(|name| !name.is_empty())
}

fn join(dir: &[u8], name: &[u8]) -> Vec<u8> {
    if dir.is_empty() { name.to_vec() } else { [dir, b"/", name].concat() }
}

/// Splits a path into its parent and file name. Returns `None` for the root.
fn split(path: &[u8]) -> Option<(&[u8], &[u8])> {
    if path.is_empty() {
        return None;
    }
    Some(match path.iter().rposition(|b| *b == b'/') {
        Some(at) => (&path[..at], &path[at + 1..]),
        None => (b"", path),
    })
}

/// Returns a path's ancestors, from its parent to the root.
fn parents(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::successors(split(path).map(|(parent, _)| parent), |above| {
        split(above).map(|(parent, _)| parent)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(kind: Type, path: &str, link: &str) -> Header {
        Header {
            kind,
            path: path.as_bytes().to_vec(),
            link: link.as_bytes().to_vec(),
            mode: 0o755,
            uid: 0,
            gid: 0,
            mtime: 0,
            size: 0,
            device: (1, 3),
            xattrs: Vec::new(),
        }
    }

    fn file(path: &str) -> Header {
        entry(Type::Regular, path, "")
    }

    fn dir(path: &str) -> Header {
        entry(Type::Directory, path, "")
    }

    fn build(lower: &Listing, archives: &[Vec<Header>]) -> Result<Outcome, String> {
        let mut tree = Tree::new(lower);
        for (archive, entries) in archives.iter().enumerate() {
            for (number, header) in entries.iter().enumerate() {
                tree.apply(header.clone(), (archive, number as u64))?;
            }
        }
        Ok(tree.finish())
    }

    #[test]
    fn implicit_directories_count_towards_the_path_limit() {
        let deep = |number: u32| file(&format!("{number:05}{}", "/a".repeat(200)));
        // Each entry has a path of 405 bytes, but its parents' paths add up to 40 KiB.
        let apply = |entries: u32| {
            let lower = Listing::default();
            let mut tree = Tree { path_bytes_limit: 1 << 20, ..Tree::new(&lower) };
            (0..entries).try_for_each(|number| tree.apply(deep(number), (0, number.into())))
        };
        assert!(apply(20).is_ok());
        assert!(apply(40).unwrap_err().contains("1048576 bytes"));
    }

    fn text(paths: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<String> {
        paths.into_iter().map(|p| String::from_utf8_lossy(p.as_ref()).into_owned()).collect()
    }

    /// Returns a lower layer with `d/{a,b,s/{x,y}}`, `f` and `l -> d`.
    fn lower() -> Listing {
        let base = [
            dir("d"),
            file("d/a"),
            file("d/b"),
            file("d/s/x"),
            file("d/s/y"),
            file("f"),
            entry(Type::Symlink, "l", "d"),
        ];
        build(&Listing::default(), &[base.to_vec()]).unwrap().merged
    }

    fn check(entries: &[Header], dirs: &[&str], whiteouts: &[&str], files: &[&str]) {
        let out = build(&lower(), &[entries.to_vec()]).unwrap();
        assert_eq!(text(out.dirs.iter().map(|(path, _)| path)), dirs, "folders");
        assert_eq!(text(&out.whiteouts), whiteouts, "whiteouts");
        assert_eq!(text(out.inodes.iter().flat_map(|(_, names)| names)), files, "files");
    }

    #[test]
    fn whiteouts_hide_only_existing_paths() {
        check(&[file("d/.wh.a")], &["d"], &["d/a"], &[]);
        check(&[file("d/.wh.no")], &["d"], &[], &[]);
        check(&[file(".wh.d")], &[], &["d"], &[]);
        check(&[file(".wh.f"), file("f")], &[], &[], &["f"]);
        check(&[file("f"), file(".wh.f")], &[], &[], &["f"]);
    }

    #[test]
    fn opaque_directories_expand_to_whiteouts() {
        check(&[dir("d"), file("d/.wh..wh..opq")], &["d"], &["d/a", "d/b", "d/s"], &[]);
        check(
            &[dir("d"), file("d/a"), file("d/.wh..wh..opq"), file("d/s/x")],
            &["d", "d/s"],
            &["d/b", "d/s/y"],
            &["d/a", "d/s/x"],
        );
        // A directory that was removed and recreated.
        check(&[file(".wh.d"), dir("d"), file("d/n")], &["d"], &["d/a", "d/b", "d/s"], &["d/n"]);
        // aufs metadata.
        check(&[dir(".wh..wh.plnk"), file(".wh..wh.plnk/9.1"), file("n")], &[], &[], &["n"]);
    }

    #[test]
    fn implicit_parents_inherit_lower_metadata() {
        let mut lower = lower();
        let meta = Meta { mode: 0o1777, uid: 7, ..Meta::default() };
        lower.set(b"d", Lower::Folder(meta.clone()));
        let out = build(&lower, &[vec![file("d/n")]]).unwrap();
        assert_eq!(out.dirs, [(b"d".to_vec(), meta)]);
    }

    #[test]
    fn parents_are_followed_through_symlinks_inside_the_image() {
        check(&[file("l/n")], &["d"], &[], &["d/n"]);
        check(&[entry(Type::Symlink, "e", "/../../l"), file("e/n")], &["d"], &[], &["e", "d/n"]);
        // A directory in the archive replaces the symlink.
        check(&[dir("l"), file("l/n")], &["l"], &[], &["l/n"]);
    }

    #[test]
    fn last_entry_wins_and_hard_links_retain_their_inode() {
        let entries =
            vec![file("x"), entry(Type::HardLink, "y", "x"), file("x"), dir("z"), file("z")];
        let out = build(&Listing::default(), &[entries]).unwrap();
        let names: Vec<_> = out.inodes.iter().map(|(_, names)| text(names)).collect();
        assert_eq!(names, [["y"], ["x"], ["z"]]);
        let Body::Regular { source, .. } = out.inodes[0].0.body else { panic!() };
        assert_eq!(source, (0, 0));
    }

    #[test]
    fn squashing_equals_applying_layers_in_order() {
        let first = vec![file("d/n"), file("d/o"), file("k")];
        let second = vec![file("d/.wh.n"), file("d/.wh.a"), file(".wh.k")];
        let out = build(&lower(), &[first.clone(), second]).unwrap();
        assert_eq!(text(&out.whiteouts), ["d/a"]);
        assert_eq!(text(out.inodes.iter().flat_map(|(_, n)| n)), ["d/o"]);

        // `d` becomes a file and then a directory again: the lower `d` must stay hidden.
        let out = build(&lower(), &[vec![file("d")], vec![dir("d"), file("d/q")]]).unwrap();
        assert_eq!(text(&out.whiteouts), ["d/a", "d/b", "d/s"]);

        let out = build(&lower(), &[first, vec![file("d/.wh..wh..opq"), file("d/p")]]).unwrap();
        assert_eq!(text(&out.whiteouts), ["d/a", "d/b", "d/s"]);
        assert_eq!(text(out.inodes.iter().flat_map(|(_, n)| n)), ["k", "d/p"]);
    }

    #[test]
    fn hostile_entries_are_refused() {
        let long = "n".repeat(256);
        let deep = "d/".repeat(2100);
        for (entry, why) in [
            (file("../x"), ".."),
            (file("a/../../x"), ".."),
            (file("/etc/passwd"), "absolute"),
            (file(""), "empty"),
            (file(&long), "255"),
            (file(&deep), "4095"),
            (file("f/x"), "not a directory"),
            (entry(Type::HardLink, "h", "../../etc/shadow"), ".."),
            (entry(Type::HardLink, "h", "/etc/shadow"), "not in the layer"),
            (entry(Type::HardLink, "h", "d"), "lower"),
            (entry(Type::HardLink, "h", "d/a"), "lower layer"),
            (Header { device: (0, 0), ..entry(Type::Character, "c", "") }, "whiteout"),
            (file(".wh."), "whiteout"),
            (file(".wh..."), "whiteout"),
            (file("d/.wh.a/x"), "whiteout"),
            (file("d/.wh./.wh..wh..opq"), "whiteout"),
        ] {
            let error = build(&lower(), &[vec![entry]]).unwrap_err();
            assert!(error.contains(why), "{error} / {why}");
        }
        let link = vec![entry(Type::Symlink, "p", "d/.wh.a"), file("p/x")];
        assert!(build(&lower(), &[link]).unwrap_err().contains("whiteout"));
        let circle =
            vec![entry(Type::Symlink, "p", "q"), entry(Type::Symlink, "q", "p"), file("p/x")];
        assert!(build(&lower(), &[circle]).unwrap_err().contains("loop"));
    }
}
