//! Error reporting: an `error:` line, its causes, a hint with the next command to run, and an exit
//! code.
//!
//! `run`, `exec`, `shell` and `attach` exit with 125 when Towline itself fails; other commands exit
//! with 1.

use std::error::Error as StdError;
use std::fmt;

use towline_proto::remedy::Remedy;
use towline_sdk::ErrorKind;

use crate::hints;

/// Exit code for invalid arguments.
pub const USAGE: u8 = 2;
/// Exit code of `run`, `exec`, `shell` and `attach` when Towline itself failed.
pub const TOWLINE_FAILED: u8 = 125;
/// Exit code of a command that exists but cannot be executed.
pub const CANNOT_EXECUTE: u8 = 126;
/// Exit code of a command that does not exist.
pub const NOT_FOUND: u8 = 127;

/// The exit code of a command that did not fail: usually 0, or the remote command's code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Exit(pub u8);

impl Exit {
    /// Success.
    pub const OK: Self = Self(0);
    /// A negative result, such as a failed check or an unhealthy cluster.
    pub const NO: Self = Self(1);

    /// Returns the code that a shell reports for a command that was killed by `signal`.
    pub fn of_signal(signal: i32) -> Self {
        Self(u8::try_from(128 + (signal & 0x7f)).unwrap_or(u8::MAX))
    }
}

/// The result of a command.
pub type Outcome = anyhow::Result<Exit>;

/// An error with an optional hint and an optional exit code.
#[derive(Debug)]
pub struct Failure {
    message: String,
    hint: Option<String>,
    code: Option<u8>,
    source: Option<Box<dyn StdError + Send + Sync>>,
}

impl Failure {
    /// Creates an error with the default exit code.
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), hint: None, code: None, source: None }
    }

    /// Creates an error for an invalid argument or configuration file.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(message).code(USAGE)
    }

    /// Adds a hint, usually the next command to run.
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Overrides the command's default exit code.
    pub fn code(mut self, code: u8) -> Self {
        self.code = Some(code);
        self
    }

    /// Adds the cause.
    pub fn because(mut self, cause: impl Into<anyhow::Error>) -> Self {
        self.source = Some(cause.into().into());
        self
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl StdError for Failure {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.source.as_deref().map(|source| source as &(dyn StdError + 'static))
    }
}

/// Returns the exit code that the error specifies, if any.
pub fn wanted_code(error: &anyhow::Error) -> Option<u8> {
    // An unknown policy is a usage error, although only the control plane can detect it.
    let is_usage = |error: &towline_sdk::Error| {
        let remedy = error.details().and_then(|details| Remedy::from_metadata(&details.metadata));
        error.kind() == ErrorKind::InvalidInput || remedy == Some(Remedy::CreatePolicy)
    };
    error.chain().find_map(|cause| match cause.downcast_ref::<Failure>() {
        Some(failure) => failure.code,
        None => cause.downcast_ref().is_some_and(is_usage).then_some(USAGE),
    })
}

/// Whether the error is a broken pipe, as when the reader of stdout has exited. Such errors are not
/// printed.
pub fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        cause
            .downcast_ref::<std::io::Error>()
            .is_some_and(|error| error.kind() == std::io::ErrorKind::BrokenPipe)
    })
}

/// Formats the error with its causes and hint.
pub fn render(error: &anyhow::Error) -> String {
    format!("error: {}", describe(error))
}

/// Like [`render`], without the label.
pub(crate) fn describe(error: &anyhow::Error) -> String {
    let mut text = String::new();
    let mut last = String::new();
    for (depth, cause) in error.chain().enumerate() {
        let line = cause.to_string();
        // Skip a cause that the previous message already includes.
        if depth > 0 && last.contains(&line) {
            continue;
        }
        if depth > 0 {
            text.push_str("\n  caused by: ");
        }
        text.push_str(line.trim_end());
        last = line;
    }
    let sdk_hint = || error.chain().find_map(|cause| hints::for_error(cause.downcast_ref()?));
    if let Some(hint) = hint(error).map(str::to_owned).or_else(sdk_hint) {
        text.push_str("\nhint: ");
        text.push_str(&hint);
    }
    text
}

/// Returns the first hint in the error's chain.
pub fn hint(error: &anyhow::Error) -> Option<&str> {
    error.chain().find_map(|cause| cause.downcast_ref::<Failure>()?.hint.as_deref())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renders_causes_once_and_the_hint_last() {
        let inner = std::io::Error::other("connection refused");
        let error = anyhow::Error::from(
            Failure::new("could not reach the control plane").hint("tow up").because(inner),
        );
        assert_eq!(
            render(&error),
            "error: could not reach the control plane\n  caused by: connection refused\nhint: tow up"
        );
    }

    #[test]
    fn codes_are_found_through_context() {
        let error = anyhow::Error::from(Failure::usage("no")).context("reading it");
        assert_eq!(wanted_code(&error), Some(2));
        assert_eq!(wanted_code(&anyhow::anyhow!("x")), None);
        assert_eq!(Exit::of_signal(15), Exit(143));
    }
}
