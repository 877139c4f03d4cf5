//! The relay server: pairs clients with nodes' standby connections and copies bytes between them.
//!
//! It has no state beyond its connections. Nodes reconnect by themselves after a restart.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf, split};
use tokio::net::TcpStream;
use tokio::sync::{Notify, Semaphore, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;

use super::{ABSENT, FULL, OK, STANDBY_CONNECTIONS, keep_alive};
use towline_rpc::identity::Role;
use towline_rpc::peer::Peer;
use towline_rpc::revoked::{self, Revoked};
use towline_rpc::tls::ALPN_RELAY;

/// Limit on concurrent connections from nodes and clients together.
const CONNECTIONS_MAX: usize = 2048;
/// Limit on concurrent clients, which leaves room for nodes.
const CLIENTS_MAX: usize = 256;
/// Limit on one node's standby connections, including stale ones from before a network outage.
const STANDBY_MAX: usize = 2 * STANDBY_CONNECTIONS;
/// Timeout for reading a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time to wait for a requested node, which may be reconnecting.
const PAIR_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a node to confirm that a standby connection is alive.
const WAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// Lifetime of a standby connection. The node then reconnects with its current certificate.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Idle timeout. A live link has traffic in both directions more often than this.
const IDLE_TIMEOUT: Duration = Duration::from_secs(25);
/// Size of the copy buffer.
const BUFFER: usize = 32 << 10;

type Stream = Box<TlsStream<TcpStream>>;
/// A handle for claiming a standby connection. Its task returns the stream through the enclosed
/// sender.
type Waiter = oneshot::Sender<oneshot::Sender<Stream>>;

/// A relay. Dropping it closes its connections.
#[derive(Debug)]
pub(crate) struct Relay {
    nodes: Arc<Nodes>,
    revoked: watch::Receiver<Revoked>,
    connections: JoinSet<()>,
}

impl Relay {
    /// Creates a relay that rejects the peers in `revoked`.
    pub(crate) fn new(revoked: watch::Receiver<Revoked>) -> Self {
        let clients = Semaphore::new(CLIENTS_MAX);
        let nodes = Nodes { waiting: Mutex::default(), arrived: Notify::new(), clients };
        Self { nodes: Arc::new(nodes), revoked, connections: JoinSet::new() }
    }

    /// Returns whether the connection negotiated the relay protocol.
    pub(crate) fn is_relay_connection(stream: &TlsStream<TcpStream>) -> bool {
        stream.get_ref().1.alpn_protocol() == Some(ALPN_RELAY)
    }

    /// Serves a connection from a node or a client in a new task.
    pub(crate) fn serve(&mut self, stream: TlsStream<TcpStream>, address: SocketAddr) {
        while self.connections.try_join_next().is_some() {}
        if self.connections.len() >= CONNECTIONS_MAX {
            tracing::warn!(%address, CONNECTIONS_MAX, "too many relay connections; connection refused");
            return;
        }

        let peer = Peer::from_chain(stream.get_ref().1.peer_certificates(), address);
        let Ok(peer) = peer else { return };
        let nodes = Arc::clone(&self.nodes);
        let revocations = self.revoked.clone();
        self.connections.spawn(async move {
            tokio::select! {
                biased;
                () = revoked::wait_until_revoked(revocations, &peer) => {
                    tracing::info!(%address, "closed the relay connection of a revoked peer");
                }
                ended = nodes.serve(Box::new(stream), &peer) => {
                    tracing::debug!(%address, ?ended, "left the relay");
                }
            }
        });
    }
}

/// The standby connections, by node name.
#[derive(Debug)]
struct Nodes {
    waiting: Mutex<BTreeMap<String, VecDeque<Waiter>>>,
    arrived: Notify,
    clients: Semaphore,
}

impl Nodes {
    async fn serve(&self, mut stream: Stream, peer: &Peer) -> io::Result<()> {
        keep_alive(stream.get_ref().0)?;
        let requested_node = timeout(REQUEST_TIMEOUT, read_name(&mut stream)).await??;
        if !requested_node.is_empty() {
            return self.pair(&requested_node, stream).await;
        }

        // An empty name asks for a standby connection.
        match &peer.identity {
            // Use the certificate's name, so that no node can receive another's clients.
            Some(node) if node.role() == Role::Node => self.keep_standby(node.name(), stream).await,
            _ => Err(io::Error::other("only a node may open a standby connection")),
        }
    }

    /// Keeps a node's standby connection until a client claims it or it closes.
    async fn keep_standby(&self, node: &str, mut stream: Stream) -> io::Result<()> {
        reply(&mut stream, OK).await?;
        let (waiter, claimed) = oneshot::channel::<oneshot::Sender<Stream>>();
        self.add(node, waiter);

        let claimed = tokio::select! {
            // A node sends nothing until it is requested, so any read result ends the connection.
            _ = timeout(STANDBY_TIMEOUT, stream.read_u8()) => return Ok(()),
            claimed = claimed => claimed,
        };
        // An error means that newer connections evicted this one.
        if let Ok(client) = claimed {
            let _ = client.send(stream);
        }
        Ok(())
    }

    /// Registers a standby connection. Forgets all closed ones, and at the limit the node's oldest.
    fn add(&self, node: &str, waiter: Waiter) {
        let mut waiting = self.lock();
        waiting.retain(|_, connections| {
            connections.retain(|waiter| !waiter.is_closed());
            !connections.is_empty()
        });

        let connections = waiting.entry(node.to_owned()).or_default();
        if connections.len() >= STANDBY_MAX {
            connections.pop_front();
        }
        connections.push_back(waiter);
        drop(waiting);
        self.arrived.notify_waiters();
    }

    /// Pairs a client with the requested node, waiting briefly for the node to connect.
    async fn pair(&self, node_name: &str, mut client: Stream) -> io::Result<()> {
        let Ok(_permit) = self.clients.try_acquire() else {
            return reply(&mut client, FULL).await;
        };
        let Ok(node) = timeout(PAIR_TIMEOUT, self.connection_of(node_name)).await else {
            return reply(&mut client, ABSENT).await;
        };

        reply(&mut client, OK).await?;
        tracing::debug!(node = node_name, "relaying a client");
        let (from_client, to_client) = split(client);
        let (from_node, to_node) = split(node);
        tokio::select! {
            ended = copy(from_client, to_node) => ended,
            ended = copy(from_node, to_client) => ended,
        }
    }

    async fn connection_of(&self, node: &str) -> Stream {
        loop {
            // Subscribe before checking, so that no arrival is missed.
            let arrived = self.arrived.notified();
            while let Some(waiter) = self.newest(node) {
                if let Ok(Some(stream)) = timeout(WAKE_TIMEOUT, wake(waiter)).await {
                    return stream;
                }
            }
            arrived.await;
        }
    }

    /// Takes the node's newest standby connection, which is the most likely to be alive.
    fn newest(&self, node: &str) -> Option<Waiter> {
        self.lock().get_mut(node)?.pop_back()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, VecDeque<Waiter>>> {
        self.waiting.lock()
    }
}

/// Claims a standby connection and checks that the node is still alive.
async fn wake(waiter: Waiter) -> Option<Stream> {
    let (sender, receiver) = oneshot::channel();
    waiter.send(sender).ok()?;
    let mut stream = receiver.await.ok()?;

    reply(&mut stream, OK).await.ok()?;
    let answer = stream.read_u8().await.ok()?;
    if answer == OK { Some(stream) } else { None }
}

async fn read_name(stream: &mut Stream) -> io::Result<String> {
    let mut name = vec![0; usize::from(stream.read_u8().await?)];
    stream.read_exact(&mut name).await?;
    String::from_utf8(name).map_err(io::Error::other)
}

async fn reply(stream: &mut Stream, code: u8) -> io::Result<()> {
    stream.write_u8(code).await?;
    stream.flush().await
}

/// Copies until either end closes or the idle timeout passes.
async fn copy(mut from: ReadHalf<Stream>, mut to: WriteHalf<Stream>) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER];
    loop {
        let len = timeout(IDLE_TIMEOUT, from.read(&mut buffer)).await??;
        if len == 0 {
            return Ok(());
        }
        let write = async {
            to.write_all(&buffer[..len]).await?;
            to.flush().await
        };
        timeout(IDLE_TIMEOUT, write).await??;
    }
}
