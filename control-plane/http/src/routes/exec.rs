//! Runs a command, and returns its output.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Json;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWrite;
use tokio::time::sleep;
use towline_proto::v1::{ExecStart, exit_status::How};
use towline_sdk::transport::DirectTransport;
use towline_sdk::{Reason, exec};
use utoipa_axum::routes;

use super::Routes;
use super::sandboxes::{NamedSandbox, SandboxPath};
use crate::error::{ApiError, Reply};
use crate::openapi as doc;

/// Maximum size of each of the two outputs in a response.
const OUTPUT_MAX: usize = 256 << 10;
const TIMEOUT_DEFAULT_S: u64 = 60;
const TIMEOUT_MAX_S: u64 = 600;

pub(super) fn router() -> Routes {
    Routes::new().routes(routes!(exec_command))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ExecRequest {
    /// The program and its arguments. No shell interprets them.
    argv: Vec<String>,
    /// Seconds after which the command is killed: 60 by default, at most 600.
    timeout_s: Option<u64>,
}

/// A finished command. Bytes of its output that are not UTF-8 become replacement characters.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ExecResult {
    /// The exit code, if the command exited.
    code: Option<i32>,
    /// The signal, if one killed the command.
    signal: Option<i32>,
    /// The first 256 KiB of standard output.
    stdout: String,
    /// The first 256 KiB of standard error.
    stderr: String,
    /// Whether further output was dropped.
    truncated: bool,
}

/// A writer that keeps the start of its input, and counts all of it.
#[derive(Default)]
struct Head {
    bytes: Vec<u8>,
    total: usize,
}

impl AsyncWrite for Head {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let room = OUTPUT_MAX - self.bytes.len();
        self.bytes.extend_from_slice(&bytes[..bytes.len().min(room)]);
        self.total = self.total.saturating_add(bytes.len());
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Runs a command without input in a running or sleeping sandbox, and waits for it.
#[utoipa::path(post, path = "/sandboxes/{sandbox}/exec", tag = "Sandboxes", params(SandboxPath),
    request_body = doc::ExecRequest,
    responses((status = 200, description = "The result, also of a command that failed.", body = doc::ExecResult)))]
async fn exec_command(
    NamedSandbox(user, sandbox): NamedSandbox,
    Json(request): Json<ExecRequest>,
) -> Reply<ExecResult> {
    let timeout_s = request.timeout_s.unwrap_or(TIMEOUT_DEFAULT_S);
    if !(1..=TIMEOUT_MAX_S).contains(&timeout_s) {
        return Err(ApiError::invalid(format!("`timeout_s` must be from 1 to {TIMEOUT_MAX_S}")));
    }
    if request.argv.is_empty() {
        return Err(ApiError::invalid("`argv` is empty: give a program and its arguments"));
    }

    let slot = user.take_slot().await?;
    // The timeout does not include the wake.
    let sandbox = Box::new(user.client.ensure_awake(&sandbox, &()).await?);
    let transport = user.client.connect(&sandbox).await?;

    // The task enforces the timeout even if the client disconnects.
    let running = tokio::spawn(async move {
        let _slot = slot;
        run(transport, request.argv, Duration::from_secs(timeout_s)).await
    });
    running.await.map_err(ApiError::internal)?.map(Json)
}

async fn run(
    transport: DirectTransport,
    argv: Vec<String>,
    timeout: Duration,
) -> Result<ExecResult, ApiError> {
    let mut stdout = Head::default();
    let mut stderr = Head::default();
    let io = (tokio::io::empty(), &mut stdout, &mut stderr);
    let command = ExecStart { keep_log: true, ..exec::command(argv) };
    let ended = exec::run_until(&transport, command, io, sleep(timeout)).await?;

    let (code, signal) = match ended.status.and_then(|status| status.how) {
        Some(How::Code(code)) => (Some(code), None),
        Some(How::Signal(signal)) => (None, Some(signal)),
        None => {
            let message = "the command timed out, and did not exit when it was killed";
            return Err(ApiError::new(Reason::OutcomeUnknown, message));
        }
    };
    Ok(ExecResult {
        code,
        signal,
        stdout: String::from_utf8_lossy(&stdout.bytes).into_owned(),
        stderr: String::from_utf8_lossy(&stderr.bytes).into_owned(),
        truncated: stdout.total.max(stderr.total) > OUTPUT_MAX,
    })
}
