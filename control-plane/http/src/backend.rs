//! The services of the member that the API runs in.

use std::fmt::Debug;
use std::time::SystemTime;

use futures_util::future::BoxFuture;
use tonic::Status;
use towline_control_core::{Answer, Caller, Request};
use towline_proto::v1::{SignOnRequest, SignOnResponse};
use towline_rpc::authority::CaCertificate;
use towline_rpc::identity::Identity;

/// An identity and the issue time of its certificate, by which revocations apply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credential {
    /// A user or an operator.
    pub identity: Identity,
    /// The time at which the certificate was issued.
    pub issued: SystemTime,
}

/// A member of the control plane.
pub trait Backend: Debug + Send + Sync + 'static {
    /// Sends a read to this member's core, which authorises it.
    fn read(&self, caller: Caller, request: Request) -> BoxFuture<'_, Result<Answer, Status>>;

    /// Refuses a credential that has been revoked.
    fn check(&self, credential: &Credential) -> Result<(), Status>;

    /// Returns the credential of a user who logs in now.
    fn admit(&self, identity: Identity) -> BoxFuture<'_, Result<Credential, Status>>;

    /// Issues a certificate (PEM) for a credential.
    fn certify(&self, credential: &Credential, csr_pem: &str) -> Result<String, Status>;

    /// Returns the trusted CAs, which follow key rotations.
    fn ca(&self) -> &CaCertificate;

    /// Returns the gRPC addresses of the members, this one first.
    fn members(&self) -> Vec<String>;

    /// Adds a login with an invalid link to the audit log.
    fn record_refused_login(&self);

    /// Admits a user whom the identity provider has authenticated, through the leader.
    fn sign_on(&self, request: SignOnRequest) -> BoxFuture<'_, Result<SignOnResponse, Status>>;

    /// Adds a failed single sign-on to the audit log.
    fn record_refused_sign_on(&self, reason: &str);
}
