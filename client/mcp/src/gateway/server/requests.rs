//! The requests of one connection to a remote server.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};

/// A reader that treats a reset of its connection as the end.
///
/// The HTTP client closes a connection once it has what it needs. If the rest of the answer is still
/// unread, the kernel reports a reset to us. As an error, that would end the server's whole session.
pub(super) struct Requests<R>(pub(super) R);

impl<R: AsyncRead + Unpin> AsyncRead for Requests<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match ready!(Pin::new(&mut self.0).poll_read(cx, buffer)) {
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => Poll::Ready(Ok(())),
            result => Poll::Ready(result),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UnixStream;

    use super::*;

    async fn closed_with_an_unread_answer() -> UnixStream {
        let (mut client, mut relay) = UnixStream::pair().unwrap();
        client.write_all(b"request").await.unwrap();
        relay.write_all(b"answer").await.unwrap();
        relay
    }

    #[tokio::test]
    async fn a_client_may_close_its_connection_without_reading_the_answer() {
        let mut plain = closed_with_an_unread_answer().await;
        assert!(plain.read_to_end(&mut Vec::new()).await.is_err());

        let mut received = Vec::new();
        Requests(closed_with_an_unread_answer().await).read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"request");
    }
}
