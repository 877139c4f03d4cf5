//! `tow attach`: attaches to a running command. Detaching never terminates it.
//!
//! The default is the main command or, if none is running, the newest command that lost its client,
//! such as the shell of a disconnected laptop.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use towline_proto::ids::ExecId;
use towline_proto::v1;
use towline_sdk::exec::{ExecClient, ExecMode};
use towline_sdk::processes;
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::command::outcome::Ended;
use towline_workspace::command::stop_reason;
use towline_workspace::folder::ProjectFolder;
use towline_workspace::guest::Guest;
use towline_workspace::select::named_or_current;
use towline_workspace::sync::{self, hooks};
use towline_workspace::{blocked, ports};

use crate::args::{AutoPublishArgs, parse_exec_id};
use crate::env::Env;
use crate::error::{Failure, Outcome, to_failure};
use crate::foreground::{Sequel, finish, interrupted, sequel};
use crate::output::lines;
use crate::tunnel::exec::{self, Dialer as _, Io};
use crate::tunnel::tty::DetachKeys;

/// Timeout for listing the commands, and for fetching the sandbox's record.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of commands listed when the choice is ambiguous.
const MAX_LISTED: usize = 8;

/// Arguments of `tow attach`.
#[derive(Debug, Args)]
pub struct AttachArgs {
    /// Do not attach stdin
    #[arg(long)]
    pub no_stdin: bool,
    /// Key sequence for detaching without terminating the command
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q", value_parser = keys)]
    pub detach_keys: DetachKeys,
    /// Attach to the command whose ID starts with this; `tow top --commands` lists them
    #[arg(long, value_name = "ID", value_parser = parse_exec_id)]
    pub exec: Option<ExecId>,
    /// Automatic port forwarding flags.
    #[command(flatten)]
    pub appear: AutoPublishArgs,
    /// Name or ID of the sandbox [default: this folder's]
    #[arg(value_name = "NAME")]
    pub name: Option<String>,
}

fn keys(text: &str) -> Result<DetachKeys, String> {
    towline_workspace::parse::detach_keys(text).map(DetachKeys)
}

pub(super) async fn run(args: AttachArgs, env: &Env) -> Outcome {
    let name = args.name.clone();
    match (attach(args, env).await, name) {
        (Err(error), Some(name)) => Err(crate::jobs::explain_missing(error, &name, env).await),
        (outcome, _) => outcome,
    }
}

async fn attach(args: AttachArgs, env: &Env) -> Outcome {
    let guest = connect(args.name.as_deref(), env).await?;
    guest.wake().await?;
    let exec_id = match args.exec {
        Some(id) => id.to_vec(),
        None => choose(&guest).await?,
    };

    let resume = v1::ExecResume { take_stdin: !args.no_stdin, ..Default::default() };
    let io = Io {
        stdin: !args.no_stdin,
        // The guest reports whether the command has a terminal.
        terminal: false,
        // A signal detaches the client and leaves the command running.
        forward_signals: false,
        detach_keys: args.detach_keys.0,
        only_start: false,
    };
    let attach_again = guest.again(&exec_id);

    // Fetch the record early: the control plane may be unreachable when the command exits.
    let record = tokio::time::timeout(LOOKUP_TIMEOUT, guest.record()).await;
    let record = record.ok().and_then(Result::ok).flatten();
    if let Some(sandbox) = &record {
        guest.note_running(sandbox);
    }

    let follow = Box::pin(follow(&guest, exec_id, resume, io));
    let auto_publish = !args.appear.no_auto_publish;
    let follow = ports::with_auto_publish(auto_publish, &guest, env, BTreeSet::new(), follow);
    let ended = blocked::showing_held(&guest, &env.printer, Box::pin(follow)).await?;

    let ended = hooks::after(ended, Box::pin(sync_back(&guest, record, env)), &env.printer).await?;
    stop_reason::report(&guest, &ended, env).await;
    Ok(finish(env, &ended, &attach_again))
}

/// Relays a command. If a move or a restore ends it and the sandbox starts it again, continues with
/// the new process.
async fn follow(
    guest: &Guest<'_>,
    mut exec_id: Vec<u8>,
    resume: v1::ExecResume,
    io: Io,
) -> anyhow::Result<Ended> {
    let original = main_commands(guest).await.into_iter().find(|exec| exec.exec_id == exec_id);
    loop {
        let resume = v1::ExecResume { newest_main: exec_id.is_empty(), ..resume };
        let client = ExecClient::new(exec_id.clone(), ExecMode::Attach(resume));
        let ended = exec::run(guest, client, io.clone()).await.map_err(to_failure);

        // A server that a move or a restore asks to stop may exit with any status, so even a normal
        // exit may be an interruption.
        let is_suspect = matches!(ended, Err(_) | Ok(Ended::Exited(_)));
        let cause = match sequel(guest, ended, is_suspect).await {
            Sequel::Ended(ended) => return Ok(ended?),
            Sequel::Interrupted(cause) => cause,
        };

        // The new process has another id, so recognise it by its arguments.
        let restarted = main_commands(guest).await.into_iter().rfind(|exec| {
            exec_id.is_empty()
                || original.as_ref().is_some_and(|original| original.argv == exec.argv)
        });
        exec_id = restarted.ok_or_else(|| interrupted(&cause))?.exec_id;
        guest.reporter().warning(format!("{cause}; the command was restarted"));
    }
}

/// Returns the commands of `tow run -d`, oldest first.
async fn main_commands(guest: &Guest<'_>) -> Vec<v1::ExecInfo> {
    let execs = tokio::time::timeout(LOOKUP_TIMEOUT, processes::commands(guest)).await;
    let execs = execs.ok().and_then(Result::ok).unwrap_or_default();
    execs.into_iter().filter(|exec| exec.main && exec.detached).collect()
}

/// Connects to the named sandbox, or to the current folder's.
async fn connect<'a>(name: Option<&str>, env: &'a Env) -> anyhow::Result<Guest<'a>> {
    if let Some(name) = name {
        return Ok(Guest::named(env, name).await?);
    }
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let sandbox = named_or_current(&cluster, None).await?;
    Ok(Guest::of(env, cluster, &sandbox)?)
}

/// Returns the id of the default command, or an empty id for the newest main command.
async fn choose(guest: &Guest<'_>) -> anyhow::Result<Vec<u8>> {
    // Ignore errors: attaching reports a problem with the sandbox more precisely.
    let execs = tokio::time::timeout(LOOKUP_TIMEOUT, processes::commands(guest)).await;
    let execs = execs.ok().and_then(Result::ok).unwrap_or_default();
    if let Some(exec) = default_exec(&execs) {
        return Ok(exec.exec_id.clone());
    }

    let candidates = candidates(&execs);
    let Some(newest) = candidates.first() else { return Ok(Vec::new()) };
    let lines: Vec<String> = candidates.iter().map(|exec| lines::exec_line(exec)).collect();
    let text = format!(
        "no main command is running in {}, and these commands may still have a client:\n  {}",
        guest.name(),
        lines.join("\n  ")
    );
    let again = guest.again(&newest.exec_id);
    Err(Failure::new(text).hint(format!("`{again}` attaches to the newest anyway")).into())
}

/// Returns the newest running main command. Otherwise returns the newest command that lost its
/// client, or that `tow run -d` started and whose exit no client has received.
fn default_exec(execs: &[v1::ExecInfo]) -> Option<&v1::ExecInfo> {
    let main = execs.iter().rev().find(|exec| exec.main && exec.exited.is_none());
    main.or_else(|| execs.iter().rev().find(|exec| is_orphaned(exec)))
}

/// Returns whether a command waits for a client, because it has lost its own or has an exit to report.
fn is_orphaned(exec: &v1::ExecInfo) -> bool {
    // An older guest agent does not report attached clients. Never take over a terminal in that
    // case.
    if exec.unheard != Some(true) {
        return false;
    }
    if exec.detached { exec.main } else { exec.exited.is_none() }
}

/// Returns the running commands, newest first, when there is no default. A client that has just
/// disconnected still counts as attached for half a minute.
fn candidates(execs: &[v1::ExecInfo]) -> Vec<&v1::ExecInfo> {
    let running = execs.iter().rev().filter(|exec| exec.exited.is_none());
    if running.clone().any(|exec| exec.unheard == Some(false)) {
        running.take(MAX_LISTED).collect()
    } else {
        Vec::new()
    }
}

/// Syncs the command's changes to the sandbox's folder, if that folder is on this machine.
async fn sync_back(
    guest: &Guest<'_>,
    record: Option<v1::Sandbox>,
    env: &Env,
) -> Result<bool, Failure> {
    let sandbox = match record {
        Some(sandbox) => sandbox,
        None => match guest.record().await? {
            Some(sandbox) => sandbox,
            None => return Ok(true),
        },
    };
    match sandbox.spec.as_ref().and_then(ProjectFolder::of_sandbox) {
        Some(folder) => sync::after(guest, &sandbox, &folder, env).await,
        None => Ok(true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_is_the_main_command_or_the_newest_without_a_client() {
        let lost =
            |id| v1::ExecInfo { exec_id: vec![id], unheard: Some(true), ..Default::default() };
        let ended = |exec| v1::ExecInfo { exited: Some(v1::ExitStatus::default()), ..exec };
        let heard = |exec| v1::ExecInfo { unheard: Some(false), ..exec };
        let main = |exec| v1::ExecInfo { main: true, ..exec };
        let detached = |exec| v1::ExecInfo { detached: true, ..exec };
        let cases = [
            (vec![], None),
            (vec![main(heard(lost(1))), lost(2)], Some(1)),
            (vec![ended(main(lost(1))), lost(2), lost(3), heard(lost(4)), ended(lost(5))], Some(3)),
            (vec![lost(1), ended(main(detached(lost(2))))], Some(2)),
            (vec![lost(1), ended(main(detached(heard(lost(2))))), detached(lost(3))], Some(1)),
            (vec![v1::ExecInfo { unheard: None, ..lost(1) }], None),
        ];
        for (execs, expected) in cases {
            assert_eq!(default_exec(&execs).map(|exec| exec.exec_id[0]), expected, "{execs:?}");
        }
    }

    #[test]
    fn running_commands_are_listed_when_all_have_a_client() {
        let exec = |id, unheard| v1::ExecInfo { exec_id: vec![id], unheard, ..Default::default() };
        let ended = |exec| v1::ExecInfo { exited: Some(v1::ExitStatus::default()), ..exec };
        let cases = [
            (vec![], vec![]),
            (vec![exec(1, Some(false)), exec(2, Some(false)), ended(exec(3, None))], vec![2, 1]),
            (vec![ended(exec(1, Some(false)))], vec![]),
            (vec![exec(1, None)], vec![]),
        ];
        for (execs, expected) in cases {
            assert!(default_exec(&execs).is_none());
            let named: Vec<u8> = candidates(&execs).iter().map(|exec| exec.exec_id[0]).collect();
            assert_eq!(named, expected, "{execs:?}");
        }
    }
}
