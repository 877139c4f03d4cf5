//! The logs of a sandbox's commands: their latest output, with times. A function that takes no id
//! reads the log of the newest main command.
//!
//! The guest agent has the current log, and the node a copy that outlives the VM. Both contain what
//! the sandbox wrote, so neither the data nor the times can be trusted.

use std::time::Duration;

use towline_proto::frame::FrameKind;
use towline_proto::ids::ExecId;
use towline_proto::v1::StreamErrorCode::{NotRunning, UnknownExec, Unsupported};
use towline_proto::v1::{CommandLogOpen, LogOpen, LogPart, stream_open::Kind};

use crate::transport::{Transport, receive_within, unexpected};
use crate::{Error, ErrorKind, Result};

/// The guest agent answers a waiting request after `LOG_WAIT_TIMEOUT` even without new output.
const READ_TIMEOUT: Duration = towline_proto::limits::LOG_WAIT_TIMEOUT.saturating_mul(3);
/// Number of consecutive failures that a [`Follower`] outlasts, and the interval between them.
const RETRIES_MAX: u32 = 60;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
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
    let exec_id = last.exec_id.clone();
    let offset = last.end();
    let ended = last.ended;
    request(transport, LogOpen { exec_id, offset, ended, wait: true, ..LogOpen::default() }).await
}

/// Returns a command's log from `offset` on, in any phase of the sandbox. It starts later if older
/// output was dropped. Fails with `UnknownExec` if the command has no log.
pub async fn read_command(transport: &impl Transport, id: ExecId, offset: u64) -> Result<LogPart> {
    let error = match read_command_live(transport, id, offset).await {
        Ok(part) => return Ok(part),
        Err(error) => error,
    };
    match error.kind() {
        ErrorKind::Stream(NotRunning) => read_command_stored(transport, id, offset).await,
        // The command is from an earlier boot, so nothing follows.
        ErrorKind::Stream(UnknownExec | Unsupported) => {
            let stored = read_command_stored(transport, id, offset).await.map_err(|_| error)?;
            Ok(LogPart { ended: true, ..stored })
        }
        _ => Err(error),
    }
}

/// Like [`read_command`], for a command of a running sandbox since its latest boot.
pub async fn read_command_live(
    transport: &impl Transport,
    id: ExecId,
    offset: u64,
) -> Result<LogPart> {
    let open = CommandLogOpen { exec_id: id.to_vec(), offset, ..CommandLogOpen::default() };
    match exchange(transport, Kind::CommandLog(open)).await {
        // An older guest agent has only the log of the newest main command.
        Err(error) if error.kind() == ErrorKind::Stream(Unsupported) => {
            let open = LogOpen { exec_id: id.to_vec(), offset, ..LogOpen::default() };
            let newest = request(transport, open).await?;
            if newest.exec_id == id.as_bytes() { Ok(newest) } else { Err(error) }
        }
        answer => answer,
    }
}

/// Like [`read_command`], for the node's copy. It may lack the last second.
pub async fn read_command_stored(
    transport: &impl Transport,
    id: ExecId,
    offset: u64,
) -> Result<LogPart> {
    let open = CommandLogOpen { exec_id: id.to_vec(), offset, stored: true, ..Default::default() };
    exchange(transport, Kind::CommandLog(open)).await
}

/// Like [`read_after`], and stays with the command of `last`. Fails with `UnknownExec` if the guest no
/// longer has its log.
pub async fn read_command_after(transport: &impl Transport, last: &LogPart) -> Result<LogPart> {
    let open = CommandLogOpen {
        exec_id: last.exec_id.clone(),
        offset: last.end(),
        ended: last.ended,
        wait: true,
        stored: false,
    };
    match exchange(transport, Kind::CommandLog(open)).await {
        Err(error) if error.kind() == ErrorKind::Stream(Unsupported) => {
            let newest = read_after(transport, last).await?;
            if newest.exec_id != last.exec_id {
                return Err(Error::new(ErrorKind::Stream(UnknownExec), "a newer log replaced it"));
            }
            Ok(newest)
        }
        answer => answer,
    }
}

/// A reader of one command's log as it grows. It neither wakes the sandbox nor displaces the
/// command's client.
#[derive(Debug)]
pub struct Follower {
    id: ExecId,
    /// The position after the latest part, without records.
    position: LogPart,
    has_begun: bool,
}

impl Follower {
    /// Creates a reader that starts at `offset`.
    pub fn new(id: ExecId, offset: u64) -> Self {
        let position = LogPart { exec_id: id.to_vec(), offset, ..LogPart::default() };
        Self { id, position, has_begun: false }
    }

    /// Waits for the next part, which may be empty or start after a gap. Returns `None` after the end
    /// of the output. Fails with `NotRunning` if the sandbox stops running before that.
    pub async fn next(&mut self, transport: &impl Transport) -> Result<Option<LogPart>> {
        if self.position.ended {
            return Ok(None);
        }
        let mut retries = 0;
        let part = loop {
            match self.read(transport).await {
                Err(error) if error.is_retryable() && retries < RETRIES_MAX => retries += 1,
                part => break part?,
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        };

        self.has_begun = true;
        self.position.offset = part.end();
        self.position.ended = part.ended;
        Ok(Some(part))
    }

    async fn read(&self, transport: &impl Transport) -> Result<LogPart> {
        if !self.has_begun {
            return read_command(transport, self.id, self.position.offset).await;
        }

        match read_command_after(transport, &self.position).await {
            Err(error) if matches!(error.kind(), ErrorKind::Stream(NotRunning | UnknownExec)) => {
                // The guest no longer serves the log, but the node's copy may have the rest of it.
                let rest = read_command(transport, self.id, self.position.offset).await?;
                if rest.ended || !rest.records.is_empty() { Ok(rest) } else { Err(error) }
            }
            answer => answer,
        }
    }
}

async fn request(transport: &impl Transport, open: LogOpen) -> Result<LogPart> {
    exchange(transport, Kind::Log(open)).await
}

async fn exchange(transport: &impl Transport, open: Kind) -> Result<LogPart> {
    let mut stream = transport.open_stream(open).await?;
    let frame = receive_within(&mut stream.reader, OPERATION, READ_TIMEOUT).await?;
    if !frame.is(FrameKind::LogPart) {
        return Err(unexpected(&frame, OPERATION));
    }
    Ok(frame.decode()?)
}
