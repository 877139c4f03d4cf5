//! The commands of a sandbox: listing them, and ending one. [`logs`] reads their output, and
//! [`exec`](crate::exec) starts them and attaches to them.
//!
//! A command is listed while it runs. A main command, a detached one, and one with `keep_log` stay
//! listed with their exit status, also after a stop. The guest reports all of this, so it must not be
//! trusted.

use towline_proto::frame::FrameKind;
use towline_proto::ids::ExecId;
use towline_proto::limits::{COMMANDS_KEPT_MAX, EXECS_MAX};
use towline_proto::signal::KILL;
use towline_proto::v1::StreamErrorCode::{NotRunning, UnknownExec, Unsupported};
use towline_proto::v1::{
    self, CommandSignalOpen, CommandsOpen, ExecInfo, ExecList, stream_open::Kind,
};

use crate::transport::Transport;
use crate::{Error, ErrorKind, Result, ids, logs, processes, sandboxes, sleep};

/// A command of a sandbox.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Command {
    /// Its id.
    pub id: ExecId,
    /// Whether it runs.
    pub state: State,
    /// Its arguments, times and exit status.
    pub info: ExecInfo,
}

/// The state of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum State {
    /// Its process runs.
    Running,
    /// Its sandbox is paused or sleeps with its memory, and it continues with the sandbox.
    Suspended,
    /// It has an exit status.
    Exited,
    /// It ended with its sandbox, as in a crash, and left no exit status.
    Interrupted,
}

impl State {
    /// Returns the name, such as `running`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Suspended => "suspended",
            Self::Exited => "exited",
            Self::Interrupted => "interrupted",
        }
    }
}

/// Returns a sandbox's commands, oldest first. Works in any phase, and does not wake the sandbox.
pub async fn list(transport: &impl Transport, sandbox: &v1::Sandbox) -> Result<Vec<Command>> {
    let live = match request(transport, false).await {
        Err(error) if error.kind() == ErrorKind::Stream(Unsupported) => {
            // An older guest agent also lists the helper commands that have ended.
            let all = processes::commands(transport).await;
            all.map(|all| {
                all.into_iter()
                    .filter(|exec| exec.main || exec.detached || exec.exited.is_none())
                    .collect()
            })
        }
        live => live,
    };
    let live = unless_down(live)?;

    // The node has records of the commands of earlier boots, and of a sandbox that does not run.
    let stored = match request(transport, true).await {
        Err(error) if live.is_some() && error.kind() == ErrorKind::Stream(Unsupported) => {
            Vec::new()
        }
        stored => stored?,
    };

    let has_memory = sleep::has_memory(sandbox) || sandbox.phase() == v1::Phase::Paused;
    Ok(merge(live, stored, has_memory))
}

/// Returns one of the commands that [`list`] returns. Fails with `UnknownExec` if it is not there.
pub async fn find(
    transport: &impl Transport,
    sandbox: &v1::Sandbox,
    id: ExecId,
) -> Result<Command> {
    let all = list(transport, sandbox).await?;
    all.into_iter().find(|command| command.id == id).ok_or_else(|| {
        let message = format!("sandbox {} has no command {id}", sandboxes::name(sandbox));
        Error::new(ErrorKind::Stream(UnknownExec), message)
    })
}

/// Like [`find`], for the only command whose id begins with `start`.
pub async fn find_by_start(
    transport: &impl Transport,
    sandbox: &v1::Sandbox,
    start: &str,
) -> Result<Command> {
    let all = list(transport, sandbox).await?;
    ids::complete(start, all, |command| command.id.to_string())?.ok_or_else(|| {
        let message = format!("sandbox {} has no command {start}", sandboxes::name(sandbox));
        Error::new(ErrorKind::Stream(UnknownExec), message)
    })
}

/// Sends a signal to every process that a command has started, also to one that has outlived it. The
/// sandbox keeps running, and wakes if it sleeps. After SIGKILL, returns once the processes are gone.
///
/// Fails with `UnknownExec` unless the command is from the sandbox's latest boot, and with
/// `Unsupported` for an older guest agent or node.
pub async fn signal(transport: &impl Transport, id: ExecId, signal: i32) -> Result<()> {
    let open = Kind::CommandSignal(CommandSignalOpen { exec_id: id.to_vec(), signal });
    processes::request(transport, open, FrameKind::Killed, "signal request").await.map(drop)
}

/// Like [`signal`], and returns the command afterwards.
pub async fn signal_and_find(
    transport: &impl Transport,
    sandbox: &v1::Sandbox,
    id: ExecId,
    number: i32,
) -> Result<Command> {
    let before = find(transport, sandbox, id).await?;
    signal(transport, id, number).await?;
    match find(transport, sandbox, id).await {
        Ok(after) => Ok(after),
        // A command without a log is not listed after its exit, and a temporary sandbox ends with it.
        Err(error) if error.kind() == ErrorKind::Stream(UnknownExec) || number == KILL => {
            Ok(Command { state: State::Exited, ..before })
        }
        Err(_) => Ok(before),
    }
}

/// Returns the command whose log a user means who names none: the newest main command, or a server
/// beside which it ran. With `None`, [`logs::read`] and [`logs::read_stored`] have the only log.
pub async fn default_for_log(transport: &impl Transport) -> Result<Option<ExecId>> {
    let live = match request(transport, false).await {
        Err(error) if error.kind() == ErrorKind::Stream(Unsupported) => return Ok(None),
        live => unless_down(live)?,
    };
    let has_main = live.as_ref().map(|live| live.iter().any(|exec| exec.main));
    let stored = match has_main {
        Some(true) => Vec::new(),
        // The commands of the E2B API share a log, which is newer than those of earlier boots.
        Some(false) if !logs::read(transport).await?.exec_id.is_empty() => return Ok(None),
        Some(false) | None => request(transport, true).await?,
    };
    Ok(choose_for_log(&merge(live, stored, true)))
}

fn choose_for_log(oldest_first: &[Command]) -> Option<ExecId> {
    let main_commands = oldest_first.iter().filter(|command| command.info.main);
    let newest = main_commands.clone().next_back()?;
    if newest.info.detached {
        return Some(newest.id);
    }

    // The newest command may only be a short one beside a server, whose log is the one of interest,
    // even if that server has failed since.
    let beside = main_commands.filter(|command| {
        is_alive(command) || command.info.ended_unix_ms > newest.info.started_unix_ms
    });
    let preferred = beside.chain([newest]);
    Some(preferred.max_by_key(|command| (command.info.detached, is_alive(command)))?.id)
}

fn is_alive(command: &Command) -> bool {
    matches!(command.state, State::Running | State::Suspended)
}

/// Joins the guest's list, which is `None` if it does not run, and the node's.
fn merge(live: Option<Vec<ExecInfo>>, mut stored: Vec<ExecInfo>, has_memory: bool) -> Vec<Command> {
    let may_continue = has_memory && live.is_none();
    let live = live.unwrap_or_default();
    stored.retain(|copy| !live.iter().any(|exec| exec.exec_id == copy.exec_id));
    let stored = stored.into_iter().map(|info| (info, false));
    let live = live.into_iter().map(|info| (info, true));

    let mut all = Vec::new();
    for (info, is_live) in stored.chain(live) {
        let Ok(id) = ExecId::try_from(&info.exec_id[..]) else { continue };
        let state = match info.exited {
            Some(_) => State::Exited,
            None if is_live => State::Running,
            None if may_continue && info.ended_unix_ms == 0 => State::Suspended,
            None => State::Interrupted,
        };
        all.push(Command { id, state, info });
    }
    all.sort_by_key(|command| command.info.started_unix_ms);
    all
}

async fn request(transport: &impl Transport, stored: bool) -> Result<Vec<ExecInfo>> {
    let open = Kind::Commands(CommandsOpen { stored });
    let operation = "request for its commands";
    let frame = processes::request(transport, open, FrameKind::ExecList, operation).await?;
    let mut execs = frame.decode::<ExecList>()?.execs;
    execs.truncate(EXECS_MAX + COMMANDS_KEPT_MAX);
    Ok(execs)
}

/// Returns the guest's answer, or `None` if the sandbox does not run.
fn unless_down<T>(answer: Result<T>) -> Result<Option<T>> {
    match answer {
        Err(error) if error.kind() == ErrorKind::Stream(NotRunning) => Ok(None),
        answer => answer.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a main command that starts at the time `id`, and ends at `ended` unless that is 0.
    fn run(id: u8, ended: u64) -> ExecInfo {
        ExecInfo {
            exec_id: vec![id; 16],
            main: true,
            started_unix_ms: id.into(),
            ended_unix_ms: ended,
            exited: (ended != 0).then(v1::ExitStatus::default),
            ..ExecInfo::default()
        }
    }

    fn detached(id: u8, ended: u64) -> ExecInfo {
        ExecInfo { detached: true, ..run(id, ended) }
    }

    #[test]
    fn the_default_log_is_the_newest_unless_it_ran_beside_a_server() {
        let cases = [
            (vec![], None),
            (vec![ExecInfo { main: false, ..detached(1, 0) }], None),
            (vec![run(1, 2), run(3, 4)], Some(3)),
            (vec![detached(1, 0), run(2, 3)], Some(1)),
            (vec![detached(1, 0), run(2, 0)], Some(1)),
            (vec![run(1, 0), run(2, 3)], Some(1)),
            (vec![detached(1, 9), run(2, 3)], Some(1)),
            (vec![detached(1, 2), run(3, 4)], Some(3)),
            (vec![detached(1, 0), detached(2, 3)], Some(2)),
            (vec![detached(1, 0), detached(2, 3), run(4, 5)], Some(1)),
        ];
        for (execs, expected) in cases {
            let chosen = choose_for_log(&merge(Some(execs.clone()), Vec::new(), false));
            assert_eq!(chosen.map(|id| id.as_bytes()[0]), expected, "{execs:?}");
        }
    }

    #[test]
    fn a_stored_command_without_a_status_continues_only_with_the_memory() {
        use State::{Exited, Interrupted, Running, Suspended};
        let lost = ExecInfo { exited: None, ..run(1, 1) };
        let states = |live, has_memory| -> Vec<State> {
            let stored = vec![run(3, 0), lost.clone(), run(2, 2)];
            merge(live, stored, has_memory).iter().map(|command| command.state).collect()
        };
        assert_eq!(states(None, true), [Interrupted, Exited, Suspended]);
        assert_eq!(states(None, false), [Interrupted, Exited, Interrupted]);
        assert_eq!(states(Some(vec![]), true), [Interrupted, Exited, Interrupted]);
        assert_eq!(states(Some(vec![run(3, 0)]), false), [Interrupted, Exited, Running]);
    }
}
