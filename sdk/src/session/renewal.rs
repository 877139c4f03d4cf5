//! Renewal of a client certificate that has already expired, typically because the machine was off
//! or suspended. The caller stores the new certificate.

use std::error::Error as _;
use std::time::Duration;

use towline_rpc::authority::CaCertificate;
use towline_rpc::enroll::{self, EnrollError};
use towline_rpc::grpc::RpcTransportError;
use towline_rpc::status::RpcError;

use super::{SessionError, read};
use crate::config::{Context, EMBEDDED};
use crate::ssh_routes::SshRoutes;

/// The reason why an expired certificate was not renewed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RenewalError {
    /// The control plane refused the renewal.
    #[error(
        "the client certificate for context `{context}` has expired and renewal was refused: {reason}"
    )]
    Refused {
        /// The name of the context.
        context: String,
        /// `host:port` of the context's control plane.
        endpoint: String,
        /// The reason that the member gave.
        reason: String,
    },
    /// No member was reachable and able to renew the certificate.
    #[error(
        "the client certificate for context `{context}` has expired, and its control plane cannot \
         be reached to renew it: {reasons}"
    )]
    Unreached {
        /// The name of the context.
        context: String,
        /// The error from each member, separated by semicolons.
        reasons: String,
    },
}

impl RenewalError {
    /// Returns whether a later attempt may succeed.
    pub fn may_retry(&self) -> bool {
        match self {
            Self::Refused { .. } => false,
            Self::Unreached { .. } => true,
        }
    }

    /// Returns the next step to suggest to the user.
    pub fn hint(&self) -> String {
        match self {
            Self::Refused { context, .. } if context == EMBEDDED => {
                "`tow doctor --fix` gets a new one".into()
            }
            Self::Refused { context, endpoint, .. } => {
                format!("`tow login {endpoint} --name {context}` joins again with a new token")
            }
            Self::Unreached { .. } => "`tow status` shows whether it is reachable".into(),
        }
    }
}

/// Tries each known member in turn, for at most `timeout`, until one renews the expired
/// certificate. Returns the new certificate and the current member list.
pub(super) async fn renew_expired(
    name: &str,
    context: &Context,
    timeout: Duration,
) -> Result<(String, Vec<String>), SessionError> {
    let ca = CaCertificate::from_pem(&read(name, &context.ca_file)?)
        .map_err(|source| SessionError::Tls { context: name.into(), source: source.into() })?;
    let key = read(name, &context.key_file)?;
    let expired = read(name, &context.cert_file)?;

    let others = read(name, &context.members_file()).unwrap_or_default();
    let mut members = vec![context.endpoint.as_str()];
    members.extend(others.lines().filter(|other| *other != context.endpoint));

    let mut reasons = Vec::new();
    let router = SshRoutes::router_of(context);
    for endpoint in members {
        let work = enroll::renew_expired_via(endpoint, &ca, &key, &expired, &router);
        reasons.push(match tokio::time::timeout(timeout, work).await {
            Ok(Ok(renewed)) => return Ok(renewed),
            Ok(Err(EnrollError::Refused(error))) if is_final(&error) => {
                let endpoint = context.endpoint.clone();
                let context = name.into();
                let reason = error.to_string();
                return Err(RenewalError::Refused { context, endpoint, reason }.into());
            }
            Ok(Err(EnrollError::Refused(error))) => format!("`{endpoint}`: {error}"),
            Ok(Err(EnrollError::Transport(error))) => with_cause(&error),
            // The local files are invalid, so another member would not help.
            Ok(Err(source)) => return Err(SessionError::Renew { context: name.into(), source }),
            Err(_) => format!("`{endpoint}` timed out"),
        });
    }

    Err(RenewalError::Unreached { context: name.into(), reasons: reasons.join("; ") }.into())
}

/// Returns whether every member would refuse in the same way. An internal error is not final.
fn is_final(error: &RpcError) -> bool {
    !error.may_retry() && !matches!(error, RpcError::Internal(_))
}

/// Formats an error with its root cause. The intermediate causes add no information.
fn with_cause(error: &RpcTransportError) -> String {
    match std::iter::successors(error.source(), |&cause| cause.source()).last() {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}
