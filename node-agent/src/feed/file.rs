//! A lane of a feed on disk: two files, rotated when the newer one is full. Each entry is prefixed with
//! its length and checksum, so reading stops at an entry torn by a crash.
//!
//! Nothing is synced: losing entries in a power cut does not harm the sandbox. A full or missing
//! disk loses only entries.

use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use prost::Message;
use towline_proto::v1::FeedEntry;

use super::lane::Lane;

/// Length and CRC32C, both little endian.
const HEADER_LEN: usize = 8;

/// The newer file, open for appending.
#[derive(Debug)]
pub(super) struct FeedFile {
    lane: Lane,
    /// The older and the newer file.
    paths: [PathBuf; 2],
    file: Option<File>,
    len: u64,
}

impl FeedFile {
    /// Opens a lane and returns its newest sequence number. A torn or corrupt tail is dropped.
    pub(super) fn open(folder: &Path, lane: Lane) -> (Self, u64) {
        let paths = paths(folder, lane);
        let bytes = read(File::open(&paths[1]).ok(), lane);
        let (bodies, good) = parse(&bytes);
        let newest = last_sequence(&bodies).or_else(|| {
            let older = read(File::open(&paths[0]).ok(), lane);
            last_sequence(&parse(&older).0)
        });
        let newest = newest.unwrap_or(0);

        // An entry that is appended after a damaged one could never be read, so cut the damage off.
        let mut this = Self { lane, paths, file: None, len: good as u64 };
        if good < bytes.len() {
            let cut = OpenOptions::new().write(true).open(&this.paths[1]);
            if cut.and_then(|file| file.set_len(this.len)).is_err() {
                this.rotate();
            }
        }
        (this, newest)
    }

    /// Appends an entry.
    pub(super) fn append(&mut self, entry: &FeedEntry) {
        let Some(bytes) = encode(entry, self.lane) else { return };
        if self.len + bytes.len() as u64 > self.lane.file_max() {
            self.rotate();
        }

        if self.file.is_none() {
            let open =
                OpenOptions::new().create(true).append(true).mode(0o600).open(&self.paths[1]);
            // A deleted directory is not recreated.
            self.file = open.ok();
        }
        let Some(file) = &mut self.file else { return };
        match file.write_all(&bytes) {
            Ok(()) => self.len += bytes.len() as u64,
            // A partial write would hide all later entries, so start a new file.
            Err(_) => self.rotate(),
        }
    }

    fn rotate(&mut self) {
        self.file = None;
        self.len = 0;
        if fs::rename(&self.paths[1], &self.paths[0]).is_err() {
            let _ = fs::remove_file(&self.paths[1]);
        }
    }
}

fn last_sequence(bodies: &[&[u8]]) -> Option<u64> {
    Some(FeedEntry::decode(*bodies.last()?).ok()?.sequence)
}

/// Returns the paths of a lane's older and newer file.
pub(super) fn paths(folder: &Path, lane: Lane) -> [PathBuf; 2] {
    [".old", ""].map(|suffix| folder.join(format!("{}{suffix}", lane.file_name())))
}

/// Returns a lane's entries, oldest first.
pub(super) fn entries(folder: &Path, lane: Lane) -> Vec<FeedEntry> {
    let files = paths(folder, lane).map(|path| read(File::open(path).ok(), lane));
    let bodies = files.iter().flat_map(|bytes| parse(bytes).0);
    let mut entries: Vec<_> = bodies.filter_map(|body| FeedEntry::decode(body).ok()).collect();

    // Drop entries whose sequence does not increase: they come from another file or were tampered
    // with.
    let mut last = 0;
    entries.retain(|entry| {
        let grows = entry.sequence > last;
        last = last.max(entry.sequence);
        grows
    });
    entries
}

/// Reads one of a lane's files. A missing one is empty.
pub(super) fn read(file: Option<File>, lane: Lane) -> Vec<u8> {
    let mut bytes = Vec::new();
    if let Some(file) = file {
        let _ = file.take(2 * lane.file_max()).read_to_end(&mut bytes);
    }
    bytes
}

fn encode(entry: &FeedEntry, lane: Lane) -> Option<Vec<u8>> {
    let len = entry.encoded_len();
    if len > lane.entry_max() {
        return None;
    }
    let body = entry.encode_to_vec();
    let mut bytes = Vec::with_capacity(HEADER_LEN + len);
    bytes.extend_from_slice(&u32::try_from(len).ok()?.to_le_bytes());
    bytes.extend_from_slice(&crc32c::crc32c(&body).to_le_bytes());
    bytes.extend_from_slice(&body);
    Some(bytes)
}

/// Returns the encoded entries up to the end or the first damaged one. Also returns the length of
/// the valid prefix.
pub(super) fn parse(bytes: &[u8]) -> (Vec<&[u8]>, usize) {
    let mut bodies = Vec::new();
    let mut at = 0;
    while let Some(body) = next(&bytes[at..]) {
        bodies.push(body);
        at += HEADER_LEN + body.len();
    }
    (bodies, at)
}

fn next(bytes: &[u8]) -> Option<&[u8]> {
    let (len, rest) = bytes.split_first_chunk::<4>()?;
    let (crc, rest) = rest.split_first_chunk::<4>()?;
    // A power cut can leave zeros, which would pass for empty entries.
    let body = rest.get(..u32::from_le_bytes(*len) as usize).filter(|body| !body.is_empty())?;
    (crc32c::crc32c(body) == u32::from_le_bytes(*crc)).then_some(body)
}

#[cfg(test)]
mod tests {
    use super::*;
    use towline_proto::v1::feed_entry::What;

    const FILE_MAX: u64 = Lane::Node.file_max();
    const ENTRY_MAX: usize = Lane::Node.entry_max();

    fn open(folder: &Path) -> (FeedFile, Vec<FeedEntry>) {
        (FeedFile::open(folder, Lane::Node).0, entries(folder, Lane::Node))
    }

    fn entry(sequence: u64, text: &str) -> FeedEntry {
        FeedEntry { sequence, unix_ms: 1, what: Some(What::Note(text.into())), source: 0 }
    }

    #[test]
    fn a_torn_or_corrupt_tail_is_dropped_and_appends_continue() {
        let dir = tempfile::tempdir().unwrap();
        let (mut file, none) = open(dir.path());
        assert!(none.is_empty());
        (1..=3).for_each(|n| file.append(&entry(n, "a text")));
        let [_, path] = paths(dir.path(), Lane::Node);
        let whole = fs::read(&path).unwrap();
        let each = whole.len() / 3;
        for cut in 0..whole.len() {
            fs::write(&path, &whole[..cut]).unwrap();
            let (mut file, entries) = open(dir.path());
            assert_eq!(entries.len(), cut / each);
            file.append(&entry(9, "later"));
            let (_, entries) = open(dir.path());
            assert_eq!(entries.len(), cut / each + 1);
        }
        let mut damaged = whole.clone();
        damaged[each + HEADER_LEN + 1] ^= 1;
        fs::write(&path, &damaged).unwrap();
        assert_eq!(open(dir.path()).1, [entry(1, "a text")]);
    }

    #[test]
    fn rotation_bounds_the_size_and_keeps_the_newest() {
        let dir = tempfile::tempdir().unwrap();
        let (mut file, _) = open(dir.path());
        let text = "x".repeat(500);
        (1..=2000).for_each(|n| file.append(&entry(n, &text)));
        file.append(&entry(2001, &"x".repeat(2 * ENTRY_MAX)));
        let sizes = paths(dir.path(), Lane::Node).map(|path| fs::metadata(path).unwrap().len());
        assert!(sizes.iter().all(|size| *size <= FILE_MAX), "{sizes:?}");
        let (_, entries) = open(dir.path());
        assert_eq!(entries.last().unwrap().sequence, 2000);
        assert!(entries.windows(2).all(|pair| pair[0].sequence + 1 == pair[1].sequence));
    }

    #[test]
    fn a_deleted_directory_is_not_recreated() {
        let dir = tempfile::tempdir().unwrap();
        let gone = dir.path().join("gone");
        let (mut file, _) = open(&gone);
        file.append(&entry(1, "x"));
        assert!(!gone.exists());
    }
}
