//! Forwards a published UDP port. Each source address is a flow with its own stream to the sandbox,
//! and expires when idle.
//!
//! Senders are never blocked: if the stream cannot keep up, the oldest datagrams are dropped. A
//! flow whose stream breaks continues on a new one. A closed port in the sandbox is not reported to
//! the sender.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::net::UdpSocket;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use towline_link::stream::{LinkRecv, LinkSend};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::limits::DATAGRAM_MAX;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{StreamError, StreamErrorCode, UdpOpen};
use towline_sdk::network::ReconnectBackoff;
use towline_sdk::transport::TransportError;
use towline_streams::{FrameReader, FrameWriter};

use super::Scope;
use super::dial::{self, Forwarder};
use crate::clusters::Clusters;
use crate::tcp::Stream;

/// Maximum number of flows per port. The least recently used is evicted, because a DNS resolver
/// sends each query from a new port.
const FLOWS_MAX: usize = 256;
/// Maximum number and total size of the queued datagrams of a flow.
const QUEUED_DATAGRAMS_MAX: usize = 128;
const QUEUED_BYTES_MAX: usize = 128 << 10;
/// Idle time after which a flow expires, as in a NAT. The guest agent's timeout is longer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum delay before reopening a flow's stream.
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// Delay after a failed receive.
const RECEIVE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Timeout for checking that a sandbox supports UDP forwarding.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a flow's stream failed.
#[derive(Debug, thiserror::Error)]
enum FlowError {
    #[error(transparent)]
    Open(#[from] TransportError),
    #[error("{}", .0.message)]
    Refused(StreamError),
    #[error("unexpected frame of kind {0} from the guest")]
    UnexpectedFrame(u8),
    #[error("the stream ended")]
    Closed,
    #[error(transparent)]
    Read(#[from] std::io::Error),
}

/// Fails if the sandbox's node agent or guest agent is too old to forward UDP. An unreachable
/// sandbox passes the check.
pub(super) async fn check(
    clusters: &Clusters,
    scope: &Scope,
    port: u16,
) -> Result<(), TransportError> {
    let probe = async {
        let open = Kind::Udp(UdpOpen { port: port.into() });
        // Use a new ticket: a cached one may predate the sandbox's last start.
        let mut stream = dial::stream(clusters, scope, open, true).await.ok()?;
        let frame = stream.reader.next().await.ok()??;
        if frame.is(FrameKind::Error) { frame.decode::<StreamError>().ok() } else { None }
    };

    match timeout(CHECK_TIMEOUT, probe).await {
        Ok(Some(error)) if error.code() == StreamErrorCode::Unsupported => {
            let text = "UDP ports need a newer node agent, and a sandbox that was started since";
            let text = format!("{text}: {}", error.message);
            Err(TransportError::new(StreamErrorCode::Unsupported, text))
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Receives datagrams and dispatches each to its flow. Dropping the future ends all flows.
pub(super) async fn serve(socket: UdpSocket, forwarder: Forwarder, slots: Arc<Semaphore>) {
    let socket = Arc::new(socket);
    let by_peer = BTreeMap::new();
    let tasks = JoinSet::new();
    let mut flows = Flows { socket: Arc::clone(&socket), forwarder, slots, by_peer, tasks };
    let mut buffer = vec![0; DATAGRAM_MAX];
    loop {
        match socket.recv_from(&mut buffer).await {
            Ok((len, peer)) => flows.dispatch(peer, Bytes::copy_from_slice(&buffer[..len])),
            Err(error) => {
                tracing::warn!(%error, "could not receive a datagram");
                sleep(RECEIVE_RETRY_DELAY).await;
            }
        }
    }
}

/// The flows of one port.
struct Flows {
    socket: Arc<UdpSocket>,
    forwarder: Forwarder,
    slots: Arc<Semaphore>,
    by_peer: BTreeMap<SocketAddr, (Arc<Queue>, AbortHandle)>,
    tasks: JoinSet<()>,
}

impl Flows {
    fn dispatch(&mut self, peer: SocketAddr, datagram: Bytes) {
        while self.tasks.try_join_next().is_some() {}
        let known = self.by_peer.get(&peer).filter(|(_, task)| !task.is_finished());
        let queue = known.map(|(queue, _)| Arc::clone(queue));
        if let Some(queue) = queue.or_else(|| self.start_flow(peer)) {
            queue.push(datagram);
        }
    }

    /// Starts a flow. Returns `None` if the daemon's connection limit is reached.
    fn start_flow(&mut self, peer: SocketAddr) -> Option<Arc<Queue>> {
        self.by_peer.retain(|_, (_, task)| !task.is_finished());
        if self.by_peer.len() >= FLOWS_MAX {
            let oldest = self.by_peer.iter().min_by_key(|(_, (queue, _))| queue.lock().last_used);
            let oldest = oldest.map(|(peer, _)| *peer);
            if let Some((_, task)) = oldest.and_then(|peer| self.by_peer.remove(&peer)) {
                task.abort();
            }
        }

        let slot = Arc::clone(&self.slots).try_acquire_owned().ok()?;
        let queue = Arc::new(Queue::new());
        let flow = Flow {
            socket: Arc::clone(&self.socket),
            peer,
            forwarder: self.forwarder.clone(),
            queue: Arc::clone(&queue),
            _slot: slot,
        };
        let task = self.tasks.spawn(flow.serve());
        self.by_peer.insert(peer, (Arc::clone(&queue), task));
        Some(queue)
    }
}

/// The datagrams exchanged with one peer.
struct Flow {
    socket: Arc<UdpSocket>,
    peer: SocketAddr,
    forwarder: Forwarder,
    queue: Arc<Queue>,
    _slot: OwnedSemaphorePermit,
}

impl Flow {
    async fn serve(self) {
        let _count = self.forwarder.count();
        tokio::select! {
            () = self.queue.idle() => {}
            never = self.forward() => never,
        }
    }

    /// Forwards datagrams, opening a new stream on demand after each one ends.
    async fn forward(&self) -> ! {
        let mut backoff = ReconnectBackoff::up_to(MAX_BACKOFF);
        loop {
            let first = self.queue.next().await;
            let began = Instant::now();
            let mut ended = self.forward_on_stream(first.clone(), false).await;

            // If the sandbox does not run, wake it. Unless that fails, the second attempt below
            // follows.
            if let Err(FlowError::Refused(error)) = &ended
                && error.code() == StreamErrorCode::NotRunning
                && let Err(error) = self.forwarder.wake_sandbox().await
            {
                ended = Err(error.into());
            } else if ended.is_err() {
                // The ticket may have been rejected, so retry with a new one.
                ended = self.forward_on_stream(first, true).await;
            }

            match ended {
                Ok(()) => backoff.reset(),
                Err(reason) => {
                    let Forwarder { port, scope, .. } = &self.forwarder;
                    tracing::debug!(port, sandbox = %scope.sandbox, %reason, "datagrams dropped");
                }
            }
            backoff.after(began).await;
        }
    }

    /// Forwards datagrams over one stream until it ends. If `refresh` is set, a new ticket is
    /// fetched.
    async fn forward_on_stream(&self, first: Bytes, refresh: bool) -> Result<(), FlowError> {
        let open = Kind::Udp(UdpOpen { port: self.forwarder.port.into() });
        let stream = dial::stream(&self.forwarder.clusters, &self.forwarder.scope, open, refresh);
        let stream = stream.await?;
        let Stream { mut reader, mut writer, held: _guard } = stream;
        let opened = Notify::new();
        tokio::select! {
            ended = self.receive(&mut reader, &opened) => ended,
            never = self.send(first, &mut writer, &opened) => never,
        }
    }

    async fn send(&self, first: Bytes, writer: &mut FrameWriter<LinkSend>, opened: &Notify) -> ! {
        if writer.send(&Frame::raw(FrameKind::EgressDatagram, first)).await.is_ok() {
            // Only the first datagram is sent again after a refusal, so the others stay queued until
            // the guest has accepted the stream.
            opened.notified().await;
            loop {
                let frame = Frame::raw(FrameKind::EgressDatagram, self.queue.next().await);
                if writer.send(&frame).await.is_err() {
                    break;
                }
            }
        }

        // The receiving half reports the error.
        std::future::pending().await
    }

    async fn receive(
        &self,
        reader: &mut FrameReader<LinkRecv>,
        opened: &Notify,
    ) -> Result<(), FlowError> {
        let mut is_open = false;
        loop {
            match reader.next().await {
                Ok(Some(frame)) if frame.is(FrameKind::EgressDatagram) => {
                    self.queue.lock().last_used = Instant::now();
                    // A datagram that is too large to send is dropped.
                    let _ = self.socket.send_to(&frame.body, self.peer).await;
                }
                Ok(Some(frame)) if frame.is(FrameKind::EgressOpened) => {
                    is_open = true;
                    opened.notify_one();
                }
                Ok(Some(frame)) if frame.is(FrameKind::Error) => {
                    return Err(FlowError::Refused(frame.decode().unwrap_or_default()));
                }
                Ok(Some(frame)) => return Err(FlowError::UnexpectedFrame(frame.kind)),
                Ok(None) | Err(_) if is_open => return Ok(()),
                Ok(None) => return Err(FlowError::Closed),
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// A bounded queue of datagrams for the sandbox.
struct Queue {
    state: Mutex<State>,
    not_empty: Notify,
}

struct State {
    datagrams: VecDeque<Bytes>,
    /// The time of the last datagram in either direction.
    last_used: Instant,
}

impl State {
    fn is_over_limit(&self) -> bool {
        self.datagrams.len() > QUEUED_DATAGRAMS_MAX
            || self.datagrams.iter().map(Bytes::len).sum::<usize>() > QUEUED_BYTES_MAX
    }
}

impl Queue {
    fn new() -> Self {
        let state = State { datagrams: VecDeque::new(), last_used: Instant::now() };
        Self { state: Mutex::new(state), not_empty: Notify::new() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Appends a datagram, dropping the oldest ones if the queue is full.
    fn push(&self, datagram: Bytes) {
        let mut state = self.lock();
        state.last_used = Instant::now();
        state.datagrams.push_back(datagram);
        while state.is_over_limit() {
            state.datagrams.pop_front();
        }
        drop(state);
        self.not_empty.notify_one();
    }

    /// Waits for the next datagram. Cancel-safe.
    async fn next(&self) -> Bytes {
        loop {
            let next = self.lock().datagrams.pop_front();
            match next {
                Some(datagram) => return datagram,
                None => self.not_empty.notified().await,
            }
        }
    }

    /// Waits until the flow has been idle for [`IDLE_TIMEOUT`].
    async fn idle(&self) {
        loop {
            let until = self.lock().last_used + IDLE_TIMEOUT;
            if until <= Instant::now() {
                return;
            }
            sleep_until(until).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_full_queue_drops_the_oldest_datagrams() {
        let queue = Queue::new();
        for number in 0..=QUEUED_DATAGRAMS_MAX {
            queue.push(number.to_le_bytes().to_vec().into());
        }
        assert_eq!(queue.next().await[..], 1usize.to_le_bytes());
        for number in 0..3u8 {
            queue.push(vec![number; 65_507].into());
        }
        let all = [queue.next().await[0], queue.next().await[0]];
        assert_eq!((all, queue.lock().datagrams.len()), ([1, 2], 0));
    }
}
