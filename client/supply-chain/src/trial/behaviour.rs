//! Records what an image's own command does, as far as that can be seen without knowing the
//! application: whether it exits, where it listens, and how it answers HTTP requests.

use std::io;
use std::time::{Duration, Instant};

use serde::Serialize;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, duplex, empty, sink};
use tokio::time::{sleep, timeout};
use towline_proto::builtin::CONNECT;
use towline_proto::v1::{self, StreamErrorCode};
use towline_sdk::exec::{self, ExitStatus};
use towline_sdk::{ErrorKind, human, ports};
use towline_workspace::build::log::Log;
use towline_workspace::error::{self, Exit, Result};
use towline_workspace::frontend::Reporter;
use towline_workspace::guest::Guest;
use towline_workspace::recipe::migration::plan::unprivileged;

use super::commands::builtin;

/// Interval between requests for the listening ports.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for further ports, once an application of unknown ports listens on one.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for one request, and for the health check.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of bytes that are compared of an answer, or of a command's output.
const CONTENT_MAX: u64 = 1 << 20;
/// Maximum number of ports that get requests.
const PORTS_MAX: usize = 8;
/// The first port of the range from which Linux picks one for a program that does not choose.
const EPHEMERAL_MIN: u16 = 32768;

/// The observations of one run.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Behaviour {
    /// The command's exit code, if it has ended.
    pub exit_code: Option<i32>,
    /// The ports on which it listened.
    pub ports: Vec<u16>,
    /// The outcome of each request.
    pub answers: Vec<Answer>,
    /// Whether the image's health check passed, if it has one and the command was running.
    pub healthy: Option<bool>,
    /// The start of the standard output of a command that has ended.
    #[serde(skip)]
    pub output: Vec<u8>,
}

/// The outcome of a GET request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Answer {
    /// The port that was asked.
    pub port: u16,
    /// The path that was requested.
    pub path: String,
    /// The status, unless there was no HTTP answer.
    pub status: Option<u16>,
    /// The media type, without parameters.
    pub content_type: String,
    /// The start of the body, unless it changes from one request to the next.
    #[serde(skip)]
    pub body: Option<Vec<u8>>,
}

/// The plan for examining one image.
#[derive(Debug)]
pub(crate) struct Examination<'a> {
    /// The ports to wait for. For a privileged one, its replacement will do.
    pub(crate) ports: &'a [u16],
    /// Whether those ports are known to open. Otherwise, any one ends the wait.
    pub(crate) needs_all_ports: bool,
    /// The paths to request from each port.
    pub(crate) paths: &'a [String],
    pub(crate) health_check: &'a [String],
    /// The time after which a command that neither listens nor exits is taken to do just that.
    pub(crate) start_timeout: Duration,
}

/// Returns the one of `listening` that is `port` or its replacement.
pub(crate) fn counterpart(listening: &[u16], port: u16) -> Option<u16> {
    [port, unprivileged(port)].into_iter().find(|port| listening.contains(port))
}

impl Examination<'_> {
    pub(super) async fn run(
        &self,
        guest: &Guest<'_>,
        reporter: &dyn Reporter,
    ) -> Result<Behaviour> {
        let mut behaviour = Behaviour::default();
        let mut log = Log::new(reporter);

        // The command's future only reports its end. The sandbox's removal stops the command.
        let ended = tokio::select! {
            ended = Box::pin(execute(guest, exec::command([""; 0]), &mut log)) => Some(ended?),
            asked = Box::pin(self.ask(guest, reporter, &mut behaviour)) => asked.map(|()| None)?,
        };

        if let Some((code, output)) = ended {
            behaviour.exit_code = Some(code);
            behaviour.output = output;
            if code != 0 {
                log.fail();
            }
        }
        Ok(behaviour)
    }

    async fn ask(
        &self,
        guest: &Guest<'_>,
        reporter: &dyn Reporter,
        behaviour: &mut Behaviour,
    ) -> Result<()> {
        let _progress = reporter.progress("waiting for the image's command to listen or exit");
        behaviour.ports = self.wait_for_ports(guest).await?;

        for &port in &behaviour.ports {
            for path in self.paths {
                // A second request shows whether the body has a time or the like in it.
                let mut answer = request(guest, port, path).await;
                let is_http = answer.status.is_some();
                if is_http && request(guest, port, path).await != answer {
                    answer.body = None;
                }
                behaviour.answers.push(answer);
                if !is_http {
                    break;
                }
            }
        }

        if !self.health_check.is_empty() {
            let command = exec::command(self.health_check.iter().cloned());
            let mut log = Log::new(reporter);
            let check = timeout(REQUEST_TIMEOUT, Box::pin(execute(guest, command, &mut log)));
            behaviour.healthy = Some(matches!(check.await, Ok(Ok((0, _)))));
        }
        Ok(())
    }

    async fn wait_for_ports(&self, guest: &Guest<'_>) -> Result<Vec<u16>> {
        let mut deadline = Instant::now() + self.start_timeout;
        loop {
            let all = ports::listening(guest).await?;
            let mut listening: Vec<u16> =
                all.iter().filter_map(|it| u16::try_from(it.port).ok()).collect();
            listening.retain(|port| *port < EPHEMERAL_MIN || self.ports.contains(port));
            listening.sort_unstable();
            listening.dedup();

            let expected: Vec<u16> =
                self.ports.iter().filter_map(|&port| counterpart(&listening, port)).collect();
            let is_complete = !expected.is_empty() && expected.len() == self.ports.len();
            if is_complete || Instant::now() >= deadline {
                let mut ports = if expected.is_empty() { listening } else { expected };
                ports.truncate(PORTS_MAX);
                return Ok(ports);
            }

            if !listening.is_empty() && !self.needs_all_ports {
                deadline = deadline.min(Instant::now() + SETTLE_TIMEOUT);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Runs a command, and returns its exit code and the start of its standard output.
async fn execute(
    guest: &Guest<'_>,
    command: v1::ExecStart,
    errors: &mut Log<'_>,
) -> Result<(i32, Vec<u8>)> {
    let (writer, mut reader) = duplex(64 << 10);
    let capture = async {
        let mut start = Vec::new();
        (&mut reader).take(CONTENT_MAX).read_to_end(&mut start).await?;
        tokio::io::copy(&mut reader, &mut sink()).await?;
        io::Result::Ok(start)
    };
    let (status, output) =
        tokio::join!(exec::run(guest, command, empty(), writer, &mut *errors), capture);

    let code = match status {
        Ok(ExitStatus::Code(code)) => code,
        Ok(ExitStatus::Signal(signal)) => Exit::of_signal(signal).0.into(),
        Err(cause) => {
            let code = match cause.kind() {
                ErrorKind::Stream(StreamErrorCode::CommandNotFound) => error::NOT_FOUND,
                ErrorKind::Stream(_) => error::CANNOT_EXECUTE,
                _ => return Err(cause.into()),
            };
            errors.write_all(format!("{cause}\n").as_bytes()).await?;
            code.into()
        }
    };
    Ok((code, output?))
}

/// Sends a GET request from inside the sandbox. Any failure is an answer without a status.
async fn request(guest: &Guest<'_>, port: u16, path: &str) -> Answer {
    // HTTP/1.0 makes the server close the connection, and send the body without chunks.
    let text = format!("GET {path} HTTP/1.0\r\nHost: localhost\r\nAccept: */*\r\n\r\n");
    let connect = builtin(CONNECT, ["localhost".into(), port.to_string().into()]);

    // Some servers drop a request whose connection is half closed, so the input stays open.
    let (_open, rest) = duplex(1);
    let (writer, reader) = duplex(64 << 10);
    let relay = Box::pin(exec::run(guest, connect, text.as_bytes().chain(rest), writer, sink()));
    let mut received = Vec::new();
    let exchange = async {
        let mut reading = Box::pin(read_chunks(reader, &mut received));
        tokio::select! {
            _ = &mut reading => {}
            _ = relay => drop(reading.await),
        }
    };

    // An endless answer, such as a stream of events, counts with what has arrived.
    let _ = timeout(REQUEST_TIMEOUT, exchange).await;
    Answer { port, path: path.to_owned(), ..parse(&received).unwrap_or_default() }
}

/// Reads the peer's data from the output of the program `connect`.
async fn read_chunks(mut output: impl AsyncRead + Unpin, data: &mut Vec<u8>) -> io::Result<()> {
    // An empty chunk announces the connection, and a second one its end.
    output.read_u32().await?;
    loop {
        let room = CONTENT_MAX - data.len() as u64;
        let length = u64::from(output.read_u32().await?);
        (&mut output).take(length.min(room)).read_to_end(data).await?;
        if length == 0 || length >= room {
            return Ok(());
        }
    }
}

fn parse(bytes: &[u8]) -> Option<Answer> {
    let end = bytes.windows(4).position(|window| window == b"\r\n\r\n")?;
    let head = String::from_utf8_lossy(&bytes[..end]).to_ascii_lowercase();
    let status = head.strip_prefix("http/")?.split_whitespace().nth(1)?.parse().ok()?;

    let content_type = head.lines().find_map(|line| line.strip_prefix("content-type:"));
    let content_type = content_type.and_then(|value| value.split(';').next()).unwrap_or_default();
    Some(Answer {
        status: Some(status),
        content_type: human::excerpt(content_type.trim()),
        body: Some(bytes[end + 4..].to_vec()),
        ..Answer::default()
    })
}
