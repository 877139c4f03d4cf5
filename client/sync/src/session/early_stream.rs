//! Opens the stream to a new sandbox's guest during the initial upload. The node keeps that stream
//! waiting until the guest runs, so its handshake takes no round trip of its own.

use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use towline_filesync::wire::{self, FilesKind};
use towline_proto::v1::FilesHello;

use super::{Attempt, OpenError, Opener, Stream, open};
use crate::engine::Engine;

/// An older stream is not used, because the node will soon stop keeping it open.
const AGE_MAX: Duration = Duration::from_secs(10);
const ATTEMPT: Attempt = Attempt { was_refused: false, is_new: true };

/// A stream on which HELLO has been sent.
pub(super) struct EarlyStream<O: Opener> {
    stream: Stream<O::Reader, O::Writer>,
    hello: FilesHello,
    opened_at: Instant,
}

/// Returns a future that opens the stream if the engine's next handshake begins an initial upload.
pub(super) fn prepare<'a, O: Opener>(
    engine: &mut Engine,
    opener: &'a O,
) -> impl Future<Output = Option<EarlyStream<O>>> + use<'a, O> {
    let (sender, receiver) = oneshot::channel();
    engine.initial.next_stream = Some(sender);
    Box::pin(async move {
        let hello = receiver.await.ok()?;
        let mut stream = open(opener, ATTEMPT).await.ok()?;
        let early_hello = FilesHello { hold_commands: true, ..hello.clone() };
        stream.writer.send(&wire::frame(FilesKind::Hello, &early_hello)).await.ok()?;
        Some(EarlyStream { stream, hello, opened_at: Instant::now() })
    })
}

/// Returns the early stream if it is still usable, and otherwise opens another.
pub(super) async fn or_open<O: Opener>(
    early: Option<EarlyStream<O>>,
    engine: &mut Engine,
    opener: &O,
) -> Result<Stream<O::Reader, O::Writer>, OpenError> {
    match early.filter(|early| early.opened_at.elapsed() < AGE_MAX && early.hello == engine.hello())
    {
        Some(early) => {
            engine.initial.is_hello_sent = true;
            Ok(early.stream)
        }
        None => open(opener, ATTEMPT).await,
    }
}
