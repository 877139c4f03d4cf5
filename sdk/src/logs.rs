//! The log of a sandbox's newest main command: its latest output, with times.
//!
//! The guest agent has the current log, and the node a copy that outlives the VM. Both contain what
//! the sandbox wrote, so neither the data nor the times can be trusted.

use std::time::Duration;

use towline_proto::frame::FrameKind;
use towline_proto::v1::{LogOpen, LogPart, stream_open::Kind};

use crate::Result;
use crate::transport::{Transport, receive_within, unexpected};

/// The guest agent answers a waiting request after `LOG_WAIT_TIMEOUT` even without new output.
const READ_TIMEOUT: Duration = towline_proto::limits::LOG_WAIT_TIMEOUT.saturating_mul(3);
const OPERATION: &str = "log request";

/// Returns the log of a running sandbox. Its `exec_id` is empty if no main command has run since
/// the sandbox started.
pub async fn read(transport: &impl Transport) -> Result<LogPart> {
    request(transport, LogOpen::default()).await
}

/// Returns the node's copy of the log, in any phase of the sandbox. Its `exec_id` is empty if there
/// is none.
pub async fn read_stored(transport: &impl Transport) -> Result<LogPart> {
    request(transport, LogOpen { stored: true, ..LogOpen::default() }).await
}

/// Like [`read_stored`], for the main command before the latest job: an attempt's command, once its
/// check has started.
pub async fn read_previous(transport: &impl Transport) -> Result<LogPart> {
    request(transport, LogOpen { stored: true, previous: true, ..LogOpen::default() }).await
}

/// Waits for the output that follows `last`. The result may be empty, start after a gap, or belong
/// to a newer main command.
pub async fn read_after(transport: &impl Transport, last: &LogPart) -> Result<LogPart> {
    let (exec_id, offset, ended) = (last.exec_id.clone(), last.end(), last.ended);
    request(transport, LogOpen { exec_id, offset, ended, wait: true, ..LogOpen::default() }).await
}

async fn request(transport: &impl Transport, open: LogOpen) -> Result<LogPart> {
    let mut stream = transport.open_stream(Kind::Log(open)).await?;
    let frame = receive_within(&mut stream.reader, OPERATION, READ_TIMEOUT).await?;
    if !frame.is(FrameKind::LogPart) {
        return Err(unexpected(&frame, OPERATION));
    }
    Ok(frame.decode()?)
}
