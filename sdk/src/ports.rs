//! The ports on which a running sandbox's processes listen.
//!
//! The guest reports them, so they must not be trusted.

use std::time::Duration;

use towline_proto::frame::FrameKind;
use towline_proto::ids::SandboxId;
use towline_proto::v1::{ListeningPort, PortList, PortListOpen, stream_open::Kind};

use crate::Result;
use crate::transport::{OpenedStream, Transport, receive, stalled, unexpected};

const OPERATION: &str = "request for the listening ports";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the ports that have a listener now.
pub async fn listening(transport: &impl Transport) -> Result<Vec<ListeningPort>> {
    let stream = transport.open_stream(Kind::PortList(PortListOpen { follow: false })).await?;
    let mut watch = PortWatch { stream };
    let ports = tokio::time::timeout(REQUEST_TIMEOUT, watch.next()).await;
    ports.map_err(|_| stalled(OPERATION, REQUEST_TIMEOUT))?
}

/// Starts to follow the ports that have a listener.
pub async fn watch(transport: &impl Transport) -> Result<PortWatch> {
    let stream = transport.open_stream(Kind::PortList(PortListOpen { follow: true })).await?;
    Ok(PortWatch { stream })
}

/// A sandbox's listening ports, as they change.
#[derive(Debug)]
pub struct PortWatch {
    stream: OpenedStream,
}

impl PortWatch {
    /// Returns the id of the sandbox, if the transport has reported it.
    pub fn sandbox_id(&self) -> Option<SandboxId> {
        self.stream.sandbox_id
    }

    /// Returns all listening ports: at once on the first call, and then after each change.
    pub async fn next(&mut self) -> Result<Vec<ListeningPort>> {
        let frame = receive(&mut self.stream.reader, OPERATION).await?;
        if !frame.is(FrameKind::PortList) {
            return Err(unexpected(&frame, OPERATION));
        }
        Ok(frame.decode::<PortList>()?.ports)
    }
}
