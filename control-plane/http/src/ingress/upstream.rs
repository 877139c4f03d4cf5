//! HTTP connections to sandboxes, and the pool of idle ones.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use axum::body::Body;
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;
use towline_sdk::tunnel::Tunnel;

use super::limits::{BUFFER_MAX, IDLE_MAX, IDLE_TIMEOUT, PORT_IDLE_MAX};

/// A connection to a server in a sandbox. Dropping it closes it, unless it became a WebSocket.
#[derive(Debug)]
pub(super) struct Upstream {
    pub(super) sender: SendRequest<Body>,
    _task: AbortOnDropHandle<()>,
}

/// The requests that may share connections.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct PoolKey {
    /// The share with whose creator's rights the connection was opened. It implies the sandbox.
    pub(super) share: Vec<u8>,
    pub(super) port: u16,
    /// The generation of the sandbox's record, which a stop, a pause and a sleep raise.
    pub(super) generation: u64,
}

/// The idle connections, each with the time of its last use, oldest first.
#[derive(Debug, Default)]
pub(super) struct Pool(Mutex<HashMap<PoolKey, Vec<(Upstream, Instant)>>>);

impl Upstream {
    pub(super) async fn new(tunnel: Tunnel) -> hyper::Result<Self> {
        let mut builder = Builder::new();
        builder.max_buf_size(BUFFER_MAX);
        let (sender, connection) = builder.handshake(TokioIo::new(tunnel)).await?;
        // The connection's errors also reach the request or the body that they affect.
        let task = tokio::spawn(async { drop(connection.with_upgrades().await) });
        Ok(Self { sender, _task: AbortOnDropHandle::new(task) })
    }
}

impl Pool {
    /// Takes the newest usable connection that has been idle for less than `age_max`.
    pub(super) fn take(&self, key: &PoolKey, age_max: Duration) -> Option<Upstream> {
        let mut pool = self.0.lock();
        let idle = pool.get_mut(key)?;
        idle.retain(|(upstream, _)| !upstream.sender.is_closed());
        let newest = idle.iter().rposition(|(upstream, _)| upstream.sender.is_ready())?;
        let (_, idle_since) = &idle[newest];
        if idle_since.elapsed() >= age_max {
            return None;
        }
        Some(idle.remove(newest).0)
    }

    pub(super) fn put(&self, key: PoolKey, upstream: Upstream) {
        let mut pool = self.0.lock();
        if upstream.sender.is_closed() || pool.values().map(Vec::len).sum::<usize>() >= IDLE_MAX {
            return;
        }
        let idle = pool.entry(key).or_default();
        if idle.len() >= PORT_IDLE_MAX {
            idle.remove(0);
        }
        idle.push((upstream, Instant::now()));
    }

    /// Closes the connections that have been idle for too long, and returns whether any remain.
    pub(super) fn expire(&self) -> bool {
        let mut pool = self.0.lock();
        pool.retain(|_, idle| {
            idle.retain(|(_, since)| since.elapsed() < IDLE_TIMEOUT);
            !idle.is_empty()
        });
        !pool.is_empty()
    }
}
