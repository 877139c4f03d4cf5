//! The error with which the guest agent rejects or aborts a stream: a machine-readable code and a
//! human-readable message.
//!
//! Every failure of a client's request is converted to this type and sent in an ERROR frame.

use std::io;

use rustix::io::Errno;
use towline_proto::v1::{StreamError, StreamErrorCode};

/// An error to send to the client.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// The machine-readable code.
    pub code: StreamErrorCode,
    /// The human-readable cause and next step.
    pub message: String,
}

impl Refusal {
    /// Creates a refusal with this code.
    pub fn new(code: StreamErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    /// Creates a refusal for an invalid request.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(StreamErrorCode::Invalid, message)
    }

    /// Creates a refusal for an IO error, with `what` as context and a code derived from the errno.
    pub fn io(what: impl std::fmt::Display, error: &io::Error) -> Self {
        let code = match Errno::from_io_error(error) {
            Some(Errno::NOSPC | Errno::DQUOT) => StreamErrorCode::NoSpace,
            Some(Errno::AGAIN | Errno::NOMEM | Errno::MFILE | Errno::NFILE) => {
                StreamErrorCode::Limit
            }
            _ => StreamErrorCode::Internal,
        };
        Self::new(code, format!("{what}: {error}"))
    }

    /// Returns the payload of the ERROR frame.
    pub fn to_message(&self) -> StreamError {
        StreamError { code: self.code.into(), message: self.message.clone() }
    }
}
