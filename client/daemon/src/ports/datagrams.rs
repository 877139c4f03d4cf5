//! A published UDP port: each address that datagrams come from is a flow, with a stream of its own
//! to the sandbox, for as long as something passes.
//!
//! What cannot be carried is lost, as on any way, the oldest first: nobody who sends is held up. A
//! flow whose link broke goes on over the next one. That nothing listens in the sandbox is not told.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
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
use super::dial::{self, Way};
use crate::clusters::Clusters;
use crate::tcp::Stream;

/// Flows of one port. Beyond them the one that was silent longest ends: a resolver asks each
/// question from another port.
const FLOWS_MAX: usize = 256;
/// Datagrams of a flow that wait for the link, and their bytes.
const WAITING_MAX: usize = 128;
const WAITING_BYTES_MAX: usize = 128 << 10;
/// Silence after which a flow is forgotten, as NATs do. The guest agent waits longer.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// Longest pause before another stream is opened for a flow.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Before a socket that failed is read again.
const READ_AGAIN: Duration = Duration::from_millis(50);
/// How long a sandbox is asked whether it takes datagrams.
const CHECK_MAX: Duration = Duration::from_secs(5);

/// Refuses a sandbox whose node or guest agent is too old. One that cannot be asked now is not.
pub(super) async fn check(
    clusters: &Clusters,
    scope: &Scope,
    port: u16,
) -> Result<(), TransportError> {
    let asking = async {
        let open = Kind::Udp(UdpOpen { port: port.into() });
        // With a new ticket: a kept one may be of before the sandbox was started last.
        let mut stream = Box::pin(dial::stream(clusters, scope, open, true)).await.ok()?;
        let frame = stream.reader.next().await.ok()??;
        frame.decode::<StreamError>().ok().filter(|_| frame.is(FrameKind::Error))
    };
    match timeout(CHECK_MAX, asking).await {
        Ok(Some(error)) if error.code() == StreamErrorCode::Unsupported => {
            let text = "UDP ports need a newer node agent, and a sandbox that was started since";
            let text = format!("{text}: {}", error.message);
            Err(TransportError::new(StreamErrorCode::Unsupported, text))
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Takes datagrams and sends each its way. Dropping it ends all flows of the port.
pub(super) async fn serve(socket: UdpSocket, way: Way, slots: Arc<Semaphore>) {
    let socket = Arc::new(socket);
    let (by_peer, tasks) = (BTreeMap::new(), JoinSet::new());
    let mut flows = Flows { socket: Arc::clone(&socket), way, slots, by_peer, tasks };
    let mut buffer = vec![0; DATAGRAM_MAX];
    loop {
        match socket.recv_from(&mut buffer).await {
            Ok((len, peer)) => flows.take(peer, Bytes::copy_from_slice(&buffer[..len])),
            Err(error) => {
                tracing::warn!(%error, "no datagram received");
                sleep(READ_AGAIN).await;
            }
        }
    }
}

/// The flows of one port.
struct Flows {
    socket: Arc<UdpSocket>,
    way: Way,
    slots: Arc<Semaphore>,
    by_peer: BTreeMap<SocketAddr, (Arc<Waiting>, AbortHandle)>,
    tasks: JoinSet<()>,
}

impl Flows {
    fn take(&mut self, peer: SocketAddr, datagram: Bytes) {
        while self.tasks.try_join_next().is_some() {}
        let known = self.by_peer.get(&peer).filter(|(_, task)| !task.is_finished());
        let waiting = known.map(|(waiting, _)| Arc::clone(waiting));
        if let Some(waiting) = waiting.or_else(|| self.begin(peer)) {
            waiting.put(datagram);
        }
    }

    /// Begins a flow, if as many as the daemon may have are not there already.
    fn begin(&mut self, peer: SocketAddr) -> Option<Arc<Waiting>> {
        self.by_peer.retain(|_, (_, task)| !task.is_finished());
        if self.by_peer.len() >= FLOWS_MAX {
            let oldest = self.by_peer.iter().min_by_key(|(_, (waiting, _))| waiting.lock().used);
            let oldest = oldest.map(|(peer, _)| *peer);
            if let Some((_, task)) = oldest.and_then(|peer| self.by_peer.remove(&peer)) {
                task.abort();
            }
        }
        let slot = Arc::clone(&self.slots).try_acquire_owned().ok()?;
        let waiting = Arc::new(Waiting::new());
        let flow = Flow {
            socket: Arc::clone(&self.socket),
            peer,
            way: self.way.clone(),
            waiting: Arc::clone(&waiting),
            _slot: slot,
        };
        let task = self.tasks.spawn(flow.serve());
        self.by_peer.insert(peer, (Arc::clone(&waiting), task));
        Some(waiting)
    }
}

/// What one peer says and hears.
struct Flow {
    socket: Arc<UdpSocket>,
    peer: SocketAddr,
    way: Way,
    waiting: Arc<Waiting>,
    _slot: OwnedSemaphorePermit,
}

impl Flow {
    async fn serve(self) {
        let _count = self.way.count();
        tokio::select! {
            () = self.waiting.silence() => {}
            never = self.carry() => match never {},
        }
    }

    /// Carries datagrams over one stream after another; none is opened without need.
    async fn carry(&self) -> Infallible {
        let mut pauses = ReconnectBackoff::up_to(PAUSE_MAX);
        loop {
            let first = self.waiting.next().await;
            let began = Instant::now();
            let mut ended = self.carry_over_one(first.clone(), false).await;
            if ended.is_err() {
                // Maybe it was for the ticket.
                ended = self.carry_over_one(first, true).await;
            }
            match ended {
                Ok(()) => pauses.reset(),
                Err(reason) => {
                    let Way { port, scope, .. } = &self.way;
                    tracing::debug!(port, sandbox = %scope.sandbox, reason, "datagrams lost");
                }
            }
            pauses.after(began).await;
        }
    }

    /// Carries them until the stream ends. An error says why there was none; `anew` is then of use.
    async fn carry_over_one(&self, first: Bytes, anew: bool) -> Result<(), String> {
        let open = Kind::Udp(UdpOpen { port: self.way.port.into() });
        let stream = dial::stream(&self.way.clusters, &self.way.scope, open, anew);
        let stream = Box::pin(stream).await.map_err(|failure| failure.message)?;
        let Stream { mut reader, mut writer, held: _held } = stream;
        tokio::select! {
            ended = self.hear(&mut reader) => ended,
            never = self.say(first, &mut writer) => match never {},
        }
    }

    async fn say(&self, first: Bytes, writer: &mut FrameWriter<LinkSend>) -> Infallible {
        let mut datagram = first;
        while writer.send(&Frame::raw(FrameKind::EgressDatagram, datagram)).await.is_ok() {
            datagram = self.waiting.next().await;
        }
        // Why it broke is heard.
        std::future::pending().await
    }

    async fn hear(&self, reader: &mut FrameReader<LinkRecv>) -> Result<(), String> {
        let mut is_open = false;
        loop {
            match reader.next().await {
                Ok(Some(frame)) if frame.is(FrameKind::EgressDatagram) => {
                    self.waiting.lock().used = Instant::now();
                    // What is too long for the way is lost.
                    let _ = self.socket.send_to(&frame.body, self.peer).await;
                }
                Ok(Some(frame)) if frame.is(FrameKind::EgressOpened) => is_open = true,
                Ok(Some(frame)) if frame.is(FrameKind::Error) => {
                    return Err(frame.decode::<StreamError>().unwrap_or_default().message);
                }
                Ok(Some(frame)) => {
                    return Err(format!("the guest answered with kind {}", frame.kind));
                }
                Ok(None) | Err(_) if is_open => return Ok(()),
                Ok(None) => return Err("the stream ended".to_owned()),
                Err(error) => return Err(error.to_string()),
            }
        }
    }
}

/// What a flow has for the sandbox.
struct Waiting {
    state: Mutex<State>,
    more: Notify,
}

struct State {
    datagrams: VecDeque<Bytes>,
    /// When something passed last, either way.
    used: Instant,
}

impl Waiting {
    fn new() -> Self {
        let state = State { datagrams: VecDeque::new(), used: Instant::now() };
        Self { state: Mutex::new(state), more: Notify::new() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds one; the oldest are lost where there are too many.
    fn put(&self, datagram: Bytes) {
        let mut state = self.lock();
        state.used = Instant::now();
        state.datagrams.push_back(datagram);
        let is_too_much = |waiting: &VecDeque<Bytes>| {
            waiting.len() > WAITING_MAX
                || waiting.iter().map(Bytes::len).sum::<usize>() > WAITING_BYTES_MAX
        };
        while is_too_much(&state.datagrams) {
            state.datagrams.pop_front();
        }
        drop(state);
        self.more.notify_one();
    }

    /// Waits for the next one. Cancel-safe.
    async fn next(&self) -> Bytes {
        loop {
            let next = self.lock().datagrams.pop_front();
            match next {
                Some(datagram) => return datagram,
                None => self.more.notified().await,
            }
        }
    }

    /// Waits until nothing has passed for long enough.
    async fn silence(&self) {
        loop {
            let until = self.lock().used + IDLE_MAX;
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
    async fn the_oldest_datagrams_are_lost_where_too_many_wait() {
        let waiting = Waiting::new();
        for number in 0..=WAITING_MAX {
            waiting.put(number.to_le_bytes().to_vec().into());
        }
        assert_eq!(waiting.next().await[..], 1usize.to_le_bytes());
        for number in 0..3u8 {
            waiting.put(vec![number; 65_507].into());
        }
        let all = [waiting.next().await[0], waiting.next().await[0]];
        assert_eq!((all, waiting.lock().datagrams.len()), ([1, 2], 0));
    }
}
