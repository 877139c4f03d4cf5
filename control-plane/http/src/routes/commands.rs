//! The commands of a sandbox: their list, their logs, and ending one.

use axum::Json;
use axum::extract::{Path, Query};
use axum::response::Response;
use axum::response::sse::Event;
use http::HeaderMap;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::Sender;
use towline_proto::ids::{ExecId, SandboxId};
use towline_proto::signal;
use towline_proto::v1::{self, LogRecord, StreamErrorCode};
use towline_sdk::exec::commands;
use towline_sdk::ids::id_text;
use towline_sdk::logs::{self, Follower};
use towline_sdk::transport::DirectTransport;
use towline_sdk::views::CommandView;
use towline_sdk::{ErrorKind, Reason};
use utoipa::IntoParams;
use utoipa_axum::routes;

use super::Routes;
use super::sandboxes::{NamedSandbox, SandboxPath, find};
use crate::error::{ApiError, Reply};
use crate::openapi as doc;
use crate::page::List;
use crate::streams::{self, until_refused, with_json};

pub(super) fn router() -> Routes {
    Routes::new()
        .routes(routes!(list_commands))
        .routes(routes!(get_command))
        .routes(routes!(read_log))
        .routes(routes!(follow_log))
        .routes(routes!(kill_command))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct CommandPath {
    /// The `exec_id` of the command.
    command: String,
}

impl CommandPath {
    fn id(&self) -> Result<ExecId, ApiError> {
        self.command.parse().map_err(|_| ApiError::missing("command", &self.command))
    }
}

/// Converts the error of a request about one command.
fn explain(error: towline_sdk::Error) -> ApiError {
    match error.kind() {
        ErrorKind::Stream(StreamErrorCode::UnknownExec) => {
            ApiError::new(Reason::NotFound, error.to_string())
        }
        ErrorKind::Stream(StreamErrorCode::Unsupported) => ApiError::new(
            Reason::FailedPrecondition,
            "the sandbox runs an older version of Towline: after its node is upgraded, stop it and \
             start it",
        ),
        _ => error.into(),
    }
}

/// Lists a sandbox's running and recent commands, oldest first. Does not wake the sandbox.
#[utoipa::path(get, path = "/sandboxes/{sandbox}/commands", tag = "Commands", params(SandboxPath),
    responses((status = 200, description = "The commands.", body = doc::Commands)))]
async fn list_commands(NamedSandbox(user, sandbox): NamedSandbox) -> Reply<List<CommandView>> {
    let transport = user.client.connect(&sandbox).await?;
    let all = commands::list(&transport, &sandbox).await.map_err(explain)?;
    Ok(Json(all.iter().map(CommandView::from).collect()))
}

/// Returns a command, with its exit status if it has exited.
#[utoipa::path(get, path = "/sandboxes/{sandbox}/commands/{command}", tag = "Commands",
    params(SandboxPath, CommandPath),
    responses((status = 200, description = "The command.", body = doc::Command)))]
async fn get_command(
    NamedSandbox(user, sandbox): NamedSandbox,
    Path(path): Path<CommandPath>,
) -> Reply<CommandView> {
    view(&user.client.connect(&sandbox).await?, &sandbox, path.id()?).await.map(Json)
}

async fn view(
    transport: &DirectTransport,
    sandbox: &v1::Sandbox,
    id: ExecId,
) -> Result<CommandView, ApiError> {
    let command = commands::find(transport, sandbox, id).await.map_err(explain)?;
    Ok(CommandView::from(&command))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct LogQuery {
    /// Skip this many bytes of the command's output, counting both streams.
    after: Option<u64>,
}

/// The newest output of a command.
#[derive(Serialize, JsonSchema)]
pub(crate) struct Log {
    /// The bytes that precede `output`. It exceeds `after` if older output was dropped.
    offset: u64,
    /// The output, in the order in which it was written.
    output: Vec<LogOutput>,
    /// The value of `after` that continues the log.
    next: u64,
    /// Whether the command has ended, so that no output follows.
    ended: bool,
}

/// A piece of output. Bytes that are not UTF-8 become replacement characters.
#[derive(Serialize, JsonSchema)]
pub(crate) struct LogOutput {
    /// The Unix time at which it was written.
    unix_ms: u64,
    /// `stdout` or `stderr`.
    stream: &'static str,
    /// The output itself.
    text: String,
}

impl From<&LogRecord> for LogOutput {
    fn from(record: &LogRecord) -> Self {
        Self {
            unix_ms: record.unix_ms,
            stream: if record.stderr { "stderr" } else { "stdout" },
            text: String::from_utf8_lossy(&record.data).into_owned(),
        }
    }
}

/// Returns a command's log, in any phase of the sandbox.
#[utoipa::path(get, path = "/sandboxes/{sandbox}/commands/{command}/log", tag = "Commands",
    params(SandboxPath, CommandPath, LogQuery),
    responses((status = 200, description = "The log.", body = doc::Log)))]
async fn read_log(
    NamedSandbox(user, sandbox): NamedSandbox,
    Path(path): Path<CommandPath>,
    Query(query): Query<LogQuery>,
) -> Reply<Log> {
    let transport = user.client.connect(&sandbox).await?;
    let reading = logs::read_command(&transport, path.id()?, query.after.unwrap_or(0));
    let part = reading.await.map_err(explain)?;
    let output = part.records.iter().map(LogOutput::from).collect();
    Ok(Json(Log { offset: part.offset, output, next: part.end(), ended: part.ended }))
}

/// Streams a command's log as `output` events, and then the command as an `exit` event.
///
/// The `id` of an `output` event is the value of `after` that continues the log. The header
/// `Last-Event-ID` overrides `after`.
#[utoipa::path(get, path = "/sandboxes/{sandbox}/commands/{command}/log/stream", tag = "Commands",
    params(SandboxPath, CommandPath, LogQuery),
    responses((status = 200, description = "Server-sent events.", content_type = "text/event-stream", body = doc::LogOutput)))]
async fn follow_log(
    NamedSandbox(user, sandbox): NamedSandbox,
    Path(path): Path<CommandPath>,
    Query(query): Query<LogQuery>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let id = path.id()?;
    let resumed = headers.get("last-event-id").and_then(|id| id.to_str().ok()?.parse().ok());
    let after = resumed.or(query.after).unwrap_or(0);

    let transport = user.client.connect(&sandbox).await?;
    // A missing log has to show in the status, before the stream begins.
    logs::read_command(&transport, id, u64::MAX).await.map_err(explain)?;

    let sandbox_id = id_text::<SandboxId>(&sandbox.id);
    streams::serve(user.clone(), |events| async move {
        tokio::select! {
            ended = send_log(&transport, &sandbox, id, after, &events) => ended,
            error = until_refused(|| find(&user, &sandbox_id)) => Err(error),
        }
    })
    .await
}

/// Sends output at the client's pace, so the sandbox's log is the only large buffer.
async fn send_log(
    transport: &DirectTransport,
    sandbox: &v1::Sandbox,
    id: ExecId,
    after: u64,
    events: &Sender<Event>,
) -> Result<(), ApiError> {
    let mut follower = Follower::new(id, after);
    while let Some(part) = follower.next(transport).await.map_err(explain)? {
        let mut offset = part.offset;
        for record in &part.records {
            offset = offset.saturating_add(record.data.len() as u64);
            let event = Event::default().event("output").id(offset.to_string());
            let _ = events.send(with_json(event, &LogOutput::from(record))).await;
        }
        // Read the next part only when the client has taken all events of this one.
        let _ = events.reserve_many(events.max_capacity()).await;
    }

    let command = view(transport, sandbox, id).await?;
    let _ = events.send(with_json(Event::default().event("exit"), &command)).await;
    Ok(())
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct KillRequest {
    /// The name or number of a signal, such as `TERM`: `KILL` by default.
    signal: Option<String>,
}

/// Ends a command with all of its processes, or sends them another signal. The sandbox keeps running.
#[utoipa::path(post, path = "/sandboxes/{sandbox}/commands/{command}/kill", tag = "Commands",
    params(SandboxPath, CommandPath), request_body = Option<doc::KillRequest>,
    responses((status = 200, description = "The command. After `KILL`, it has exited.", body = doc::Command)))]
async fn kill_command(
    NamedSandbox(user, sandbox): NamedSandbox,
    Path(path): Path<CommandPath>,
    request: Option<Json<KillRequest>>,
) -> Reply<CommandView> {
    let id = path.id()?;
    let signal = match request.and_then(|Json(request)| request.signal) {
        None => signal::KILL,
        Some(name) => signal::parse(&name).ok_or_else(|| {
            ApiError::invalid("`signal` must be the name or number of a signal, such as TERM")
        })?,
    };

    let sandbox = Box::new(user.client.ensure_awake(&sandbox, &()).await?);
    let transport = user.client.connect(&sandbox).await?;
    let command = commands::signal_and_find(&transport, &sandbox, id, signal).await;
    Ok(Json(CommandView::from(&command.map_err(explain)?)))
}
