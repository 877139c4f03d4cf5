//! Paths relative to a folder's root, stored as components joined by `/`.
//!
//! A `TreePath` cannot be absolute, contain `..` or exceed the protocol's limits. It may still
//! cross symlinks, so it is only ever resolved beneath the root's descriptor. Paths are ordered by
//! component, so a directory's descendants follow it contiguously.

use std::cmp::Ordering;
use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use towline_proto::limits::{PATH_COMPONENT_MAX, PATH_DEPTH_MAX};
use triomphe::ThinArc;

/// Maximum length of a path in bytes, as in Linux.
pub const PATH_BYTES_MAX: usize = 4095;

/// A path below the root, with any bytes that Linux allows in names. Each path is in several
/// trees, so a clone is a single pointer to the shared bytes.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct TreePath(ThinArc<(), u8>);

/// An invalid path.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    /// It has no components.
    #[error("a path has no components")]
    Empty,
    /// A component cannot be a file name.
    #[error("`{0}` cannot be a file name in a path")]
    Component(String),
    /// A component is too long.
    #[error("a file name has {0} bytes; at most {PATH_COMPONENT_MAX} are allowed")]
    ComponentLength(usize),
    /// Too many components.
    #[error("a path has {0} components; at most {PATH_DEPTH_MAX} are allowed")]
    Depth(usize),
    /// Too many bytes.
    #[error("a path has {0} bytes; at most {PATH_BYTES_MAX} are allowed")]
    Length(usize),
}

impl TreePath {
    /// Validates untrusted components.
    pub fn from_components<C: AsRef<[u8]>>(components: &[C]) -> Result<Self, PathError> {
        if components.is_empty() {
            return Err(PathError::Empty);
        }
        if components.len() > PATH_DEPTH_MAX {
            return Err(PathError::Depth(components.len()));
        }

        let mut joined = Vec::new();
        for component in components {
            let component = component.as_ref();
            check_component(component)?;
            if !joined.is_empty() {
                joined.push(b'/');
            }
            joined.extend_from_slice(component);
        }
        Self::bounded(&joined)
    }

    /// Validates a relative path from a rule file or the command line.
    pub fn from_bytes(path: &[u8]) -> Result<Self, PathError> {
        if path.is_empty() {
            return Err(PathError::Empty);
        }
        let components: Vec<&[u8]> = path.split(|byte| *byte == b'/').collect();
        Self::from_components(&components)
    }

    /// Returns the path of `name` in this directory.
    pub fn join(&self, name: &[u8]) -> Result<Self, PathError> {
        check_component(name)?;
        if self.depth() >= PATH_DEPTH_MAX {
            return Err(PathError::Depth(self.depth() + 1));
        }
        Self::bounded(&[self.as_bytes(), b"/", name].concat())
    }

    fn bounded(joined: &[u8]) -> Result<Self, PathError> {
        if joined.len() > PATH_BYTES_MAX {
            return Err(PathError::Length(joined.len()));
        }
        Ok(Self(ThinArc::from_header_and_slice((), joined)))
    }

    /// Returns the components, first to last.
    pub fn components(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.as_bytes().split(|byte| *byte == b'/')
    }

    /// Returns the number of components.
    pub fn depth(&self) -> usize {
        self.components().count()
    }

    /// Returns the last component.
    pub fn name(&self) -> &[u8] {
        self.components().next_back().unwrap_or_default()
    }

    /// Returns the parent directory; `None` if that is the root.
    pub fn parent(&self) -> Option<Self> {
        let cut = self.as_bytes().iter().rposition(|byte| *byte == b'/')?;
        Self::bounded(&self.as_bytes()[..cut]).ok()
    }

    /// Returns the path that this one has after the directory `from` is renamed to `to`; `None` if it
    /// is not below that directory, or would be too long.
    #[doc(hidden)] // internal
    pub fn renamed(&self, from: &Self, to: &Self) -> Option<Self> {
        if !self.is_below(from) {
            return None;
        }
        let rest = &self.as_bytes()[from.as_bytes().len()..];
        Self::from_bytes(&[to.as_bytes(), rest].concat()).ok()
    }

    /// Returns whether this is a descendant of `other`.
    pub fn is_below(&self, other: &Self) -> bool {
        matches!(self.as_bytes().strip_prefix(other.as_bytes()), Some([b'/', ..]))
    }

    /// Returns the bytes, joined by `/`.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0.slice
    }

    /// Returns the bytes as a [`Path`], which must only be resolved beneath a root's descriptor.
    pub fn as_path(&self) -> &Path {
        Path::new(OsStr::from_bytes(self.as_bytes()))
    }

    /// Encodes the components for a message.
    pub fn to_wire(&self) -> Vec<Vec<u8>> {
        self.components().map(<[u8]>::to_vec).collect()
    }
}

fn check_component(component: &[u8]) -> Result<(), PathError> {
    if component.len() > PATH_COMPONENT_MAX {
        return Err(PathError::ComponentLength(component.len()));
    }
    let is_forbidden = component.is_empty()
        || component == b"."
        || component == b".."
        || component.contains(&b'/')
        || component.contains(&0);
    if is_forbidden {
        return Err(PathError::Component(component.escape_ascii().to_string()));
    }
    Ok(())
}

impl Ord for TreePath {
    /// Orders by component without splitting: no component contains `/`, so ranking it lowest
    /// suffices.
    fn cmp(&self, other: &Self) -> Ordering {
        // A successful search usually ends at a clone of its key.
        if self.0.ptr() == other.0.ptr() {
            return Ordering::Equal;
        }
        let ours = self.as_bytes();
        let theirs = other.as_bytes();
        let at = common_prefix_len(ours, theirs);
        ours.get(at).map(|byte| rank(*byte)).cmp(&theirs.get(at).map(|byte| rank(*byte)))
    }
}

/// Returns a byte's place in the order of paths, in which `/` comes first.
fn rank(byte: u8) -> u8 {
    if byte == b'/' { 0 } else { byte }
}

/// Returns the length of the common prefix. This dominates the planning time of a large folder.
fn common_prefix_len(ours: &[u8], theirs: &[u8]) -> usize {
    let mut at = 0;
    for (ours, theirs) in ours.as_chunks::<8>().0.iter().zip(theirs.as_chunks::<8>().0) {
        let differing = u64::from_le_bytes(*ours) ^ u64::from_le_bytes(*theirs);
        if differing != 0 {
            return at + differing.trailing_zeros() as usize / 8;
        }
        at += 8;
    }
    at + ours[at..].iter().zip(&theirs[at..]).take_while(|(ours, theirs)| ours == theirs).count()
}

impl PartialOrd for TreePath {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for TreePath {
    /// Escapes control characters and invalid UTF-8.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for chunk in self.as_bytes().utf8_chunks() {
            for character in chunk.valid().chars() {
                if character.is_control() {
                    write!(f, "{}", character.escape_default())?;
                } else {
                    write!(f, "{character}")?;
                }
            }
            write!(f, "{}", chunk.invalid().escape_ascii())?;
        }
        Ok(())
    }
}

impl fmt::Debug for TreePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{self}`")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn escaping_paths_are_rejected() {
        for bad in
            [&b""[..], b"..", b"a/..", b"../a", b"/a", b"a//b", b"a/", b".", b"a/./b", b"a\0"]
        {
            assert!(TreePath::from_bytes(bad).is_err(), "{}", bad.escape_ascii());
        }
        assert!(TreePath::from_components(&[b"a/b"]).is_err());
        assert!(TreePath::from_components(&[&[b'x'; 256][..]]).is_err());
        assert!(TreePath::from_components(&[b"d"; 129]).is_err());
        assert!(TreePath::from_components(&[&[b'x'; 200][..]; 40]).is_err());
        assert!(TreePath::from_bytes(b"\xff\xfe/...").is_ok());
    }

    #[test]
    fn display_escapes_control_characters() {
        let path = TreePath::from_bytes("a\x1b[2J\u{fc}/\u{9b}".as_bytes()).unwrap();
        assert_eq!(path.to_string(), "a\\u{1b}[2Jü/\\u{9b}");
        assert_eq!(TreePath::from_bytes(b"x\xff").unwrap().to_string(), "x\\xff");
    }

    proptest! {
        #[test]
        fn paths_have_the_order_of_their_components(
            both in "a{1,20}", a in "[a-b!/]{0,20}", b in "[a-b!/]{0,20}",
        ) {
            let paths = [a, b].map(|text| TreePath::from_bytes((both.clone() + &text).as_bytes()));
            if let [Ok(a), Ok(b)] = paths {
                prop_assert_eq!(a.cmp(&b), a.components().cmp(b.components()));
            }
        }

        #[test]
        fn descendants_are_contiguous(
            names in prop::collection::btree_set("[a-c!/-]{1,6}", 1..30),
        ) {
            let mut paths: Vec<TreePath> =
                names.iter().filter_map(|name| TreePath::from_bytes(name.as_bytes()).ok()).collect();
            paths.sort();
            for (at, directory) in paths.iter().enumerate() {
                let below = paths.iter().filter(|path| path.is_below(directory)).count();
                let run = paths[at + 1..].iter().take_while(|path| path.is_below(directory)).count();
                prop_assert_eq!(below, run);
            }
        }
    }
}
