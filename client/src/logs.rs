//! Prints the output of a sandbox's main command and its blocked connections.
//!
//! The output comes from the guest's log, which has times, or from the node's copy of it if the
//! sandbox has stopped since. A running sandbox may have older output in the command's spool.

mod view;

use std::time::Duration;

use clap::Args;
use towline_proto::command_log::CommandLog;
use towline_proto::limits::LOG_MAX;
use towline_proto::v1::{self, LogPart, StreamErrorCode};
use towline_sdk::exec::{ExecClient, ExecMode};
use towline_sdk::{ErrorKind, feed, human, logs};
use towline_workspace::guest::Guest;
use towline_workspace::{parse, sandbox};

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::output::events;
use crate::tunnel::exec::{self, Dialer as _, Io, Verdict};
use view::View;

/// Maximum number of consecutive attempts to read more of the log.
const MAX_RECONNECTS: u32 = 900;
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments of `tow logs`.
#[derive(Debug, Args)]
pub struct LogsArgs {
    /// Follow the output until the command exits
    #[arg(short, long)]
    pub follow: bool,
    /// Show only the last N lines, or `all`
    #[arg(short = 'n', long, value_name = "N", value_parser = parse::line_count)]
    pub tail: Option<usize>,
    /// Show only output since a time (2026-01-31T09:00, local unless it has an offset), or from the
    /// last 10m, 2h and so on
    #[arg(long, value_name = "TIME", value_parser = parse::since_ms)]
    pub since: Option<u64>,
    /// Start each line with its time
    #[arg(short, long)]
    pub timestamps: bool,
    /// List blocked connections even if stderr is not a terminal
    #[arg(long)]
    pub blocked: bool,
    /// Print blocked connections as JSON instead of the output
    #[arg(long, conflicts_with_all = ["follow", "tail", "timestamps"])]
    pub json: bool,
    /// Name or ID of the sandbox
    #[arg(value_name = "NAME")]
    pub name: String,
}

pub(crate) async fn print(args: LogsArgs, env: &Env) -> Outcome {
    let guest = Guest::named(env, &args.name).await?;
    let read_feed = async || {
        let mut entries = feed::read(&guest, 0).await?;
        entries.retain(|entry| entry.unix_ms >= args.since.unwrap_or(0));
        anyhow::Ok(entries)
    };
    if args.json {
        for object in read_feed().await?.iter().filter_map(blocked) {
            env.printer.object(&object)?;
        }
        return Ok(Exit::OK);
    }
    let shown = Box::pin(show(&args, &guest, env)).await;
    if args.blocked || env.printer.hints() {
        match read_feed().await {
            Ok(entries) => {
                events::blocked_lines(&entries).iter().for_each(|line| env.printer.note(line));
            }
            Err(error) if args.blocked => return Err(error),
            Err(error) => tracing::debug!(%error, "could not read the event feed"),
        }
    }
    shown.map(|()| Exit::OK)
}

async fn show(args: &LogsArgs, guest: &Guest<'_>, env: &Env) -> anyhow::Result<()> {
    let tail = args.tail.unwrap_or(usize::MAX);
    let mut view = View::new(args.since.unwrap_or(0), args.timestamps);
    let is_plain = tail == usize::MAX && args.since.is_none() && !args.timestamps;
    let not_running = ErrorKind::Stream(StreamErrorCode::NotRunning);
    let live = match logs::read(guest).await {
        Ok(part) if is_plain && part.attachable && (args.follow || part.offset > 0) => {
            return attach(guest, args.follow, env).await;
        }
        Ok(part) => Some(part).filter(|part| !part.exec_id.is_empty()),
        Err(error) if error.kind() == not_running => None,
        // Older nodes and guest agents serve this, and it waits for a lost connection.
        Err(_) if is_plain => return attach(guest, args.follow, env).await,
        Err(error) => return Err(sandbox::explain_unsupported(error, &guest.name()).into()),
    };
    let follows = args.follow && live.is_some();
    let part = match live {
        Some(part) => part,
        None => stored(guest).await?,
    };
    let selected = view.select(&part, tail);
    if selected.lacks_start {
        let more = if part.attachable { "; `tow logs` without options shows more" } else { "" };
        let size = human::bytes(LOG_MAX as u64);
        env.printer.note(format!("the log has only the newest {size} of output{more}"));
    }
    view.print(&selected.records)?;
    if follows { follow(guest, part, &mut view, env).await } else { Ok(()) }
}

/// Prints the output of the command before the sandbox's latest job, if it has this exec id. Returns
/// whether it did.
pub(crate) async fn show_previous(guest: &Guest<'_>, exec_id: &[u8]) -> anyhow::Result<bool> {
    let part = logs::read_previous(guest).await?;
    if part.exec_id == exec_id {
        View::new(0, false).print(&part.records)?;
    }
    Ok(part.exec_id == exec_id)
}

async fn stored(guest: &Guest<'_>) -> anyhow::Result<LogPart> {
    let name = guest.name();
    let part = logs::read_stored(guest).await;
    let part = part.map_err(|error| sandbox::explain_unsupported(error, &name))?;
    if part.exec_id.is_empty() {
        let hint = "`tow logs` shows the output of `tow run`, not of `tow exec` or `tow shell`";
        return Err(Failure::new(format!("sandbox {name} has no logs")).hint(hint).into());
    }
    Ok(part)
}

/// Prints new output until the command exits or the sandbox stops.
async fn follow(
    guest: &Guest<'_>,
    mut last: LogPart,
    view: &mut View,
    env: &Env,
) -> anyhow::Result<()> {
    let mut reconnects = 0;
    while !last.ended {
        let next = match logs::read_after(guest, &last).await {
            Ok(next) => next,
            Err(error) => match guest.verdict().await {
                Verdict::Gone(reason) => {
                    env.printer.note(reason.to_string());
                    last_words(guest, &last).await
                }
                Verdict::Asleep(_) => {
                    env.printer.note("the sandbox is asleep; the log continues when it wakes");
                    guest.outlast_sleep().await;
                    tokio::time::sleep(RECONNECT_INTERVAL).await;
                    continue;
                }
                Verdict::MayComeBack if reconnects == MAX_RECONNECTS => return Err(error.into()),
                Verdict::MayComeBack => {
                    reconnects += 1;
                    tokio::time::sleep(RECONNECT_INTERVAL).await;
                    continue;
                }
            },
        };
        if next.exec_id != last.exec_id {
            env.printer.note("the log has ended: a restart or a newer `tow run` replaced it");
            break;
        }
        if next.offset > last.end() {
            let skipped = human::bytes(next.offset - last.end());
            env.printer.note(format!("skipped {skipped} of output that came too fast"));
        }
        view.print(&view.select(&next, usize::MAX).records)?;
        last = next;
        reconnects = 0;
    }
    Ok(())
}

/// Returns the output after `last` that the node stored before the sandbox stopped.
async fn last_words(guest: &Guest<'_>, last: &LogPart) -> LogPart {
    let mut log = CommandLog::default();
    log.apply(logs::read_stored(guest).await.as_ref().unwrap_or(last));
    LogPart { ended: true, ..log.after(&last.exec_id, last.end()) }
}

/// Prints the output that the command's spool or buffer still has.
async fn attach(guest: &Guest<'_>, follow: bool, env: &Env) -> anyhow::Result<()> {
    let resume = v1::ExecResume { newest_main: true, no_follow: !follow, ..Default::default() };
    let io = Io {
        stdin: false,
        terminal: false,
        forward_signals: false,
        detach_keys: Vec::new(),
        only_start: false,
    };
    let client = ExecClient::new(Vec::new(), ExecMode::Attach(resume));
    let Err(error) = Box::pin(exec::run(guest, client, io)).await else { return Ok(()) };
    let has_stopped = |found: v1::Sandbox| sandbox::phase(&found) == v1::Phase::Stopped;
    if follow && guest.record().await.ok().flatten().is_some_and(has_stopped) {
        env.printer.note(error.to_string());
        return Ok(());
    }
    Err(error)
}

fn blocked(entry: &v1::FeedEntry) -> Option<serde_json::Value> {
    match &entry.what {
        Some(v1::feed_entry::What::Egress(decision)) if !decision.allowed && !decision.held => {
            Some(events::entry(entry))
        }
        _ => None,
    }
}
