//! Serves an OCI image import: IMPORT_DATA frames with the archive, answered by progress and
//! finally IMPORTED or an ERROR.
//!
//! A blocking thread reads the archive as it arrives, through a short queue.

use std::io::{self, Read};
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::sync::{mpsc, watch};
use towline_images::artifact::Descriptor;
use towline_images::{Imported, Progress, Store};
use towline_link::stream::LinkStream;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{ImageImportProgress, ImageImported, ImageSource, StreamErrorCode};

use crate::error::chain;
use crate::gates::Refused;
use crate::image::access::ImageAccess;
use crate::image::{attestations, pull};
use crate::streams;

/// Capacity of the importer's queue, in frames of up to 1 MiB.
const QUEUE_CAPACITY: usize = 4;
/// Minimum interval between progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Serves one import.
pub(crate) async fn serve(store: &Store, name: String, access: &ImageAccess, stream: LinkStream) {
    let store = &store.leased();
    let into = access.store(store);
    let LinkStream { mut reader, mut writer } = stream;
    let (data, archive) = mpsc::channel(QUEUE_CAPACITY);
    let (progress, mut updates) = watch::channel(None);
    let import = tokio::task::spawn_blocking(move || {
        towline_images::import_with_referrers(&into, ArchiveReader::new(archive), &mut |step| {
            progress.send_replace(Some(step));
        })
    });

    let feed = async move {
        loop {
            let frame = tokio::select! {
                frame = reader.next() => frame,
                // The importer stopped reading and will return its own error.
                () = data.closed() => return reader,
            };
            let piece = match frame {
                Ok(Some(frame)) if frame.is(FrameKind::ImportData) => Ok(frame.body),
                Ok(Some(_)) => Err(io::ErrorKind::InvalidData.into()),
                // The client disconnected, so the archive is incomplete.
                Ok(None) | Err(_) => Err(io::ErrorKind::ConnectionAborted.into()),
            };
            let last = piece.as_ref().map_or(true, Bytes::is_empty);
            if data.send(piece).await.is_err() || last {
                return reader;
            }
        }
    };

    let report = async {
        while updates.changed().await.is_ok() {
            let step = updates.borrow_and_update().clone();
            if let Some(Progress { stage, done, total }) = step {
                let message = ImageImportProgress { stage, done, total };
                if writer.send_message(FrameKind::ImportProgress, &message).await.is_err() {
                    return;
                }
            }
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }
    };

    // Reporting ends when the importer drops the progress sender.
    let (reader, ()) = tokio::join!(feed, report);
    let result = import.await;

    let mut stream = LinkStream { reader, writer };
    match result {
        Ok(Ok((imported, referrers))) => {
            let Imported { digest, bytes, layers } = imported;
            tracing::info!(name, %digest, bytes, layers, "image imported");
            answer(stream, (&imported, Ok(referrers)), ImageSource::Imported, store, access).await;
        }
        Ok(Err(error)) => {
            let reason = chain(&error);
            tracing::info!(name, reason, "image import refused");
            let refused = Refused::new(pull::image_code(&error), reason);
            streams::refuse(&mut stream.writer, &refused).await;
        }
        Err(error) => {
            let refused = Refused::new(StreamErrorCode::Internal, error.to_string());
            streams::refuse(&mut stream.writer, &refused).await;
        }
    }
}

/// Records the upload and its attestations, sends the result and finishes the stream. A problem with
/// the attestations does not fail the transfer: the image then counts as unsigned.
pub(crate) async fn answer(
    mut stream: LinkStream,
    (imported, referrers): (&Imported, Result<Vec<Descriptor>, String>),
    source: ImageSource,
    store: &Store,
    access: &ImageAccess,
) {
    let Imported { digest, bytes, layers } = *imported;
    let mut imported = ImageImported {
        digest: digest.to_string(),
        bytes,
        layers,
        source: source.into(),
        ..Default::default()
    };
    if let Err(refused) = access.record_upload(store, &imported.digest, bytes).await {
        return streams::refuse(&mut stream.writer, &refused).await;
    }

    match referrers {
        Ok(referrers) if referrers.is_empty() => {}
        Ok(referrers) => {
            let count = u32::try_from(referrers.len()).unwrap_or(u32::MAX);
            match attestations::merge(access, store, digest, referrers).await {
                Ok(()) => imported.attestations = count,
                Err(refused) => imported.attestations_problem = refused.message,
            }
        }
        Err(problem) => imported.attestations_problem = problem,
    }

    let frame = Frame::message(FrameKind::Imported, &imported);
    if stream.writer.send(&frame).await.is_err() || stream.writer.finish().await.is_err() {
        streams::cancel(stream);
    }
}

/// A blocking reader over the archive's frames.
struct ArchiveReader {
    frames: mpsc::Receiver<io::Result<Bytes>>,
    now: Bytes,
    ended: bool,
}

impl ArchiveReader {
    fn new(frames: mpsc::Receiver<io::Result<Bytes>>) -> Self {
        Self { frames, now: Bytes::new(), ended: false }
    }
}

impl Read for ArchiveReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.now.is_empty() && !self.ended {
            match self.frames.blocking_recv() {
                Some(Ok(bytes)) if bytes.is_empty() => self.ended = true,
                Some(Ok(bytes)) => self.now = bytes,
                Some(Err(error)) => return Err(error),
                None => return Err(io::ErrorKind::ConnectionAborted.into()),
            }
        }
        let len = self.now.len().min(into.len());
        self.now.copy_to_slice(&mut into[..len]);
        Ok(len)
    }
}
