//! The client side of enrollment: joining a cluster with a token, and renewing the certificate.
//!
//! A token has the form `tow1.<token id>.<secret>.<pin>`. The pin identifies the only CA to trust,
//! so the secret is never sent to a server outside the cluster. A [bootstrap secret](crate::secret)
//! is accepted wherever a token is.

use std::fmt;
use std::time::Duration;

use tonic::transport::Channel;
use towline_proto::ids::TokenId;
use towline_proto::v1::{EnrollRequest, EnrollResponse, RenewCertificateRequest};

use crate::authority::CaCertificate;
use crate::grpc::{self, RpcTransportError};
use crate::identity::{Identity, IdentityError, LeafKey, Role};
use crate::members::Members;
use crate::retry::{RetryPolicy, RetrySchedule};
use crate::route::Router;
use crate::status::RpcError;
use crate::tls::{self, ALPN_H2, CertStore, TlsError, Trust};

const PREFIX: &str = "tow1";

/// A failure to enroll or to renew a certificate.
#[derive(Debug, thiserror::Error)]
pub enum EnrollError {
    /// The join token is malformed.
    #[error(
        "this is not a join token: tow1.<id>.<secret>.<pin> is expected, or one bootstrap secret \
         of 32 to 256 ASCII characters without spaces"
    )]
    Token,
    /// A key, signing request or certificate is invalid.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The control plane is unreachable or does not match the token's pin.
    #[error(transparent)]
    Transport(#[from] RpcTransportError),
    /// The control plane rejected the request.
    #[error("the control plane refused: {0}")]
    Refused(#[from] RpcError),
    /// The CA in the response does not match the token's pin.
    #[error("the server's CA does not match the join token")]
    OtherCa,
}

impl From<IdentityError> for EnrollError {
    fn from(error: IdentityError) -> Self {
        Self::Tls(error.into())
    }
}

/// A join token, or the token that is derived from a bootstrap secret.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The token's id.
    pub id: TokenId,
    /// The bearer secret.
    pub secret: String,
    /// SHA-256 of the CA certificate.
    pub pin: [u8; 32],
}

impl JoinToken {
    /// Returns the same token for servers whose certificates `ca` signs.
    #[must_use]
    pub fn pinning(self, ca: &CaCertificate) -> Self {
        Self { pin: crate::identity::sha256(ca.der()), ..self }
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken").field("id", &self.id).finish_non_exhaustive()
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}.{}.{}.{}", self.id, self.secret, crate::identity::hex(&self.pin))
    }
}

impl std::str::FromStr for JoinToken {
    type Err = EnrollError;

    fn from_str(text: &str) -> Result<Self, EnrollError> {
        if let Some(token) = Self::from_secret(text.trim()) {
            return Ok(token);
        }

        let mut parts = text.trim().split('.');
        let (Some(PREFIX), Some(id), Some(secret), Some(pin), None) =
            (parts.next(), parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(EnrollError::Token);
        };

        let id = id.parse().map_err(|_| EnrollError::Token)?;
        let Ok(Trust::Pin(pin)) = Trust::from_pin(pin) else { return Err(EnrollError::Token) };
        let is_plain =
            secret.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'));
        if secret.is_empty() || secret.len() > 128 || !is_plain {
            return Err(EnrollError::Token);
        }
        Ok(Self { id, secret: secret.into(), pin })
    }
}

/// The credentials obtained by enrolling. The caller stores the PEM texts in files, the key with
/// mode 0600.
#[derive(Clone)]
pub struct Enrolled {
    /// The granted identity.
    pub identity: Identity,
    /// The issued certificate.
    pub certificate_pem: String,
    /// The private key.
    pub key_pem: String,
    /// The cluster's CA certificate.
    pub ca_pem: String,
    /// The parsed form of `ca_pem`.
    pub ca: CaCertificate,
    /// `host:port` of the control plane's members.
    pub members: Vec<String>,
}

impl fmt::Debug for Enrolled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Enrolled").field("identity", &self.identity).finish_non_exhaustive()
    }
}

impl Enrolled {
    /// Returns the certificate and key in the form TLS needs.
    pub fn store(&self) -> Result<CertStore, TlsError> {
        CertStore::new(&self.certificate_pem, &self.key_pem, &self.ca)
    }
}

/// Exchanges a token for a certificate. The key is generated locally and never sent.
pub async fn enroll(
    endpoint: &str,
    token: &JoinToken,
    name: &str,
) -> Result<Enrolled, EnrollError> {
    enroll_with(endpoint, token, name, &LeafKey::generate()?, "").await
}

/// Like [`enroll`], with an existing key, by which the control plane recognises a repeated request.
/// `former_pem` is a node's previous certificate for this key, or empty.
pub async fn enroll_with(
    endpoint: &str,
    token: &JoinToken,
    name: &str,
    key: &LeafKey,
    former_pem: &str,
) -> Result<Enrolled, EnrollError> {
    enroll_via(endpoint, token, name, key, former_pem, &Router::default()).await
}

async fn enroll_via(
    endpoint: &str,
    token: &JoinToken,
    name: &str,
    key: &LeafKey,
    former_pem: &str,
    router: &Router,
) -> Result<Enrolled, EnrollError> {
    let pin = pin_for(endpoint, token, router).await?;
    let tls = tls::client_config(None, Trust::Pin(pin), Role::Member, &[ALPN_H2])?;
    let channel = grpc::connect_via(endpoint, tls, router).await?;

    let request = EnrollRequest {
        token: token.to_string(),
        csr_pem: key.csr_pem()?,
        name: name.into(),
        former_pem: former_pem.into(),
    };
    let answer = grpc::control_plane(channel).enroll(request).await.map_err(RpcError::from)?;
    let EnrollResponse { certificate_pem, ca_pem, identity, cluster_id: _, members } =
        answer.into_inner();

    // The CA in the response will be trusted from now on, so it must be the pinned one.
    let ca = CaCertificate::from_pem(&ca_pem)?;
    if crate::identity::sha256(ca.der()) != pin {
        return Err(EnrollError::OtherCa);
    }

    let identity = identity.parse()?;
    let key_pem = key.to_pem();
    let enrolled = Enrolled { identity, certificate_pem, key_pem, ca_pem, ca, members };
    enrolled.store()?; // checks that the key matches the certificate
    Ok(enrolled)
}

/// Returns the pin of the CA to trust: the token's own, or the one that the member proves.
async fn pin_for(
    endpoint: &str,
    token: &JoinToken,
    router: &Router,
) -> Result<[u8; 32], EnrollError> {
    if !token.is_secret() {
        return Ok(token.pin);
    }

    let statement = crate::secret::identify_via(endpoint, token, router).await?;
    if statement.ca_pem.is_empty() {
        let reason = format!("member `{}` has not joined a cluster yet", statement.name);
        return Err(RpcError::Elsewhere { reason, ask: None }.into());
    }
    Ok(crate::identity::sha256(CaCertificate::from_pem(&statement.ca_pem)?.der()))
}

/// Like [`enroll`], but finds the leader among `endpoints`, following redirects, and also returns
/// its address. Waits for an election, but not for unreachable members.
pub async fn enroll_at_leader(
    endpoints: &[String],
    token: &JoinToken,
    name: &str,
) -> Result<(String, Enrolled), EnrollError> {
    enroll_at_leader_via(endpoints, token, name, &Router::default()).await
}

/// Like [`enroll_at_leader`], and takes the SSH routes of `router`.
pub async fn enroll_at_leader_via(
    endpoints: &[String],
    token: &JoinToken,
    name: &str,
    router: &Router,
) -> Result<(String, Enrolled), EnrollError> {
    let Some((first, others)) = endpoints.split_first() else {
        return Err(RpcError::Invalid("no member address was given".into()).into());
    };
    let key = LeafKey::generate()?;
    let mut members = Members::new(first, others.iter().cloned());
    let mut backoff = RetrySchedule::new(RetryPolicy::default());
    let mut unreachable_in_a_row = 0;

    loop {
        let endpoint = members.current().to_owned();
        let error = match enroll_via(&endpoint, token, name, &key, "", router).await {
            Ok(enrolled) => return Ok((endpoint, enrolled)),
            Err(EnrollError::Refused(error)) if error.may_retry() => {
                unreachable_in_a_row = 0;
                members.failed(&error);
                EnrollError::Refused(error)
            }
            // Try the other members at once, and give up when none of them can be reached.
            Err(EnrollError::Transport(error)) if unreachable_in_a_row + 1 < members.count() => {
                unreachable_in_a_row += 1;
                members.failed(&RpcError::Unreachable(error.to_string()));
                continue;
            }
            Err(error) => return Err(error),
        };

        let Some(pause) = backoff.next(Duration::ZERO) else { return Err(error) };
        tokio::time::sleep(pause).await;
    }
}

/// Renews the certificate that `channel` authenticated with. The key stays the same, so tickets
/// bound to it remain valid.
///
/// Returns the new certificate, which the caller must store and install, and the members' current
/// addresses.
pub async fn renew(channel: Channel, key_pem: &str) -> Result<(String, Vec<String>), EnrollError> {
    let answer = request_renewal(channel, key_pem).await?;
    Ok((answer.certificate_pem, answer.members))
}

/// Like [`renew`], and follows key rotations. Also returns the response's CAs, if they are newer
/// than `ca`. The caller stores the certificate first: it works with the previous CAs too.
pub async fn renew_with_ca(
    channel: Channel,
    key_pem: &str,
    ca: &CaCertificate,
) -> Result<(EnrollResponse, Option<CaCertificate>), EnrollError> {
    let answer = request_renewal(channel, key_pem).await?;
    if answer.ca_pem.is_empty() {
        return Ok((answer, None));
    }

    let offered = CaCertificate::from_pem(&answer.ca_pem)?;
    if offered.generation() < ca.generation() {
        let reason = "this member does not have the latest keys yet".to_owned();
        return Err(RpcError::Elsewhere { reason, ask: None }.into());
    }
    let is_newer = offered.generation() > ca.generation();
    Ok((answer, is_newer.then_some(offered)))
}

async fn request_renewal(channel: Channel, key_pem: &str) -> Result<EnrollResponse, EnrollError> {
    let request = RenewCertificateRequest { csr_pem: LeafKey::from_pem(key_pem)?.csr_pem()? };
    let answer = grpc::control_plane(channel).renew_certificate(request).await;
    Ok(answer.map_err(RpcError::from)?.into_inner())
}

/// Like [`renew`], for an expired certificate. It cannot authenticate a connection, so it is sent
/// in the request.
pub async fn renew_expired(
    endpoint: &str,
    ca: &CaCertificate,
    key_pem: &str,
    certificate_pem: &str,
) -> Result<(String, Vec<String>), EnrollError> {
    renew_expired_via(endpoint, ca, key_pem, certificate_pem, &Router::default()).await
}

/// Like [`renew_expired`], and takes the SSH routes of `router`.
pub async fn renew_expired_via(
    endpoint: &str,
    ca: &CaCertificate,
    key_pem: &str,
    certificate_pem: &str,
    router: &Router,
) -> Result<(String, Vec<String>), EnrollError> {
    let tls = tls::client_config(None, Trust::Ca(ca.clone()), Role::Member, &[ALPN_H2])?;
    let request = EnrollRequest {
        csr_pem: LeafKey::from_pem(key_pem)?.csr_pem()?,
        former_pem: certificate_pem.into(),
        ..EnrollRequest::default()
    };

    let mut endpoint = endpoint.to_owned();
    let mut was_redirected = false;
    loop {
        let channel = grpc::connect_via(&endpoint, tls.clone(), router).await?;
        let answer = grpc::control_plane(channel).enroll(request.clone()).await;
        match answer.map_err(RpcError::from) {
            Ok(answer) => {
                let answer = answer.into_inner();
                return Ok((answer.certificate_pem, answer.members));
            }
            Err(RpcError::Elsewhere { ask: Some(leader), .. }) if !was_redirected => {
                was_redirected = true;
                endpoint = leader;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_round_trip_and_malformed_ones_are_rejected() {
        let token =
            JoinToken { id: TokenId::from_bytes([3; 16]), secret: "s3cret-_".into(), pin: [9; 32] };
        let text = token.to_string();
        assert_eq!(text.parse::<JoinToken>().unwrap(), token);
        assert_eq!(format!("{text}\n").parse::<JoinToken>().unwrap(), token);
        assert!(!format!("{token:?}").contains("s3cret"));
        for bad in ["", "tow1", "tow2.a.b.c", &text[..text.len() - 1], &format!("{text}.x")] {
            assert!(bad.parse::<JoinToken>().is_err(), "{bad}");
        }
    }
}
