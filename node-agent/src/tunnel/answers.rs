//! The ways in which an admitted stream is served without a guest, or passed on.

use crate::gates::Refused;
use crate::streams;
use crate::tunnel::chunks::Access;
use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use towline_link::stream::LinkStream;
use towline_proto::frame::Frame;
use towline_streams::{FrameReader, FrameWriter, splice};

/// Answers a stream with the one frame that a blocking function reads.
pub(super) async fn answer_from_disk(
    mut stream: LinkStream,
    read: impl FnOnce() -> Result<Frame, Refused> + Send + 'static,
) {
    match crate::crashes::spawn_blocking(read).await {
        Ok(Ok(frame)) => {
            if stream.writer.send(&frame).await.is_ok() {
                let _ = stream.writer.finish().await;
            }
        }
        Ok(Err(refused)) => streams::refuse(&mut stream.writer, &refused).await,
        Err(_) => {}
    }
}

/// Relays a client's stream, of which `rest` was already read, through the chunk store if there is
/// one.
pub(super) async fn relay(
    (from_client, rest, to_client): (impl AsyncRead + Unpin, BytesMut, impl AsyncWrite + Unpin),
    (from_peer, mut to_peer): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
    chunks: Option<Access>,
) -> std::io::Result<()> {
    if let Some(chunks) = chunks {
        let from_client = FrameReader::with_buffer(from_client, rest);
        let to_client = FrameWriter::new(to_client);
        let to_peer = FrameWriter::new(to_peer);
        let carry = chunks.carry(from_client, to_client, FrameReader::new(from_peer), to_peer);
        return carry.await;
    }

    to_peer.write_all(&rest).await?;
    to_peer.flush().await?;
    splice(from_client, to_client, from_peer, to_peer).await.map(|_| ())
}
