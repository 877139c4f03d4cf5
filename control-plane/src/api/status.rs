//! Error statuses with machine-readable details.
//!
//! Several reasons share one released status code, so every error carries [`ErrorDetails`].
//! Handlers attach them with [`refused`] or [`StatusExt`]. Where the code implies the reason, as it
//! does for errors that tonic itself generates, [`WithDetails`] adds them. That layer sees only
//! response headers, so an error inside a response stream must have its details attached
//! explicitly.

use tonic::codegen::{BoxFuture, Context, Poll, Service, http};
use tonic::server::NamedService;
use tonic::{Code, Status};
use towline_control_core::{Refusal, RefusalKind};
use towline_proto::reason::Reason;
use towline_proto::remedy::Remedy;
use towline_rpc::details::ErrorDetails;
use towline_rpc::status::RpcError;

/// The retry delay suggested for temporary refusals.
const RETRY_AFTER: std::time::Duration = std::time::Duration::from_millis(200);
/// Maximum length of a message. It is sent twice, percent-encoded and inside the base64 details,
/// and clients reject response headers larger than 16 KiB.
const MESSAGE_BYTES_MAX: usize = 3 << 10;

/// Attaches details to a status, without changing its code.
pub(crate) trait StatusExt {
    /// Attaches a reason.
    fn with_reason(self, reason: Reason) -> Status;
    /// Attaches a reason and a remedy.
    fn with_remedy(self, reason: Reason, remedy: &Remedy) -> Status;
}

impl StatusExt for Status {
    fn with_reason(self, reason: Reason) -> Status {
        ErrorDetails::new(reason).attach(&self)
    }

    fn with_remedy(self, reason: Reason, remedy: &Remedy) -> Status {
        ErrorDetails { reason, metadata: remedy.to_metadata() }.attach(&self)
    }
}

/// Converts a refusal from the core to a status.
pub(crate) fn refused(refusal: &Refusal) -> Status {
    let reason = truncate(&refusal.message).to_owned();
    let status = Status::from(match refusal.kind {
        RefusalKind::Invalid => RpcError::Invalid(reason),
        RefusalKind::NotFound => RpcError::NotFound(reason),
        RefusalKind::AlreadyExists | RefusalKind::Precondition | RefusalKind::Exhausted => {
            RpcError::Refused { reason }
        }
        RefusalKind::Denied => RpcError::Unauthenticated(reason),
        RefusalKind::NotLeader { .. } => RpcError::Elsewhere { reason, ask: refusal.ask.clone() },
        RefusalKind::Unavailable | RefusalKind::Raced => {
            RpcError::Busy { reason, retry_after: RETRY_AFTER }
        }
        RefusalKind::Unknown => RpcError::Unreachable(reason),
    });
    match &refusal.remedy {
        Some(remedy) => status.with_remedy(refusal.reason, remedy),
        None => status.with_reason(refusal.reason),
    }
}

/// Returns the status for a request that was not applied and can be retried.
pub(crate) fn unavailable(message: &str) -> Status {
    Status::unavailable(message).with_reason(Reason::Unavailable)
}

/// Returns the status for a caller with the wrong role, or with no certificate at all.
pub(crate) fn permission_denied(is_authenticated: bool, message: &str) -> Status {
    let reason = if is_authenticated { Reason::Forbidden } else { Reason::NotLoggedIn };
    Status::permission_denied(message).with_reason(reason)
}

fn truncate(message: &str) -> &str {
    &message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)]
}

/// Returns the reason that a status code implies, or `None` for success.
fn implied_reason(code: Code) -> Option<Reason> {
    Some(match code {
        Code::Ok => return None,
        Code::InvalidArgument | Code::OutOfRange | Code::Unimplemented => Reason::InvalidArgument,
        Code::NotFound => Reason::NotFound,
        Code::AlreadyExists => Reason::AlreadyExists,
        Code::FailedPrecondition | Code::Aborted => Reason::FailedPrecondition,
        Code::PermissionDenied => Reason::Forbidden,
        Code::Unauthenticated => Reason::NotLoggedIn,
        Code::ResourceExhausted => Reason::Unavailable,
        Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded => Reason::OutcomeUnknown,
        Code::Internal | Code::Unknown | Code::DataLoss => Reason::Internal,
    })
}

/// A service wrapper that adds the implied reason to error responses without details.
#[derive(Debug, Clone)]
pub(crate) struct WithDetails<S>(pub(crate) S);

impl<S: NamedService> NamedService for WithDetails<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, Request, Body> Service<Request> for WithDetails<S>
where
    S: Service<Request, Response = http::Response<Body>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<S::Response, S::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request) -> Self::Future {
        let response = self.0.call(request);
        Box::pin(async move {
            let mut response = response.await?;
            if let Some(status) = Status::from_header_map(response.headers())
                && status.details().is_empty()
                && let Some(reason) = implied_reason(status.code())
            {
                let status = Status::new(status.code(), truncate(status.message()));
                // If the details cannot be encoded, the original error is still sent.
                let _ = status.with_reason(reason).add_header(response.headers_mut());
            }
            Ok(response)
        })
    }
}
