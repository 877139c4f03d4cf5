//! Error responses, with the reasons of the gRPC API.

use axum::Json;
use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, header};
use schemars::JsonSchema;
use serde::Serialize;
use towline_proto::v1::StreamErrorCode;
use towline_rpc::details::ErrorDetails;
use towline_sdk::{ErrorKind, Reason};

/// The result of a handler that returns JSON.
pub(crate) type Reply<T> = Result<Json<T>, ApiError>;

/// A failed request.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct ApiError {
    pub(crate) reason: Reason,
    status: StatusCode,
    message: String,
}

/// The body of every error response.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Error")]
pub(crate) struct ErrorBody<'a> {
    /// The cause, such as `NOT_FOUND`, as in the gRPC API.
    reason: &'static str,
    /// An explanation for people.
    message: &'a str,
}

impl ApiError {
    pub(crate) fn new(reason: Reason, message: impl Into<String>) -> Self {
        let status = match reason {
            Reason::InvalidArgument => StatusCode::BAD_REQUEST,
            Reason::NotLoggedIn => StatusCode::UNAUTHORIZED,
            Reason::Forbidden => StatusCode::FORBIDDEN,
            Reason::NotFound => StatusCode::NOT_FOUND,
            Reason::NotLeader | Reason::Unavailable | Reason::OutcomeUnknown => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Reason::Internal => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::CONFLICT,
        };
        Self { reason, status, message: message.into() }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(Reason::InvalidArgument, message)
    }

    pub(crate) fn internal(error: impl std::fmt::Display) -> Self {
        Self::new(Reason::Internal, error.to_string())
    }

    /// Returns the error for a missing resource, which also stands for another user's.
    pub(crate) fn missing(kind: &str, name: &str) -> Self {
        Self::new(Reason::NotFound, format!("no {kind} `{}`", towline_sdk::human::excerpt(name)))
    }

    pub(crate) fn with_status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    pub(crate) fn status(&self) -> StatusCode {
        self.status
    }

    /// Returns whether the cluster could not decide the request.
    pub(crate) fn is_temporary(&self) -> bool {
        self.status == StatusCode::SERVICE_UNAVAILABLE
    }

    pub(crate) fn body(&self) -> ErrorBody<'_> {
        ErrorBody { reason: self.reason.as_str(), message: &self.message }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = (self.status, Json(self.body())).into_response();
        if self.status == StatusCode::UNAUTHORIZED {
            let scheme = HeaderValue::from_static("Bearer");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, scheme);
        }
        response
    }
}

impl From<tonic::Status> for ApiError {
    fn from(status: tonic::Status) -> Self {
        let reason = ErrorDetails::from_status(&status).map_or(Reason::Internal, |it| it.reason);
        Self::new(reason, status.message())
    }
}

impl From<towline_sdk::Error> for ApiError {
    fn from(error: towline_sdk::Error) -> Self {
        use StreamErrorCode::{Blocked, CannotExecute, CommandNotFound, Internal, Invalid, Ticket};
        let reason = match error.kind() {
            ErrorKind::Refused(reason) => reason,
            ErrorKind::Unreachable => Reason::OutcomeUnknown,
            _ if error.is_retryable() => Reason::Unavailable,
            ErrorKind::InvalidInput
            | ErrorKind::Stream(Invalid | CommandNotFound | CannotExecute) => {
                Reason::InvalidArgument
            }
            ErrorKind::Stream(Ticket | Blocked) => Reason::Forbidden,
            ErrorKind::Stream(Internal) | ErrorKind::Context | ErrorKind::Io => Reason::Internal,
            _ => Reason::FailedPrecondition,
        };
        Self::new(reason, error.to_string())
    }
}
