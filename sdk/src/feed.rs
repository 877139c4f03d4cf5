//! The event feed that a node keeps for each sandbox. [`read`] and [`follow`] return decisions, notes
//! and MCP calls. A [`Filter`] selects from all events.

use std::ops::ControlFlow;
use std::time::Duration;

use towline_proto::events;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::lifecycle::{Lifecycle, PausedBy};
use towline_proto::v1::{self, FeedEntry, FeedKind, stream_open::Kind};

use crate::Result;
use crate::transport::{Transport, receive, receive_within, stalled, unexpected};

/// Timeout for each of the stored entries.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// Number of consecutive reconnections without a new entry after which [`follow`] fails.
const MAX_RECONNECTS: u32 = 60;
const OPERATION: &str = "event feed request";

/// A selection of a feed's entries. The default selects all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Filter {
    /// Only entries whose sequence number is above this one.
    pub after: u64,
    /// Only these kinds. Empty: all.
    pub kinds: Vec<FeedKind>,
    /// Only entries from this Unix time on.
    pub since_unix_ms: u64,
    /// Of the stored entries, only this many of the newest. 0: all.
    pub last: u32,
}

impl Filter {
    fn open(&self, follow: bool) -> v1::FeedOpen {
        let all = events::KINDS.map(|(kind, _)| kind);
        let kinds = if self.kinds.is_empty() { &all[..] } else { &self.kinds[..] };
        v1::FeedOpen {
            after_sequence: self.after,
            follow,
            kinds: kinds.iter().map(|kind| i32::from(*kind)).collect(),
            since_unix_ms: self.since_unix_ms,
            last: self.last,
        }
    }
}

/// Returns the stored decisions, notes and MCP calls whose sequence number is above `after`.
pub async fn read(transport: &impl Transport, after: u64) -> Result<Vec<FeedEntry>> {
    let open = v1::FeedOpen { after_sequence: after, ..Default::default() };
    collect(transport, Kind::Feed(open)).await
}

/// Returns the stored entries that a filter selects.
pub async fn read_filtered(transport: &impl Transport, filter: &Filter) -> Result<Vec<FeedEntry>> {
    let open = filter.open(false);
    let mut entries = collect(transport, Kind::Feed(open.clone())).await?;
    // An older node ignores the filter.
    entries.retain(|entry| events::is_selected(&open, entry));
    Ok(entries)
}

/// Lists the caller's removed sandboxes whose feeds a node still has, newest first. The transport
/// is that of the node's image store.
pub async fn list_removed(
    node: &impl Transport,
    which: v1::RemovedSandboxesOpen,
) -> Result<Vec<v1::RemovedSandbox>> {
    let mut stream = node.open_stream(Kind::RemovedSandboxes(which)).await?;
    let frame = receive_within(&mut stream.reader, OPERATION, READ_TIMEOUT).await?;
    if !frame.is(FrameKind::RemovedSandboxes) {
        return Err(unexpected(&frame, OPERATION));
    }
    Ok(frame.decode::<v1::RemovedSandboxes>()?.sandboxes)
}

/// Like [`read_filtered`], for a sandbox from [`list_removed`].
pub async fn read_removed(
    node: &impl Transport,
    sandbox_id: &[u8],
    filter: &Filter,
) -> Result<Vec<FeedEntry>> {
    let feed = Some(filter.open(false));
    let open = v1::RemovedFeedOpen { sandbox_id: sandbox_id.to_vec(), feed };
    collect(node, Kind::RemovedFeed(open)).await
}

async fn collect(transport: &impl Transport, kind: Kind) -> Result<Vec<FeedEntry>> {
    let opening = tokio::time::timeout(READ_TIMEOUT, transport.open_stream(kind)).await;
    let mut stream = opening.map_err(|_| stalled(OPERATION, READ_TIMEOUT))??;
    let mut entries = Vec::new();
    loop {
        match entry_of(&receive_within(&mut stream.reader, OPERATION, READ_TIMEOUT).await?)? {
            Some(entry) => entries.push(entry),
            None => return Ok(entries),
        }
    }
}

/// Returns the reason of a sandbox that a rule on its events has paused. Its desired state is still
/// running, so it resumes after that has been set to paused and back.
pub fn paused_by_rule(sandbox: &v1::Sandbox) -> Option<&str> {
    let observed = sandbox.observed.as_ref()?;
    if sandbox.lifecycle() == Lifecycle::Paused(PausedBy::Rule) {
        Some(&observed.reason)
    } else {
        None
    }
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
    after: u64,
    on_entry: impl FnMut(&FeedEntry) -> Result<(), E>,
) -> Result<(), E> {
    let open = v1::FeedOpen { after_sequence: after, follow: true, ..Default::default() };
    follow_open(transport, open, on_entry).await
}

/// Like [`follow`], for the entries that a filter selects.
pub async fn follow_filtered<E: From<crate::Error>>(
    transport: &impl Transport,
    filter: &Filter,
    on_entry: impl FnMut(&FeedEntry) -> Result<(), E>,
) -> Result<(), E> {
    follow_open(transport, filter.open(true), on_entry).await
}

async fn follow_open<E: From<crate::Error>>(
    transport: &impl Transport,
    mut open: v1::FeedOpen,
    mut on_entry: impl FnMut(&FeedEntry) -> Result<(), E>,
) -> Result<(), E> {
    let mut reconnects = 0;
    loop {
        let reading = read_stream(transport, open.clone(), |entry| {
            let is_selected = events::is_selected(&open, &entry);

            // A new stream must continue after this entry, and no longer skip to the newest ones.
            open.after_sequence = entry.sequence;
            open.last = 0;
            reconnects = 0;

            if is_selected && let Err(error) = on_entry(&entry) {
                return ControlFlow::Break(error);
            }
            ControlFlow::Continue(())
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
    open: v1::FeedOpen,
    mut on_entry: impl FnMut(FeedEntry) -> ControlFlow<B>,
) -> Result<Option<B>> {
    let mut stream = transport.open_stream(Kind::Feed(open)).await?;
    while let Some(entry) = entry_of(&receive(&mut stream.reader, OPERATION).await?)? {
        if let ControlFlow::Break(value) = on_entry(entry) {
            return Ok(Some(value));
        }
    }
    Ok(None)
}

/// Decodes an entry. Returns `None` for the end of the feed.
fn entry_of(frame: &Frame) -> Result<Option<FeedEntry>> {
    if frame.is(FrameKind::FeedEnd) {
        Ok(None)
    } else if frame.is(FrameKind::FeedEntry) {
        Ok(Some(frame.decode()?))
    } else {
        Err(unexpected(frame, OPERATION))
    }
}
