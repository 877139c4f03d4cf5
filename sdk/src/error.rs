//! The error type of all SDK operations.

use std::io;

use towline_proto::frame::FrameError;
use towline_proto::reason::Reason;
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, StreamErrorCode};
use towline_rpc::details::ErrorDetails;
use towline_rpc::status::RpcError;
use towline_system::Platform;

use crate::config::ConfigError;
use crate::session::SessionError;
use crate::transport::TransportError;
use crate::{human, network};

/// The result of an SDK operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Any error, as the cause of an [`Error`].
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The category of an [`Error`]. Match on this, not on the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The control plane refused the request.
    Refused(Reason),
    /// No member of the control plane answered.
    Unreachable,
    /// The context is missing, or its configuration or credentials are unusable.
    Context,
    /// The node or the guest refused a stream, or no stream could be opened.
    Stream(StreamErrorCode),
    /// The connection to a node broke.
    Disconnected,
    /// The operation made no progress within its timeout.
    TimedOut,
    /// The node or the guest sent an invalid message.
    Protocol,
    /// An argument is invalid.
    InvalidInput,
    /// A command's output exceeded the limit for collecting it.
    OutputTooLarge,
    /// A local file or pipe could not be read or written.
    Io,
    /// The sandbox failed to start.
    SandboxFailed,
    /// The sandbox's node is lost, and its disk with it.
    SandboxLost,
    /// The sandbox was removed.
    SandboxRemoved,
    /// The sandbox did not reach the awaited state, usually because of a later request.
    SandboxChanged,
    /// The sandbox was not removed, because it may have the only copy of some work.
    WouldLoseWork,
    /// The node could not take the checkpoint.
    CheckpointFailed,
    /// The move or the restore failed or was cancelled.
    RelocationFailed,
    /// The copy of a move between clusters is missing, and may have arrived before.
    MoveInDoubt,
}

/// A failed SDK operation. Text from a node or a guest has its control characters replaced.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
    sandbox: Option<String>,
    details: Option<Box<ErrorDetails>>,
    admin_socket: bool,
    #[source]
    source: Option<BoxError>,
}

impl Error {
    /// Creates an error. Implementations of [`Transport`](crate::transport::Transport) need this.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { kind, message, sandbox: None, details: None, admin_socket: false, source: None }
    }

    /// Adds the underlying cause.
    pub fn with_source(self, source: impl Into<BoxError>) -> Self {
        Self { source: Some(source.into()), ..self }
    }

    /// Returns the category.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the name of the sandbox whose state caused the error.
    pub fn sandbox(&self) -> Option<&str> {
        self.sandbox.as_deref()
    }

    /// Returns the gRPC details of a refusal, if the control plane sent any.
    pub fn details(&self) -> Option<&ErrorDetails> {
        self.details.as_deref()
    }

    /// Returns whether a request was refused because the sandbox's owner has left its project.
    pub fn is_left_project(&self) -> bool {
        self.details().is_some_and(is_left_project)
    }

    /// Returns whether the same operation may succeed later.
    pub fn is_retryable(&self) -> bool {
        let transport = self.source.as_ref().and_then(|e| e.downcast_ref::<TransportError>());
        transport.is_some_and(|error| error.retry)
            || matches!(
                self.kind,
                ErrorKind::Unreachable
                    | ErrorKind::Disconnected
                    | ErrorKind::TimedOut
                    | ErrorKind::Refused(Reason::Unavailable | Reason::NotLeader)
            )
    }

    pub(crate) fn with_sandbox(self, name: String) -> Self {
        Self { sandbox: Some(name), ..self }
    }

    /// Returns whether the failed call used a member's admin socket.
    pub fn is_from_admin_socket(&self) -> bool {
        self.admin_socket
    }

    pub(crate) fn with_admin_socket(self) -> Self {
        Self { admin_socket: true, ..self }
    }

    pub(crate) fn io(message: impl Into<String>, source: io::Error) -> Self {
        Self::new(ErrorKind::Io, message).with_source(source)
    }

    pub(crate) fn protocol(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Protocol, message)
    }

    /// Converts a failed call to the control plane at `endpoint`.
    ///
    /// An older control plane sends no details. The reason then follows from the status code.
    pub fn from_rpc(endpoint: &str, error: RpcError, details: Option<ErrorDetails>) -> Self {
        let by_code = match error {
            RpcError::Unreachable(_) => {
                let advice = network::privacy_advice(Platform::current(), endpoint);
                let message = format!("could not reach the control plane at `{endpoint}`{advice}");
                return Self::new(ErrorKind::Unreachable, message).with_source(error);
            }
            RpcError::NotFound(_) => Reason::NotFound,
            RpcError::Refused { .. } => Reason::FailedPrecondition,
            RpcError::Busy { .. } => Reason::Unavailable,
            RpcError::Elsewhere { .. } => Reason::NotLeader,
            RpcError::Invalid(_) => Reason::InvalidArgument,
            RpcError::Unauthenticated(_) => Reason::NotLoggedIn,
            RpcError::Internal(_) => Reason::Internal,
        };
        let reason = details.as_ref().map_or(by_code, |details| details.reason);
        let refused = Self::new(ErrorKind::Refused(reason), error.to_string());
        Self { details: details.map(Box::new), ..refused }
    }
}

pub(crate) fn is_left_project(details: &ErrorDetails) -> bool {
    matches!(Remedy::from_metadata(&details.metadata), Some(Remedy::LeaveSandbox { .. }))
}

impl From<v1::StreamError> for Error {
    fn from(error: v1::StreamError) -> Self {
        Self::new(ErrorKind::Stream(error.code()), human::printable(&error.message))
    }
}

impl From<TransportError> for Error {
    fn from(error: TransportError) -> Self {
        let message = human::printable(&error.message);
        let error = TransportError { message: message.clone(), ..error };
        Self::new(ErrorKind::Stream(error.code), message).with_source(error)
    }
}

impl From<FrameError> for Error {
    fn from(error: FrameError) -> Self {
        Self::protocol(error.to_string())
    }
}

impl From<SessionError> for Error {
    fn from(error: SessionError) -> Self {
        Self::new(ErrorKind::Context, error.to_string()).with_source(error)
    }
}

impl From<ConfigError> for Error {
    fn from(error: ConfigError) -> Self {
        SessionError::from(error).into()
    }
}
