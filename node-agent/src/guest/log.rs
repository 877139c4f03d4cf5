//! Copies the log of a guest's main command to the sandbox's directory, where it outlives the VM.
//!
//! The file is a sequence of `LOG_PART` frames, so reading stops at one torn by a crash. It is
//! compacted when it grows. Nothing is synced, and a full disk loses only output. The guest chooses
//! the content, so both the size and the rate are limited.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::BytesMut;
use tokio::time::sleep;
use towline_proto::command_log::CommandLog;
use towline_proto::frame::{self, Frame, FrameKind};
use towline_proto::ids::ExecId;
use towline_proto::limits::LOG_MAX;
use towline_proto::v1::{LogOpen, LogPart, stream_open::Kind};

use super::Guest;
use crate::crashes;

/// Size of the file above which it is compacted.
const FILE_MAX: usize = 3 * LOG_MAX;
/// Minimum interval between requests. A part also costs a microsecond per byte.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the file up to date. Returns only if the guest agent does not serve a valid log, as an
/// older one does not.
pub(super) async fn copy(guest: &Guest, path: &Path) {
    // Start from scratch, also after a restart of the node agent: the guest has the whole log.
    let mut open = LogOpen { wait: true, from_node: true, ..LogOpen::default() };
    let mut file = LogFile { path: path.to_owned(), len: None };
    loop {
        let Some(frame) = guest.request(Kind::Log(open.clone())).await else {
            sleep(RETRY_INTERVAL).await;
            continue;
        };
        let Some(part) = parse(&frame) else { return };
        let pause = REQUEST_INTERVAL.max(Duration::from_micros(frame.body.len() as u64));
        let continues = part.exec_id == open.exec_id && part.offset == open.offset;
        (open.offset, open.ended) = (part.end(), part.ended);
        open.exec_id.clone_from(&part.exec_id);
        let storing = crashes::spawn_blocking(move || {
            if let Err(error) = file.store(&part, continues) {
                tracing::debug!(%error, path = ?file.path, "could not store a command's output");
            }
            file
        });
        let Ok(stored) = storing.await else { return };
        file = stored;
        sleep(pause).await;
    }
}

fn parse(frame: &Frame) -> Option<LogPart> {
    let part: LogPart = frame.is(FrameKind::LogPart).then(|| frame.decode().ok())??;
    ExecId::try_from(&part.exec_id[..]).is_ok().then_some(part)
}

/// Returns the stored log, which has no `exec_id` if there is none. Blocks.
pub(crate) fn read(path: &Path) -> LogPart {
    load(path).after(b"", 0)
}

fn load(path: &Path) -> CommandLog {
    let mut bytes = BytesMut::from(&fs::read(path).unwrap_or_default()[..]);
    let mut log = CommandLog::default();
    while let Some(part) = frame::decode(&mut bytes).ok().flatten().as_ref().and_then(parse) {
        log.apply(&part);
    }
    log
}

#[derive(Debug)]
struct LogFile {
    path: PathBuf,
    /// The file's length, if this process wrote all of it without an error.
    len: Option<usize>,
}

impl LogFile {
    fn store(&mut self, part: &LogPart, continues: bool) -> io::Result<()> {
        let encode = |part: &LogPart| Frame::message(FrameKind::LogPart, part).to_bytes();
        let bytes = encode(part);
        let len = self.len.take().map(|len| len + bytes.len());
        if let Some(len) = len.filter(|len| continues && *len <= FILE_MAX) {
            OpenOptions::new().append(true).open(&self.path)?.write_all(&bytes)?;
            self.len = Some(len);
            return Ok(());
        }
        let mut log = if continues { load(&self.path) } else { CommandLog::default() };
        log.apply(part);
        let (bytes, new) = (encode(&log.after(b"", 0)), self.path.with_extension("new"));
        let mut options = OpenOptions::new();
        options
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&new)?
            .write_all(&bytes)?;
        fs::rename(new, &self.path)?;
        self.len = Some(bytes.len());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_bounded_and_survives_a_torn_write() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        assert_eq!(read(&path), LogPart::default());
        let mut file = LogFile { path: path.clone(), len: None };
        let mut log = CommandLog::new(&[1; 16]);
        for round in 0..100 {
            let offset = log.end();
            log.push(round * 1000, round % 2 == 0, &[b'x'; 50_000]);
            file.store(&log.after(&[1; 16], offset), round > 0).unwrap();
            assert!(fs::metadata(&path).unwrap().len() <= FILE_MAX as u64);
        }
        let mut torn = OpenOptions::new().append(true).open(&path).unwrap();
        torn.write_all(&[FrameKind::LogPart as u8, 9, 0, 0, 0, 1]).unwrap();
        assert_eq!(read(&path), log.after(b"", 0));

        let next = CommandLog::new(&[2; 16]).after(b"", 0);
        file.store(&next, false).unwrap();
        assert_eq!(read(&path), next);
    }

    #[test]
    fn a_part_with_an_invalid_id_is_refused() {
        let part = LogPart { exec_id: vec![1; 100_000], ..LogPart::default() };
        assert_eq!(parse(&Frame::message(FrameKind::LogPart, &part)), None);
    }
}
