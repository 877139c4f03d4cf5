//! The questions that setting up a machine may have for the user.

use futures_util::future::BoxFuture;
use towline_workspace::error::Result;
use towline_workspace::frontend::Frontend;

/// A [`Frontend`] that can also ask for a password.
pub trait Dialog: Frontend {
    /// Returns whether a step that has no progress line is reported as a note instead.
    fn logs_steps(&self) -> bool;

    /// Returns whether a user can read a question and answer it.
    fn can_ask(&self) -> bool;

    /// Reads a line without echo. Fails if the user cancels.
    fn ask_password<'a>(&'a self, label: &'a str) -> BoxFuture<'a, Result<Vec<u8>>>;

    /// Fails if the user declines. Succeeds if nobody can answer.
    fn confirm(&self, question: &str) -> Result<()>;
}
