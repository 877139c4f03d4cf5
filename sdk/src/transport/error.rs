//! The error type for opening streams. The daemon sends it to `tow` as a [`DaemonError`].

use towline_link::endpoint::LinkError;
use towline_proto::v1::{DaemonError, StreamErrorCode};
use towline_rpc::status::RpcError;
use towline_system::Platform;

use crate::network::privacy_advice;
use crate::session::SessionError;

/// A failure to open or forward a stream.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct TransportError {
    /// A description of the failure.
    pub message: String,
    /// The next step to suggest to the user, or an empty string.
    pub hint: String,
    /// Whether a retry may succeed.
    pub retry: bool,
    /// The machine-readable category.
    pub code: StreamErrorCode,
}

impl TransportError {
    /// Creates a permanent error.
    pub fn new(code: StreamErrorCode, message: impl Into<String>) -> Self {
        Self { message: message.into(), hint: String::new(), retry: false, code }
    }

    /// Creates a permanent error for an invalid request.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(StreamErrorCode::Invalid, message)
    }

    /// Creates a retryable error.
    pub fn transient(message: impl Into<String>) -> Self {
        Self { retry: true, ..Self::new(StreamErrorCode::Internal, message) }
    }

    /// Sets the next step to suggest to the user.
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = hint.into();
        self
    }

    /// Converts a failed call to the control plane at `endpoint`.
    pub fn from_control_plane(endpoint: &str, error: RpcError) -> Self {
        match error {
            RpcError::Unreachable(reason) => Self::transient(format!(
                "the control plane at {endpoint} does not answer: {reason}{}",
                privacy_advice(Platform::current(), endpoint)
            ))
            .hint("tow status"),
            RpcError::Busy { reason, .. } | RpcError::Elsewhere { reason, .. } => {
                Self::transient(reason).hint("tow status")
            }
            RpcError::NotFound(reason) => Self::invalid(reason).hint("tow ls"),
            RpcError::Refused { reason } => Self::new(StreamErrorCode::NotRunning, reason),
            RpcError::Invalid(reason) => Self::invalid(reason),
            RpcError::Unauthenticated(reason) => Self::new(
                StreamErrorCode::Ticket,
                format!("the control plane rejected the credentials: {reason}"),
            ),
            RpcError::Internal(reason) => {
                Self::new(StreamErrorCode::Internal, format!("the control plane failed: {reason}"))
            }
        }
    }
}

impl From<LinkError> for TransportError {
    fn from(error: LinkError) -> Self {
        let source = std::error::Error::source(&error).map(|e| format!(": {e}"));
        let advice = match &error {
            LinkError::Connection { address, .. } => privacy_advice(Platform::current(), address),
            _ => "",
        };
        Self::transient(format!("{error}{}{advice}", source.unwrap_or_default())).hint("tow status")
    }
}

impl From<SessionError> for TransportError {
    fn from(error: SessionError) -> Self {
        let source = std::error::Error::source(&error).map(|e| format!(": {e}"));
        let text = format!("{error}{}", source.unwrap_or_default());
        let failure = Self::new(StreamErrorCode::Internal, text);
        match error {
            SessionError::NotTakenBack(why) => {
                Self { retry: why.may_retry(), ..failure.hint(why.hint()) }
            }
            _ => failure.hint("tow up"),
        }
    }
}

impl From<TransportError> for DaemonError {
    fn from(failure: TransportError) -> Self {
        Self {
            message: failure.message,
            hint: failure.hint,
            retry: failure.retry,
            code: failure.code.into(),
        }
    }
}

impl From<DaemonError> for TransportError {
    fn from(error: DaemonError) -> Self {
        let code = error.code();
        Self { message: error.message, hint: error.hint, retry: error.retry, code }
    }
}
