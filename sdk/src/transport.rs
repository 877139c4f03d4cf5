//! Streams to sandboxes and to the image stores of nodes.
//!
//! A stream is one end of a Unix socket, which a [`Connector`] forwards over QUIC. The connector
//! runs either in this process ([`DirectTransport`]) or in `tow`'s daemon. Nodes only forward
//! frames, so data from a guest must be validated here before it is used.

mod connector;
mod copy;
mod error;
mod links;
mod sleep;
mod tickets;
mod wake;

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::ids::SandboxId;
use towline_proto::v1::{self, stream_open::Kind};
use towline_streams::{FrameReader, FrameWriter};

pub use connector::{Connector, PendingStream};
pub use error::TransportError;
pub use links::LinkLease;
pub use tickets::INTERACTIVE_RETRIES;
pub use wake::WAKES_MAX;

use crate::{Error, ErrorKind, Result};

/// Opens streams to one sandbox or one image store.
pub trait Transport {
    /// Opens a stream of the given kind.
    fn open_stream(&self, kind: Kind) -> impl Future<Output = Result<OpenedStream>>;
}

/// An open stream. Dropping the writer cancels the operation on the node.
#[derive(Debug)]
pub struct OpenedStream {
    /// The id of the sandbox; `None` for an image store.
    pub sandbox_id: Option<SandboxId>,
    /// Frames from the node or guest.
    pub reader: FrameReader<OwnedReadHalf>,
    /// Frames to the node or guest.
    pub writer: FrameWriter<OwnedWriteHalf>,
}

/// A transport that connects to nodes from this process.
#[derive(Debug, Clone)]
pub struct DirectTransport {
    connector: Arc<Connector>,
    admin: crate::Admin,
    target: v1::OpenSandboxStream,
}

impl DirectTransport {
    pub(crate) fn new(
        connector: Arc<Connector>,
        admin: crate::Admin,
        target: v1::OpenSandboxStream,
    ) -> Self {
        Self { connector, admin, target }
    }
}

impl Transport for DirectTransport {
    async fn open_stream(&self, kind: Kind) -> Result<OpenedStream> {
        let (ours, mut theirs) =
            UnixStream::pair().map_err(|error| Error::io("could not create a socket", error))?;
        [&ours, &theirs].into_iter().for_each(towline_system::socket::enlarge_buffers);

        let open = Some(self.admin.stream_open(kind).await?);
        let request = v1::OpenSandboxStream { open, ..self.target.clone() };
        // The box keeps dialling and waking out of the future of every stream.
        let pending = Box::pin(self.connector.open(request)).await?;
        let sandbox_id = pending.sandbox_id();

        let connector = Arc::clone(&self.connector);
        tokio::spawn(async move { connector.forward(pending, &mut theirs, BytesMut::new()).await });
        let (read, write) = ours.into_split();
        Ok(OpenedStream {
            sandbox_id,
            reader: FrameReader::new(read),
            writer: FrameWriter::new(write),
        })
    }
}

/// Reads the next frame of `operation`. An error frame and the end of the stream are errors.
pub(crate) async fn receive(
    reader: &mut FrameReader<OwnedReadHalf>,
    operation: &str,
) -> Result<Frame> {
    match reader.next().await {
        Ok(Some(frame)) if frame.is(FrameKind::Error) => {
            Err(frame.decode::<v1::StreamError>()?.into())
        }
        Ok(Some(frame)) => Ok(frame),
        Ok(None) => Err(disconnected(operation)),
        Err(error) => Err(disconnected(operation).with_source(error)),
    }
}

/// Like [`receive`], but fails if no frame arrives within `timeout`.
pub(crate) async fn receive_within(
    reader: &mut FrameReader<OwnedReadHalf>,
    operation: &str,
    timeout: Duration,
) -> Result<Frame> {
    let received = tokio::time::timeout(timeout, receive(reader, operation)).await;
    received.map_err(|_| stalled(operation, timeout))?
}

pub(crate) fn stalled(operation: &str, timeout: Duration) -> Error {
    let message = format!("the {operation} made no progress for {} s", timeout.as_secs());
    Error::new(ErrorKind::TimedOut, message)
}

pub(crate) fn disconnected(operation: &str) -> Error {
    let message = format!("lost the connection to the node during the {operation}");
    Error::new(ErrorKind::Disconnected, message)
}

pub(crate) fn unexpected(frame: &Frame, operation: &str) -> Error {
    Error::protocol(format!("unexpected frame of kind {} during the {operation}", frame.kind))
}
