//! Streams a feed to a client: the entries after its last sequence number, then new ones as they
//! arrive.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use tokio::io::AsyncWrite;
use towline_link::stream::LinkStream;
use towline_proto::events::is_selected;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{
    DroppedEvents, FeedEnd, FeedEntry, FeedOpen, FeedSource, McpCall, feed_entry::What,
};
use towline_streams::FrameWriter;

use super::lane::Lane;
use super::{Feed, entry, file};
use crate::crashes;

/// Maximum entries copied out of the feed at once.
const BATCH: usize = 128;

/// Encoded entries, and the sequence number up to which they are complete.
type Part = (Vec<Bytes>, u64);

/// Records a call that a client's gateway reports, and acknowledges it.
pub(crate) async fn add_mcp_call(feed: &Arc<Feed>, call: McpCall, mut stream: LinkStream) {
    feed.mcp(call);
    let last = *feed.newest.borrow();
    let _ = end(&mut stream.writer, last).await;
}

/// Serves a stream that began with `open`, until the client disconnects.
pub(crate) async fn serve(feed: Arc<Feed>, mut open: FeedOpen, stream: LinkStream) {
    let LinkStream { mut reader, mut writer } = stream;
    let mut newest = feed.newest.subscribe();
    let follow = open.follow;
    feed.flush();

    let work = async {
        loop {
            newest.borrow_and_update();

            // Reading the files takes much memory, so the permit lasts until they are sent.
            let (permit, (entries, upto)) = match feed.in_memory(&open) {
                Some(part) => (None, part),
                None => (feed.backlogs.acquire().await.ok(), feed.backlog(open.clone()).await),
            };
            send(&mut writer, entries).await?;
            drop(permit);

            let has_advanced = upto > open.after_sequence;
            open.after_sequence = upto.max(open.after_sequence);
            open.last = 0;
            if has_advanced {
                continue;
            }
            if !follow || newest.changed().await.is_err() {
                return end(&mut writer, open.after_sequence).await;
            }
        }
    };

    // The client sends nothing after OPEN, so the end of its side means that it left. Without
    // `follow`, however, it may close its side at once.
    let client_gone = async {
        while let Ok(Some(_)) = reader.next().await {}
        if !follow {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        result = work => if let Err(error) = result {
            tracing::debug!(%error, "feed client disconnected");
        },
        () = client_gone => {}
    }
}

/// Serves the feed that is stored in a directory, and that nothing writes to.
pub(super) async fn serve_files(folder: PathBuf, open: FeedOpen, mut stream: LinkStream) {
    let reading =
        crashes::spawn_blocking(move || select(open_files(&folder), Vec::new(), &open, u64::MAX));
    let (entries, last) = reading.await.unwrap_or_default();
    if send(&mut stream.writer, entries).await.is_ok() {
        let _ = end(&mut stream.writer, last).await;
    }
}

async fn send<W: AsyncWrite + Unpin>(
    writer: &mut FrameWriter<W>,
    all: Vec<Bytes>,
) -> io::Result<()> {
    for body in all {
        writer.send(&Frame::raw(FrameKind::FeedEntry, body)).await?;
    }
    Ok(())
}

async fn end<W: AsyncWrite + Unpin>(writer: &mut FrameWriter<W>, last: u64) -> io::Result<()> {
    writer.send_message(FrameKind::FeedEnd, &FeedEnd { last_sequence: last }).await?;
    writer.finish().await
}

impl Feed {
    /// Returns the next entries for a reader, or `None` if it needs the files.
    fn in_memory(&self, open: &FeedOpen) -> Option<Part> {
        let after = open.after_sequence;
        let entries: Vec<FeedEntry> = if open.kinds.is_empty() {
            self.after(after, BATCH)
        } else {
            // The newest entries of the wanted kinds may be older than any that is in memory.
            if open.last != 0 {
                return None;
            }
            let state = self.lock();
            let before = state.recent.front().map_or(*self.newest.borrow(), |it| it.sequence - 1);
            let skipped = usize::try_from(after.checked_sub(before)?).ok()?;
            state.recent.iter().skip(skipped).take(BATCH).cloned().collect()
        };

        let wanted = entries.iter().filter(|entry| is_selected(open, entry));
        let wanted = wanted.map(|entry| entry.encode_to_vec().into()).collect();
        Some((wanted, entries.last().map_or(after, |entry| entry.sequence)))
    }

    /// Returns all stored entries that a reader wants.
    pub(super) async fn backlog(self: &Arc<Self>, open: FeedOpen) -> Part {
        let feed = Arc::clone(self);
        let reading = crashes::spawn_blocking(move || {
            // No file is rotated under the lock. The copies in memory make up for a full disk.
            let state = feed.lock();
            let files = open_files(&feed.folder);
            let newest = *feed.newest.borrow();
            let memory = state.entries.iter().chain(&state.recent).cloned().collect();
            drop(state);
            (select(files, memory, &open, newest).0, newest)
        });
        reading.await.unwrap_or_default()
    }
}

fn open_files(folder: &Path) -> Vec<(Option<File>, Lane)> {
    let mut files = Vec::new();
    for lane in Lane::ALL {
        files.extend(file::paths(folder, lane).map(|path| (File::open(path).ok(), lane)));
    }
    files
}

/// Merges the lanes up to the sequence number `newest`, and selects a reader's entries. Entries that
/// have been rotated out are counted in one entry, at the place of the first. Blocks.
fn select(
    files: Vec<(Option<File>, Lane)>,
    memory: Vec<FeedEntry>,
    open: &FeedOpen,
    newest: u64,
) -> Part {
    let mut all = Vec::new();
    for (source, lane) in files {
        let bytes = file::read(source, lane);
        let bodies = file::parse(&bytes).0.into_iter();
        let stored = bodies.filter_map(|body| FeedEntry::decode(body).ok());
        all.extend(stored.filter_map(|entry| summarize(&entry, open, newest)));
    }
    all.extend(memory.into_iter().filter_map(|entry| summarize(&entry, open, newest)));

    all.sort_by_key(|(sequence, ..)| *sequence);
    all.dedup_by_key(|(sequence, ..)| *sequence);
    let last = all.last().map_or(open.after_sequence, |(sequence, ..)| *sequence);

    // A gap in the sequence numbers stands for entries that have been rotated out.
    let mut previous = open.after_sequence;
    let mut missing = 0;
    let mut first_gap = None;
    for (at, (sequence, unix_ms, _)) in all.iter().enumerate() {
        if *sequence > previous + 1 && *unix_ms >= open.since_unix_ms {
            missing += sequence - previous - 1;
            first_gap.get_or_insert((at, previous + 1, *unix_ms));
        }
        previous = *sequence;
    }

    if let Some((at, sequence, unix_ms)) = first_gap {
        let dropped = DroppedEvents { kind: 0, count: missing, reason: "size limit".into() };
        let gap =
            FeedEntry { sequence, unix_ms, ..entry(FeedSource::Node, What::Dropped(dropped)) };
        all.insert(at, (sequence, unix_ms, body_if_selected(open, &gap)));
    }

    let mut bodies: Vec<Bytes> = all.into_iter().filter_map(|(.., body)| body).collect();
    if open.last > 0 {
        bodies.drain(..bodies.len().saturating_sub(open.last as usize));
    }
    (bodies, last)
}

/// Returns the sequence number, the time and the body of an entry in the requested range. An entry
/// that the reader does not want is returned without a body, so that it is not mistaken for a gap.
fn summarize(entry: &FeedEntry, open: &FeedOpen, newest: u64) -> Option<(u64, u64, Option<Bytes>)> {
    if entry.sequence <= open.after_sequence || entry.sequence > newest {
        return None;
    }
    Some((entry.sequence, entry.unix_ms, body_if_selected(open, entry)))
}

fn body_if_selected(open: &FeedOpen, entry: &FeedEntry) -> Option<Bytes> {
    is_selected(open, entry).then(|| entry.encode_to_vec().into())
}
