//! RPC errors and their conversion to and from gRPC statuses, preserving the message.
//!
//! A service converts its own error to an [`RpcError`] and that to a `tonic::Status`; the client
//! converts it back. [`RpcError::may_retry`] alone decides whether a call is retried.

use std::time::Duration;

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

const RETRY_AFTER: &str = "towline-retry-after-ms";
/// Metadata key with the leader's `host:port`. Its presence marks a not-leader error.
const LEADER_HINT: &str = "towline-ask";

/// The failure of an RPC.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RpcError {
    /// The resource does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The request is valid but was rejected. The message names the remedy.
    #[error("{reason}")]
    Refused {
        /// The error message.
        reason: String,
    },
    /// The server is temporarily unable to handle the call.
    #[error("{reason}")]
    Busy {
        /// The error message.
        reason: String,
        /// The minimum delay before a retry.
        retry_after: Duration,
    },
    /// Not the leader: this member did nothing, and the call should go to the leader.
    #[error("{reason}")]
    Elsewhere {
        /// The error message.
        reason: String,
        /// The leader's `host:port`, if known.
        ask: Option<String>,
    },
    /// The request is malformed.
    #[error("{0}")]
    Invalid(String),
    /// The caller is not authenticated or not authorised.
    #[error("{0}")]
    Unauthenticated(String),
    /// An internal error on the server.
    #[error("{0}")]
    Internal(String),
    /// The server could not be reached or the connection broke. The call may have taken effect, so
    /// mutations are retried only with an idempotency key.
    #[error("{0}")]
    Unreachable(String),
}

impl RpcError {
    /// Creates a [`Self::Refused`] error.
    pub fn refused(reason: impl Into<String>) -> Self {
        Self::Refused { reason: reason.into() }
    }

    /// Returns whether the same call may succeed later.
    pub fn may_retry(&self) -> bool {
        match self {
            Self::Busy { .. } | Self::Elsewhere { .. } | Self::Unreachable(_) => true,
            Self::NotFound(_)
            | Self::Refused { .. }
            | Self::Invalid(_)
            | Self::Unauthenticated(_)
            | Self::Internal(_) => false,
        }
    }
}

impl From<RpcError> for Status {
    fn from(error: RpcError) -> Self {
        let text = error.to_string();
        match error {
            RpcError::NotFound(_) => Status::not_found(text),
            RpcError::Refused { .. } => Status::failed_precondition(text),
            RpcError::Busy { retry_after, .. } => {
                let mut status = Status::resource_exhausted(text);
                let ms = u64::try_from(retry_after.as_millis()).unwrap_or(u64::MAX);
                status.metadata_mut().insert(RETRY_AFTER, ms.into());
                status
            }
            RpcError::Elsewhere { ask, .. } => {
                let mut status = Status::unavailable(text);
                let ask = ask.unwrap_or_default().parse();
                status
                    .metadata_mut()
                    .insert(LEADER_HINT, ask.unwrap_or(MetadataValue::from_static("")));
                status
            }
            RpcError::Invalid(_) => Status::invalid_argument(text),
            RpcError::Unauthenticated(_) => Status::unauthenticated(text),
            RpcError::Internal(_) => Status::internal(text),
            RpcError::Unreachable(_) => Status::unavailable(text),
        }
    }
}

impl From<Status> for RpcError {
    fn from(status: Status) -> Self {
        let text = full_message(&status);
        let retry_after = status
            .metadata()
            .get(RETRY_AFTER)
            .and_then(|value| value.to_str().ok()?.parse().ok())
            .map(Duration::from_millis);

        // A redirect has the same code as a connection failure, and differs only by this key.
        if let Some(ask) = status.metadata().get(LEADER_HINT) {
            let ask = ask.to_str().ok().filter(|ask| !ask.is_empty()).map(str::to_owned);
            return Self::Elsewhere { reason: text, ask };
        }

        match status.code() {
            Code::NotFound => Self::NotFound(text),
            Code::ResourceExhausted => match retry_after {
                Some(retry_after) => Self::Busy { reason: text, retry_after },
                None => Self::Refused { reason: text },
            },
            Code::FailedPrecondition | Code::AlreadyExists | Code::Aborted => {
                Self::Refused { reason: text }
            }
            Code::InvalidArgument | Code::OutOfRange | Code::Unimplemented => Self::Invalid(text),
            Code::Unauthenticated | Code::PermissionDenied => Self::Unauthenticated(text),
            Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded => Self::Unreachable(text),
            Code::Internal | Code::Unknown | Code::DataLoss | Code::Ok => {
                // tonic reports a connection that broke during a call as Unknown or Internal, with
                // the transport error as source. A status sent by the server has no source.
                if std::error::Error::source(&status).is_some() {
                    Self::Unreachable(text)
                } else {
                    Self::Internal(text)
                }
            }
        }
    }
}

/// Returns the status message, followed by the source chain of a transport failure.
fn full_message(status: &Status) -> String {
    let mut text = status.message().to_owned();
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        let cause = error.to_string();
        if !text.contains(&cause) {
            text = if text.is_empty() { cause } else { format!("{text}: {cause}") };
        }
        source = error.source();
    }
    if text.is_empty() { format!("the call ended with {:?}", status.code()) } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_round_trips_through_a_status() {
        let text = || "no node has 64 GiB free; the größte has 48 GiB".to_owned();
        for error in [
            RpcError::NotFound(text()),
            RpcError::Refused { reason: text() },
            RpcError::Busy { reason: text(), retry_after: Duration::from_millis(250) },
            RpcError::Elsewhere { reason: text(), ask: Some("[::1]:7420".into()) },
            RpcError::Elsewhere { reason: text(), ask: None },
            RpcError::Invalid(text()),
            RpcError::Unauthenticated(text()),
            RpcError::Internal(text()),
            RpcError::Unreachable(text()),
        ] {
            let headers = Status::from(error.clone()).into_http::<()>().into_parts().0.headers;
            let status = Status::from_header_map(&headers).unwrap();
            assert_eq!(RpcError::from(status), error);
        }
    }
}
