//! Frames over any byte stream. Reading is cancel-safe. Writing is not: dropping a write part-way
//! leaves the stream unusable.

use std::io::{self, IoSlice};

use bytes::BytesMut;
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use towline_proto::frame::{self, Frame, FrameKind, HEADER_LEN};
use towline_proto::limits::FRAME_BODY_MAX;

/// Buffer growth per read. The buffer grows with received data, never with an announced length.
const READ_STEP: usize = 64 << 10;

/// Reads frames.
#[derive(Debug)]
pub struct FrameReader<R> {
    inner: R,
    buffer: BytesMut,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    /// Reads frames from `inner`.
    pub fn new(inner: R) -> Self {
        Self::with_buffer(inner, BytesMut::new())
    }

    /// Reads frames from `inner`, starting with the bytes already in `buffer`.
    pub fn with_buffer(inner: R, buffer: BytesMut) -> Self {
        Self { inner, buffer }
    }

    /// Reads the next frame, or `None` at the end of the stream. Cancel-safe.
    pub async fn next(&mut self) -> io::Result<Option<Frame>> {
        loop {
            match frame::decode(&mut self.buffer) {
                Ok(Some(frame)) => return Ok(Some(frame)),
                Ok(None) => {}
                Err(error) => return Err(io::Error::new(io::ErrorKind::InvalidData, error)),
            }

            self.make_room();
            if self.inner.read_buf(&mut self.buffer).await? == 0 {
                if self.buffer.is_empty() {
                    return Ok(None);
                }
                return Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "the stream ended in the middle of a frame",
                ));
            }
        }
    }

    /// Returns the stream and the buffered bytes not yet returned as frames.
    pub fn into_parts(self) -> (R, BytesMut) {
        (self.inner, self.buffer)
    }

    /// Returns the underlying stream.
    pub fn get_mut(&mut self) -> &mut R {
        &mut self.inner
    }

    fn make_room(&mut self) {
        if self.buffer.capacity() - self.buffer.len() < READ_STEP / 4 {
            self.buffer.reserve(READ_STEP);
        }
    }
}

/// Writes frames.
#[derive(Debug)]
pub struct FrameWriter<W> {
    inner: W,
}

impl<W: AsyncWrite + Unpin> FrameWriter<W> {
    /// Writes frames to `inner`.
    pub fn new(inner: W) -> Self {
        Self { inner }
    }

    /// Writes one frame. An oversized frame is an `InvalidInput` error, and nothing is written.
    pub async fn send(&mut self, frame: &Frame) -> io::Result<()> {
        let header = checked_header(frame.kind, frame.body.len())?;
        self.write_both(&header, &frame.body).await
    }

    /// Writes a frame that contains a message.
    pub async fn send_message(
        &mut self,
        kind: FrameKind,
        message: &impl Message,
    ) -> io::Result<()> {
        self.send(&Frame::message(kind, message)).await
    }

    /// Writes a STDIN, STDOUT or STDERR frame without copying its payload.
    pub async fn send_data(
        &mut self,
        kind: FrameKind,
        offset: u64,
        bytes: &[u8],
    ) -> io::Result<()> {
        let mut head = [0; HEADER_LEN + 8];
        head[..HEADER_LEN].copy_from_slice(&checked_header(kind as u8, 8 + bytes.len())?);
        head[HEADER_LEN..].copy_from_slice(&offset.to_le_bytes());
        self.write_both(&head, bytes).await
    }

    /// Shuts down the stream after the last frame.
    pub async fn finish(&mut self) -> io::Result<()> {
        self.inner.shutdown().await
    }

    /// Unwraps the underlying stream.
    pub fn into_inner(self) -> W {
        self.inner
    }

    /// Returns the underlying stream.
    pub fn get_mut(&mut self) -> &mut W {
        &mut self.inner
    }

    /// Writes `head` and then `body`, in one call if the stream supports vectored writes.
    async fn write_both(&mut self, head: &[u8], body: &[u8]) -> io::Result<()> {
        let mut written = 0;
        if self.inner.is_write_vectored() {
            written = self.inner.write_vectored(&[IoSlice::new(head), IoSlice::new(body)]).await?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }

        // Write whatever the vectored write did not cover.
        if written < head.len() {
            self.inner.write_all(&head[written..]).await?;
            written = head.len();
        }
        self.inner.write_all(&body[written - head.len()..]).await?;
        // Only TLS and buffered streams need this flush.
        self.inner.flush().await
    }
}

fn checked_header(kind: u8, len: usize) -> io::Result<[u8; HEADER_LEN]> {
    if len > FRAME_BODY_MAX {
        let message = format!("the message has {len} bytes; the limit is {FRAME_BODY_MAX}");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }
    Ok(frame::header(kind, len))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn frames_round_trip_and_truncation_is_an_error() {
        let (near, far) = tokio::io::duplex(7);
        let sender = tokio::spawn(async move {
            let mut writer = FrameWriter::new(near);
            writer.send_data(FrameKind::Stdout, 5, b"hello").await.unwrap();
            writer.send(&Frame::raw(FrameKind::Pong, &b""[..])).await.unwrap();
            writer.get_mut().write_all(&[1, 9, 0]).await.unwrap();
        });
        let mut reader = FrameReader::new(far);
        let first = reader.next().await.unwrap().unwrap();
        assert_eq!(first.split_data().unwrap(), (5, bytes::Bytes::from_static(b"hello")));
        assert!(reader.next().await.unwrap().unwrap().is(FrameKind::Pong));
        let cut = reader.next().await.unwrap_err();
        assert_eq!(cut.kind(), io::ErrorKind::UnexpectedEof);
        sender.await.unwrap();
    }

    #[tokio::test]
    async fn an_oversized_frame_is_an_error_and_the_stream_stays_usable() {
        let mut writer = FrameWriter::new(Vec::new());
        let largest = Frame::raw(FrameKind::Configure, vec![7; FRAME_BODY_MAX]);
        let oversized = Frame::raw(FrameKind::Configure, vec![7; FRAME_BODY_MAX + 1]);
        let error = writer.send(&oversized).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
        writer.send_data(FrameKind::Stdout, 0, &largest.body).await.unwrap_err();
        writer.send(&largest).await.unwrap();
        let wire = writer.into_inner();
        assert!(FrameReader::new(&wire[..]).next().await.unwrap() == Some(largest));
    }
}
