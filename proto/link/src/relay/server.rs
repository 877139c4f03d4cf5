//! The relay: who waits, who asks for whom, and the copying between the two.
//!
//! It holds nothing that outlives a connection: after its restart the nodes come back by themselves.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf, split};
use tokio::net::TcpStream;
use tokio::sync::{Notify, Semaphore, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;

use super::{ABSENT, FULL, WAITING, YES, keep_alive};
use towline_rpc::identity::Role;
use towline_rpc::peer::Peer;
use towline_rpc::revoked::{self, Revoked};
use towline_rpc::tls::ALPN_RELAY;

/// Connections at once, of nodes that wait and of laptops.
const CONNECTIONS_MAX: usize = 2048;
/// Laptops at once, so that they leave room for nodes.
const LAPTOPS_MAX: usize = 256;
/// Connections of one node that wait: those of before it lost its network may be among them.
const WAITING_MAX: usize = 2 * WAITING;
/// Bound on saying what one comes for.
const REQUEST_MAX: Duration = Duration::from_secs(5);
/// How long a laptop's node is waited for: it may only just have come back.
const PAIR_MAX: Duration = Duration::from_secs(3);
/// How long a node has to say that it is still there.
const WAKE_MAX: Duration = Duration::from_secs(2);
/// A node comes anew after so long, with the certificate that it has then.
const WAIT_MAX: Duration = Duration::from_secs(15 * 60);
/// A link that lives sends something both ways more often than that.
const IDLE_MAX: Duration = Duration::from_secs(25);
/// Bytes that are copied at once.
const BUFFER: usize = 32 << 10;

type Stream = Box<TlsStream<TcpStream>>;
/// Gets a connection that waits: its task sends it into what is sent in here.
type Waiter = oneshot::Sender<oneshot::Sender<Stream>>;

/// The connections of a relay; they end with it.
#[derive(Debug)]
pub(crate) struct Relay {
    nodes: Arc<Nodes>,
    revoked: watch::Receiver<Revoked>,
    connections: JoinSet<()>,
}

impl Relay {
    /// Nobody has come yet. Whoever is said to be shut out is refused.
    pub(crate) fn new(revoked: watch::Receiver<Revoked>) -> Self {
        let laptops = Semaphore::new(LAPTOPS_MAX);
        let nodes = Nodes { waiting: Mutex::default(), arrived: Notify::new(), laptops };
        Self { nodes: Arc::new(nodes), revoked, connections: JoinSet::new() }
    }

    /// Whether a connection to this port is for the relay.
    pub(crate) fn is_meant(stream: &TlsStream<TcpStream>) -> bool {
        stream.get_ref().1.alpn_protocol() == Some(ALPN_RELAY)
    }

    /// Serves a node that comes to wait, or a laptop that comes for one.
    pub(crate) fn serve(&mut self, stream: TlsStream<TcpStream>, address: SocketAddr) {
        while self.connections.try_join_next().is_some() {}
        if self.connections.len() >= CONNECTIONS_MAX {
            tracing::warn!(%address, CONNECTIONS_MAX, "too many come to relay, one was refused");
            return;
        }
        let peer = Peer::from_chain(stream.get_ref().1.peer_certificates(), address);
        let Ok(peer) = peer else { return };
        let (nodes, told) = (Arc::clone(&self.nodes), self.revoked.clone());
        self.connections.spawn(async move {
            tokio::select! {
                biased;
                () = revoked::refusal(told, &peer) => {
                    tracing::info!(%address, "not relayed any more: shut out");
                }
                ended = nodes.serve(Box::new(stream), &peer) => {
                    tracing::debug!(%address, ?ended, "left the relay");
                }
            }
        });
    }
}

/// The nodes that wait here, by name.
#[derive(Debug)]
struct Nodes {
    waiting: Mutex<BTreeMap<String, VecDeque<Waiter>>>,
    arrived: Notify,
    laptops: Semaphore,
}

impl Nodes {
    async fn serve(&self, mut stream: Stream, peer: &Peer) -> io::Result<()> {
        keep_alive(stream.get_ref().0)?;
        let wanted = timeout(REQUEST_MAX, read_name(&mut stream)).await??;
        if !wanted.is_empty() {
            return self.lead(&wanted, stream).await;
        }
        match &peer.identity {
            // By the name in its certificate: nobody waits for another's laptops.
            Some(node) if node.role() == Role::Node => self.keep(node.name(), stream).await,
            _ => Err(io::Error::other("only a node may wait")),
        }
    }

    /// Keeps a node's connection until a laptop comes for it, or it ends.
    async fn keep(&self, node: &str, mut stream: Stream) -> io::Result<()> {
        say(&mut stream, YES).await?;
        let (waiter, asked) = oneshot::channel::<oneshot::Sender<Stream>>();
        self.add(node, waiter);
        let asked = tokio::select! {
            // It has nothing to say before it is asked for: this is its end.
            _ = timeout(WAIT_MAX, stream.read_u8()) => return Ok(()),
            asked = asked => asked,
        };
        // Else newer ones have taken its place.
        if let Ok(laptop) = asked {
            let _ = laptop.send(stream);
        }
        Ok(())
    }

    fn add(&self, node: &str, waiter: Waiter) {
        let mut waiting = self.lock();
        waiting.retain(|_, connections| {
            connections.retain(|waiter| !waiter.is_closed());
            !connections.is_empty()
        });
        let connections = waiting.entry(node.to_owned()).or_default();
        if connections.len() >= WAITING_MAX {
            connections.pop_front();
        }
        connections.push_back(waiter);
        drop(waiting);
        self.arrived.notify_waiters();
    }

    /// Joins a laptop with the node that it wants, if that waits here or soon does.
    async fn lead(&self, wanted: &str, mut laptop: Stream) -> io::Result<()> {
        let Ok(_permit) = self.laptops.try_acquire() else {
            return say(&mut laptop, FULL).await;
        };
        let Ok(node) = timeout(PAIR_MAX, self.connection_of(wanted)).await else {
            return say(&mut laptop, ABSENT).await;
        };
        say(&mut laptop, YES).await?;
        tracing::debug!(node = wanted, "a laptop comes by here");
        let ((from_laptop, to_laptop), (from_node, to_node)) = (split(laptop), split(node));
        tokio::select! {
            ended = copy(from_laptop, to_node) => ended,
            ended = copy(from_node, to_laptop) => ended,
        }
    }

    async fn connection_of(&self, node: &str) -> Stream {
        loop {
            // Made before the look, it hears of all who come after that.
            let arrived = self.arrived.notified();
            while let Some(waiter) = self.newest(node) {
                if let Ok(Some(stream)) = timeout(WAKE_MAX, wake(waiter)).await {
                    return stream;
                }
            }
            arrived.await;
        }
    }

    /// The connection that is likeliest to be alive.
    fn newest(&self, node: &str) -> Option<Waiter> {
        self.lock().get_mut(node)?.pop_back()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, VecDeque<Waiter>>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Takes a connection that waits, if the node is still at its other end.
async fn wake(waiter: Waiter) -> Option<Stream> {
    let (give, given) = oneshot::channel();
    waiter.send(give).ok()?;
    let mut stream = given.await.ok()?;
    say(&mut stream, YES).await.ok()?;
    let answer = stream.read_u8().await.ok()?;
    (answer == YES).then_some(stream)
}

async fn read_name(stream: &mut Stream) -> io::Result<String> {
    let mut name = vec![0; usize::from(stream.read_u8().await?)];
    stream.read_exact(&mut name).await?;
    String::from_utf8(name).map_err(io::Error::other)
}

async fn say(stream: &mut Stream, word: u8) -> io::Result<()> {
    stream.write_u8(word).await?;
    stream.flush().await
}

/// Copies until either end is gone or falls silent.
async fn copy(mut from: ReadHalf<Stream>, mut to: WriteHalf<Stream>) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER];
    loop {
        let len = timeout(IDLE_MAX, from.read(&mut buffer)).await??;
        if len == 0 {
            return Ok(());
        }
        let write = async {
            to.write_all(&buffer[..len]).await?;
            to.flush().await
        };
        timeout(IDLE_MAX, write).await??;
    }
}
