//! Enrollment: join tokens, and issuing and renewing certificates.

use std::time::SystemTime;

use tonic::{Code, Status};
use towline_control_core::{Answer, Caller, Request, Role};
use towline_proto::ids::TokenId;
use towline_proto::limits::{LEAF_LIFE, LEAF_RENEWAL_GRACE};
use towline_proto::reason::Reason;
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, TokenRole};
use towline_rpc::enroll::JoinToken;
use towline_rpc::identity::{
    CertificateInfo, Identity, Role as LinkRole, check_name, csr_spki_sha256,
};
use towline_rpc::peer::Peer;
use towline_rpc::revoked::renew_at;
use towline_rpc::tls;
use tracing::info;

use super::status::StatusExt as _;
use super::{Service, revoked};
use crate::keys::{random, secret_digest, unix_ms};

/// Maximum size of a certificate or certificate signing request.
const PEM_BYTES_MAX: usize = 16 << 10;

impl Service {
    /// Creates a token of either kind. `request` gets its id and the digest of its secret.
    pub(super) async fn new_token(
        &self,
        caller: Caller,
        request: impl FnOnce(TokenId, Vec<u8>) -> Request,
    ) -> Result<v1::CreateTokenResponse, Status> {
        let id = TokenId::from_parts(unix_ms(), random().map_err(internal)?);
        let token = self.keys.join_token(id).map_err(internal)?;
        let ask = request(id, secret_digest(&token.secret));
        let Answer::Token(id) = self.core.request(caller, ask).await? else {
            return Err(Status::internal("the core did not return a token"));
        };

        // A retried request returns the first token's id, and so the same secret.
        let token = self.keys.join_token(id).map_err(internal)?;
        let servers = self.rotation.current().authority(LinkRole::Member).certificate().clone();
        let token = token.pinning(&servers);
        Ok(v1::CreateTokenResponse { token: token.to_string(), token_id: id.to_vec() })
    }

    pub(super) async fn admit(
        &self,
        request: v1::EnrollRequest,
    ) -> Result<v1::EnrollResponse, Status> {
        check_csr(&request.csr_pem)?;
        if request.token.is_empty() {
            return self.renew_expired(request).await;
        }

        check_name(&request.name).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let token: JoinToken = request
            .token
            .parse()
            .map_err(|_| Status::invalid_argument("this is not a join token (`tow1.…`)"))?;
        let (token, replaces) = if token.is_secret() {
            self.token_for_secret(&token, &request.name).await.inspect_err(|status| {
                if status.code() == Code::Unauthenticated {
                    self.core.record_refused_login(&request.name, "with a bootstrap secret");
                }
            })?
        } else {
            (token, false)
        };

        // The core checks the token and counts its use. The token determines the role.
        let used = v1::UseTokenCommand {
            id: token.id.to_vec(),
            secret_sha256: secret_digest(&token.secret),
            name: request.name.clone(),
        };
        let key_sha256 = csr_spki_sha256(&request.csr_pem)
            .map_err(|error| Status::invalid_argument(error.to_string()))?
            .to_vec();
        let ask =
            Request::UseToken { used, key_sha256, is_back: self.is_back(&request)? || replaces };
        let stranger = Caller { role: Role::Stranger, name: String::new() };
        let answer = self.core.request(stranger, ask).await?;
        let Answer::Admitted { role, project } = answer else {
            return Err(Status::internal("the core did not return a role"));
        };

        let role = match role {
            TokenRole::User => LinkRole::User,
            TokenRole::Node => LinkRole::Node,
            TokenRole::Operator => LinkRole::Operator,
            TokenRole::Member => LinkRole::Member,
            TokenRole::Unspecified => return Err(Status::internal("a token without a role")),
        };
        let identity =
            Identity::new(&self.keys.member.cluster_id, role, &request.name).map_err(internal)?;
        info!(%identity, project, "enrolled");

        // Read the revocation before the time, so that a new revocation in between still applies.
        let earliest = self.core.issue_at(&identity, SystemTime::UNIX_EPOCH);
        let issued = earliest.max(self.core.time().await?);
        self.certify(&identity, &request.csr_pem, issued)
    }

    /// Returns whether the caller is the node previously enrolled under this name. A node that was
    /// offline beyond its certificate's lifetime proves this with the expired certificate.
    fn is_back(&self, request: &v1::EnrollRequest) -> Result<bool, Status> {
        let pem = &request.former_pem;
        if pem.is_empty() || pem.len() > PEM_BYTES_MAX {
            return Ok(false);
        }

        // A certificate from another cluster, or for another key, proves nothing.
        let ca = &self.rotation.trust;
        let Ok(former) = tls::verify_expired(pem, &request.csr_pem, ca) else { return Ok(false) };
        let identity = former.identity;
        let is_same_node = identity.role() == LinkRole::Node && identity.name() == request.name;
        let identity = Some(identity);
        let not_before = Some(former.not_before);

        // A revoked key may be compromised, so it gets no new certificate.
        revoked::check(&self.core, &Peer { identity, not_before, ..Peer::default() })?;
        Ok(is_same_node)
    }

    /// Renews an expired certificate, which the caller cannot present in a TLS handshake.
    async fn renew_expired(
        &self,
        request: v1::EnrollRequest,
    ) -> Result<v1::EnrollResponse, Status> {
        let ca = &self.rotation.trust;
        let former = match request.former_pem.len() {
            0 | PEM_BYTES_MAX.. => None,
            _ => tls::verify_expired(&request.former_pem, &request.csr_pem, ca).ok(),
        };
        let former = former.filter(is_renewable).ok_or_else(|| {
            Status::unauthenticated("the certificate expired too long ago: join again with a token")
                .with_remedy(Reason::NotLoggedIn, &Remedy::CreateToken)
        })?;

        if former.identity.role() == LinkRole::Node {
            self.check_node_can_rejoin(former.identity.name()).await?;
        }

        let identity = Some(former.identity);
        let not_before = Some(former.not_before);
        let peer = Peer { identity, not_before, ..Peer::default() };
        self.renew(&peer, &v1::RenewCertificateRequest { csr_pem: request.csr_pem }).await
    }

    /// Refuses a node that was removed, or whose name another machine is using.
    async fn check_node_can_rejoin(&self, name: &str) -> Result<(), Status> {
        let member = Caller { role: Role::Operator, name: String::new() };
        match self.core.request(member, Request::GetNode(name.to_owned())).await {
            Ok(Answer::Node(node)) if node.state() == v1::NodeState::Suspect => Ok(()),
            Ok(_) => Err(Status::unauthenticated(format!(
                "node `{name}` is already connected: to replace it, use a join token for that name"
            ))
            .with_remedy(
                Reason::AlreadyExists,
                &Remedy::CreateNodeToken { node: name.to_owned() },
            )),
            Err(status) if status.code() == Code::NotFound => Err(removed(name)),
            Err(status) => Err(status),
        }
    }

    pub(super) async fn renew(
        &self,
        peer: &Peer,
        request: &v1::RenewCertificateRequest,
    ) -> Result<v1::EnrollResponse, Status> {
        check_csr(&request.csr_pem)?;
        let Some(identity) = &peer.identity else {
            return Err(Status::unauthenticated(
                "only the holder of a certificate can renew it: enroll with a join token",
            )
            .with_remedy(Reason::NotLoggedIn, &Remedy::LogIn));
        };

        revoked::check(&self.core, peer)?;
        if revoked::is_holder(identity) {
            // A token's revocation is dropped long before its certificates become too old to renew.
            self.core.request(super::caller(peer)?, Request::ListScopedTokens).await?;
        }

        // Any member can renew, even a partitioned one that has missed a revocation. Dating the
        // certificate at this member's applied time leaves it subject to that revocation.
        let applied = self.core.time().await?;
        revoked::check(&self.core, peer)?;
        self.certify(identity, &request.csr_pem, renew_at(peer, applied))
    }

    /// Issues a certificate that is dated `issued` and expires one lifetime from now.
    pub(crate) fn certify(
        &self,
        identity: &Identity,
        csr_pem: &str,
        issued: SystemTime,
    ) -> Result<v1::EnrollResponse, Status> {
        let age = SystemTime::now().duration_since(issued).unwrap_or_default();
        let keys = self.rotation.current();
        let certificate_pem = keys
            .authority(identity.role())
            .issue(csr_pem, identity, issued, LEAF_LIFE + age)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(v1::EnrollResponse {
            certificate_pem,
            ca_pem: keys.ca_pem(),
            identity: identity.to_string(),
            cluster_id: self.keys.member.cluster_id.clone(),
            members: self.core.members().into_iter().map(|member| member.address).collect(),
        })
    }
}

/// Returns whether an expired certificate can still be renewed without a join token.
fn is_renewable(former: &CertificateInfo) -> bool {
    let expired_for = SystemTime::now().duration_since(former.not_after).unwrap_or_default();
    expired_for <= LEAF_RENEWAL_GRACE && former.identity.role() != LinkRole::Member
}

fn check_csr(csr_pem: &str) -> Result<(), Status> {
    if csr_pem.is_empty() || csr_pem.len() > PEM_BYTES_MAX {
        return Err(Status::invalid_argument("a certificate signing request (PEM) is needed"));
    }
    Ok(())
}

fn removed(name: &str) -> Status {
    Status::unauthenticated(format!(
        "node `{name}` was removed from the cluster: to rejoin, put a new join token for that node \
         into its `token_file` and restart its node agent"
    ))
    .with_remedy(Reason::NotLoggedIn, &Remedy::CreateNodeToken { node: name.to_owned() })
}

pub(super) fn internal(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}
