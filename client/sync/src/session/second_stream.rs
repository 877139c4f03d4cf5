//! Opens further streams to the sandbox, for the downloads that run beside a session.

use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::{Attempt, Opener, Stream, open};
use crate::transfer::background::StreamSource;
use crate::transfer::link;

/// Returns the source of such streams. Must be called within a Tokio runtime.
pub(super) fn source<O: Opener>(opener: Arc<O>) -> StreamSource {
    let runtime = Handle::current();
    Arc::new(move |work| {
        let opener = Arc::clone(&opener);
        let task = runtime.spawn(async move {
            let attempt = Attempt { was_refused: false, is_new: false };
            let Ok(Stream { reader, writer, held: stream_guard }) = open(&*opener, attempt).await
            else {
                return;
            };

            // No barrier is requested on this stream.
            let (_requests, mut request_rx) = mpsc::channel(1);
            link::with_stream(reader, writer, &mut request_rx, work).await;
            drop(stream_guard);
        });
        task.abort_handle()
    })
}
