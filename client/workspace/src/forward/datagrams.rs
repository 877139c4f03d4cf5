//! Reverse forwarding of one UDP port. Each sender in the sandbox is a flow with its own local
//! socket, so that replies reach the right sender. Flows survive a broken stream.
//!
//! The guest only labels its senders; every datagram goes to the one configured port. Datagrams
//! that cannot be delivered are dropped.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};
use towline_proto::frame::FrameKind;
use towline_proto::limits::DATAGRAM_MAX;
use towline_proto::v1::ForwardDatagram;
use towline_streams::{FrameReader, FrameWriter, Loopback};

/// Maximum number of flows per port. At the limit, the least recently used flow is evicted.
const FLOWS_MAX: usize = 256;
/// Idle time after which a flow expires, as in a NAT.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Replies of all flows that are queued for the stream. Further replies wait in the socket buffers.
const REPLY_QUEUE: usize = 16;

/// The forwarder of one UDP port.
pub(super) struct Datagrams {
    flows: Flows,
    replies: mpsc::Receiver<ForwardDatagram>,
}

struct Flows {
    port: u16,
    by_peer: BTreeMap<SocketAddr, Flow>,
    reply: mpsc::Sender<ForwardDatagram>,
    tasks: JoinSet<()>,
}

struct Flow {
    send: mpsc::Sender<Bytes>,
    last_use: Instant,
    task: AbortHandle,
}

impl Datagrams {
    pub(super) fn new(port: u16) -> Self {
        let (reply, replies) = mpsc::channel(REPLY_QUEUE);
        let flows = Flows { port, by_peer: BTreeMap::new(), reply, tasks: JoinSet::new() };
        Self { flows, replies }
    }

    /// Forwards datagrams until the stream ends.
    pub(super) async fn carry(
        &mut self,
        reader: &mut FrameReader<impl AsyncRead + Unpin>,
        writer: &mut FrameWriter<impl AsyncWrite + Unpin>,
    ) {
        let inbound = async {
            while let Ok(Some(frame)) = reader.next().await {
                if frame.is(FrameKind::ForwardDatagram)
                    && let Ok(ForwardDatagram { peer, payload }) = frame.decode()
                    && let Ok(peer) = peer.parse()
                    && payload.len() <= DATAGRAM_MAX
                {
                    // The datagram is dropped if its flow has just ended.
                    let _ = self.flows.sender_for(peer).send(payload.into()).await;
                }
            }
        };

        let outbound = async {
            while let Some(reply) = self.replies.recv().await
                && writer.send_message(FrameKind::ForwardDatagram, &reply).await.is_ok()
            {
            }
        };

        tokio::select! {
            () = inbound => {}
            () = outbound => {}
        }
    }
}

impl Flows {
    /// Returns the queue of a sender's flow, creating the flow if necessary.
    fn sender_for(&mut self, peer: SocketAddr) -> &mpsc::Sender<Bytes> {
        if self.by_peer.get(&peer).is_none_or(|flow| flow.send.is_closed()) {
            self.evict();
        }
        let flow = self.by_peer.entry(peer).or_insert_with(|| {
            let (send, outgoing) = mpsc::channel(1);
            let task = self.tasks.spawn(flow(self.port, peer, outgoing, self.reply.clone()));
            Flow { send, last_use: Instant::now(), task }
        });
        flow.last_use = Instant::now();
        &flow.send
    }

    fn evict(&mut self) {
        while self.tasks.try_join_next().is_some() {}
        self.by_peer.retain(|_, flow| !flow.send.is_closed());
        if self.by_peer.len() >= FLOWS_MAX
            && let Some((&peer, oldest)) = self.by_peer.iter().min_by_key(|(_, flow)| flow.last_use)
        {
            oldest.task.abort();
            self.by_peer.remove(&peer);
        }
    }
}

async fn flow(
    port: u16,
    peer: SocketAddr,
    mut outgoing: mpsc::Receiver<Bytes>,
    reply: mpsc::Sender<ForwardDatagram>,
) {
    let mut service = match Loopback::connect(port) {
        Ok(service) => service,
        Err(error) => {
            return tracing::debug!(%error, port, "could not open a socket; dropping datagrams");
        }
    };

    let mut pending = None;
    loop {
        // All branches are cancel-safe. A reply that waits for the stream does not block incoming
        // datagrams.
        tokio::select! {
            Some(datagram) = outgoing.recv() => service.send(datagram),
            payload = service.receive(), if pending.is_none() => pending = Some(payload),
            Ok(room) = reply.reserve(), if pending.is_some() => {
                let payload = pending.take().unwrap_or_default();
                room.send(ForwardDatagram { peer: peer.to_string(), payload });
            }
            () = sleep(IDLE_TIMEOUT) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{duplex, split};
    use tokio::net::UdpSocket;

    use super::*;

    /// Sends a datagram from each peer over one stream. Returns the source addresses that the
    /// service saw.
    async fn round_trip(
        port: &mut Datagrams,
        service: &UdpSocket,
        peers: &[String],
    ) -> Vec<SocketAddr> {
        let [(mut reader, mut writer), (mut guest_reader, mut guest_writer)] =
            <[_; 2]>::from(duplex(1 << 20))
                .map(split)
                .map(|(read, write)| (FrameReader::new(read), FrameWriter::new(write)));
        let guest = async move {
            let mut seen = Vec::new();
            for peer in peers {
                let mut datagram = ForwardDatagram { peer: peer.clone(), payload: b"?".to_vec() };
                guest_writer.send_message(FrameKind::ForwardDatagram, &datagram).await.unwrap();
                let (_, from) = service.recv_from(&mut [0; 8]).await.unwrap();
                datagram.payload = b"!".to_vec();
                service.send_to(&datagram.payload, from).await.unwrap();
                assert_eq!(guest_reader.next().await.unwrap().unwrap().decode(), Ok(datagram));
                seen.push(from);
            }
            seen
        };
        tokio::join!(guest, port.carry(&mut reader, &mut writer)).0
    }

    #[tokio::test]
    async fn flows_survive_a_new_stream_and_are_bounded() {
        let service = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let mut port = Datagrams::new(service.local_addr().unwrap().port());
        // The peer address is only a label; nothing is sent to it.
        let peers: Vec<_> = (1..FLOWS_MAX * 2).map(|port| format!("192.0.2.1:{port}")).collect();
        let seen = round_trip(&mut port, &service, &peers[..2]).await;
        assert_ne!(seen[0], seen[1]);
        assert_eq!(round_trip(&mut port, &service, &peers).await[..2], seen);
        assert_eq!(port.flows.by_peer.len(), FLOWS_MAX);
    }
}
