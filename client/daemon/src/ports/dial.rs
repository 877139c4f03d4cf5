//! The way of one published port: from an accepted connection, or a flow of datagrams, to a stream
//! over the node's link.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::net::TcpStream;
use towline_link::stream::{LinkRecv, LinkSend};
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{StreamOpen, TcpOpen};
use towline_sdk::ids;
use towline_sdk::transport::TransportError;
use towline_streams::Memory;

use super::Scope;
use crate::clusters::Clusters;
use crate::tcp::{self, Dialer, Ended, NoStream, Stream, Target};

/// Where the connections of a port go.
#[derive(Debug, Clone)]
pub(super) struct Way {
    pub(super) clusters: Arc<Clusters>,
    pub(super) scope: Scope,
    pub(super) port: u16,
    pub(super) memory: Arc<Memory>,
    pub(super) connections: Arc<AtomicU32>,
}

impl Way {
    /// Carries one connection to its end.
    pub(super) async fn carry(&self, stream: TcpStream) {
        let _ = stream.set_nodelay(true);
        let id = ids::random();
        let _count = self.count();
        let target = Target::Port(self.port);
        match Box::pin(tcp::forward(self, id, &target, stream, &self.memory)).await {
            Ended::Closed => {}
            Ended::Refused(error) => {
                tracing::debug!(port = self.port, reason = error.message, "connection refused");
            }
            Ended::Lost(reason) => {
                tracing::info!(port = self.port, sandbox = %self.scope.sandbox, reason, "connection lost");
            }
        }
    }

    /// Counts one more, until what is returned is dropped.
    pub(super) fn count(&self) -> Count<'_> {
        self.connections.fetch_add(1, Ordering::Relaxed);
        Count(&self.connections)
    }
}

/// Counts a connection or flow until it ends, however it ends.
#[derive(Debug)]
pub(super) struct Count<'a>(&'a AtomicU32);

impl Drop for Count<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Dialer for Way {
    type Reader = LinkRecv;
    type Writer = LinkSend;

    async fn dial(
        &self,
        open: TcpOpen,
        anew: bool,
    ) -> Result<Stream<LinkRecv, LinkSend>, NoStream> {
        let stream = stream(&self.clusters, &self.scope, Kind::Tcp(open), anew);
        Box::pin(stream).await.map_err(no_stream)
    }
}

/// Opens a stream to a sandbox; `anew` after the ticket was refused.
pub(super) async fn stream(
    clusters: &Clusters,
    scope: &Scope,
    kind: Kind,
    anew: bool,
) -> Result<Stream<LinkRecv, LinkSend>, TransportError> {
    let open = StreamOpen { kind: Some(kind), ..Default::default() };
    let cluster = clusters.get(&scope.config, &scope.context).await?;
    let (stream, lease) = cluster.open_raw(scope.sandbox, &open, anew).await?;
    Ok(Stream { reader: stream.reader, writer: stream.writer, held: Some(Box::new(lease)) })
}

fn no_stream(failure: TransportError) -> NoStream {
    NoStream { message: failure.message, code: failure.code, retry: failure.retry }
}
