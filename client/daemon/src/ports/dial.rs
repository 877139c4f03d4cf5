//! Opens the streams that carry the connections and UDP flows of a published port.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::net::TcpStream;
use towline_link::stream::{LinkRecv, LinkSend};
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{StreamOpen, TcpOpen};
use towline_sdk::ids;
use towline_sdk::transport::TransportError;
use towline_streams::MemoryBudget;

use super::Scope;
use crate::clusters::{Clusters, record};
use crate::tcp::{self, Dialer, Ended, ForwardTarget, NoStream, Stream};

/// Forwards the traffic of one published port to its sandbox.
#[derive(Debug, Clone)]
pub(super) struct Forwarder {
    pub(super) clusters: Arc<Clusters>,
    pub(super) scope: Scope,
    pub(super) port: u16,
    pub(super) memory: Arc<MemoryBudget>,
    pub(super) connections: Arc<AtomicU32>,
}

impl Forwarder {
    /// Forwards one TCP connection until it ends.
    pub(super) async fn forward(&self, stream: TcpStream) {
        let _ = stream.set_nodelay(true);
        let id = ids::random();
        let _count = self.count();
        let target = ForwardTarget::Port(self.port);
        match tcp::forward(self, id, &target, stream, &self.memory).await {
            Ended::Closed => {}
            Ended::Refused(error) => {
                tracing::debug!(port = self.port, reason = error.message, "connection refused");
            }
            Ended::Lost(reason) => {
                tracing::info!(port = self.port, sandbox = %self.scope.sandbox, reason, "connection lost");
            }
        }
    }

    /// Wakes the sandbox if it sleeps. Returns whether it may accept a stream now.
    pub(super) async fn wake_sandbox(&self) -> Result<bool, TransportError> {
        let cluster = self.clusters.get(&self.scope.config, &self.scope.context).await?;
        cluster.wake(self.scope.sandbox).await
    }

    /// Increments the port's connection count until the guard is dropped.
    pub(super) fn count(&self) -> CountGuard<'_> {
        self.connections.fetch_add(1, Ordering::Relaxed);
        CountGuard(&self.connections)
    }
}

/// A guard that decrements the connection count when dropped.
#[derive(Debug)]
pub(super) struct CountGuard<'a>(&'a AtomicU32);

impl Drop for CountGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Dialer for Forwarder {
    type Reader = LinkRecv;
    type Writer = LinkSend;

    async fn dial(
        &self,
        open: TcpOpen,
        refresh: bool,
    ) -> Result<Stream<LinkRecv, LinkSend>, NoStream> {
        let stream = stream(&self.clusters, &self.scope, Kind::Tcp(open), refresh);
        stream.await.map_err(no_stream)
    }

    async fn wake(&self) -> Result<bool, NoStream> {
        self.wake_sandbox().await.map_err(no_stream)
    }

    async fn is_asleep(&self) -> bool {
        let Scope { config, context, sandbox } = &self.scope;
        let Ok(cluster) = self.clusters.get(config, context).await else { return false };
        record(&cluster, *sandbox).await.is_some_and(|record| record.sleep.is_some())
    }
}

/// Opens a stream to a sandbox. If `refresh` is set, a new ticket is fetched.
pub(super) async fn stream(
    clusters: &Clusters,
    scope: &Scope,
    kind: Kind,
    refresh: bool,
) -> Result<Stream<LinkRecv, LinkSend>, TransportError> {
    let open = StreamOpen { kind: Some(kind), ..Default::default() };
    let cluster = clusters.get(&scope.config, &scope.context).await?;
    let (stream, lease) = cluster.open_raw(scope.sandbox, &open, refresh).await?;
    Ok(Stream { reader: stream.reader, writer: stream.writer, held: Some(Box::new(lease)) })
}

fn no_stream(failure: TransportError) -> NoStream {
    NoStream { message: failure.message, code: failure.code, retry: failure.retry }
}
