//! Bootstrap secrets: proving this member's knowledge of one, and enrolling its holder.

use tokio::sync::watch;
use tonic::{Request, Response, Status};
use towline_control_core::{Answer, Caller, Request as CoreRequest, Role};
use towline_proto::reason::Reason;
use towline_proto::v1::{self, NodeState, TokenRole};
use towline_rpc::enroll::JoinToken;
use towline_rpc::grpc::Bootstrap;
use towline_rpc::secret::{NONCE_LEN, prove};
use towline_rpc::status::RpcError;
use tracing::warn;

use super::Service;
use super::operator::internal;
use super::status::StatusExt as _;
use crate::keys::{random, secret_digest};
use crate::secrets::Secrets;

/// Lifetime of the token that stands in for a secret during one enrollment.
const TOKEN_LIFE_S: u64 = 60;

/// The `Bootstrap` service, which a member serves with or without a cluster.
#[derive(Debug)]
pub(crate) struct Identifier {
    pub(crate) secrets: Secrets,
    pub(crate) statement: watch::Receiver<v1::MemberStatement>,
}

#[tonic::async_trait]
impl Bootstrap for Identifier {
    async fn identify(
        &self,
        request: Request<v1::IdentifyRequest>,
    ) -> Result<Response<v1::IdentifyResponse>, Status> {
        let v1::IdentifyRequest { secret_id, nonce } = request.into_inner();
        if nonce.len() != NONCE_LEN {
            return Err(Status::invalid_argument(format!("the nonce must have {NONCE_LEN} bytes")));
        }
        let (_, secret) = find(&self.secrets, &secret_id)?;
        Ok(Response::new(prove(&secret, &nonce, &self.statement.borrow())))
    }
}

impl Service {
    /// Exchanges a bootstrap secret for a single-use join token, so that both kinds of enrollment
    /// follow the same rules. Also returns whether the caller replaces a node that is gone.
    pub(super) async fn token_for_secret(
        &self,
        offered: &JoinToken,
        name: &str,
    ) -> Result<(JoinToken, bool), Status> {
        let (role, secret) = find(&self.secrets, offered.id.as_bytes())?;
        // Comparing digests reveals nothing about the secret through timing.
        if secret_digest(&offered.secret) != secret_digest(&secret.secret) {
            return Err(unknown());
        }

        // Only members are admitted while the cluster forms, so that nobody relies on a cluster whose
        // data is on a single disk.
        if role != TokenRole::Member && self.health.is_forming().await {
            let reason = "the cluster is waiting for all of its initial members to join".to_owned();
            let status = Status::from(RpcError::Elsewhere { reason, ask: None });
            return Err(status.with_reason(Reason::Unavailable));
        }

        // A new machine may take the name of a node that has stopped responding.
        let member = Caller { role: Role::Operator, name: String::new() };
        let is_node = role == TokenRole::Node;
        let replaces = is_node
            && match self.core.request(member.clone(), CoreRequest::GetNode(name.into())).await {
                Ok(Answer::Node(node)) => node.state() == NodeState::Suspect,
                Err(status) if status.code() != tonic::Code::NotFound => return Err(status),
                Ok(_) | Err(_) => false,
            };

        let request = v1::CreateTokenRequest {
            idempotency_key: random::<16>().map_err(internal)?.to_vec(),
            role: role.into(),
            ttl_s: TOKEN_LIFE_S,
            uses_max: 1,
            // A token without a name admits neither a revoked node nor a name that is in use.
            name: if is_node { String::new() } else { name.to_owned() },
            ..Default::default()
        };
        let created = self.new_token(member, |id, secret_sha256| CoreRequest::CreateToken {
            request,
            id,
            secret_sha256,
        });
        let token = created.await?.token;
        Ok((token.parse().map_err(internal)?, replaces))
    }
}

fn find(secrets: &Secrets, id: &[u8]) -> Result<(TokenRole, JoinToken), Status> {
    let secret = secrets.find(id).inspect_err(|error| warn!(%error, "refusing a secret"));
    secret.ok().flatten().ok_or_else(unknown)
}

fn unknown() -> Status {
    Status::unauthenticated(
        "this member does not accept the bootstrap secret: compare it with the member's secret files",
    )
    .with_reason(Reason::NotLoggedIn)
}
