//! The interface to the program that uses this crate: messages, progress and the embedded cluster.

use std::fmt::Debug;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::BoxFuture;
use towline_sdk::{human, sandboxes, v1};

use crate::error::Result;

/// The program that uses this crate.
pub trait Frontend: Debug + Send + Sync {
    /// Returns the receiver of messages and progress.
    fn reporter(&self) -> &dyn Reporter;

    /// Returns the name of the context that the user selected, or `None` for the current one.
    fn context(&self) -> Option<&str>;

    /// Returns the project that the user has selected, if any.
    fn project(&self) -> Option<&str> {
        None
    }

    /// Starts the embedded cluster if it is not running and `start` allows it. `has_context` is false
    /// until the cluster has started for the first time.
    fn ensure_embedded(&self, start: Start, has_context: bool) -> BoxFuture<'_, Result<()>>;

    /// Returns the path of the embedded cluster's admin socket.
    fn embedded_admin_socket(&self) -> Result<PathBuf>;

    /// Returns how long to wait for an unreachable sandbox in which a command has just ended.
    fn reconnect_timeout(&self) -> Duration;

    /// Asks the user a question whose default answer is no. Returns `None` if nobody can answer.
    fn ask(&self, _question: &str) -> Option<bool> {
        None
    }
}

/// The condition under which an operation starts the embedded cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    /// Whenever it is not running. Used by operations that create something.
    Always,
    /// Only if it exists and was not stopped by `tow down`.
    UnlessDown,
}

/// The kind of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Level {
    /// Advice that only a person at a terminal needs.
    Hint,
    /// A hint that may arrive while a command has the terminal in raw mode.
    Notice,
    /// Information that belongs in a log too.
    Note,
    /// A problem that does not stop the operation.
    Warning,
    /// A line from a build or a test, without control characters.
    Output,
}

/// A receiver of messages and progress. `&()` discards them all.
pub trait Reporter: Debug + Send + Sync {
    /// Receives a message.
    fn report(&self, level: Level, text: &str);

    /// Starts a progress line.
    fn start_progress(&self, _text: String) -> Progress {
        Progress::default()
    }

    /// Returns whether hints are shown. If not, the requests that only serve a hint are skipped.
    fn shows_hints(&self) -> bool {
        false
    }

    /// Returns whether the user wants only results and errors.
    fn is_quiet(&self) -> bool {
        false
    }

    /// Returns whether messages go to a terminal instead of a log.
    fn is_terminal(&self) -> bool {
        false
    }
}

impl Reporter for () {
    fn report(&self, _level: Level, _text: &str) {}
}

impl dyn Reporter + '_ {
    /// Reports a [`Level::Hint`].
    pub fn hint(&self, text: impl AsRef<str>) {
        self.report(Level::Hint, text.as_ref());
    }

    /// Reports a [`Level::Notice`].
    pub fn notice(&self, text: impl AsRef<str>) {
        self.report(Level::Notice, text.as_ref());
    }

    /// Reports a [`Level::Note`].
    pub fn note(&self, text: impl AsRef<str>) {
        self.report(Level::Note, text.as_ref());
    }

    /// Reports something that changes the outcome. Unlike a hint, it also reaches a script or a log.
    #[doc(hidden)] // internal
    pub fn caveat(&self, text: impl AsRef<str>) {
        if !self.is_quiet() {
            self.note(text);
        }
    }

    /// Reports a [`Level::Warning`].
    pub fn warning(&self, text: impl AsRef<str>) {
        self.report(Level::Warning, text.as_ref());
    }

    /// Starts a progress line.
    pub fn progress(&self, text: impl Into<String>) -> Progress {
        self.start_progress(text.into())
    }
}

/// A visible progress line, which ends when it is dropped.
pub trait ProgressLine: Debug + Send + Sync {
    /// Replaces the message.
    fn set(&self, text: String);
}

/// The progress of one operation. The default is hidden.
#[derive(Debug, Default)]
pub struct Progress(Option<Box<dyn ProgressLine>>);

impl Progress {
    /// Shows progress on this line.
    pub fn new(line: impl ProgressLine + 'static) -> Self {
        Self(Some(Box::new(line)))
    }

    /// Returns whether the line is visible.
    pub fn is_shown(&self) -> bool {
        self.0.is_some()
    }

    /// Replaces the message.
    pub fn set(&self, text: impl Into<String>) {
        if let Some(line) = &self.0 {
            line.set(text.into());
        }
    }
}

impl towline_sdk::Progress for Progress {
    fn sandbox(&self, sandbox: &v1::Sandbox) {
        self.set(sandboxes::describe(sandbox));
    }

    fn copied(&self, bytes: u64) {
        self.set(format!("copying: {}", human::bytes(bytes)));
    }
}
