//! The processes of a running sandbox: their resource usage, and signals to them.
//!
//! The guest reports the numbers and names, so they must not be trusted.

use std::time::Duration;

use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{
    ExecInfo, ExecList, ExecListOpen, KillOpen, Stats, StatsOpen, stream_open::Kind,
};

use crate::Result;
use crate::transport::{Transport, receive_within, unexpected};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the sandbox's resource usage, and with `processes` also a list of its processes.
pub async fn stats(transport: &impl Transport, processes: bool) -> Result<Stats> {
    measure(transport, StatsOpen { processes, gpus: false }).await
}

/// Returns the sandbox's resource usage, with the optional parts that `parts` selects.
pub async fn measure(transport: &impl Transport, parts: StatsOpen) -> Result<Stats> {
    let open = Kind::Stats(parts);
    Ok(request(transport, open, FrameKind::Stats, "usage request").await?.decode()?)
}

/// Returns the commands that the guest tracks, oldest first. Some of them may have exited.
pub async fn commands(transport: &impl Transport) -> Result<Vec<ExecInfo>> {
    let open = Kind::ExecList(ExecListOpen {});
    let frame = request(transport, open, FrameKind::ExecList, "request for its commands").await?;
    Ok(frame.decode::<ExecList>()?.execs)
}

/// Sends a signal to the process of the newest main command that is running.
pub async fn signal(transport: &impl Transport, signal: i32) -> Result<()> {
    let open = Kind::Kill(KillOpen { signal, all: false });
    request(transport, open, FrameKind::Killed, "signal request").await.map(drop)
}

/// Kills all processes in the sandbox, which itself keeps running.
pub async fn kill_all(transport: &impl Transport) -> Result<()> {
    let open = Kind::Kill(KillOpen { signal: towline_proto::signal::KILL, all: true });
    request(transport, open, FrameKind::Killed, "kill request").await.map(drop)
}

pub(crate) async fn request(
    transport: &impl Transport,
    open: Kind,
    answer: FrameKind,
    operation: &str,
) -> Result<Frame> {
    let mut stream = transport.open_stream(open).await?;
    let frame = receive_within(&mut stream.reader, operation, REQUEST_TIMEOUT).await?;
    if frame.is(answer) { Ok(frame) } else { Err(unexpected(&frame, operation)) }
}
