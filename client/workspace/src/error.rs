//! The error of this crate: a message, its causes, the next step for the user and an exit code.

use std::error::Error as StdError;
use std::{fmt, io, iter};

use towline_daemon::client::OpenError;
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

    /// Returns the code that a shell on this machine reports for a command that was killed by
    /// `signal`, which is a number of the wire.
    pub fn of_signal(signal: i32) -> Self {
        Self(u8::try_from(128 + (crate::signal::host_number(signal) & 0x7f)).unwrap_or(u8::MAX))
    }
}

/// The result of an operation that can end in a [`Failure`].
pub type Result<T, E = Failure> = std::result::Result<T, E>;

type Cause = Box<dyn StdError + Send + Sync>;

/// An error with an optional hint and an optional exit code.
///
/// Callers decide by the type of a cause, which [`Self::find`] returns, and never by the message.
#[derive(Debug)]
pub struct Failure {
    /// `None` if this only wraps `cause`.
    message: Option<String>,
    hint: Option<String>,
    code: Option<u8>,
    cause: Option<Cause>,
}

impl Failure {
    /// Creates an error with the default exit code.
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: Some(message.into()), hint: None, code: None, cause: None }
    }

    /// Creates an error for an invalid argument or configuration file.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(message).code(USAGE)
    }

    /// Wraps another error without adding a message.
    pub fn other(error: impl Into<Cause>) -> Self {
        Self { message: None, hint: None, code: None, cause: Some(error.into()) }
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

    /// Adds a cause whose own hint and exit code do not apply.
    pub fn because(mut self, cause: impl Into<Cause>) -> Self {
        self.cause = Some(Box::new(Quoted(cause.into())));
        self
    }

    /// Puts a message in front of this error, and keeps its hint and exit code.
    pub fn context(self, message: impl Into<String>) -> Self {
        Self { cause: Some(Box::new(self)), ..Self::new(message) }
    }

    /// Returns the first cause of type `E`.
    pub fn find<E: StdError + 'static>(&self) -> Option<&E> {
        causes(self).find_map(|cause| cause.downcast_ref())
    }

    /// Returns the kind of the SDK's error that caused this one, if there is one.
    pub fn sdk_kind(&self) -> Option<ErrorKind> {
        self.find().map(towline_sdk::Error::kind)
    }

    /// Returns the wrapped error if it has type `E` and nothing was added to it.
    pub fn into_inner<E: StdError + 'static>(mut self) -> Result<E> {
        let is_plain = self.message.is_none() && self.hint.is_none() && self.code.is_none();
        if !is_plain {
            return Err(self);
        }

        match self.cause.take().map(|cause| cause.downcast()) {
            Some(Ok(inner)) => Ok(*inner),
            Some(Err(cause)) => match cause.downcast::<Self>() {
                Ok(nested) => nested.into_inner(),
                Err(cause) => Err(Self::other(cause)),
            },
            None => Err(self),
        }
    }

    fn wrapped(&self) -> Option<&(dyn StdError + 'static)> {
        if self.message.is_some() {
            return None;
        }
        Some(self.cause.as_deref()?)
    }
}

/// The alternate form, `{:#}`, includes the causes.
impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.wrapped() {
            Some(inner) => write!(f, "{inner}")?,
            None => f.write_str(self.message.as_deref().unwrap_or_default())?,
        }
        if f.alternate() {
            chain(self).skip(1).try_for_each(|cause| write!(f, ": {cause}"))?;
        }
        Ok(())
    }
}

impl StdError for Failure {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        match self.wrapped() {
            Some(inner) => inner.source(),
            None => Some(self.cause.as_deref()?),
        }
    }
}

/// A cause that is shown, but whose type decides nothing.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct Quoted(Cause);

/// Lets `?` wrap these errors.
macro_rules! wrap {
    ($($source:ty),+ $(,)?) => {
        $(impl From<$source> for Failure {
            fn from(error: $source) -> Self {
                Self::other(error)
            }
        })+
    };
}

wrap!(
    io::Error,
    serde_json::Error,
    tokio::task::JoinError,
    toml::ser::Error,
    tokio::time::error::Elapsed,
    towline_daemon::runtime_dir::RuntimeDirError,
    towline_sdk::Error,
    towline_sdk::config::ConfigError,
    towline_sdk::env_vars::NoHome,
    towline_sync::review::ReviewError,
);

impl From<OpenError> for Failure {
    fn from(error: OpenError) -> Self {
        towline_sdk::Error::from(error).into()
    }
}

/// Adds a message to an error, or to a missing value.
pub trait Context<T>: Sized {
    /// Adds the message that `message` returns.
    fn with_context<M: Into<String>>(self, message: impl FnOnce() -> M) -> Result<T>;

    /// Adds a fixed message.
    fn context(self, message: impl Into<String>) -> Result<T> {
        self.with_context(|| message)
    }
}

impl<T, E: Into<Cause>> Context<T> for Result<T, E> {
    fn with_context<M: Into<String>>(self, message: impl FnOnce() -> M) -> Result<T> {
        self.map_err(|error| Failure::other(error).context(message()))
    }
}

impl<T> Context<T> for Option<T> {
    fn with_context<M: Into<String>>(self, message: impl FnOnce() -> M) -> Result<T> {
        self.ok_or_else(|| Failure::new(message()))
    }
}

/// Returns an error and its sources.
fn chain<'a>(
    error: &'a (dyn StdError + 'static),
) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    iter::successors(Some(error), |&error| error.source())
}

/// Like [`chain`], and includes the errors that a [`Failure`] only wraps.
fn causes<'a>(
    error: &'a (dyn StdError + 'static),
) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    iter::successors(Some(error), |&error| {
        error.downcast_ref().and_then(Failure::wrapped).or_else(|| error.source())
    })
}

/// Returns the exit code that an error specifies, if any.
pub fn wanted_code(error: &(dyn StdError + 'static)) -> Option<u8> {
    causes(error).find_map(|cause| match cause.downcast_ref::<Failure>() {
        Some(failure) => failure.code,
        None if cause.downcast_ref().is_some_and(is_usage) => Some(USAGE),
        None => None,
    })
}

/// Returns whether an error of the SDK is a mistake in the user's arguments. An unknown policy is one,
/// although only the control plane can detect it.
fn is_usage(error: &towline_sdk::Error) -> bool {
    let remedy = error.details().and_then(|details| Remedy::from_metadata(&details.metadata));
    error.kind() == ErrorKind::InvalidInput || remedy == Some(Remedy::CreatePolicy)
}

/// Returns whether an error is a broken pipe, as when the reader of the output has exited.
pub fn is_broken_pipe(error: &(dyn StdError + 'static)) -> bool {
    causes(error)
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|error| error.kind() == io::ErrorKind::BrokenPipe)
}

/// Returns the first hint that a [`Failure`] among the causes has.
pub fn hint<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a str> {
    causes(error).find_map(|cause| cause.downcast_ref::<Failure>()?.hint.as_deref())
}

/// Formats an error with its causes and its hint.
pub fn describe(error: &(dyn StdError + 'static)) -> String {
    let mut text = String::new();
    let mut last = String::new();
    for (depth, cause) in chain(error).enumerate() {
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

    let own_hint = hint(error).map(str::to_owned);
    let hint = own_hint
        .or_else(|| causes(error).find_map(|cause| hints::for_error(cause.downcast_ref()?)));
    if let Some(hint) = hint {
        text.push_str("\nhint: ");
        text.push_str(&hint);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn broken_pipe() -> Failure {
        io::Error::new(io::ErrorKind::BrokenPipe, "closed").into()
    }

    #[test]
    fn a_wrapped_error_is_shown_once_and_found_by_its_type() {
        let error = Failure::other(broken_pipe()).context("writing").context("copying");
        assert_eq!(error.to_string(), "copying");
        assert_eq!(format!("{error:#}"), "copying: writing: closed");
        assert_eq!(describe(&error), "copying\n  caused by: writing\n  caused by: closed");
        assert!(is_broken_pipe(&error));
        assert!(error.into_inner::<io::Error>().is_err());
        assert!(broken_pipe().into_inner::<io::Error>().is_ok());
        assert!(is_broken_pipe(&broken_pipe().into_inner::<fmt::Error>().unwrap_err()));
    }

    #[test]
    fn a_hint_and_a_code_pass_through_a_context_but_not_through_a_quoted_cause() {
        let invalid = || Failure::usage("invalid").hint("fix it");
        let kept = Err::<(), _>(invalid()).context("reading").unwrap_err();
        assert_eq!((wanted_code(&kept), hint(&kept)), (Some(USAGE), Some("fix it")));
        let quoted = Failure::new("reading").because(invalid());
        assert_eq!((wanted_code(&quoted), hint(&quoted)), (None, None));
        assert_eq!(format!("{quoted:#}"), "reading: invalid");
    }
}
