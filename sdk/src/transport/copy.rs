//! Bidirectional copy between a client's socket and a QUIC stream, with half-close.
//!
//! Each direction buffers a single read, so a slow reader applies backpressure to the writer. A
//! client that disconnects ends both directions; one that only shuts down writing ends its own.

use std::io::{self, IoSlice};

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::{ReadHalf, WriteHalf};
use towline_link::stream::{LinkRecv, LinkSend, RESET_CANCELLED};
use towline_system::socket::is_disconnected;

/// Size of the buffer for reads from the client.
const READ_BUFFER_SIZE: usize = 64 << 10;
/// Maximum number of chunks per read from the QUIC stream.
const CHUNKS_PER_READ: usize = 64;

/// The way in which the client-to-node direction ended.
enum ClientEof {
    /// The client shut down writing and is still reading.
    HalfClosed,
    /// The client disconnected.
    Disconnected,
}

/// Copies until both directions have ended, the client disconnects, or the QUIC stream fails.
pub(super) async fn copy_both(
    client: &mut UnixStream,
    mut receive: LinkRecv,
    mut send: LinkSend,
) -> io::Result<()> {
    let (mut read, mut write) = client.split();
    let is_client_gone = {
        let mut up = std::pin::pin!(copy_up(&mut read, &mut send));
        let mut down = std::pin::pin!(copy_down(&mut receive, &mut write));
        tokio::select! {
            ended = &mut up => match ended {
                Ok(ClientEof::Disconnected) => true,
                // The node may have stopped reading while its response is still in flight.
                Ok(ClientEof::HalfClosed) | Err(_) => {
                    down.await?;
                    false
                }
            },
            ended = &mut down => {
                ended?;
                // The node has finished sending. Forward the rest of the client's data.
                let _ = up.await;
                false
            }
        }
    };

    if is_client_gone {
        let _ = receive.stop(RESET_CANCELLED);
    }
    Ok(())
}

async fn copy_up(read: &mut ReadHalf<'_>, send: &mut LinkSend) -> io::Result<ClientEof> {
    let mut buffer = BytesMut::new();
    loop {
        buffer.reserve(READ_BUFFER_SIZE);
        // A client that closes with unread data causes an error instead of EOF.
        if read.read_buf(&mut buffer).await.unwrap_or(0) == 0 {
            send.shutdown().await?;
            return Ok(if is_disconnected(read.as_ref()) {
                ClientEof::Disconnected
            } else {
                ClientEof::HalfClosed
            });
        }
        send.write_chunk(buffer.split().freeze()).await?;
    }
}

async fn copy_down(receive: &mut LinkRecv, write: &mut WriteHalf<'_>) -> io::Result<()> {
    let mut chunks: Vec<Bytes> = vec![Bytes::new(); CHUNKS_PER_READ];
    while let Some(count) = receive.read_chunks(&mut chunks).await? {
        write_all(write, &mut chunks[..count]).await?;
    }
    write.shutdown().await
}

async fn write_all(write: &mut WriteHalf<'_>, chunks: &mut [Bytes]) -> io::Result<()> {
    let mut first = 0;
    while first < chunks.len() {
        let slices: Vec<IoSlice<'_>> = chunks[first..].iter().map(|c| IoSlice::new(c)).collect();
        let mut written = write.write_vectored(&slices).await?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }

        while first < chunks.len() && written >= chunks[first].len() {
            written -= chunks[first].len();
            chunks[first] = Bytes::new();
            first += 1;
        }
        if written > 0 {
            let _ = chunks[first].split_to(written);
        }
    }
    Ok(())
}
