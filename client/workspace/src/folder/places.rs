//! Records where each cluster knows a folder to be, so that a folder can tell that it has moved.
//!
//! A record is named after the folder's inode and time of birth, which a rename keeps. A move to another
//! file system makes a new directory and keeps only its extended attributes, so one of those names the
//! record too. A record is the line `towline-places 1`, and a line `CONTEXT DEVICE INODE PATH` for each
//! cluster, with the context and the path in hexadecimal.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fs, io};

use rustix::fs::XattrFlags;
use towline_proto::v1;
use towline_sdk::config::write_private;
use towline_sdk::env_vars;

const HEADER: &str = "towline-places 1\n";
const ATTRIBUTE: &str = "user.towline.folder";

/// A folder as each cluster knows it, by the name of the context.
pub(super) type Places = BTreeMap<String, v1::Folder>;

/// The name of a directory's record.
struct Key {
    name: String,
    birth: SystemTime,
}

impl Key {
    /// Returns `None` on a file system without times of birth, where a new directory could not be told
    /// from a deleted one with the same inode.
    fn of(path: &Path) -> Option<Self> {
        let metadata = fs::metadata(path).ok()?;
        let birth = metadata.created().ok()?;
        let birth_ns = birth.duration_since(UNIX_EPOCH).ok()?.as_nanos();
        let inode = std::os::unix::fs::MetadataExt::ino(&metadata);
        Some(Self { name: format!("{inode}-{birth_ns}"), birth })
    }
}

/// Returns the places of the directory at `path`. `is_there` says whether a place still has its folder.
pub(super) fn read(path: &Path, is_there: impl Fn(&v1::Folder) -> bool) -> Places {
    let Some(key) = Key::of(path) else { return Places::new() };
    if let Some(places) = load(&key.name) {
        return places;
    }

    // A directory without a record may be a copy, as after a move to another file system. It counts
    // as the moved folder only if the original has gone. A copy that was put back at the original's
    // path is a different folder.
    let mut places = of_original(path, &key).unwrap_or_default();
    places.retain(|_, place| place.path != path.as_os_str().as_encoded_bytes() && !is_there(place));
    places
}

/// Returns the places of the directory from which this one was copied. Returns `None` if the original
/// was used after the copy was made: the copy is then out of date, like a backup.
fn of_original(path: &Path, key: &Key) -> Option<Places> {
    let mut buffer = [0; 64];
    let length = rustix::fs::getxattr(path, ATTRIBUTE, &mut buffer).ok()?;
    let name = str::from_utf8(&buffer[..length]).ok()?;
    // The name becomes part of a path, so it must have the form of a key.
    if !name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-') {
        return None;
    }

    let last_use = file(name)?.metadata().ok()?.modified().ok()?;
    if last_use <= key.birth { load(name) } else { None }
}

/// Stores the places of the directory at `path`. The file's time is that of the directory's last use.
pub(super) fn write(path: &Path, places: &Places) -> io::Result<()> {
    let Some(key) = Key::of(path) else { return Ok(()) };
    let file = file(&key.name).ok_or(io::ErrorKind::NotFound)?;

    // An unchanged record is only touched, because `of_original` reads its time.
    if load(&key.name).as_ref() == Some(places) {
        return fs::File::open(&file)?.set_modified(SystemTime::now());
    }

    // Without the attribute, only a move within the file system is noticed.
    let _ = rustix::fs::setxattr(path, ATTRIBUTE, key.name.as_bytes(), XattrFlags::empty());
    write_private(&file, format(places).as_bytes())
}

fn file(name: &str) -> Option<PathBuf> {
    Some(env_vars::state_dir().ok()?.join("places").join(name))
}

fn load(name: &str) -> Option<Places> {
    parse(&fs::read_to_string(file(name)?).ok()?)
}

fn parse(text: &str) -> Option<Places> {
    text.strip_prefix(HEADER)?.lines().map(parse_line).collect()
}

fn parse_line(line: &str) -> Option<(String, v1::Folder)> {
    let mut words = line.split(' ');
    let context = String::from_utf8(hex::decode(words.next()?).ok()?).ok()?;
    let device = words.next()?.parse().ok()?;
    let inode = words.next()?.parse().ok()?;
    let path = hex::decode(words.next()?).ok()?;
    Some((context, v1::Folder { path, device, inode }))
}

fn format(places: &Places) -> String {
    let mut text = HEADER.to_owned();
    for (context, v1::Folder { path, device, inode }) in places {
        let _ = writeln!(text, "{} {device} {inode} {}", hex::encode(context), hex::encode(path));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_is_read_and_written_unchanged() {
        let golden = include_str!("../../tests/golden/folder-places-1");
        let place = v1::Folder { path: b"/a b".to_vec(), device: 43, inode: 256 };
        let places = Places::from([("embedded".to_owned(), place)]);
        assert_eq!(parse(golden).as_ref(), Some(&places));
        assert_eq!(format(&places), golden);
    }
}
