//! Runs a command for a channel, and hangs it up when the channel closes.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, BufReader, DuplexStream};
use tokio::sync::mpsc;
use towline_proto::builtin::program_name;
use towline_proto::limits::DATA_CHUNK_MAX;
use towline_proto::v1::{self, StreamErrorCode};
use towline_sdk::exec::{self, Control, ExitStatus};
use towline_sdk::transport::Transport;
use towline_sdk::{Error, ErrorKind};

/// The delay before each SIGHUP. Most commands exit sooner, at the end of their input.
const HANGUP_INTERVAL: Duration = Duration::from_millis(400);
/// The number of SIGHUPs after which a command is left running. On a terminal each one reaches only
/// the foreground job.
const HANGUPS_MAX: usize = 8;

/// Both ends of the queue of a command's signals and window changes.
pub(crate) type Controls = (mpsc::Sender<Control>, mpsc::Receiver<Control>);

/// Makes a command run a program of the guest agent.
pub(crate) fn builtin(start: v1::ExecStart, name: &str, arguments: &[&str]) -> v1::ExecStart {
    let arguments = arguments.iter().map(|argument| argument.as_bytes().to_vec());
    let argv = [program_name(name).into_bytes()].into_iter().chain(arguments).collect();
    v1::ExecStart { argv, builtin: name.to_owned(), cwd: b"/".to_vec(), terminal: None, ..start }
}

/// Returns the two ends of a pipe for a command's output.
pub(crate) fn pipe() -> (DuplexStream, BufReader<DuplexStream>) {
    let (writer, reader) = tokio::io::duplex(4 * DATA_CHUNK_MAX);
    (writer, BufReader::with_capacity(DATA_CHUNK_MAX, reader))
}

/// Runs a command. Returns `None` if it survives its channel, whose end `closed` reports.
pub(crate) async fn run(
    sandbox: &impl Transport,
    start: v1::ExecStart,
    stdin: impl AsyncRead + Unpin,
    (stdout, stderr): (DuplexStream, DuplexStream),
    (sender, controls): Controls,
    closed: impl Future<Output = ()>,
) -> Option<Result<ExitStatus, Error>> {
    let is_builtin = !start.builtin.is_empty();
    let hang_up = async {
        closed.await;
        for _ in 0..HANGUPS_MAX {
            tokio::time::sleep(HANGUP_INTERVAL).await;
            let _ = sender.try_send(Control::Signal(towline_proto::signal::HUP));
        }
    };

    let running = Box::pin(exec::run_controlled(sandbox, start, stdin, stdout, stderr, controls));
    let ended = tokio::select! {
        ended = running => ended,
        () = hang_up => return None,
    };

    Some(ended.map_err(|error| match error.kind() {
        ErrorKind::Stream(StreamErrorCode::CommandNotFound) if is_builtin => Error::new(
            ErrorKind::Stream(StreamErrorCode::Unsupported),
            "its guest agent supports neither SFTP nor forwarding",
        ),
        _ => error,
    }))
}

/// Copies output to a channel until that closes, and discards the rest, so that the command never
/// blocks on a closed channel.
pub(crate) async fn deliver(
    mut output: BufReader<DuplexStream>,
    mut channel: impl AsyncWrite + Unpin,
    closed: impl Future<Output = ()>,
) {
    tokio::select! {
        _ = tokio::io::copy_buf(&mut output, &mut channel) => {}
        () = closed => {}
    }
    discard(output).await;
}

/// Reads output to its end.
pub(crate) async fn discard(mut output: BufReader<DuplexStream>) {
    let _ = tokio::io::copy_buf(&mut output, &mut tokio::io::sink()).await;
}
