//! The event feed that a node keeps for each sandbox: phase changes, egress decisions and MCP
//! calls.

use std::ops::ControlFlow;
use std::time::Duration;

use towline_proto::frame::FrameKind;
use towline_proto::v1::{self, FeedEntry, stream_open::Kind};

use crate::Result;
use crate::transport::{Transport, receive, receive_within, stalled, unexpected};

/// Timeout for reading the stored entries, which the node has in memory.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// Number of consecutive reconnections without a new entry after which [`follow`] fails.
const MAX_RECONNECTS: u32 = 60;
const OPERATION: &str = "event feed request";

/// Returns the stored entries whose sequence number is above `after`.
pub async fn read(transport: &impl Transport, after: u64) -> Result<Vec<FeedEntry>> {
    let mut entries = Vec::new();
    let reading = read_stream(transport, after, false, |entry| {
        entries.push(entry);
        ControlFlow::<()>::Continue(())
    });
    let read = tokio::time::timeout(READ_TIMEOUT, reading).await;
    read.map_err(|_| stalled(OPERATION, READ_TIMEOUT))??;
    Ok(entries)
}

/// Adds a call through the MCP gateway to the feed.
pub async fn add_mcp_call(transport: &impl Transport, call: v1::McpCall) -> Result<()> {
    let mut stream = transport.open_stream(Kind::McpCall(call)).await?;
    let frame = receive_within(&mut stream.reader, OPERATION, READ_TIMEOUT).await?;
    if frame.is(FrameKind::FeedEnd) { Ok(()) } else { Err(unexpected(&frame, OPERATION)) }
}

/// Passes every stored and future entry to `on_entry` until it fails, reconnecting when needed.
pub async fn follow<E: From<crate::Error>>(
    transport: &impl Transport,
    on_entry: impl FnMut(&FeedEntry) -> Result<(), E>,
) -> Result<(), E> {
    follow_after(transport, 0, on_entry).await
}

/// Like [`follow`], for the entries whose sequence number is above `after`.
pub async fn follow_after<E: From<crate::Error>>(
    transport: &impl Transport,
    mut after: u64,
    mut on_entry: impl FnMut(&FeedEntry) -> Result<(), E>,
) -> Result<(), E> {
    let mut reconnects = 0;
    loop {
        let reading = read_stream(transport, after, true, |entry| {
            (after, reconnects) = (entry.sequence, 0);
            on_entry(&entry).map_or_else(ControlFlow::Break, ControlFlow::Continue)
        });
        match reading.await {
            Ok(Some(error)) => return Err(error),
            Err(error) if reconnects >= MAX_RECONNECTS => return Err(error.into()),
            Ok(None) | Err(_) => reconnects += 1,
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// Reads one stream to its end, or until `on_entry` breaks with the returned value.
async fn read_stream<B>(
    transport: &impl Transport,
    after_sequence: u64,
    follow: bool,
    mut on_entry: impl FnMut(FeedEntry) -> ControlFlow<B>,
) -> Result<Option<B>> {
    let open = v1::FeedOpen { after_sequence, follow };
    let mut stream = transport.open_stream(Kind::Feed(open)).await?;
    loop {
        let frame = receive(&mut stream.reader, OPERATION).await?;
        if frame.is(FrameKind::FeedEnd) {
            return Ok(None);
        } else if !frame.is(FrameKind::FeedEntry) {
            return Err(unexpected(&frame, OPERATION));
        } else if let ControlFlow::Break(value) = on_entry(frame.decode()?) {
            return Ok(Some(value));
        }
    }
}
