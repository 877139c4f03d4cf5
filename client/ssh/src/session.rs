//! Session channels: a shell, a command or the SFTP server.

use russh::server::{Handle, Msg};
use russh::{Channel, ChannelReadHalf, ChannelWriteHalf, Sig};
use tokio::sync::oneshot;
use towline_proto::builtin::{LOGIN, SFTP_SERVER, program_name};
use towline_proto::signal;
use towline_proto::v1::{self, forward_open::Listener};
use towline_sdk::exec::ExitStatus;

use crate::command::{self, Controls};
use crate::handler::Channels;
use crate::{Sandbox, forward};

/// The code of a channel's extended data that is standard error.
const STDERR: u32 = 1;
/// The exit code after a failure that is not the command's own, as with `ssh`.
const FAILED: i32 = 255;
/// The variables by which programs recognise an SSH session. Debian's bash reads `~/.bashrc` for a
/// command only if it finds them. The connection has no addresses of its own.
const CONNECTION: [&str; 2] =
    ["SSH_CLIENT=127.0.0.1 65535 22", "SSH_CONNECTION=127.0.0.1 65535 127.0.0.1 22"];
/// The signals that RFC 4254 names.
const SIGNALS: [&str; 13] = [
    "ABRT", "ALRM", "FPE", "HUP", "ILL", "INT", "KILL", "PIPE", "QUIT", "SEGV", "TERM", "USR1",
    "USR2",
];

/// The program of a session.
pub(crate) enum Program {
    Shell,
    /// A line for the shell.
    Command(Vec<u8>),
    Sftp,
}

/// A session that the client has started.
pub(crate) struct Request {
    pub(crate) channel: Channel<Msg>,
    pub(crate) program: Program,
    /// The user, environment and terminal.
    pub(crate) start: v1::ExecStart,
    pub(crate) forwards_agent: bool,
    pub(crate) controls: Controls,
}

/// Returns the number of a signal that the protocol names.
pub(crate) fn signal_number(signal: &Sig) -> Option<i32> {
    // The library has a variant for most names, and keeps the mapping private.
    let name = match signal {
        Sig::Custom(name) => name.clone(),
        known => format!("{known:?}"),
    };
    if SIGNALS.contains(&name.as_str()) { signal::parse(&name) } else { None }
}

/// Completes a command. Programs expect to start in the home directory, as under sshd. A person at
/// a terminal starts in the sandbox's folder.
///
/// The command is a script named after [`LOGIN`]. A guest agent that has that program runs it
/// instead, and an older one runs the script, which starts `shell`.
fn with_program(start: v1::ExecStart, program: Program, shell: Vec<Vec<u8>>) -> v1::ExecStart {
    let arguments = match program {
        Program::Sftp => return command::builtin(start, SFTP_SERVER, &[]),
        Program::Shell => Vec::new(),
        Program::Command(line) => vec![b"-c".to_vec(), line],
    };

    let stays = arguments.is_empty() && start.terminal.is_some();
    let (cwd, prefix) = if stays { ("", "exec") } else { ("/", "cd 2>/dev/null; exec") };
    let mut script = vec![prefix.into()];
    script.extend(shell.iter().map(|word| quoted(word)));
    script.push(br#""$@""#.to_vec());

    let argv = ["/bin/sh".into(), "-c".into(), script.join(&b' '), program_name(LOGIN).into()];
    let argv = argv.into_iter().chain(arguments).collect();
    let env = [CONNECTION.map(Vec::from).into(), start.env].concat();
    v1::ExecStart { argv, env, cwd: cwd.into(), ..start }
}

/// Quotes a word for a POSIX shell.
fn quoted(word: &[u8]) -> Vec<u8> {
    let parts: Vec<&[u8]> = word.split(|byte| *byte == b'\'').collect();
    [b"'", &parts.join(&br"'\''"[..])[..], b"'"].concat()
}

/// Runs a session, reports its end and closes its channel.
pub(crate) async fn run<S: Sandbox>(
    sandbox: &S,
    handle: &Handle,
    channels: &Channels,
    request: Request,
) {
    let Request { channel, program, start, forwards_agent, controls } = request;
    let id = channel.id();
    let (mut reader, writer) = channel.split();
    let line_end = if start.terminal.is_some() { "\r\n" } else { "\n" };
    let mut start = with_program(start, program, sandbox.shell());

    let work = async {
        tokio::select! {
            synced = sandbox.before(&mut start) => synced?,
            () = channels.closed(id) => return Ok(None),
        }

        let mut agent = None;
        if forwards_agent {
            let listening = sandbox.listen(Listener::SshAgent(v1::SshAgentListener {})).await?;
            start.env.push([b"SSH_AUTH_SOCK=".as_slice(), &listening.path].concat());
            agent = Some(listening);
        }

        // The agent's channels must be closed, not dropped: the client exits only when it has none.
        let (is_running, has_ended) = oneshot::channel::<()>();
        let serve_agent = async {
            if let Some(agent) = agent {
                forward::relay_all(
                    agent,
                    channels,
                    async || handle.channel_open_agent().await,
                    async { drop(has_ended.await) },
                )
                .await;
            }
        };
        let run_command = async {
            let ended = relay(sandbox, start, &mut reader, &writer, controls, channels).await;
            drop(is_running);
            ended
        };

        let (ended, ()) = tokio::join!(run_command, serve_agent);
        let Some(status) = ended.transpose()? else { return Ok(None) };
        Ok::<_, S::Error>(Some((status, sandbox.after().await.err())))
    };

    let (status, error) = match work.await {
        Ok(None) => return channels.close(id),
        Ok(Some((status, None))) => (status, None),
        // A failed sync never hides the command's own failure.
        Ok(Some((status, error))) if !status.success() => (status, error),
        Ok(Some((_, Some(error)))) | Err(error) => (ExitStatus::Code(FAILED), Some(error)),
    };

    // Tell the client how the session ended, unless it closes the channel first.
    let report = async {
        if let Some(error) = error {
            let text = (sandbox.explain(error).await + "\n").replace('\n', line_end);
            let _ = writer.extended_data_bytes(STDERR, text).await;
        }
        report_exit(handle, &writer, status).await;
        let _ = writer.eof().await;
        let _ = writer.close().await;
    };
    tokio::select! {
        biased;
        () = channels.closed(id) => {}
        () = report => {}
    }
    channels.close(id);
}

/// Connects a command to a channel, until all of its output is delivered.
async fn relay(
    sandbox: &impl Sandbox,
    start: v1::ExecStart,
    reader: &mut ChannelReadHalf,
    writer: &ChannelWriteHalf<Msg>,
    controls: Controls,
    channels: &Channels,
) -> Option<towline_sdk::Result<ExitStatus>> {
    let id = writer.id();
    let (stdout, from_stdout) = command::pipe();
    let (stderr, from_stderr) = command::pipe();
    let stdin = Box::pin(reader.make_reader());
    let (ended, (), ()) = tokio::join!(
        command::run(sandbox, start, stdin, (stdout, stderr), controls, channels.closed(id)),
        command::deliver(from_stdout, Box::pin(writer.make_writer()), channels.closed(id)),
        command::deliver(
            from_stderr,
            Box::pin(writer.make_writer_ext(Some(STDERR))),
            channels.closed(id)
        ),
    );
    ended
}

async fn report_exit(handle: &Handle, writer: &ChannelWriteHalf<Msg>, status: ExitStatus) {
    let code = match status {
        ExitStatus::Code(code) => code,
        ExitStatus::Signal(signal) => match signal::name(signal)
            .filter(|name| SIGNALS.contains(name))
        {
            Some(name) => {
                let name = Sig::Custom(name.to_owned());
                let none = String::new;
                let _ = handle.exit_signal_request(writer.id(), name, false, none(), none()).await;
                return;
            }
            None => signal.saturating_add(128),
        },
    };
    let _ = writer.exit_status(code.cast_unsigned()).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_guest_agent_runs_the_command_from_home() {
        use std::os::unix::ffi::OsStrExt as _;
        let shell = ["/bin/sh", "-c", r#"printf '%s|' "$PWD" "$0" "$@""#, "it's"].map(Vec::from);
        let line = Program::Command(b"a 'b' $c".to_vec());
        let start = with_program(v1::ExecStart::default(), line, shell.into());
        let mut argv = start.argv.iter().map(|word| std::ffi::OsStr::from_bytes(word));
        let mut command = std::process::Command::new(argv.next().unwrap());
        let output = command.args(argv).env("HOME", "/dev").output().unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap(), "/dev|it's|-c|a 'b' $c|");
    }

    #[test]
    fn signals_have_their_numbers() {
        assert_eq!(signal_number(&Sig::TERM), Some(15));
        assert_eq!(signal_number(&Sig::Custom("USR2".into())), Some(12));
        assert_eq!(signal_number(&Sig::Custom("INFO@openssh.com".into())), None);
    }
}
