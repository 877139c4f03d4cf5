//! Commands that may outlive a call: starting one in the background, following it, and killing it.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Notify, mpsc};
use towline_proto::ids::ExecId;
use towline_proto::v1::{self, stream_open::Kind};

use super::{Control, Exec, ExecClient, ExecMode};
use crate::transport::{Transport, receive_within, unexpected};
use crate::{Result, ids};

/// Timeout for a command to start. The guest may first have to fetch it from the local image.
const START_TIMEOUT: Duration = Duration::from_secs(180);
/// Timeout for a killed command's exit status.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const OPERATION: &str = "start of the command";

/// Starts a command without input. The sandbox keeps its output for [`follow`].
pub async fn start_detached(sandbox: &impl Transport, command: v1::ExecStart) -> Result<ExecId> {
    let command = v1::ExecStart { detached: true, stdin_closed: true, ..command };
    let id = ids::exec_id();
    let open = ExecClient::new(id.to_vec(), ExecMode::Start(command)).open();
    let mut stream = sandbox.open_stream(Kind::Exec(open)).await?;
    let frame = receive_within(&mut stream.reader, OPERATION, START_TIMEOUT).await?;
    if !frame.is(towline_proto::frame::FrameKind::Started) {
        return Err(unexpected(&frame, OPERATION));
    }
    Ok(id)
}

/// Starts or attaches to the command of `client`, and streams its input and output until it exits.
/// Kills its process group once `kill` completes. Dropping the future leaves the command running.
pub async fn follow(
    sandbox: &impl Transport,
    mut client: ExecClient,
    io: (impl AsyncRead + Unpin, impl AsyncWrite + Unpin, impl AsyncWrite + Unpin),
    kill: impl Future<Output = ()>,
) -> Result<v1::ExitStatus> {
    client.identify(u64::from_le_bytes(ids::random()));
    let (signals, controls) = mpsc::channel(1);
    let mut exec = Exec { client, controls, ..Exec::new(Default::default(), io.0, io.1, io.2) };

    // This future never completes, so the wait goes on after the signal until the command has exited.
    let kill = async {
        kill.await;
        let _ = signals.send(Control::Signal(towline_proto::signal::KILL)).await;
        std::future::pending().await
    };

    tokio::select! {
        exited = exec.run(sandbox) => exited?,
        never = kill => never,
    };
    Ok(exec.client.exit().and_then(|exit| exit.status.clone()).unwrap_or_default())
}

/// The end of [`run_until`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Ended {
    /// The exit status. It is `None` if the command was killed, and has not exited in 10 seconds.
    pub status: Option<v1::ExitStatus>,
    /// Whether the command was still running at its deadline.
    pub was_killed: bool,
}

/// Runs a command with streamed input and output, and kills its process group if `deadline`, such
/// as a `tokio::time::sleep`, completes first.
pub async fn run_until(
    sandbox: &impl Transport,
    command: v1::ExecStart,
    io: (impl AsyncRead + Unpin, impl AsyncWrite + Unpin, impl AsyncWrite + Unpin),
    deadline: impl Future<Output = ()>,
) -> Result<Ended> {
    let client = ExecClient::new(ids::exec_id().to_vec(), ExecMode::Start(command));
    let kill = Notify::new();
    let mut following = Box::pin(follow(sandbox, client, io, kill.notified()));
    tokio::select! {
        status = &mut following => Ok(Ended { status: Some(status?), was_killed: false }),
        () = deadline => {
            kill.notify_one();
            let status = tokio::time::timeout(KILL_TIMEOUT, following).await.ok().transpose()?;
            Ok(Ended { status, was_killed: true })
        }
    }
}
