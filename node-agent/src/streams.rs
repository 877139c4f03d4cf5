//! Helpers for the start of a stream: reading its OPEN frame with a timeout, and refusing it with
//! an ERROR frame.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use towline_link::stream::{LinkStream, RESET_CANCELLED};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{StreamError, StreamErrorCode, StreamOpen};
use towline_streams::{FrameReader, FrameWriter};

use crate::gates::Refused;

/// Timeout for reading a stream's first frame, and for sending a refusal.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Wraps both halves of a stream in frame codecs.
pub(crate) fn framed<R, W>(reader: R, writer: W) -> (FrameReader<R>, FrameWriter<W>)
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    (FrameReader::new(reader), FrameWriter::new(writer))
}

/// Reads and decodes the OPEN frame.
pub(crate) async fn read_open<R: AsyncRead + Unpin>(
    reader: &mut FrameReader<R>,
) -> Result<StreamOpen, Refused> {
    let invalid = |message: &str| Refused::new(StreamErrorCode::Invalid, message);
    match timeout(OPEN_TIMEOUT, reader.next()).await {
        Ok(Ok(Some(frame))) => open_of(&frame),
        Ok(Ok(None)) => Err(invalid("the stream ended before its OPEN")),
        Ok(Err(error)) => Err(invalid(&format!("the stream's first frame is invalid: {error}"))),
        Err(_) => Err(invalid("timed out waiting for the stream's OPEN frame")),
    }
}

pub(crate) fn open_of(frame: &Frame) -> Result<StreamOpen, Refused> {
    let invalid = |message: String| Refused::new(StreamErrorCode::Invalid, message);
    if !frame.is(FrameKind::Open) {
        return Err(invalid(format!("a stream begins with OPEN, not with kind {}", frame.kind)));
    }
    frame.decode().map_err(|error| invalid(error.to_string()))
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
