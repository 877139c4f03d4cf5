//! The guest agent's side of a worker: a process that does one file operation in the workload.
//!
//! A worker has the rights of the requested user, counts against the workload's limits, and is
//! frozen with it. The workload can stop, kill or take over a worker, so its messages are untrusted.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use http::StatusCode;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::timeout;
use towline_proto::builtin::ENVD_FILES;
use towline_proto::v1::{ExecStart, StreamErrorCode, User, exit_status::How};

use super::connect::Pieces;
use super::envelope::{self, CHUNK, Decoder, HEAD_LEN, MESSAGE};
use super::error::{Error, Result};
use super::job::{Job, MESSAGE_MAX, Places, Task};
use super::program;
use crate::configure::blocking;
use crate::exec::{Daemon, ExecTable};

/// The workload's child cgroup for workers.
const CGROUP: &str = "envd";
/// Time in which an abandoned worker may finish or undo a change, before it is killed.
const GRACE_TIMEOUT: Duration = Duration::from_secs(300);
/// Time for which the cause of a worker's unexpected end is awaited.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The end of a process, or the reason why it did not start.
pub(super) type Exit = oneshot::Receiver<Result<How>>;

/// A running worker. It ends when it notices that this handle was dropped.
#[derive(Debug)]
pub(super) struct Worker {
    socket: UnixStream,
    decoder: Decoder,
    exit: Option<Exit>,
}

impl Worker {
    /// Starts a task as a user. The permit is retained until the process has gone.
    pub(super) async fn start(
        execs: &Arc<ExecTable>,
        user: &str,
        task: Task,
        permit: OwnedSemaphorePermit,
    ) -> Result<Self> {
        let (user, places) = account(execs, user).await?;
        let job = serde_json::to_vec(&Job { places, task }).map_err(cannot_start)?;
        if job.len() > MESSAGE_MAX {
            return Err(Error::too_large("the request", MESSAGE_MAX));
        }

        let (near, far) = std::os::unix::net::UnixStream::pair().map_err(cannot_start)?;
        near.set_nonblocking(true).map_err(cannot_start)?;
        let socket = UnixStream::from_std(near).map_err(cannot_start)?;

        let exit = if execs.workload().becomes_users() {
            let builtin = ENVD_FILES.into();
            let cwd = b"/".to_vec();
            let user = Some(user);
            let start = ExecStart { builtin, cwd, user, ..ExecStart::default() };
            Some(spawn(execs, start, far.into(), GRACE_TIMEOUT, Some(permit)))
        } else {
            // The binary of a host test has no built-in programs.
            let thread =
                std::thread::Builder::new().spawn(move || drop((program::serve(&far), permit)));
            thread.map_err(cannot_start)?;
            None
        };

        let mut worker = Self { socket, decoder: Decoder::new(MESSAGE_MAX), exit };
        worker.send(MESSAGE, &job).await;
        Ok(worker)
    }

    /// Sends a message. Returns false if the worker has ended, whose cause `next` then returns.
    pub(super) async fn send(&mut self, flag: u8, message: &[u8]) -> bool {
        self.socket.write_all(&envelope::encode(flag, message)).await.is_ok()
    }

    /// Returns the next piece of the answer, or `None` after the last. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>> {
        loop {
            match self.decoder.next()? {
                Some((MESSAGE, piece)) => return Ok(Some(piece)),
                Some((_, end)) => {
                    let error =
                        serde_json::from_slice::<Option<Error>>(&end).map_err(|_| garbled())?;
                    return error.map_or(Ok(None), Err);
                }
                None => {}
            }

            // Allocate the buffer only once there is something to read, because a watcher can be idle
            // for a long time.
            let _ = self.socket.readable().await;
            let mut buffer = Vec::with_capacity(HEAD_LEN + CHUNK);
            match self.socket.try_read_buf(&mut buffer) {
                Ok(1..) => self.decoder.push(&buffer),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Ok(0) | Err(_) => return Err(self.cause().await),
            }
        }
    }

    /// Returns a piece that the answer must have.
    pub(super) async fn expect(&mut self) -> Result<Bytes> {
        self.next().await?.ok_or_else(garbled)
    }

    /// Returns all pieces, once the first has shown that the task succeeds.
    pub(super) async fn answer(mut self) -> Result<Pieces> {
        let first = self.expect().await?;
        Ok(stream::iter([Ok(first)]).chain(self.rest()).boxed())
    }

    /// Returns the remaining pieces.
    pub(super) fn rest(self) -> Pieces {
        stream::try_unfold(self, |mut worker| async {
            Ok(worker.next().await?.map(|piece| (piece, worker)))
        })
        .boxed()
    }

    async fn cause(&mut self) -> Error {
        if let Some(exit) = self.exit.take()
            && let Ok(Ok(Err(error))) = timeout(EXIT_TIMEOUT, exit).await
        {
            return error;
        }
        Error::internal("the process for this file operation was killed in the sandbox: try again")
    }
}

fn cannot_start(error: impl Into<io::Error>) -> Error {
    Error::io("cannot start the file operation", &error.into())
}

pub(super) fn garbled() -> Error {
    Error::internal("the process for this file operation sent an invalid answer")
}

/// Runs a process in the workload. It is killed `grace` after the result has been dropped.
pub(super) fn spawn(
    execs: &Arc<ExecTable>,
    start: ExecStart,
    output: OwnedFd,
    grace: Duration,
    permit: Option<OwnedSemaphorePermit>,
) -> Exit {
    let execs = Arc::clone(execs);
    let (mut sender, receiver) = oneshot::channel();

    // A separate task, so that the process is always reaped.
    tokio::spawn(async move {
        let _permit = permit;
        let spawned = Daemon::spawn(&execs, start, CGROUP, output.as_fd()).await;
        drop(output);
        let daemon = match spawned {
            Ok(daemon) => daemon,
            Err(refusal) => return drop(sender.send(Err(refusal.into()))),
        };

        let abandoned = async {
            sender.closed().await;
            tokio::time::sleep(grace).await;
        };
        let exit = tokio::select! {
            exit = daemon.exit() => exit,
            () = abandoned => {
                daemon.kill();
                daemon.exit().await
            }
        };
        drop(sender.send(exit.map_err(|error| Error::io("cannot read an exit status", &error))));
    });
    receiver
}

/// Looks up a user, by default the sandbox's, and the directories for that user's paths.
pub(super) async fn account(execs: &ExecTable, name: &str) -> Result<(User, Places)> {
    let settings = execs.settings();
    let name = name.to_owned();
    let workdir = match settings.chosen_cwd() {
        None => "~".to_owned(),
        Some(path) => String::from_utf8_lossy(path).into_owned(),
    };

    let user = blocking(move || Ok(settings.resolve_user(&name, None))).await;
    let user = user.map_err(|error| Error::io("cannot look up the user", &error))?;
    let user = user.map_err(|refusal| match refusal.code {
        StreamErrorCode::Invalid => Error::new(StatusCode::UNAUTHORIZED, refusal.message),
        _ => refusal.into(),
    })?;

    let home = String::from_utf8_lossy(&user.home).into_owned();
    Ok((user, Places { home, workdir }))
}
