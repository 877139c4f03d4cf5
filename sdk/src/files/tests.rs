//! Copies with a guest agent that knows only tar archives.

use std::cell::Cell;
use std::fs;
use std::path::PathBuf;

use tokio::net::UnixStream;
use towline_filesync::copy::{pack, unpack};
use towline_streams::{FrameReader, FrameWriter};

use super::*;

/// A sandbox whose guest agent ignores `CopyOpen::incremental`.
#[derive(Default)]
struct OldGuest {
    streams: Cell<u32>,
}

impl Transport for OldGuest {
    async fn open_stream(&self, kind: Kind) -> Result<OpenedStream> {
        let Kind::Copy(open) = kind else { panic!("not a copy") };
        self.streams.set(self.streams.get() + 1);

        let (ours, theirs) = UnixStream::pair().unwrap();
        tokio::spawn(serve_archive(open, theirs));

        let (read, write) = ours.into_split();
        let reader = FrameReader::new(read);
        Ok(OpenedStream { sandbox_id: None, reader, writer: FrameWriter::new(write) })
    }
}

async fn serve_archive(open: CopyOpen, stream: UnixStream) {
    let (read, write) = stream.into_split();
    let mut reader = FrameReader::new(read);
    let mut writer = FrameWriter::new(write);
    let base = working_directory().unwrap();
    let mut archive = Vec::new();

    let totals = if open.direction() == CopyDirection::FromSandbox {
        let totals = pack(&base.source(&open.path).unwrap(), &mut archive).unwrap();
        writer.send(&Frame::raw(FrameKind::CopyData, archive)).await.unwrap();
        writer.send(&Frame::raw(FrameKind::CopyData, Vec::new())).await.unwrap();
        totals
    } else {
        loop {
            let frame = reader.next().await.unwrap().unwrap();
            assert!(frame.is(FrameKind::CopyData));
            if frame.body.is_empty() {
                break;
            }
            archive.extend_from_slice(&frame.body);
        }
        let place = base.place(&open.path, Some(&open.name), true).unwrap();
        unpack(&archive[..], &place, None).unwrap()
    };

    let done = CopyDone { files: totals.files, bytes: totals.bytes, skipped: totals.skipped };
    writer.send_message(FrameKind::CopyDone, &done).await.unwrap();
}

#[tokio::test]
async fn an_older_guest_gets_and_sends_archives() {
    let scratch = tempfile::tempdir().unwrap();
    let [original, there, back]: [PathBuf; 3] =
        ["original", "there", "back"].map(|name| scratch.path().join(name));
    fs::create_dir(&original).unwrap();
    fs::write(original.join("file"), "text").unwrap();
    let guest = OldGuest::default();

    let uploaded = upload(&guest, &original, &there, None, &()).await.unwrap();
    let downloaded = download(&guest, &there, &back, None, &()).await.unwrap();

    assert_eq!(uploaded, Totals { files: 2, bytes: 4, skipped: 0 });
    assert_eq!(downloaded, uploaded);
    assert_eq!(fs::read(back.join("file")).unwrap(), b"text");
    assert_eq!(guest.streams.get(), 3, "only the upload needs a second stream");
}
