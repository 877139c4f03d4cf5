//! The error of a request, in the forms of the Connect protocol and of the plain HTTP routes.

use std::fmt::Display;
use std::io::{self, ErrorKind};

use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use towline_proto::v1::StreamErrorCode;

use crate::refusal::Refusal;

/// Maximum characters in a message, which may quote a request.
const MESSAGE_MAX: usize = 8 << 10;

pub(super) type Result<T> = std::result::Result<T, Error>;

/// A failed request. Its HTTP status determines its Connect code.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub(super) struct Error {
    status: u16,
    message: String,
}

impl Error {
    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        let mut message: String = message.into();
        if let Some((end, _)) = message.char_indices().nth(MESSAGE_MAX) {
            message = message[..end].to_owned();
        }
        Self { status: status.as_u16(), message }
    }

    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub(super) fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    pub(super) fn limit(message: impl Into<String>) -> Self {
        Self::new(StatusCode::TOO_MANY_REQUESTS, message)
    }

    pub(super) fn too_large(what: &str, max: usize) -> Self {
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, format!("{what} exceeds the limit of {max} bytes"))
    }

    pub(super) fn internal(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    pub(super) fn unsupported(what: impl Display) -> Self {
        Self::new(StatusCode::NOT_IMPLEMENTED, format!("Towline does not support {what}"))
    }

    /// Creates the error of an operation, such as "cannot read `/a`".
    pub(super) fn io(what: impl Display, error: &io::Error) -> Self {
        let status = match error.kind() {
            ErrorKind::NotFound => StatusCode::NOT_FOUND,
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => StatusCode::FORBIDDEN,
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => StatusCode::INSUFFICIENT_STORAGE,
            ErrorKind::AlreadyExists
            | ErrorKind::DirectoryNotEmpty
            | ErrorKind::InvalidData
            | ErrorKind::InvalidFilename
            | ErrorKind::InvalidInput
            | ErrorKind::IsADirectory
            | ErrorKind::NotADirectory
            | ErrorKind::UnexpectedEof => StatusCode::BAD_REQUEST,
            _ if error.raw_os_error() == Some(libc::ELOOP) => StatusCode::BAD_REQUEST,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };

        let cause = match error.kind() {
            ErrorKind::PermissionDenied => "permission denied; try the user `root`".to_owned(),
            _ => error.to_string(),
        };
        Self::new(status, format!("{what}: {cause}"))
    }

    /// Returns the HTTP status. A worker may have sent any number.
    pub(super) fn status(&self) -> StatusCode {
        let status = StatusCode::from_u16(self.status).ok();
        let status = status.filter(|status| status.is_client_error() || status.is_server_error());
        status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    pub(super) fn to_rest(&self) -> Value {
        json!({ "code": self.status().as_u16(), "message": self.message })
    }

    pub(super) fn to_connect(&self) -> Value {
        let code = match self.status {
            400 => "invalid_argument",
            401 => "unauthenticated",
            403 => "permission_denied",
            404 => "not_found",
            409 => "already_exists",
            412 => "failed_precondition",
            413 | 429 | 507 => "resource_exhausted",
            415 | 501 => "unimplemented",
            504 => "deadline_exceeded",
            _ => "internal",
        };
        json!({ "code": code, "message": self.message })
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        let status = match refusal.code {
            StreamErrorCode::Invalid
            | StreamErrorCode::CommandNotFound
            | StreamErrorCode::CannotExecute => StatusCode::BAD_REQUEST,
            StreamErrorCode::Limit => StatusCode::TOO_MANY_REQUESTS,
            StreamErrorCode::NoSpace => StatusCode::INSUFFICIENT_STORAGE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, refusal.message)
    }
}
