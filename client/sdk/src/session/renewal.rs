//! The way back for a machine that was off, or asleep, for longer than a certificate lives: a
//! member of the control plane renews it, or it is said why none did and what to type next.
//!
//! Leaves keeping the new one to `session.rs`.

use std::error::Error as _;
use std::time::Duration;

use towline_rpc::authority::CaCertificate;
use towline_rpc::enroll::{self, EnrollError};
use towline_rpc::grpc::RpcTransportError;
use towline_rpc::status::RpcError;

use super::{SessionError, read};
use crate::config::{Context, EMBEDDED};

/// Says why a certificate that is over was not renewed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RenewalError {
    /// A member said no.
    #[error("our certificate for context `{context}` has expired and is not renewed: {reason}")]
    Refused {
        /// The context.
        context: String,
        /// `host:port` of its control plane.
        endpoint: String,
        /// What the member said.
        reason: String,
    },
    /// No member could renew it now.
    #[error(
        "our certificate for context `{context}` has expired, and its control plane cannot be \
         reached to renew it: {reasons}"
    )]
    Unreached {
        /// The context.
        context: String,
        /// What came of asking each member.
        reasons: String,
    },
}

impl RenewalError {
    /// Whether the same may go well later.
    pub fn may_retry(&self) -> bool {
        match self {
            Self::Refused { .. } => false,
            Self::Unreached { .. } => true,
        }
    }

    /// What to type next.
    pub fn hint(&self) -> String {
        match self {
            Self::Refused { context, .. } if context == EMBEDDED => {
                "`tow doctor --fix` gets a new one".into()
            }
            Self::Refused { context, endpoint, .. } => {
                format!("`tow login {endpoint} --name {context}` joins again with a new token")
            }
            Self::Unreached { .. } => "`tow status` says whether it can be reached by now".into(),
        }
    }
}

/// Has a certificate renewed that is over, by the first member that does it; each is waited for as
/// long as `max`. Also returns where the members are now.
pub(super) async fn come_back(
    name: &str,
    context: &Context,
    max: Duration,
) -> Result<(String, Vec<String>), SessionError> {
    let ca = CaCertificate::from_pem(&read(name, &context.ca_file)?)
        .map_err(|source| SessionError::Tls { context: name.into(), source: source.into() })?;
    let (key, former) = (read(name, &context.key_file)?, read(name, &context.cert_file)?);
    let others = read(name, &context.members_file()).unwrap_or_default();
    let mut members = vec![context.endpoint.as_str()];
    members.extend(others.lines().filter(|other| *other != context.endpoint));
    let mut reasons = Vec::new();
    for endpoint in members {
        let work = enroll::renew_expired(endpoint, &ca, &key, &former);
        reasons.push(match tokio::time::timeout(max, work).await {
            Ok(Ok(renewed)) => return Ok(renewed),
            Ok(Err(EnrollError::Refused(error))) if is_final(&error) => {
                let (context, endpoint) = (name.into(), context.endpoint.clone());
                let reason = error.to_string();
                return Err(RenewalError::Refused { context, endpoint, reason }.into());
            }
            Ok(Err(EnrollError::Refused(error))) => format!("`{endpoint}`: {error}"),
            Ok(Err(EnrollError::Transport(error))) => with_cause(&error),
            // Our own files are bad: no other member changes that.
            Ok(Err(source)) => return Err(SessionError::Renew { context: name.into(), source }),
            Err(_) => format!("`{endpoint}` does not answer"),
        });
    }
    Err(RenewalError::Unreached { context: name.into(), reasons: reasons.join("; ") }.into())
}

/// Whether other members would say the same. A fault of one is no refusal.
fn is_final(error: &RpcError) -> bool {
    !error.may_retry() && !matches!(error, RpcError::Internal(_))
}

/// The error and the innermost of its causes: those between say nothing more.
fn with_cause(error: &RpcTransportError) -> String {
    match std::iter::successors(error.source(), |&cause| cause.source()).last() {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}
