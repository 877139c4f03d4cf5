//! Opens streams to the node for connections, UDP flows and DNS lookups. Waits a bounded time for a
//! session, and retries if the session ends before the node responds.

use std::io;
use std::time::Duration;

use tokio::time::timeout;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{
    EgressOpen, LookupAnswer, LookupOpen, StreamError, StreamErrorCode, StreamOpen,
    stream_open::Kind,
};
use towline_streams::{FrameReader, FrameWriter, MuxHandle, MuxRecv, MuxSend, Priority};

use super::network::Shared;

/// Time to wait for a restarting node agent.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for the node to connect. Matches Linux's connect timeout.
const OPEN_TIMEOUT: Duration = Duration::from_secs(130);
/// Timeout for a DNS lookup. Clients retry after 5 s.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection failure, as presented to the workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refused {
    /// Connection refused: nothing is listening, or the policy forbids it.
    Reset,
    /// No route to host.
    Unreachable,
    /// The attempt timed out.
    Silent,
}

type Stream = (FrameReader<MuxRecv>, FrameWriter<MuxSend>);

/// Opens a connection or flow through the node.
pub(super) async fn open(shared: &Shared, open: EgressOpen) -> Result<Stream, Refused> {
    let answered = timeout(OPEN_TIMEOUT, request(shared, Kind::Egress(open), Priority::Bulk));
    let (frame, stream) = answered.await.unwrap_or(Err(Refused::Silent))?;
    if frame.is(FrameKind::EgressOpened) {
        return Ok(stream);
    }
    Err(refusal(&frame))
}

/// Resolves a name through the node.
pub(super) async fn look_up(shared: &Shared, look_up: LookupOpen) -> Option<LookupAnswer> {
    let answered =
        timeout(LOOKUP_TIMEOUT, request(shared, Kind::Lookup(look_up), Priority::Demand));
    let (frame, _) = answered.await.ok()?.ok()?;
    if frame.is(FrameKind::LookupAnswer) { frame.decode().ok() } else { None }
}

/// Maps an ERROR frame, or any unexpected frame, to a connection failure.
pub(super) fn refusal(frame: &Frame) -> Refused {
    let error: Result<StreamError, _> = frame.decode();
    match error.as_ref().map(StreamError::code) {
        Ok(StreamErrorCode::TimedOut) => Refused::Silent,
        Ok(
            StreamErrorCode::Unreachable
            | StreamErrorCode::NameNotFound
            | StreamErrorCode::NotRunning,
        ) => Refused::Unreachable,
        _ => Refused::Reset,
    }
}

/// Opens a stream and waits for its first frame.
async fn request(
    shared: &Shared,
    kind: Kind,
    priority: Priority,
) -> Result<(Frame, Stream), Refused> {
    let open = StreamOpen { kind: Some(kind), ..StreamOpen::default() };
    loop {
        let session = session(shared).await.ok_or(Refused::Unreachable)?;
        match request_on(&session, &open, priority).await {
            Ok(answer) => return Ok(answer),
            // The request was lost with the session. Retry on the next one.
            Err(_) if session.is_ended() => {}
            // The stream limit was reached, or the node closed the stream without a response.
            Err(_) => return Err(Refused::Reset),
        }
    }
}

async fn session(shared: &Shared) -> Option<MuxHandle> {
    let mut node = shared.node.subscribe();
    let alive = node.wait_for(|node| node.as_ref().is_some_and(|session| !session.is_ended()));
    timeout(SESSION_TIMEOUT, alive).await.ok()?.ok()?.clone()
}

async fn request_on(
    session: &MuxHandle,
    open: &StreamOpen,
    priority: Priority,
) -> io::Result<(Frame, Stream)> {
    let (send, receive) = session.open(priority)?;
    let mut reader = FrameReader::new(receive);
    let mut writer = FrameWriter::new(send);
    writer.send_message(FrameKind::Open, open).await?;
    let frame = reader.next().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok((frame, (reader, writer)))
}
