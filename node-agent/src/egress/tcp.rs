//! Relays a TCP connection between a guest and its upstream. Each direction runs to its own end.
//!
//! A clean end is forwarded as a half-close. An error in either direction resets both sides, so a
//! truncated upload is never mistaken for a complete one. This, and the growing buffer, set it
//! apart from [`towline_streams::splice`].

use std::io;
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use towline_streams::{FrameReader, FrameWriter};

use crate::gates::Pass;

/// Initial and maximum size of the copy buffer. It starts small so that idle connections use little
/// memory.
const BUFFER_MIN: usize = 4 << 10;
const BUFFER_MAX: usize = 64 << 10;

/// An upstream connection that is reset if it is dropped before a clean end.
#[derive(Debug)]
pub(super) struct Upstream {
    stream: TcpStream,
    clean: bool,
}

impl Upstream {
    pub(super) fn new(stream: TcpStream) -> Self {
        Self { stream, clean: false }
    }
}

impl Drop for Upstream {
    fn drop(&mut self) {
        if !self.clean {
            // With a linger time of zero, closing sends RST.
            let _ = SockRef::from(&self.stream).set_linger(Some(Duration::ZERO));
        }
    }
}

/// Confirms the connection to the guest, then copies until both directions have ended or one fails.
pub(super) async fn relay<R, W>(
    mut upstream: Upstream,
    pass: &Pass,
    guest_reader: FrameReader<R>,
    mut guest_writer: FrameWriter<W>,
) -> io::Result<(u64, u64)>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    super::send_opened(&mut guest_writer).await?;
    let (from_guest, first) = guest_reader.into_parts();
    let (from, to) = upstream.stream.split();
    let mut to = pass.guard(to);
    let up = async {
        to.write_all(&first).await?;
        copy(from_guest, to).await
    };
    let done = tokio::try_join!(up, copy(from, guest_writer.into_inner()));
    upstream.clean = done.is_ok();
    done
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<u64> {
    let mut buffer = vec![0; BUFFER_MIN];
    let mut total = 0;
    loop {
        let len = from.read(&mut buffer).await?;
        if len == 0 {
            to.shutdown().await?;
            return Ok(total);
        }
        to.write_all(&buffer[..len]).await?;
        to.flush().await?;
        total += len as u64;
        if len == buffer.len() && len < BUFFER_MAX {
            buffer.resize(len * 2, 0);
        }
    }
}
