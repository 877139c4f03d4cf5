//! Formats changes as a patch in git's format. Pure.

use std::io::Write as _;

use flate2::Compression;
use flate2::write::ZlibEncoder;

use super::changes::{Changes, Mode, Version, texts};
use super::text;

/// The id of a missing or unknown blob.
const NO_BLOB: &str = "0000000000000000000000000000000000000000";

/// Git's base-85 digits.
const DIGITS: &[u8; 85] =
    b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz!#$%&()*+-;<=>?@^_`{|}~";

/// The characters that give the number of bytes in a line of binary data.
const LENGTHS: &[u8; 52] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// Whether a patch has the data of binary files, or only says that they differ.
#[derive(Clone, Copy)]
enum Binaries {
    Included,
    Named,
}

impl Changes {
    /// Returns the exact patch, for `git apply`. It may contain terminal escape sequences.
    pub fn patch(&self) -> Vec<u8> {
        self.format(Binaries::Included)
    }

    /// Returns the patch for reading: without binary data, and with control characters, changes of
    /// text direction and invalid UTF-8 escaped.
    pub fn readable(&self) -> String {
        let mut text = String::new();
        for chunk in self.format(Binaries::Named).utf8_chunks() {
            for character in chunk.valid().chars() {
                match character {
                    '\n' | '\t' => text.push(character),
                    '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {
                        text.extend(character.escape_default());
                    }
                    _ if character.is_control() => text.extend(character.escape_default()),
                    _ => text.push(character),
                }
            }
            text.extend(chunk.invalid().escape_ascii().map(char::from));
        }
        text
    }

    fn format(&self, binaries: Binaries) -> Vec<u8> {
        let mut out = Vec::new();
        for change in &self.files {
            let path = change.path.as_bytes();
            let old = change.old.as_ref();
            let new = change.new.as_ref();
            // Git writes a change between a file and a symlink as a deletion and a creation.
            if let (Some(old_version), Some(new_version)) = (old, new)
                && (old_version.mode == Mode::Symlink) != (new_version.mode == Mode::Symlink)
            {
                file(&mut out, path, old, None, binaries);
                file(&mut out, path, None, new, binaries);
            } else {
                file(&mut out, path, old, new, binaries);
            }
        }
        out
    }
}

fn line(out: &mut Vec<u8>, text: &str) {
    out.extend_from_slice(text.as_bytes());
    out.push(b'\n');
}

fn blob(version: Option<&Version>) -> &str {
    version.map(|version| version.git_id.as_str()).filter(|id| !id.is_empty()).unwrap_or(NO_BLOB)
}

fn file(
    out: &mut Vec<u8>,
    path: &[u8],
    old: Option<&Version>,
    new: Option<&Version>,
    binaries: Binaries,
) {
    let from = quoted(&[b"a/", path].concat());
    let to = quoted(&[b"b/", path].concat());
    line(out, &format!("diff --git {from} {to}"));

    let mut mode = String::new();
    match (old.map(|version| version.mode.octal()), new.map(|version| version.mode.octal())) {
        (None, Some(new)) => line(out, &format!("new file mode {new}")),
        (Some(old), None) => line(out, &format!("deleted file mode {old}")),
        (Some(old), Some(new)) if old != new => {
            line(out, &format!("old mode {old}\nnew mode {new}"));
        }
        (same, _) => mode = format!(" {}", same.unwrap_or_default()),
    }

    if old.map(|version| version.id) == new.map(|version| version.id) {
        return;
    }
    line(out, &format!("index {}..{}{mode}", blob(old), blob(new)));

    let from = if old.is_some() { &from } else { "/dev/null" };
    let to = if new.is_some() { &to } else { "/dev/null" };
    let Some((old, new)) = texts(old, new) else {
        return match binaries {
            Binaries::Included => {
                binary(out, new.and_then(|version| version.bytes.as_deref()).unwrap_or_default());
            }
            Binaries::Named => line(out, &format!("Binary files {from} and {to} differ")),
        };
    };

    let hunks = text::hunks(old, new);
    if !hunks.is_empty() {
        line(out, &format!("--- {from}{}\n+++ {to}{}", name_end(from), name_end(to)));
    }
    for hunk in hunks {
        line(out, &hunk.header);
        for (sign, text) in hunk.lines {
            out.push(sign);
            out.extend_from_slice(&text);
            if !text.ends_with(b"\n") {
                line(out, "\n\\ No newline at end of file");
            }
        }
    }
}

/// Returns the tab with which git ends a name that contains a space.
fn name_end(name: &str) -> &'static str {
    if name.contains(' ') { "\t" } else { "" }
}

/// Appends a file's new content: compressed with zlib, in base 85.
fn binary(out: &mut Vec<u8>, bytes: &[u8]) {
    line(out, &format!("GIT binary patch\nliteral {}", bytes.len()));
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::fast());
    // Writing to memory cannot fail.
    let compressed = encoder.write_all(bytes).and_then(|()| encoder.finish()).unwrap_or_default();
    for part in compressed.chunks(LENGTHS.len()) {
        out.push(LENGTHS[part.len() - 1]);
        for group in part.chunks(4) {
            let mut padded = [0; 4];
            padded[..group.len()].copy_from_slice(group);
            let number = u32::from_be_bytes(padded);
            out.extend((0..5).rev().map(|place| DIGITS[(number / 85u32.pow(place) % 85) as usize]));
        }
        out.push(b'\n');
    }
    out.push(b'\n');
}

/// Returns a path as git writes it: in C's notation if it has unusual bytes.
pub(super) fn quoted(path: &[u8]) -> String {
    let escaped: String = path
        .iter()
        .map(|byte| match byte {
            b'"' | b'\\' => format!("\\{}", char::from(*byte)),
            b' '..=b'~' => char::from(*byte).to_string(),
            _ => format!("\\{byte:03o}"),
        })
        .collect();
    if escaped.len() == path.len() { escaped } else { format!("\"{escaped}\"") }
}
