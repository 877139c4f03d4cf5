//! Runs the commands of a test in a sandbox.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;
use tokio::io::{AsyncReadExt as _, empty, sink};
use towline_images::{ImageConfig, secrets};
use towline_proto::builtin::{CONNECT, TRACE, TRACE_LOG, program_name};
use towline_proto::v1::{self, StreamErrorCode};
use towline_sdk::exec::{self, ExitStatus};
use towline_sdk::{ErrorKind, human};
use towline_workspace::build::log::Log;
use towline_workspace::error::{self, Exit, Failure, Result};
use towline_workspace::frontend::Frontend;
use towline_workspace::guest::Guest;

use super::Test;

/// Maximum length of one `--test`.
const COMMAND_MAX: usize = 16 << 10;
/// Interval between attempts to connect to the image's server.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The arguments of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Words(Vec<String>);

/// Splits a command into words as a shell does, and refuses syntax that would need a shell.
pub fn parse(text: &str) -> Result<Words, String> {
    if text.len() > COMMAND_MAX {
        return Err(format!("it is longer than {} KiB: use --test-files", COMMAND_MAX >> 10));
    }

    // Look for shell operators outside quotes. `shlex` would take them for ordinary characters.
    let mut quote = None;
    let mut chars = text.trim().chars();
    while let Some(c) = chars.next() {
        match (quote, c) {
            (None | Some('"'), '\\') => drop(chars.next()),
            (None, '\'' | '"') => quote = Some(c),
            (Some(open), _) if c == open => quote = None,
            (None, '|' | '&' | ';' | '<' | '>' | '$' | '`' | '\n') => {
                let c = c.escape_default();
                return Err(format!("`{c}` needs a shell: repeat --test, or write `sh -c '…'`"));
            }
            _ => {}
        }
    }

    match shlex::split(text) {
        None => Err("a quote is not closed".into()),
        Some(words) if words.is_empty() => Err("the command is empty".into()),
        Some(words) => Ok(Words(words)),
    }
}

/// One run of a test.
#[derive(Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Run {
    /// The digest of the tested image.
    image: String,
    /// The commands that ended, in order.
    commands: Vec<Ended>,
    /// The port on which the image's own command was serving.
    serve: Option<u16>,
    /// The reason for a failure.
    pub failure: Option<String>,
    /// The paths that a traced run looked up.
    #[serde(skip)]
    pub paths: Vec<PathBuf>,
}

#[derive(Debug, Serialize)]
struct Ended {
    /// Empty if it seems to contain a secret, because attestations are published.
    argv: Vec<String>,
    exit_code: i32,
}

/// A test that is ready to run.
pub(super) struct Commands<'a> {
    pub(super) guest: &'a Guest<'a>,
    pub(super) test: &'a Test,
    pub(super) settings: &'a ImageConfig,
    pub(super) is_traced: bool,
    pub(super) frontend: &'a dyn Frontend,
}

pub(super) fn builtin(name: &str, arguments: impl IntoIterator<Item = Vec<u8>>) -> v1::ExecStart {
    let argv = [program_name(name).into_bytes()].into_iter().chain(arguments);
    v1::ExecStart { builtin: name.to_owned(), ..exec::command(argv) }
}

impl Commands<'_> {
    pub(super) async fn run(&self, digest: &str) -> Result<Run> {
        let mut run = Run { image: digest.into(), serve: self.test.serve, ..Run::default() };
        let limit = Duration::from_secs(if self.test.timeout_s > 0 {
            self.test.timeout_s
        } else {
            1 << 30
        });
        run.failure =
            match tokio::time::timeout(limit, self.serve_and_test(&mut run.commands)).await {
                Ok(failure) => failure?,
                Err(_) => Some(format!(
                    "it did not finish within {} (--timeout)",
                    human::timeout(limit.as_secs())
                )),
            };

        if self.is_traced && run.failure.is_none() {
            let log = exec::output(self.guest, builtin(TRACE_LOG, [])).await?;
            if !(log.status.success()) {
                return Err(Failure::new("the test deleted its trace in /dev/shm"));
            }
            let paths = log.stdout.split(|byte| *byte == 0).filter(|path| !path.is_empty());
            run.paths = paths.map(|path| OsStr::from_bytes(path).into()).collect();
        }
        Ok(run)
    }

    /// Returns the reason for a failure, if there is one.
    async fn serve_and_test(&self, ended: &mut Vec<Ended>) -> Result<Option<String>> {
        let Some(port) = self.test.serve else { return self.test(ended).await };
        let argv = [&self.settings.entrypoint[..], &self.settings.cmd[..]].concat();
        if argv.is_empty() {
            let failure = Failure::usage("--serve needs an image with a command");
            return Err(failure.hint("`tow save --cmd` sets one"));
        }

        // Start the image's command, and run the tests once it listens. It runs only while its future
        // is polled.
        let mut server = Box::pin(self.execute(argv));
        tokio::select! {
            code = &mut server => {
                return Ok(Some(format!("the image's command exited with {} before it listened on port {port}", code?)));
            }
            ready = self.wait_for_port(port) => ready?,
        }

        let mut test = Box::pin(self.test(ended));
        tokio::select! {
            failure = &mut test => failure,
            // A test may stop the server.
            _ = &mut server => test.await,
        }
    }

    async fn wait_for_port(&self, port: u16) -> Result<()> {
        let _progress = self.frontend.reporter().progress(format!("waiting for port {port}"));
        loop {
            let connect = builtin(CONNECT, ["localhost".into(), port.to_string().into()]);
            let (output, mut announced) = tokio::io::duplex(64);
            let attempt = Box::pin(exec::run(self.guest, connect, empty(), output, sink()));
            // The program writes nothing until it is connected.
            let is_connected = tokio::select! {
                Ok(_) = announced.read_u8() => true,
                status = attempt => status?.success(),
            };
            if is_connected {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn test(&self, ended: &mut Vec<Ended>) -> Result<Option<String>> {
        for Words(words) in &self.test.commands {
            let exit_code = self.execute(words.iter().cloned().map(Into::into).collect()).await?;
            let is_public = secrets::scan_text("--test", &words.join(" ")).is_empty();
            ended.push(Ended {
                argv: if is_public { words.clone() } else { Vec::new() },
                exit_code,
            });
            if exit_code != 0 {
                return Ok(Some(format!(
                    "`{}` exited with {exit_code}",
                    human::excerpt(&words[0])
                )));
            }
        }
        Ok(None)
    }

    /// Runs a command with its output in the log, and returns its exit code.
    async fn execute(&self, argv: Vec<Vec<u8>>) -> Result<i32> {
        let command = if self.is_traced { builtin(TRACE, argv) } else { exec::command(argv) };
        let is_quiet = self.frontend.reporter().is_quiet();
        let mut out = Log::new(self.frontend.reporter());
        let mut err = Log::new(self.frontend.reporter());
        let code = match exec::run(self.guest, command, empty(), &mut out, &mut err).await {
            Ok(ExitStatus::Code(code)) => code,
            Ok(ExitStatus::Signal(signal)) => Exit::of_signal(signal).0.into(),
            Err(cause) => self.exit_code_of(cause)?.into(),
        };

        if code != 0 || !is_quiet {
            out.fail();
            err.fail();
        }
        Ok(code)
    }

    /// Returns the exit code of a command that could not start, or else the error.
    fn exit_code_of(&self, cause: towline_sdk::Error) -> Result<u8> {
        use StreamErrorCode::{CannotExecute, CommandNotFound, Unsupported};
        let code = match cause.kind() {
            ErrorKind::Stream(CommandNotFound | Unsupported) if self.is_traced => {
                let failure = Failure::new("the node cannot trace a test");
                return Err(failure.hint("upgrade its node agent").because(cause));
            }
            ErrorKind::Stream(CommandNotFound) => error::NOT_FOUND,
            ErrorKind::Stream(CannotExecute) => error::CANNOT_EXECUTE,
            _ => return Err(cause.into()),
        };
        self.frontend.reporter().warning(human::excerpt(&cause.to_string()));
        Ok(code)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_split_unless_they_need_a_shell() {
        let words = parse(r#"python -c 'import a; a.b("$")' \; "x > y""#).unwrap().0;
        assert_eq!(words, ["python", "-c", r#"import a; a.b("$")"#, ";", "x > y"]);
        for text in ["a && b", "a $HOME", "a\nb", "a 'b", " "] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
