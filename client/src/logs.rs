//! Prints the output of one of a sandbox's commands, and the sandbox's blocked connections.
//!
//! The output comes from the guest's log, which has times, or from the node's copy of it if the
//! sandbox has stopped since. A running sandbox may have older output in the command's spool.

mod job;
mod view;

use std::time::Duration;

use clap::Args;
use towline_proto::command_log::CommandLog;
use towline_proto::ids::ExecId;
use towline_proto::limits::LOG_MAX;
use towline_proto::v1::{self, LogPart, StreamErrorCode};
use towline_sdk::exec::{ExecClient, ExecMode, commands};
use towline_sdk::{ErrorKind, feed, human, logs};
use towline_workspace::guest::Guest;
use towline_workspace::{parse, sandbox};

use crate::args::parse_exec_id;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome, is_broken_pipe};
use crate::output::events;
use crate::tunnel::exec::{self, Dialer as _, Io, Verdict};
use job::Subject;
use view::View;

/// Maximum number of consecutive attempts to read more of the log.
const MAX_RECONNECTS: u32 = 900;
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments of `tow logs`.
#[derive(Debug, Args)]
pub struct LogsArgs {
    /// Follow the output until the command exits; a queued job is waited for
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
    /// Show the output of the command whose ID starts with this; `tow top --commands` lists them
    #[arg(long, value_name = "ID", conflicts_with = "json", value_parser = parse_exec_id)]
    pub exec: Option<ExecId>,
    /// List blocked connections even if stderr is not a terminal
    #[arg(long, hide = true)]
    pub blocked: bool,
    /// Print blocked connections as JSON instead of the output
    #[arg(long, hide = true, conflicts_with_all = ["follow", "tail", "timestamps"])]
    pub json: bool,
    /// Name or ID of the sandbox
    #[arg(value_name = "NAME")]
    pub name: String,
}

pub(crate) async fn print(args: LogsArgs, env: &Env) -> Outcome {
    if args.follow
        && args.exec.is_none()
        && let Some(subject) = Subject::find(&args.name, env).await
    {
        return follow_to_end(subject, &args, env).await;
    }

    let printed = async { print_of(&Guest::named(env, &args.name).await?, &args, env).await }.await;
    match printed {
        Err(error) => Err(crate::jobs::explain_missing(error, &args.name, env).await),
        printed => printed,
    }
}

/// Waits for a job's start, follows the output of each of its tries, and says how it ended.
async fn follow_to_end(mut subject: Subject, args: &LogsArgs, env: &Env) -> Outcome {
    loop {
        let guest = subject.wait_started(env).await?;
        let printed = print_of(&guest, args, env).await;
        if printed.as_ref().is_err_and(is_broken_pipe) {
            return printed;
        }

        let is_tried_again = subject.report_end(&guest, env).await;
        if !is_tried_again {
            return printed;
        }
    }
}

async fn print_of(guest: &Guest<'_>, args: &LogsArgs, env: &Env) -> Outcome {
    if args.json {
        env.printer
            .hint("this prints blocked connections, as `tow policy log --denied --json` does");
        for object in read_feed(guest, args).await?.iter().filter_map(blocked) {
            env.printer.object(&object)?;
        }
        return Ok(Exit::OK);
    }

    // Blocked connections are listed even if the output cannot be shown.
    let result = show(args, guest, env).await;
    if args.blocked || env.printer.hints() {
        match read_feed(guest, args).await {
            Ok(entries) => {
                events::blocked_lines(&entries).iter().for_each(|line| env.printer.note(line));
            }
            Err(error) if args.blocked => return Err(error),
            Err(error) => tracing::debug!(%error, "could not read the event feed"),
        }
    }
    result.map(|()| Exit::OK)
}

/// Returns the sandbox's events since the time of `--since`.
async fn read_feed(guest: &Guest<'_>, args: &LogsArgs) -> anyhow::Result<Vec<v1::FeedEntry>> {
    let mut entries = feed::read(guest, 0).await?;
    entries.retain(|entry| entry.unix_ms >= args.since.unwrap_or(0));
    Ok(entries)
}

/// Returns whether the error means that only the node's copy can still have the log.
fn is_only_stored(error: &towline_sdk::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::Stream(StreamErrorCode::NotRunning | StreamErrorCode::UnknownExec)
    )
}

/// Returns whether a command's spool can supply output that this part of its log lacks.
fn needs_spool(part: &LogPart, follow: bool) -> bool {
    let lacks_start = part.offset > 0;
    let lacks_end = follow && !part.ended;
    part.attachable && (lacks_start || lacks_end)
}

async fn show(args: &LogsArgs, guest: &Guest<'_>, env: &Env) -> anyhow::Result<()> {
    let tail = args.tail.unwrap_or(usize::MAX);
    let mut view = View::new(args.since.unwrap_or(0), args.timestamps);
    let is_plain = tail == usize::MAX && args.since.is_none() && !args.timestamps;

    let chosen = match args.exec {
        Some(id) => Some(id),
        // An error is ignored here. The next request reports it, or waits for a lost connection.
        None => commands::default_for_log(guest).await.unwrap_or_default(),
    };
    let live = match chosen {
        Some(id) => logs::read_command_live(guest, id, 0).await,
        None => logs::read(guest).await,
    };

    // Choose the source. The spool has no times or lines, but may reach further back than the log.
    let live = match live {
        Ok(part) if is_plain && needs_spool(&part, args.follow) => {
            return attach(guest, chosen, args.follow, env).await;
        }
        Ok(part) => Some(part).filter(|part| !part.exec_id.is_empty()),
        Err(error) if is_only_stored(&error) => None,
        // Older nodes and guest agents have no log, but support attaching, which also waits for a
        // lost connection.
        Err(_) if is_plain && chosen.is_none() => {
            return attach(guest, None, args.follow, env).await;
        }
        Err(error) => return Err(sandbox::explain_unsupported(error, &guest.name()).into()),
    };

    let follows = args.follow && live.is_some();
    let part = match live {
        Some(part) => part,
        None => stored(guest, chosen).await?,
    };

    let selected = view.select(&part, tail);
    if selected.lacks_start {
        let more = if part.attachable {
            "; without --tail, --since and --timestamps, `tow logs` shows more"
        } else {
            ""
        };
        // A log that has reached its own limit is a little smaller. Others were cut to half or less.
        let retained_bytes = part.end() - part.offset;
        let size = human::bytes(if retained_bytes > LOG_MAX as u64 / 2 {
            LOG_MAX as u64
        } else {
            retained_bytes
        });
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

async fn stored(guest: &Guest<'_>, chosen: Option<ExecId>) -> anyhow::Result<LogPart> {
    let name = guest.name();
    let part = match chosen {
        Some(id) => logs::read_command_stored(guest, id, 0).await,
        None => logs::read_stored(guest).await,
    };
    let part = part.map_err(|error| explain_command(error, &name))?;
    if part.exec_id.is_empty() {
        let hint = format!(
            "`tow logs` shows the output of `tow run`; `tow top --commands {name}` lists other \
             commands, for `--exec ID`"
        );
        return Err(Failure::new(format!("sandbox {name} has no logs")).hint(hint).into());
    }
    Ok(part)
}

/// Converts the error of a request about one command of the sandbox `name`.
pub(crate) fn explain_command(error: towline_sdk::Error, name: &str) -> Failure {
    if error.kind() != ErrorKind::Stream(StreamErrorCode::UnknownExec) {
        return sandbox::explain_unsupported(error, name);
    }
    Failure::new(error.to_string()).hint(format!("`tow top --commands {name}` lists its commands"))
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
        let next = match logs::read_command_after(guest, &last).await {
            Ok(next) => next,
            Err(error) if error.kind() == ErrorKind::Stream(StreamErrorCode::UnknownExec) => {
                env.printer.note("the log has ended: a restart or a newer `tow run` replaced it");
                last_words(guest, &last).await
            }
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
    let stored = match ExecId::try_from(&last.exec_id[..]) {
        Ok(id) => logs::read_command_stored(guest, id, 0).await.ok(),
        Err(_) => None,
    };
    // An older node has only the newest log.
    let stored = match stored {
        Some(stored) => Some(stored),
        None => logs::read_stored(guest).await.ok().filter(|newest| newest.exec_id == last.exec_id),
    };

    let mut log = CommandLog::default();
    log.apply(stored.as_ref().unwrap_or(last));
    LogPart { ended: true, ..log.after(&last.exec_id, last.end()) }
}

/// Prints the output that the command's spool or buffer still has.
async fn attach(
    guest: &Guest<'_>,
    chosen: Option<ExecId>,
    follow: bool,
    env: &Env,
) -> anyhow::Result<()> {
    let newest_main = chosen.is_none();
    let resume = v1::ExecResume { newest_main, no_follow: !follow, ..Default::default() };
    let io = Io {
        stdin: false,
        terminal: false,
        forward_signals: false,
        detach_keys: Vec::new(),
        only_start: false,
    };
    let client =
        ExecClient::new(chosen.map(ExecId::to_vec).unwrap_or_default(), ExecMode::Attach(resume));
    let (Err(error), was_attached) = exec::attach(guest, client, io).await else { return Ok(()) };

    let Ok(Some(sandbox)) = guest.record().await else { return Err(error) };
    let is_ending = sandbox.is_down() || !sandbox.desired().is_up();
    if !is_ending || sandbox.is_lost() {
        return Err(error);
    }

    // The sandbox of a short job can stop before anything was printed. The node has kept its log.
    if !was_attached && let Ok(part) = stored(guest, chosen).await {
        return Ok(View::new(0, false).print(&part.records)?);
    }

    // The end of the sandbox is the normal end of following its output.
    if follow {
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
