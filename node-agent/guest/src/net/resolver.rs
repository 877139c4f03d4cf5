//! Serves DNS over UDP and TCP on the resolver's address. `dns` handles the messages; this module
//! does the IO and enforces timeouts.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::timeout;
use towline_proto::v1::LookupOpen;

use super::connection::Aborted;
use super::dns::{self, Parsed};
use super::egress;
use super::flow::TcpFlow;
use super::network::Shared;
use super::packet::{self, FlowKey};
use super::tcp::{TableEntry, close};

/// The DNS port.
pub(super) const PORT: u16 = 53;
/// Idle timeout of a TCP connection. RFC 7766 recommends a few seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// Answers a query received over UDP.
pub(super) async fn answer_datagram(shared: Arc<Shared>, key: FlowKey, question: Vec<u8>) {
    if let Some(answer) = answer(&shared, &question, false).await {
        shared.send_if(packet::datagram(&key, &answer));
    }
}

/// Serves a TCP connection, answering its length-prefixed queries in order.
pub(super) async fn serve_connection(entry: TableEntry) {
    let TableEntry { shared, key, flow } = &entry;
    flow.accept(shared, key);

    let mut client = Client { shared, flow };
    let serve = async {
        while let Ok(Ok(len)) = timeout(IDLE_TIMEOUT, client.read_u16()).await {
            let mut question = vec![0; usize::from(len)];
            match timeout(IDLE_TIMEOUT, client.read_exact(&mut question)).await {
                Ok(Ok(_)) => {}
                Ok(Err(_)) | Err(_) => break,
            }

            let Some(answer) = answer(shared, &question, true).await else { break };
            let Ok(len) = u16::try_from(answer.len()) else { break };
            let mut message = len.to_be_bytes().to_vec();
            message.extend(answer);
            if !matches!(timeout(IDLE_TIMEOUT, client.write_all(&message)).await, Ok(Ok(()))) {
                break;
            }
        }

        flow.finish(shared);
        close(shared, flow).await;
    };

    tokio::select! {
        () = serve => {}
        () = flow.was_reset() => {}
        () = flow.run_timers(shared) => {}
    }
}

/// Returns the response to a message, or `None` if it is not a query.
async fn answer(shared: &Shared, question: &[u8], by_tcp: bool) -> Option<Vec<u8>> {
    let asked = dns::read(question, by_tcp, &shared.names.lock());
    let query = match asked {
        Parsed::Node(query) => query,
        Parsed::Answer(answer) => return Some(answer),
        Parsed::Nothing => return None,
    };

    let look_up = LookupOpen { name: query.name.clone(), record_type: query.record_type.into() };
    Some(match egress::look_up(shared, look_up).await {
        Some(result) => query.answer(&result, &mut shared.names.lock()),
        None => query.failure(),
    })
}

/// A connection as a stream of bytes.
struct Client<'a> {
    shared: &'a Shared,
    flow: &'a TcpFlow,
}

impl AsyncRead for Client<'_> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = self.flow.poll_receive(self.shared, cx, |_, bytes| {
            let len = bytes.len().min(into.remaining());
            into.put_slice(&bytes[..len]);
            Poll::Ready(len)
        });
        read.map(|read| read.map(drop).map_err(aborted))
    }
}

impl AsyncWrite for Client<'_> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = self.flow.poll_send(self.shared, cx, |_, room| {
            let len = bytes.len().min(room.len());
            room[..len].copy_from_slice(&bytes[..len]);
            Poll::Ready(len)
        });
        written.map(|written| written.map_err(aborted))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.flow.finish(self.shared);
        Poll::Ready(Ok(()))
    }
}

fn aborted(Aborted: Aborted) -> io::Error {
    io::ErrorKind::ConnectionReset.into()
}
