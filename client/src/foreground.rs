//! Connects a command in a sandbox to this process's terminal, and reports how it ended.

use towline_proto::ids::ExecId;
use towline_proto::v1;
use towline_sdk::exec::{ExecClient, ExecMode};
use towline_sdk::{human, ids};
use towline_workspace::cluster::Cluster;
use towline_workspace::command::interruption;
use towline_workspace::command::outcome::{CommandState, Ended};
use towline_workspace::command::relay::Relay;
use towline_workspace::guest::Guest;
use towline_workspace::sandbox;
use towline_workspace::session::Finished;
use towline_workspace::signal::Termination;

use crate::args::RunArgs;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome, to_failure};
use crate::gateway;
use crate::output::json;
use crate::tunnel::exec::{self, Io};
use crate::tunnel::tty::{self, TtyArgs};

/// The standard streams and signals of this process.
#[derive(Debug)]
pub(crate) struct Terminal<'a> {
    env: &'a Env,
    tty: TtyArgs,
    /// Whether the MCP gateway is served to the command.
    mcp: bool,
    /// The id of the user's command.
    exec_id: ExecId,
}

impl<'a> Terminal<'a> {
    pub(crate) fn new(args: &RunArgs, env: &'a Env) -> Self {
        Self { env, tty: args.tty.clone(), mcp: args.mcp, exec_id: ids::exec_id() }
    }

    /// Returns a terminal for the lifecycle commands of a dev container.
    pub(crate) fn for_hooks(env: &'a Env) -> Self {
        Self::new(&RunArgs::default(), env)
    }
}

impl Relay for Terminal<'_> {
    async fn follow(
        &self,
        guest: &Guest<'_>,
        start: v1::ExecStart,
    ) -> (Result<Ended, Failure>, CommandState) {
        let io =
            if start.detached { tty::detached() } else { self.tty.io(start.terminal.is_some()) };
        start_once(guest, self.exec_id, start, io).await
    }

    async fn run_hook(&self, guest: &Guest<'_>, start: v1::ExecStart) -> Result<Ended, Failure> {
        let io = Io { forward_signals: true, only_start: false, ..tty::detached() };
        start_and_follow(guest, ids::exec_id(), start, io).await
    }

    async fn serve_during<T>(
        &self,
        guest: &Guest<'_>,
        running: &v1::Sandbox,
        command: impl Future<Output = T>,
    ) -> Result<T, Failure> {
        gateway::during(self.mcp, guest, running, self.env, command).await.map_err(to_failure)
    }
}

/// Starts a command and relays its I/O as configured by `io`.
pub(crate) async fn start_and_follow(
    guest: &Guest<'_>,
    exec_id: ExecId,
    start: v1::ExecStart,
    io: Io,
) -> Result<Ended, Failure> {
    start_once(guest, exec_id, start, io).await.0
}

/// Starts a command. If a move or a restore prevents the start, tries again after it. If one ends the
/// command after it has begun, fails.
async fn start_once(
    guest: &Guest<'_>,
    exec_id: ExecId,
    start: v1::ExecStart,
    io: Io,
) -> (Result<Ended, Failure>, CommandState) {
    loop {
        let client = ExecClient::new(exec_id.to_vec(), ExecMode::Start(start.clone()));
        let (ended, state) = exec::follow(guest, client, io.clone()).await;
        let ended = ended.map_err(to_failure);

        let is_suspect = ended.as_ref().map_or(true, Ended::may_be_from_stop);
        match sequel(guest, ended, is_suspect).await {
            Sequel::Ended(ended) => return (ended, state),
            Sequel::Interrupted(_) if state == CommandState::NeverBegan => {}
            Sequel::Interrupted(cause) => return (Err(interrupted(&cause)), CommandState::Over),
        }
    }
}

/// The next step after the end of a command's stream.
#[derive(Debug)]
pub(crate) enum Sequel {
    /// The session ends in this way.
    Ended(Result<Ended, Failure>),
    /// The sandbox was moved or restored as this text says, and runs again.
    Interrupted(String),
}

/// If `is_suspect`, finds out whether a move, a restore or a recovery has ended a command, and waits
/// for the sandbox.
pub(crate) async fn sequel(
    guest: &Guest<'_>,
    ended: Result<Ended, Failure>,
    is_suspect: bool,
) -> Sequel {
    if !is_suspect {
        return Sequel::Ended(ended);
    }
    let Ok(mut signals) = Termination::listen() else {
        return Sequel::Ended(ended);
    };

    match signals.or(Box::pin(interruption::outlast(guest))).await {
        Ok(Ok(None)) => Sequel::Ended(ended),
        Ok(Ok(Some(cause))) => Sequel::Interrupted(cause),
        Ok(Err(error)) => {
            Sequel::Ended(Err(error.context("a move or a restore interrupted the command")))
        }
        Err(signal) => Sequel::Ended(Ok(Ended::Signalled(signal))),
    }
}

/// Returns the error of a command that did not outlive its sandbox's move or restore.
pub(crate) fn interrupted(cause: &str) -> Failure {
    Failure::new(format!("the command ended because {cause}"))
        .hint("run it again; a command of `tow run -d --restart` starts again by itself")
}

/// Reports how the command ended and returns the exit code. `again` is the command line that
/// reattaches to it.
pub(crate) fn finish(env: &Env, ended: &Ended, again: &str) -> Exit {
    match ended {
        Ended::Exited(status) if !status.reason.is_empty() => {
            env.printer.warning(human::printable(&status.reason));
        }
        Ended::Left => env.printer.hint(format!("detached; `{again}` reattaches")),
        Ended::GaveUp(_) => {
            env.printer.warning(format!("the command is still running: `{again}` reattaches"));
        }
        _ => {}
    }
    ended.exit()
}

/// Reports the end of a session's command, or the start of a detached one, and returns the exit code.
pub(crate) async fn report(
    cluster: &Cluster,
    sandbox: &v1::Sandbox,
    finished: &Finished,
    is_detached: bool,
    terminal: &Terminal<'_>,
) -> Outcome {
    let Terminal { env, exec_id, .. } = *terminal;
    let name = sandbox::name(sandbox);
    if !is_detached || !matches!(finished.ended, Ended::Left | Ended::Exited(_)) {
        return Ok(finish(env, &finished.ended, &format!("tow attach {name}")));
    }

    if env.printer.json() {
        let current = cluster.sandbox_by_id(&sandbox.id).await?.unwrap_or_else(|| sandbox.clone());
        let mut object = json::sandbox_with_ports(&current, &finished.published);
        object["exec_id"] = exec_id.to_string().into();
        env.printer.object(&object)?;
    } else {
        env.printer.answer(&name)?;
        env.printer.hint(format!(
            "`tow logs -f {name}` shows its output, `tow attach {name}` attaches to it"
        ));
        env.printer.hint(format!("`tow kill {name} --exec {exec_id}` ends it"));
    }
    Ok(Exit::OK)
}
