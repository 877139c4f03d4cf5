//! The responses that the proxy itself gives.

use std::io;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Response, StatusCode};
use http_body_util::{BodyExt, Full};
use serde_json::json;

use crate::body::GuestBody;
use crate::{Denial, Destination, DialError, MAX_HEAD, RequestLine};

/// The reason why a request has no response from the server. No text quotes a header.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{}", .0.message)]
    Denied(Denial),
    #[error("the request is invalid: {0}")]
    Malformed(&'static str),
    #[error("CONNECT is not allowed: connect to the destination directly")]
    Connect,
    #[error("the request names another host, port or scheme than the connection: dial that host")]
    Misdirected,
    #[error("the request line and headers exceed {MAX_HEAD} bytes")]
    HeadTooLarge,
    #[error("the value of secret {0} is not available: check that it is set, and retry")]
    Unavailable(String),
    #[error("a secret for this host is not valid in a header: set it again without line breaks")]
    InvalidSecret,
    #[error("cannot connect to the server: {0}")]
    Unreachable(io::Error),
    #[error("the node's proxy answered with HTTP {0} instead of passing the request on")]
    Proxy(u16),
    #[error(
        "the node does not trust the server's certificate, and sent no request ({0}): fix the \
         certificate, or add its CA to the node's trust store"
    )]
    Certificate(rustls::Error),
    #[error("the TLS handshake with the server failed: {0}")]
    Handshake(io::Error),
    #[error("the server did not accept a connection in time")]
    Timeout,
    #[error("the server gave no valid response: {0}")]
    Upstream(hyper::Error),
    /// The server closed a connection that had been idle. The guest's connection is closed too, so
    /// that its client retries as it would without a proxy.
    #[error("the server closed the connection")]
    Closed,
    #[error("the server switched to a protocol that was not requested")]
    Upgrade,
    #[error("the response was withheld, because secrets cannot be masked in it: {0}")]
    Unmaskable(&'static str),
}

impl Failure {
    /// Returns the status, and the value of `error` in the body.
    pub(crate) fn kind(&self) -> (StatusCode, &'static str) {
        match self {
            Self::Denied(_) => (StatusCode::FORBIDDEN, "denied"),
            Self::Malformed(_) => (StatusCode::BAD_REQUEST, "invalid_request"),
            Self::Connect => (StatusCode::METHOD_NOT_ALLOWED, "connect"),
            Self::Misdirected => (StatusCode::MISDIRECTED_REQUEST, "host_mismatch"),
            Self::HeadTooLarge => (StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "head_too_large"),
            Self::Unavailable(_) | Self::InvalidSecret => {
                (StatusCode::SERVICE_UNAVAILABLE, "secret_unavailable")
            }
            Self::Certificate(_) => (StatusCode::BAD_GATEWAY, "bad_certificate"),
            Self::Unreachable(_) | Self::Proxy(_) | Self::Handshake(_) => {
                (StatusCode::BAD_GATEWAY, "unreachable")
            }
            Self::Timeout => (StatusCode::GATEWAY_TIMEOUT, "unreachable"),
            Self::Upstream(_) | Self::Closed | Self::Upgrade | Self::Unmaskable(_) => {
                (StatusCode::BAD_GATEWAY, "bad_response")
            }
        }
    }

    pub(crate) fn response(
        &self,
        target: &Destination,
        request: &RequestLine,
    ) -> Response<GuestBody> {
        let (status, error) = self.kind();
        let mut body = json!({
            "error": error,
            "message": self.to_string(),
            "host": target.host,
            "port": target.port,
            "method": request.method,
            "path": request.path,
        });
        if let Self::Denied(denial) = self {
            body["rule"] = json!(denial.rule);
            body["origin"] = json!(denial.origin);
            body["command"] = json!(Some(&denial.command).filter(|command| !command.is_empty()));
        }

        let body = if request.method == "HEAD" { String::new() } else { format!("{body}\n") };
        let body = Full::new(Bytes::from(body)).map_err(|never| match never {});
        let mut response = Response::new(body.boxed_unsync());
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.insert("x-towline-error", HeaderValue::from_static(error));
        response
    }
}

impl From<DialError> for Failure {
    fn from(error: DialError) -> Self {
        match error {
            DialError::Denied(denial) => Self::Denied(denial),
            DialError::Io(error) => Self::Unreachable(error),
        }
    }
}
