//! The file of one command's log. Blocks.
//!
//! It is a sequence of `LOG_PART` frames, so reading stops at one torn by a crash. It is compacted
//! when it grows.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use bytes::BytesMut;
use towline_proto::command_log::CommandLog;
use towline_proto::frame::{self, Frame, FrameKind};
use towline_proto::ids::ExecId;
use towline_proto::limits::LOG_MAX;
use towline_proto::v1::LogPart;

/// The factor by which a file may be larger than its log before it is compacted.
pub(super) const SLACK: usize = 3;
const FILE_MAX: usize = SLACK * LOG_MAX;

pub(super) fn parse(frame: &Frame) -> Option<LogPart> {
    if !frame.is(FrameKind::LogPart) {
        return None;
    }
    let part: LogPart = frame.decode().ok()?;
    ExecId::try_from(&part.exec_id[..]).ok()?;
    Some(part)
}

/// Returns the stored log, which has no `exec_id` if there is none.
pub(super) fn load(path: &Path) -> CommandLog {
    let mut bytes = BytesMut::from(&fs::read(path).unwrap_or_default()[..]);
    let mut log = CommandLog::default();
    while let Some(part) = frame::decode(&mut bytes).ok().flatten().as_ref().and_then(parse) {
        log.apply(&part);
    }
    log
}

/// Replaces a file in one step. A symbolic link is replaced, not followed.
pub(in crate::guest) fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = path.with_extension("new");
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let written = options.open(&new).and_then(|mut file| file.write_all(bytes));
    written.and_then(|()| fs::rename(&new, path)).inspect_err(|_| drop(fs::remove_file(&new)))
}

fn encode(part: &LogPart) -> Vec<u8> {
    Frame::message(FrameKind::LogPart, part).to_bytes().into()
}

#[derive(Debug)]
pub(super) struct LogFile {
    pub(super) path: PathBuf,
    /// The file's length, if this process wrote all of it without an error.
    len: Option<usize>,
    /// The command and the offset at which the latest part ended.
    end: Option<(Vec<u8>, u64)>,
}

impl LogFile {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, len: None, end: None }
    }

    /// Adds a part. One that does not continue the previous part replaces the content.
    pub(super) fn store(&mut self, part: &LogPart) -> io::Result<()> {
        let previous = self.end.replace((part.exec_id.clone(), part.end()));
        let continues = previous.is_some_and(|(id, end)| id == part.exec_id && end == part.offset);

        let bytes = encode(part);
        let len = self.len.take().map(|len| len + bytes.len());
        if continues
            && let Some(len) = len
            && len <= FILE_MAX
        {
            OpenOptions::new().append(true).open(&self.path)?.write_all(&bytes)?;
            self.len = Some(len);
            return Ok(());
        }

        // Rewrite the file, either to compact it or because this part begins another log.
        let mut log = if continues { load(&self.path) } else { CommandLog::default() };
        log.apply(part);
        self.rewrite(&log)
    }

    /// Drops the oldest output beyond `max` bytes. If that fails, all output is dropped.
    pub(super) fn shorten(&mut self, max: usize) {
        let mut log = load(&self.path);
        log.shorten(max);
        if self.rewrite(&log).is_err() {
            self.len = None;
            let _ = fs::remove_file(&self.path);
        }
    }

    fn rewrite(&mut self, log: &CommandLog) -> io::Result<()> {
        let bytes = encode(&log.after(b"", 0));
        replace(&self.path, &bytes)?;
        self.len = Some(bytes.len());
        Ok(())
    }

    /// Returns the file's length, or 0 if it is missing.
    pub(super) fn size(&self) -> usize {
        let len = self.len.or_else(|| usize::try_from(fs::metadata(&self.path).ok()?.len()).ok());
        len.unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guest::log::read;

    #[test]
    fn the_file_is_bounded_and_survives_a_torn_write() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        assert_eq!(read(&path), LogPart::default());
        let mut file = LogFile::new(path.clone());
        let mut log = CommandLog::new(&[1; 16]);
        for round in 0..100 {
            let offset = log.end();
            log.push(round * 1000, round % 2 == 0, &[b'x'; 50_000]);
            file.store(&log.after(&[1; 16], offset)).unwrap();
            assert!(fs::metadata(&path).unwrap().len() <= FILE_MAX as u64);
        }
        let mut torn = OpenOptions::new().append(true).open(&path).unwrap();
        torn.write_all(&[FrameKind::LogPart as u8, 9, 0, 0, 0, 1]).unwrap();
        assert_eq!(read(&path), log.after(b"", 0));

        let next = CommandLog::new(&[2; 16]).after(b"", 0);
        file.store(&next).unwrap();
        assert_eq!(read(&path), next);
    }

    #[test]
    fn a_part_with_an_invalid_id_is_refused() {
        let part = LogPart { exec_id: vec![1; 100_000], ..LogPart::default() };
        assert_eq!(parse(&Frame::message(FrameKind::LogPart, &part)), None);
    }
}
