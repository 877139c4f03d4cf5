//! The terminal flags shared by `run`, `exec`, `shell` and `attach`.

use std::io::IsTerminal as _;

use clap::Args;
use towline_proto::v1;
use towline_sdk::env_vars;
use towline_workspace::parse;

use super::exec::Io;
use super::terminal;

/// Flags that control the command's terminal.
#[derive(Debug, Clone, Default, Args)]
pub struct TtyArgs {
    /// Allocate a pseudo-terminal
    #[arg(short, long, overrides_with = "no_tty")]
    pub tty: bool,
    /// Do not allocate a pseudo-terminal
    #[arg(short = 'T', long)]
    pub no_tty: bool,
    /// Accepted for compatibility with Docker; standard input is always attached.
    #[arg(short, long, hide = true)]
    pub interactive: bool,
    /// Key sequence that detaches and leaves the command running
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q", value_parser = keys)]
    pub detach_keys: DetachKeys,
}

/// Parsed detach keys.
#[derive(Debug, Clone, Default)]
pub struct DetachKeys(pub Vec<u8>);

fn keys(text: &str) -> Result<DetachKeys, String> {
    parse::detach_keys(text).map(DetachKeys)
}

impl TtyArgs {
    /// Whether the command gets a terminal. Without a flag, it does if stdin, stdout and stderr are
    /// all terminals.
    pub fn wanted(&self) -> bool {
        !self.no_tty && (self.tty || terminal::is_stdio_terminal())
    }

    /// Whether ctrl-z reaches the command as a key.
    pub(crate) fn job_control(&self) -> bool {
        self.wanted() && std::io::stdin().is_terminal()
    }

    /// Returns the terminal to allocate for the command, if any.
    pub fn terminal(&self) -> Option<v1::Terminal> {
        if !self.wanted() {
            return None;
        }

        let (rows, columns) = terminal::size();
        let term = env_vars::get("TERM").map(|term| term.to_string_lossy().into_owned());
        Some(v1::Terminal { rows, columns, term: term.unwrap_or_else(|| "xterm-256color".into()) })
    }

    /// Returns the IO options for a foreground command.
    pub fn io(&self, terminal: bool) -> Io {
        Io {
            stdin: true,
            terminal,
            forward_signals: !terminal,
            detach_keys: self.detach_keys.0.clone(),
            only_start: false,
        }
    }
}

/// Returns the IO options for a detached command.
pub fn detached() -> Io {
    Io {
        stdin: false,
        terminal: false,
        forward_signals: false,
        detach_keys: Vec::new(),
        only_start: true,
    }
}
