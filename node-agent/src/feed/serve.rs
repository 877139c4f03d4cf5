//! Streams a feed to a client: the entries after its last sequence number, then new ones as they
//! arrive.

use std::sync::Arc;

use towline_link::stream::LinkStream;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{FeedEnd, FeedOpen, McpCall};

use super::Feed;

/// Maximum entries copied out of the feed at once.
const BATCH: usize = 128;

/// Records a call that a client's gateway reports, and acknowledges it.
pub(crate) async fn add_mcp_call(feed: &Arc<Feed>, call: McpCall, mut stream: LinkStream) {
    feed.mcp(call);
    let end = FeedEnd { last_sequence: *feed.newest.borrow() };
    if stream.writer.send(&Frame::message(FrameKind::FeedEnd, &end)).await.is_ok() {
        let _ = stream.writer.finish().await;
    }
}

/// Serves a stream that began with `open`, until the client disconnects.
pub(crate) async fn serve(feed: Arc<Feed>, open: FeedOpen, stream: LinkStream) {
    let LinkStream { mut reader, mut writer } = stream;
    let mut newest = feed.newest.subscribe();
    feed.flush();
    let work = async {
        let mut after = open.after_sequence;
        loop {
            newest.borrow_and_update();
            let batch = feed.after(after, BATCH);
            for entry in &batch {
                after = entry.sequence;
                writer.send(&Frame::message(FrameKind::FeedEntry, entry)).await?;
            }
            if !batch.is_empty() {
                continue;
            }
            if !open.follow || newest.changed().await.is_err() {
                let end = Frame::message(FrameKind::FeedEnd, &FeedEnd { last_sequence: after });
                writer.send(&end).await?;
                return writer.finish().await;
            }
        }
    };
    // The client sends nothing after OPEN, so the end of its side means that it left. Without
    // `follow`, however, it may close its side at once.
    let left = async {
        while let Ok(Some(_)) = reader.next().await {}
        if !open.follow {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        result = work => if let Err(error) = result {
            tracing::debug!(%error, "feed client disconnected");
        },
        () = left => {}
    }
}
