//! The names and headers of Python's bytecode files, from Python 2 onwards.

/// Length of the longest header.
pub(super) const HEADER_MAX: usize = 16;
/// Maximum number of components in a `PYTHONPYCACHEPREFIX`.
const PREFIX_DEPTH_MAX: usize = 8;

/// The time and size that timestamp-based bytecode records for its source. Python compiles the source
/// again unless both match.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp {
    /// Offset of the time in the file.
    pub(super) offset: usize,
    pub(super) mtime: u32,
    /// The size, which Python records from version 3.3.
    pub(super) size: Option<u32>,
}

impl Stamp {
    /// Parses the start of a file. Returns `None` for hash-based bytecode and for other files.
    pub(super) fn parse(head: &[u8]) -> Option<Self> {
        let &[low, high, b'\r', b'\n', ..] = head else { return None };
        let (offset, has_size) = match u16::from_le_bytes([low, high]) {
            // Python 3.0 to 3.2, and Python 2.
            3000..3210 | 50_000.. => (4, false),
            // Python 3.3 to 3.6.
            3210..3392 => (4, true),
            // Later versions and other implementations have the flags of PEP 552 first.
            _ if u32_at(head, 4)? == 0 => (8, true),
            _ => return None,
        };
        let size = if has_size { Some(u32_at(head, offset + 4)?) } else { None };
        Some(Self { offset, mtime: u32_at(head, offset)?, size })
    }

    /// Returns whether the source may have this size.
    pub(super) fn has_size(&self, size: u64) -> bool {
        self.size.is_none_or(|recorded| u64::from(recorded) == size & u64::from(u32::MAX))
    }
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// Returns a time as bytecode records it.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "Python truncates it")]
pub(super) fn recorded_time(mtime: i64) -> u32 {
    mtime as u32
}

pub(super) fn is_source(path: &[u8]) -> bool {
    path.ends_with(b".py")
}

pub(super) fn is_bytecode(path: &[u8]) -> bool {
    path.ends_with(b".pyc") || path.ends_with(b".pyo")
}

/// Returns the paths that the source of a bytecode file may have, the most likely first.
pub(super) fn sources(path: &[u8]) -> Vec<Vec<u8>> {
    let mut folders: Vec<&[u8]> = path.split(|byte| *byte == b'/').collect();
    let name = folders.pop().unwrap_or_default();
    let name = &name[..name.len().saturating_sub(".pyc".len())];

    // A tag names the interpreter, as in `mod.cpython-311.opt-1.pyc`.
    let tag = [".cpython-", ".pypy", ".graalpy"]
        .iter()
        .find_map(|tag| memchr::memmem::rfind(name, tag.as_bytes()));
    let name = [&name[..tag.unwrap_or(name.len())], b".py"].concat();

    let is_cached = folders.pop_if(|folder| *folder == b"__pycache__").is_some();
    // `PYTHONPYCACHEPREFIX` mirrors the source's directory under an unknown prefix.
    let is_mirrored = tag.is_some() && !is_cached;
    let depth = if is_mirrored { folders.len().min(PREFIX_DEPTH_MAX) } else { 0 };
    (0..=depth).map(|skip| [&folders[skip..], &[&name[..]]].concat().join(&b'/')).collect()
}

/// Returns whether a file ends like a marshalled code object, so that nothing was appended. In
/// every version, the last field is a byte string or a reference to an earlier one.
pub(super) fn is_complete(content: &[u8]) -> bool {
    const IS_REFERENCED: u8 = 0x80;
    content.array_windows().rev().enumerate().any(|(rest, &[kind, a, b, c, d])| {
        let number = u32::from_le_bytes([a, b, c, d]) as usize;
        match kind & !IS_REFERENCED {
            b's' => number == rest,
            b'r' => rest == 0 && number < content.len(),
            _ => false,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_are_found_in_every_layout() {
        for (path, expected) in [
            ("a/__pycache__/m.cpython-311.pyc", "a/m.py"),
            ("a/__pycache__/m.n.cpython-313.opt-2.pyc", "a/m.n.py"),
            ("a/__pycache__/m.cpython-312-pytest-8.3.4.pyc", "a/m.py"),
            ("__pycache__/m.pypy310.pyc", "m.py"),
            ("a/m.pyo", "a/m.py"),
            ("cache/a/m.cpython-39.pyc", "cache/a/m.py a/m.py m.py"),
        ] {
            assert_eq!(sources(path.as_bytes()).join(&b' '), expected.as_bytes(), "{path}");
        }
    }

    #[test]
    fn short_and_foreign_files_have_no_stamp() {
        let header = b"\xa7\r\r\n\0\0\0\0\x07\0\0\0\x09\0\0\0";
        assert_eq!(Stamp::parse(header), Some(Stamp { offset: 8, mtime: 7, size: Some(9) }));
        assert!((0..header.len()).all(|len| Stamp::parse(&header[..len]).is_none()));
        assert_eq!(Stamp::parse(b"a text that is long enough"), None);
    }
}
