//! The ingress's own answers to requests that it does not forward: JSON in E2B's form for programs,
//! and a page for browsers.

use axum::Json;
use axum::response::{Html, IntoResponse as _, Response};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use serde_json::json;
use towline_proto::ids::SandboxId;
use towline_proto::shares::short_id;
use towline_proto::v1::StreamErrorCode;
use towline_sdk::shares::ENVD_PORT;
use towline_sdk::{ErrorKind, human};

use super::limits::BODY_MAX;

/// Maximum number of characters of a message that may come from a guest.
const DETAIL_MAX: usize = 400;
const NO_ACCESS: &str = "This preview is private, or its link has expired or was revoked. Open the \
                         full link that you were given, or ask its owner for a new one.";

/// The reason why a request is not forwarded. E2B's SDKs look for the phrases `was not found` and
/// `port is not open` in the messages.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("{0}")]
    Invalid(&'static str),
    #[error("Nothing is served under this host name.")]
    UnknownHost,
    #[error("The sandbox was not found")]
    Missing,
    /// It does not tell whether the port has a share, or why a token is not valid.
    #[error("The token is missing, has expired, was revoked, or is for another sandbox or port.")]
    Unauthorised,
    #[error("signature is already expired")]
    SignatureExpired,
    #[error("The request's body is larger than {} GiB.", BODY_MAX >> 30)]
    TooLarge,
    #[error("The {scope} has reached its limit of {max} open requests: close some and try again.")]
    Busy { scope: &'static str, max: usize },
    #[error("The sandbox was not found among the running ones: it is stopped or paused.")]
    NotRunning,
    #[error("The sandbox is running but port is not open")]
    PortClosed,
    #[error("The server in the sandbox closed the connection, or did not answer with HTTP/1.")]
    BadAnswer,
    #[error("The sandbox cannot be reached: {0}.")]
    Unavailable(String),
}

impl Refusal {
    /// Returns the refusal for a failure whose cause the client may not learn.
    pub(super) fn unavailable() -> Self {
        Self::Unavailable("try again later".into())
    }

    pub(super) fn to_response(&self, port: Option<(SandboxId, u16)>, is_page: bool) -> Response {
        let is_envd = port.is_some_and(|(_, port)| port == ENVD_PORT);
        let status = match self {
            Self::Invalid(_) => StatusCode::BAD_REQUEST,
            Self::UnknownHost => StatusCode::NOT_FOUND,
            Self::Unauthorised | Self::SignatureExpired if is_envd => StatusCode::UNAUTHORIZED,
            Self::Unauthorised | Self::SignatureExpired => StatusCode::FORBIDDEN,
            Self::Missing if is_page => StatusCode::FORBIDDEN,
            Self::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Busy { .. } => StatusCode::TOO_MANY_REQUESTS,
            Self::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Missing | Self::NotRunning | Self::PortClosed | Self::BadAnswer => {
                StatusCode::BAD_GATEWAY
            }
        };

        let mut response = if is_page {
            (status, Html(self.page(port.map_or(0, |(_, port)| port)))).into_response()
        } else {
            let mut body = json!({"code": status.as_u16(), "message": self.to_string()});
            if status == StatusCode::BAD_GATEWAY
                && let Some((sandbox, port)) = port
            {
                body["sandboxId"] = short_id(sandbox).into();
                if *self == Self::PortClosed {
                    body["port"] = port.into();
                }
            }
            (status, Json(body)).into_response()
        };
        add_own_headers(response.headers_mut());
        response
    }

    fn page(&self, port: u16) -> String {
        let text = match self {
            Self::Missing | Self::Unauthorised => NO_ACCESS.to_owned(),
            Self::NotRunning => "The sandbox is stopped or paused. Its owner can start it.".into(),
            Self::PortClosed => format!(
                "Nothing listens on port {port} in the sandbox. Start the server, and reload this \
                 page."
            ),
            _ => self.to_string().replace('&', "&amp;").replace('<', "&lt;"),
        };
        format!(
            "<!doctype html>\n<html lang=\"en\">\n<meta name=\"color-scheme\" content=\"light \
             dark\">\n<meta name=\"viewport\" content=\"width=device-width\">\n<title>Preview not \
             available</title>\n<h1>Preview not available</h1>\n<p>{text}</p>\n</html>\n"
        )
    }
}

impl From<towline_sdk::Error> for Refusal {
    fn from(error: towline_sdk::Error) -> Self {
        match error.kind() {
            ErrorKind::Stream(StreamErrorCode::ConnectionRefused) => Self::PortClosed,
            ErrorKind::Stream(StreamErrorCode::NotRunning) => Self::NotRunning,
            _ => Self::Unavailable(human::shortened(&error.to_string(), DETAIL_MAX)),
        }
    }
}

/// Returns whether a browser asks for a page.
pub(super) fn wants_page(headers: &HeaderMap) -> bool {
    headers.get(header::ACCEPT).is_some_and(|accept| accept.as_bytes().starts_with(b"text/html"))
}

/// Adds the headers of a response that the ingress makes itself.
pub(super) fn add_own_headers(headers: &mut HeaderMap) {
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("default-src 'none'"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
}
