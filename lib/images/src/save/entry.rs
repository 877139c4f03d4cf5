//! Validates the layer entries that a guest sends.

use std::collections::BTreeSet;

use towline_proto::v1::{FileType, LayerEntry, LayerXattr};

use super::SaveError;
use crate::layer::listing::Listing;
use crate::layer::normalize::{self, Archive, Budget};
use crate::limits;
use crate::tar::{self, Header, Type};

/// Maximum total length of the possible hard link targets in one layer.
const LINKED_MAX: usize = 16 << 20;
/// Name prefix that marks a removed file in an OCI layer.
const WHITEOUT: &[u8] = b".wh.";

/// Name and value.
type Xattr = (Vec<u8>, Vec<u8>);

/// Validates the order of a layer's entries. Paths must ascend, and only directories may have
/// children. A directory may also come directly before its children, that is, after `a-b` for `a`
/// and `a/b`.
#[derive(Debug, Default)]
pub(super) struct Order {
    /// Sort key of the previous entry. A directory sent directly before its children has a trailing
    /// slash.
    last: Vec<u8>,
    /// Paths whose descendants could still follow, each with whether it is a directory.
    recent: Vec<(Vec<u8>, bool)>,
    /// Regular files that later entries may hard-link to.
    linked: BTreeSet<Vec<u8>>,
    linked_len: usize,
    entries: u64,
}

impl Order {
    pub(super) fn entries(&self) -> u64 {
        self.entries
    }

    /// Validates an entry and returns its tar header.
    pub(super) fn header(&mut self, entry: &LayerEntry) -> Result<Header, SaveError> {
        let path = &entry.path;
        check_path(path).map_err(|why| SaveError::entry(path, why))?;

        // A directory that seems out of order gets a second chance with the key of its children.
        let mut key = path.clone();
        if self.entries > 0 && key <= self.last {
            key.push(b'/');
            if key <= self.last || entry.r#type() != FileType::Directory {
                return Err(SaveError::entry(path, "entry is out of order"));
            }
        }

        self.entries += 1;
        if self.entries > limits::ENTRIES_MAX {
            return Err(SaveError::Limit(format!("more than {} files", limits::ENTRIES_MAX)));
        }

        self.check_parents(path, &key).map_err(|why| SaveError::entry(path, why))?;
        let header = header(entry).map_err(|why| SaveError::entry(path, why))?;

        if header.kind == Type::HardLink && !self.linked.contains(&header.link) {
            return Err(SaveError::entry(path, "hard link target is not an earlier file"));
        }
        if entry.has_links {
            self.linked_len += path.len();
            if header.kind != Type::Regular || self.linked_len > LINKED_MAX {
                return Err(SaveError::entry(path, "too many hard-linked files"));
            }
            self.linked.insert(path.clone());
        }

        self.recent.push((path.clone(), header.kind == Type::Directory));
        self.last = key;
        Ok(header)
    }

    fn check_parents(&mut self, path: &[u8], key: &[u8]) -> Result<(), &'static str> {
        // Forget the paths that can get no more descendants. Those of `a` all sort before `a0`,
        // because `0` follows `/` in ASCII.
        while self.recent.last().is_some_and(|(recent, _)| *key >= *[&recent[..], b"0"].concat()) {
            self.recent.pop();
        }

        for (recent, is_directory) in &self.recent {
            match path.strip_prefix(&recent[..]) {
                Some(b"") => return Err("duplicate entry"),
                Some([b'/', ..]) if !is_directory => {
                    return Err("parent is not a directory");
                }
                _ => {}
            }
        }
        Ok(())
    }
}

fn check_path(path: &[u8]) -> Result<(), &'static str> {
    // Leave room for the whiteout prefix.
    let len_max = limits::PATH_MAX - WHITEOUT.len();
    if path.is_empty() || path.len() > len_max || path.contains(&0) {
        return Err("path is empty, too long or contains a NUL byte");
    }

    for name in path.split(|&byte| byte == b'/') {
        if name.is_empty() || name == b"." || name == b".." || name.len() > limits::NAME_MAX {
            return Err("path has an invalid component");
        }
        if name.starts_with(WHITEOUT) {
            return Err("names that begin with .wh. are reserved for whiteouts");
        }
    }
    Ok(())
}

fn header(entry: &LayerEntry) -> Result<Header, &'static str> {
    let kind = match FileType::try_from(entry.r#type) {
        Ok(FileType::Regular) if !entry.hard_link.is_empty() => Type::HardLink,
        Ok(FileType::Unspecified) => return removed(entry),
        Ok(FileType::Regular) => Type::Regular,
        Ok(FileType::Directory) => Type::Directory,
        Ok(FileType::Symlink) => Type::Symlink,
        Ok(FileType::CharacterDevice) => Type::Character,
        Ok(FileType::BlockDevice) => Type::Block,
        Ok(FileType::Fifo) => Type::Fifo,
        Err(_) => return Err("unknown file type"),
    };

    let is_file = kind == Type::Regular;
    if !is_file && (entry.size > 0 || !entry.content.is_empty() || entry.has_links) {
        return Err("only regular files can have content");
    }
    if entry.content.len() as u64 > entry.size || entry.size > limits::IMAGE_BYTES_MAX {
        return Err("content exceeds the declared size, or the size is too large");
    }

    let is_link = kind == Type::Symlink;
    let target = &entry.target;
    if is_link == target.is_empty() || target.len() > limits::PATH_MAX || target.contains(&0) {
        return Err("invalid symlink target");
    }
    if kind != Type::HardLink && !entry.hard_link.is_empty() {
        return Err("only regular files can be hard links");
    }

    let device = (entry.device_major, entry.device_minor);
    let is_device = matches!(kind, Type::Character | Type::Block);
    if (!is_device && device != (0, 0)) || (kind == Type::Character && device == (0, 0)) {
        return Err("device number is invalid for this file type");
    }
    if entry.mode > 0o7777 {
        return Err("invalid mode bits");
    }

    let link = if is_link { target } else { &entry.hard_link };
    Ok(Header {
        kind,
        path: entry.path.clone(),
        link: link.clone(),
        mode: entry.mode,
        uid: entry.uid,
        gid: entry.gid,
        mtime: entry.modified_s,
        size: entry.size,
        device,
        xattrs: xattrs(&entry.xattrs)?,
    })
}

/// Returns the whiteout entry for a removed path.
fn removed(entry: &LayerEntry) -> Result<Header, &'static str> {
    let LayerEntry { path, .. } = entry;
    let plain = LayerEntry { path: path.clone(), ..LayerEntry::default() };
    if *entry != plain {
        return Err("removed entry has metadata or content");
    }

    let at = path.iter().rposition(|&byte| byte == b'/').map_or(0, |slash| slash + 1);
    Ok(Header {
        kind: Type::Regular,
        path: [&path[..at], WHITEOUT, &path[at..]].concat(),
        link: Vec::new(),
        mode: 0,
        uid: 0,
        gid: 0,
        mtime: 0,
        size: 0,
        device: (0, 0),
        xattrs: Vec::new(),
    })
}

fn xattrs(received: &[LayerXattr]) -> Result<Vec<Xattr>, &'static str> {
    if received.len() > limits::XATTRS_MAX {
        return Err("too many extended attributes");
    }
    let mut xattrs: Vec<Xattr> = Vec::new();
    for LayerXattr { name, value } in received {
        let is_name = !name.is_empty() && name.len() <= limits::NAME_MAX;
        // A PAX record has the form NAME=value.
        if !is_name || name.iter().any(|byte| matches!(byte, 0 | b'=' | b'\n')) {
            return Err("extended attribute name cannot be stored in a tar archive");
        }
        if value.len() > limits::XATTR_VALUE_MAX
            || xattrs.last().is_some_and(|(last, _)| name <= last)
        {
            return Err("extended attributes are too large or out of order");
        }
        xattrs.push((name.clone(), value.clone()));
    }
    Ok(xattrs)
}

/// Writes arbitrary guest entries to an archive in memory, and checks that the import reader
/// accepts everything that passed validation.
pub(crate) fn fuzz(entries: &[LayerEntry]) {
    const SMALL: u64 = 64 << 10;
    let mut order = Order::default();
    let mut tar = tar::Writer::new(Vec::new());

    for entry in entries {
        // A save ends at the first rejected entry.
        let Ok(header) = order.header(entry) else { break };
        if header.size > SMALL {
            return;
        }
        let zeros = vec![0; usize::try_from(header.size).unwrap_or(0) - entry.content.len()];
        let write = tar
            .header(&header)
            .and_then(|()| tar.piece(&entry.content))
            .and_then(|()| tar.piece(&zeros))
            .and_then(|()| tar.pad(header.size));
        write.expect("writing to memory does not fail");
    }

    let bytes = tar.finish().expect("writing to memory does not fail");
    let archive = Archive {
        name: "layer".into(),
        diff_id: None,
        open: Box::new(move || Ok(Box::new(std::io::Cursor::new(bytes.clone())))),
    };
    let read = normalize::scan(&[archive], &Listing::default(), &mut Budget::default());
    let outcome = read.expect("a saved layer can be imported");
    assert!(outcome.inodes.len() as u64 <= order.entries(), "no more inodes than entries");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &str) -> LayerEntry {
        LayerEntry { path: path.into(), r#type: FileType::Regular.into(), ..Default::default() }
    }

    fn refused(entries: &[LayerEntry]) -> String {
        let mut order = Order::default();
        let (last, before) = entries.split_last().unwrap();
        for entry in before {
            order.header(entry).unwrap();
        }
        order.header(last).unwrap_err().to_string()
    }

    #[test]
    fn paths_stay_in_the_image_and_in_order() {
        for path in
            ["", "/etc", "a//b", "a/", "..", "a/../b", "./a", "a\0", "a/.wh.b", ".wh..wh..opq"]
        {
            refused(&[file(path)]);
        }
        refused(&[file(&"n".repeat(256))]);
        refused(&[file(&"n/".repeat(2100))]);
        assert!(refused(&[file("b"), file("a")]).contains("out of order"));
        assert!(refused(&[file("b"), file("b")]).contains("out of order"));
    }

    #[test]
    fn only_directories_have_children() {
        let dir = |path| LayerEntry { r#type: FileType::Directory.into(), ..file(path) };
        let gone = |path| LayerEntry { r#type: FileType::Unspecified.into(), ..file(path) };
        let mut order = Order::default();
        for entry in [dir("a"), gone("a.d"), file("a/x"), gone("a/x!"), file("a/y/z"), file("a0")] {
            order.header(&entry).unwrap();
        }
        assert_eq!(order.recent, [(b"a0".to_vec(), false)]);
        for above in [file("a"), gone("a")] {
            let why = refused(&[above, dir("a!"), file("a.d"), file("a/x")]);
            assert!(why.contains("not a directory"), "{why}");
        }
    }

    #[test]
    fn directory_may_directly_precede_its_children() {
        let dir = |path| LayerEntry { r#type: FileType::Directory.into(), ..file(path) };
        let mut order = Order::default();
        for entry in [file("a-b"), dir("a"), file("a/b-c"), dir("a/b"), file("a/b/c"), file("a0")] {
            order.header(&entry).unwrap();
        }
        assert!(refused(&[file("a-b"), file("a")]).contains("out of order"));
        assert!(refused(&[file("a-b"), file("a/b"), dir("a")]).contains("out of order"));
        assert!(refused(&[file("a-b"), dir("a"), dir("a")]).contains("out of order"));
        for first in [dir("a"), file("a")] {
            assert!(refused(&[first, file("a-b"), dir("a")]).contains("duplicate"));
        }
    }

    #[test]
    fn inconsistent_entries_are_rejected() {
        let of = |kind: FileType| LayerEntry { r#type: kind.into(), ..file("f") };
        let link = LayerEntry { target: b"t".to_vec(), ..of(FileType::Symlink) };
        assert!(Order::default().header(&link).is_ok());
        let name = |name: &str| LayerXattr { name: name.into(), value: Vec::new() };
        let with = |names: &[&str]| LayerEntry {
            xattrs: names.iter().map(|n| name(n)).collect(),
            ..file("f")
        };
        assert!(Order::default().header(&with(&["user.a", "user.b"])).is_ok());
        for entry in [
            LayerEntry { r#type: 99, ..file("f") },
            LayerEntry { size: 1, ..of(FileType::Directory) },
            LayerEntry { content: vec![1], ..file("f") },
            LayerEntry { size: u64::MAX, ..file("f") },
            LayerEntry { mode: 0o10_0644, ..file("f") },
            LayerEntry { target: b"t".to_vec(), ..file("f") },
            LayerEntry { hard_link: b"t".to_vec(), ..of(FileType::Fifo) },
            LayerEntry { hard_link: b"never".to_vec(), ..file("f") },
            LayerEntry { uid: 1, ..of(FileType::Unspecified) },
            of(FileType::Symlink),
            of(FileType::CharacterDevice),
            LayerEntry { device_major: 1, ..file("f") },
            with(&["user.b", "user.a"]),
            with(&["user.a=b"]),
            with(&[""]),
        ] {
            refused(&[entry]);
        }
    }

    #[test]
    fn hard_link_requires_an_earlier_file_marked_as_linked() {
        let first = |has_links| LayerEntry { has_links, ..file("a") };
        let other = LayerEntry { hard_link: b"a".to_vec(), ..file("b") };
        let mut order = Order::default();
        order.header(&first(true)).unwrap();
        let header = order.header(&other).unwrap();
        assert_eq!((header.kind, &header.link[..]), (Type::HardLink, &b"a"[..]));
        refused(&[first(false), other]);
    }
}
