//! A UDP port of this machine's loopback for the sandbox: each sender there is a flow with a socket of its
//! own here, so that what the service says finds its way back. Flows outlive a broken stream.
//!
//! The guest names its senders and nothing else: whatever it says goes to the one port. What cannot be
//! carried is lost, as on any way.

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

/// Flows of one port. Beyond them the one ends whose sender was silent longest.
const FLOWS_MAX: usize = 256;
/// Silence after which a flow is forgotten, as NATs do.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// Answers of all flows that wait for the link; more wait in the sockets.
const ANSWERS_MAX: usize = 16;

/// One port.
pub(super) struct Datagrams {
    flows: Flows,
    answers: mpsc::Receiver<ForwardDatagram>,
}

struct Flows {
    port: u16,
    by_peer: BTreeMap<SocketAddr, Flow>,
    answer: mpsc::Sender<ForwardDatagram>,
    tasks: JoinSet<()>,
}

struct Flow {
    send: mpsc::Sender<Bytes>,
    used: Instant,
    task: AbortHandle,
}

impl Datagrams {
    pub(super) fn new(port: u16) -> Self {
        let (answer, answers) = mpsc::channel(ANSWERS_MAX);
        let flows = Flows { port, by_peer: BTreeMap::new(), answer, tasks: JoinSet::new() };
        Self { flows, answers }
    }

    /// Carries datagrams until the stream ends.
    pub(super) async fn carry(
        &mut self,
        reader: &mut FrameReader<impl AsyncRead + Unpin>,
        writer: &mut FrameWriter<impl AsyncWrite + Unpin>,
    ) {
        let hear = async {
            while let Ok(Some(frame)) = reader.next().await {
                if frame.is(FrameKind::ForwardDatagram)
                    && let Ok(ForwardDatagram { peer, payload }) = frame.decode()
                    && let Ok(peer) = peer.parse()
                    && payload.len() <= DATAGRAM_MAX
                {
                    // A flow that has just ended loses it.
                    let _ = self.flows.of(peer).send(payload.into()).await;
                }
            }
        };
        let say = async {
            while let Some(answer) = self.answers.recv().await
                && writer.send_message(FrameKind::ForwardDatagram, &answer).await.is_ok()
            {
            }
        };
        tokio::select! {
            () = hear => {}
            () = say => {}
        }
    }
}

impl Flows {
    /// Where a sender's datagrams go.
    fn of(&mut self, peer: SocketAddr) -> &mpsc::Sender<Bytes> {
        if self.by_peer.get(&peer).is_none_or(|flow| flow.send.is_closed()) {
            self.make_room();
        }
        let flow = self.by_peer.entry(peer).or_insert_with(|| {
            let (send, sent) = mpsc::channel(1);
            let task = self.tasks.spawn(flow(self.port, peer, sent, self.answer.clone()));
            Flow { send, used: Instant::now(), task }
        });
        flow.used = Instant::now();
        &flow.send
    }

    fn make_room(&mut self) {
        while self.tasks.try_join_next().is_some() {}
        self.by_peer.retain(|_, flow| !flow.send.is_closed());
        if self.by_peer.len() >= FLOWS_MAX
            && let Some((&peer, oldest)) = self.by_peer.iter().min_by_key(|(_, flow)| flow.used)
        {
            oldest.task.abort();
            self.by_peer.remove(&peer);
        }
    }
}

async fn flow(
    port: u16,
    peer: SocketAddr,
    mut sent: mpsc::Receiver<Bytes>,
    answer: mpsc::Sender<ForwardDatagram>,
) {
    let mut service = match Loopback::connect(port) {
        Ok(service) => service,
        Err(error) => return tracing::debug!(%error, port, "datagrams lost"),
    };
    let mut heard = None;
    loop {
        // All branches are cancel-safe. An answer that waits for the link holds up nothing that comes.
        tokio::select! {
            Some(datagram) = sent.recv() => service.send(datagram),
            payload = service.receive(), if heard.is_none() => heard = Some(payload),
            Ok(room) = answer.reserve(), if heard.is_some() => {
                let payload = heard.take().unwrap_or_default();
                room.send(ForwardDatagram { peer: peer.to_string(), payload });
            }
            () = sleep(IDLE_MAX) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{duplex, split};
    use tokio::net::UdpSocket;

    use super::*;

    /// Has these senders ask a service over one stream; returns who each was to the service.
    async fn ask(port: &mut Datagrams, service: &UdpSocket, peers: &[String]) -> Vec<SocketAddr> {
        let [(mut reader, mut writer), (mut hears, mut says)] = <[_; 2]>::from(duplex(1 << 20))
            .map(split)
            .map(|(read, write)| (FrameReader::new(read), FrameWriter::new(write)));
        let guest = async move {
            let mut seen = Vec::new();
            for peer in peers {
                let mut datagram = ForwardDatagram { peer: peer.clone(), payload: b"?".to_vec() };
                says.send_message(FrameKind::ForwardDatagram, &datagram).await.unwrap();
                let (_, from) = service.recv_from(&mut [0; 8]).await.unwrap();
                datagram.payload = b"!".to_vec();
                service.send_to(&datagram.payload, from).await.unwrap();
                assert_eq!(hears.next().await.unwrap().unwrap().decode(), Ok(datagram));
                seen.push(from);
            }
            seen
        };
        tokio::join!(guest, port.carry(&mut reader, &mut writer)).0
    }

    #[tokio::test]
    async fn senders_stay_who_they_are_over_streams_and_are_bounded() {
        let service = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let mut port = Datagrams::new(service.local_addr().unwrap().port());
        // Whatever address the guest names, it is only a name.
        let peers: Vec<_> = (1..FLOWS_MAX * 2).map(|port| format!("192.0.2.1:{port}")).collect();
        let seen = ask(&mut port, &service, &peers[..2]).await;
        assert_ne!(seen[0], seen[1]);
        assert_eq!(ask(&mut port, &service, &peers).await[..2], seen);
        assert_eq!(port.flows.by_peer.len(), FLOWS_MAX);
    }
}
