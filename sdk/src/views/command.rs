//! The view of a sandbox's command.

use schemars::JsonSchema;
use serde::Serialize;

use super::{ExitStatusView, lossy, non_zero};
use crate::exec::commands::{Command, State};

/// A command that runs or has run in a sandbox, as the sandbox reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct CommandView {
    /// Always `towline.command/1`.
    pub schema: &'static str,
    /// The command's id.
    pub exec_id: String,
    /// The start of the command line; empty for the image's own command.
    pub argv: Vec<String>,
    /// `running`, `suspended` with its sandbox, `exited`, or `interrupted` without an exit status.
    pub state: &'static str,
    /// The exit status, if it has exited.
    pub exit: Option<ExitStatusView>,
    /// The id of its process in the sandbox, while it runs.
    pub pid: Option<u32>,
    /// Whether it is a main command, such as one of `tow run`.
    pub main: bool,
    /// Whether it was started in the background.
    pub detached: bool,
    /// Whether it has a terminal.
    pub terminal: bool,
    /// Unix time of its start.
    pub started_ms: u64,
    /// Unix time of its exit, if that is known.
    pub ended_ms: Option<u64>,
}

impl From<&Command> for CommandView {
    fn from(command: &Command) -> Self {
        let info = &command.info;
        Self {
            schema: "towline.command/1",
            exec_id: command.id.to_string(),
            argv: info.argv.iter().map(|word| lossy(word)).collect(),
            state: command.state.as_str(),
            exit: info.exited.as_ref().map(Into::into),
            pid: Some(info.pid).filter(|pid| *pid != 0 && command.state == State::Running),
            main: info.main,
            detached: info.detached,
            terminal: info.terminal,
            started_ms: info.started_unix_ms,
            ended_ms: if info.exited.is_some() { non_zero(info.ended_unix_ms) } else { None },
        }
    }
}
