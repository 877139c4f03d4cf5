//! Conflict copies. The sandbox's version of a conflict is saved as `.tow/conflicts/PATH.N` in the
//! folder, with the suffix `-symlink` for a symlink.
//!
//! A database's sidecar files are saved next to its copy, as `PATH.N-wal` and so on, and are not
//! listed.
//!
//! `%` is escaped as `%25`. A path that git or another tool would interpret is flattened, with
//! `%2F` for `/`, so that its copy is inert. So is a path whose directory collides with that of an
//! earlier copy, where the file system ignores case.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use towline_filesync::Kind;
use towline_filesync::names::folds_to;
use towline_filesync::reconcile::groups::SIDECARS;
use towline_filesync::tree::Root;
use towline_filesync::{TreePath, guard};

/// The directory of conflict copies, relative to the folder.
pub const CONFLICTS: &str = ".tow/conflicts";

/// Longest file name.
const NAME_MAX: usize = 255;

const LINK: &str = "-symlink";

/// A saved copy of the sandbox's version of a conflict.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConflictCopy {
    /// The conflicting path.
    pub path: PathBuf,
    /// The sequence number; later copies have higher ones.
    pub number: u32,
    /// The copy contains the target of a symlink.
    pub is_link: bool,
    /// The copy's path, relative to the folder.
    pub kept: PathBuf,
}

/// Returns the path of a conflict copy.
pub(crate) fn copy_path(
    root: &Root,
    path: &TreePath,
    number: u32,
    kind: Kind,
) -> io::Result<TreePath> {
    copy_path_within(root, path, number, kind, NAME_MAX)
}

/// Returns the path of a database's conflict copy, leaving room for the sidecar suffixes.
pub(crate) fn database_copy_path(
    root: &Root,
    path: &TreePath,
    number: u32,
) -> io::Result<TreePath> {
    let longest = SIDECARS.iter().map(|suffix| suffix.len()).max().unwrap_or(0);
    copy_path_within(root, path, number, Kind::File, NAME_MAX - longest)
}

fn copy_path_within(
    root: &Root,
    path: &TreePath,
    number: u32,
    kind: Kind,
    max: usize,
) -> io::Result<TreePath> {
    let suffix = format!(".{number}{}", if kind == Kind::Symlink { LINK } else { "" });
    let is_interpreted = guard::guarded(path, |_| false).is_some()
        || guard::vcs::split(path).is_some()
        || path.components().any(|name| folds_to(name, b".git"));
    // Git and other tools act on such a path even below another directory, so it loses its
    // separators.
    let layout = if is_interpreted { Layout::Flat } else { Layout::Nested };

    let copy = escaped(path, &suffix, layout, max)?;
    if copy.parent().is_some_and(|directory| root.collision(&directory).is_some()) {
        return escaped(path, &suffix, Layout::Flat, max);
    }
    Ok(copy)
}

/// Whether a conflict copy keeps the directories of its path, or has them escaped in its name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Layout {
    Nested,
    Flat,
}

/// Returns the path below [`CONFLICTS`], with a last component of at most `max` bytes.
fn escaped(path: &TreePath, suffix: &str, layout: Layout, max: usize) -> io::Result<TreePath> {
    let mut full = format!("{CONFLICTS}/").into_bytes();
    for byte in path.as_bytes() {
        match byte {
            b'%' => full.extend(b"%25"),
            b'/' if layout == Layout::Flat => full.extend(b"%2F"),
            byte => full.push(*byte),
        }
    }

    // Shorten the last component so that the suffix fits.
    let start = full.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1);
    let end = full.len().min(start + max - suffix.len());
    // Some file systems refuse a name that ends inside a character.
    let end = str::from_utf8(&full).map_or(end, |text| text.floor_char_boundary(end));
    full.truncate(end);
    full.extend(suffix.as_bytes());
    TreePath::from_bytes(&full).map_err(io::Error::other)
}

impl ConflictCopy {
    /// Parses a path relative to the folder; `None` if it is not a conflict copy.
    pub fn at(kept: PathBuf) -> Option<Self> {
        let text = kept.extension()?.to_str()?;
        let (number, is_link) = match text.strip_suffix(LINK) {
            Some(number) => (number, true),
            None => (text, false),
        };
        let number = number.parse().ok()?;
        let escaped = kept.strip_prefix(CONFLICTS).ok()?.with_extension("");
        Some(Self { path: unescape(&escaped), number, is_link, kept })
    }
}

/// Reverses the escaping of a path.
fn unescape(escaped: &Path) -> PathBuf {
    let mut bytes = Vec::new();
    let mut rest = escaped.as_os_str().as_encoded_bytes();
    while let Some((first, after)) = rest.split_first() {
        // A file system may list the name in lower case.
        let slash = rest.strip_prefix(b"%2F").or_else(|| rest.strip_prefix(b"%2f"));
        let (byte, after) = match (slash, rest.strip_prefix(b"%25")) {
            (Some(after), _) => (b'/', after),
            (_, Some(after)) => (b'%', after),
            _ => (*first, after),
        };
        bytes.push(byte);
        rest = after;
    }
    OsString::from_vec(bytes).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflict_copy_paths_round_trip() {
        let folder = tempfile::tempdir().unwrap();
        let root = Root::open(folder.path()).unwrap();
        for (path, kept) in [
            ("src/a.rs", ".tow/conflicts/src/a.rs.3"),
            ("100%/%2F", ".tow/conflicts/100%25/%252F.3"),
            (".git/refs/heads/main", ".tow/conflicts/.git%2Frefs%2Fheads%2Fmain.3"),
            ("a/.envrc", ".tow/conflicts/a%2F.envrc.3"),
        ] {
            let saved =
                copy_path(&root, &TreePath::from_bytes(path.as_bytes()).unwrap(), 3, Kind::File)
                    .unwrap();
            assert_eq!(saved.to_string(), kept);
            let copy = ConflictCopy::at(PathBuf::from(kept)).unwrap();
            assert_eq!((copy.path, copy.number, copy.is_link), (path.into(), 3, false));
        }
        let link =
            copy_path(&root, &TreePath::from_bytes(b"a").unwrap(), 1, Kind::Symlink).unwrap();
        let copy = ConflictCopy::at(PathBuf::from(link.to_string())).unwrap();
        assert_eq!((copy.path, copy.number, copy.is_link), ("a".into(), 1, true));
        let long = TreePath::from_bytes(&[b'n'; 255]).unwrap();
        assert_eq!(copy_path(&root, &long, 12, Kind::File).unwrap().name().len(), 255);
        let wide = TreePath::from_bytes("\u{e9}".repeat(127).as_bytes()).unwrap();
        assert_eq!(copy_path(&root, &wide, 1, Kind::File).unwrap().name().len(), 254);
        assert_eq!(ConflictCopy::at(".tow/conflicts/notes.txt".into()), None);
    }
}
