//! The global options and output of one invocation of `tow`.

use crate::output::Printer;

/// State that every command receives.
#[derive(Debug)]
pub struct Env {
    /// The destination of results, hints and errors.
    pub printer: Printer,
    /// The value of `--context`.
    pub context: Option<String>,
}
