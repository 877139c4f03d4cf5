//! The errors of sync.

use std::io;
use std::time::Duration;

use towline_filesync::wire::WireError;
use towline_proto::v1::StreamErrorCode;

/// The reason that a barrier failed.
#[derive(Debug, thiserror::Error)]
pub enum SyncError {
    /// The stream broke: a new one may succeed.
    #[error("the stream to the sandbox broke while {doing}")]
    Cut {
        /// The operation in progress.
        doing: &'static str,
        /// The stream's error, if it had one.
        #[source]
        source: Option<io::Error>,
    },
    /// The sandbox or its node returned an error.
    #[error("the sandbox could not synchronise files: {message}")]
    Refused {
        /// The machine-readable code.
        code: StreamErrorCode,
        /// The human-readable message.
        message: String,
    },
    /// The sandbox violated the protocol.
    #[error("the sandbox broke the file protocol: {0}")]
    Protocol(String),
    /// A local file system operation failed.
    #[error("could not {what}")]
    Local {
        /// The attempted operation.
        what: String,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// Another barrier has locked the folder.
    #[error("another `tow` has synchronised this folder for more than {0:?}; it may hang")]
    Busy(Duration),
}

impl From<WireError> for SyncError {
    fn from(error: WireError) -> Self {
        Self::Protocol(error.to_string())
    }
}

impl SyncError {
    /// Returns whether a new stream may succeed.
    pub fn may_retry(&self) -> bool {
        match self {
            Self::Cut { .. } => true,
            Self::Refused { code, .. } => {
                let transient_codes = [
                    StreamErrorCode::Internal,
                    StreamErrorCode::Ticket,
                    StreamErrorCode::Limit,
                    StreamErrorCode::NotRunning,
                ];
                transient_codes.contains(code)
            }
            Self::Protocol(_) | Self::Local { .. } | Self::Busy(_) => false,
        }
    }

    /// Returns whether the sandbox is reported as not running. A restarted node reports this until
    /// it has adopted the sandbox.
    pub(crate) fn is_not_running(&self) -> bool {
        matches!(self, Self::Refused { code: StreamErrorCode::NotRunning, .. })
    }

    /// Wraps an error of the laptop's file system.
    pub(crate) fn local(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |source| Self::Local { what, source }
    }
}

/// Returns the error for a guest that has violated the protocol.
pub(crate) fn protocol_error(what: &str) -> SyncError {
    SyncError::Protocol(what.to_owned())
}

/// Truncates text from the guest and replaces its control characters.
pub(crate) fn printable(text: &str) -> String {
    text.chars().take(500).map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect()
}
