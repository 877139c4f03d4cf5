//! Helpers for streams: reading the OPEN frame with a timeout, refusing it with an ERROR frame, and
//! reading frames in batches.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use towline_link::stream::{LinkStream, RESET_CANCELLED};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{StreamError, StreamErrorCode, StreamOpen};
use towline_streams::{FrameReader, FrameWriter};

use crate::gates::Refused;

/// Timeout for reading a stream's first frame, and for sending a refusal.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// The size and the number of frames at which a batch ends.
pub(crate) const BATCH_BYTES: usize = 512 << 10;
const BATCH_LEN: usize = 32;

/// Wraps both halves of a stream in frame codecs.
pub(crate) fn framed<R, W>(reader: R, writer: W) -> (FrameReader<R>, FrameWriter<W>)
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    (FrameReader::new(reader), FrameWriter::new(writer))
}

/// Waits for a frame, and returns it with those that have already arrived. Passing each frame to a
/// blocking thread would take longer than handling it. Cancel-safe.
pub(crate) async fn read_batch<R: AsyncRead + Unpin>(
    reader: &mut FrameReader<R>,
) -> io::Result<Option<VecDeque<Frame>>> {
    let Some(first) = reader.next().await? else { return Ok(None) };
    let mut bytes = first.body.len();
    let mut batch = VecDeque::from([first]);
    // A stream that fails here ends at the next call.
    while bytes < BATCH_BYTES
        && batch.len() < BATCH_LEN
        && let Some(Ok(Some(frame))) = reader.next().now_or_never()
    {
        bytes += frame.body.len();
        batch.push_back(frame);
    }
    Ok(Some(batch))
}

/// Reads and decodes the OPEN frame.
pub(crate) async fn read_open<R: AsyncRead + Unpin>(
    reader: &mut FrameReader<R>,
) -> Result<StreamOpen, Refused> {
    match timeout(OPEN_TIMEOUT, reader.next()).await {
        Ok(Ok(Some(frame))) => open_of(&frame),
        Ok(Ok(None)) => Err(invalid("the stream ended before its OPEN")),
        Ok(Err(error)) => Err(invalid(format!("the stream's first frame is invalid: {error}"))),
        Err(_) => Err(invalid("timed out waiting for the stream's OPEN frame")),
    }
}

pub(crate) fn open_of(frame: &Frame) -> Result<StreamOpen, Refused> {
    if !frame.is(FrameKind::Open) {
        return Err(invalid(format!("a stream begins with OPEN, not with kind {}", frame.kind)));
    }
    frame.decode().map_err(|error| invalid(error.to_string()))
}

fn invalid(message: impl Into<String>) -> Refused {
    Refused::new(StreamErrorCode::Invalid, message)
}

/// Sends the refusal and finishes the stream.
pub(crate) async fn refuse<W: AsyncWrite + Unpin>(writer: &mut FrameWriter<W>, refused: &Refused) {
    let error = StreamError { code: refused.code.into(), message: refused.message.clone() };
    let send = async {
        writer.send_message(FrameKind::Error, &error).await?;
        writer.finish().await
    };
    // Delivery is best effort: the peer may not be reading.
    let _ = timeout(OPEN_TIMEOUT, send).await;
}

/// Resets a stream whose client has disconnected.
pub(crate) fn cancel(stream: LinkStream) {
    stream.reset(RESET_CANCELLED);
}
