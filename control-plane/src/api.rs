//! The gRPC services. A handler authenticates the caller, sends one input to the core and returns
//! its response.

mod audit;
pub(crate) mod bootstrap;
pub(crate) mod client;
mod drain;
mod health;
pub(crate) mod keys;
pub(crate) mod node;
pub(crate) mod operator;
mod prefetch;
pub(crate) mod proxy;
mod replication;
pub(crate) mod reports;
pub(crate) mod revoked;
mod secrets;
mod sessions;
mod shares;
mod signing;
pub(crate) mod status;
mod storage;
pub(crate) mod usage;
mod watches;

use std::sync::Arc;
use std::time::Duration;

use tonic::transport::Channel;
use tonic::{Request, Status};
use towline_control_core::{Caller, Role};
use towline_proto::v1::MemberRecord;
use towline_rpc::grpc;
use towline_rpc::identity::Role as LinkRole;
use towline_rpc::peer::Peer;

use crate::driver::Handle;
use crate::health::Health;
use crate::keys::Keys;
use crate::rotation::Rotation;
use crate::secrets::Secrets;
use crate::snapshot_receiver::SnapshotReceiver;

/// Timeout for a question to another member.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// State shared by all services.
#[derive(Debug, Clone)]
pub(crate) struct Service {
    pub(crate) core: Handle,
    /// This member's identity and the token key. The keys that sign are in `rotation`.
    pub(crate) keys: Arc<Keys>,
    pub(crate) rotation: Arc<Rotation>,
    pub(crate) secrets: Secrets,
    pub(crate) health: Arc<Health>,
    /// The base URL of this member's HTTP API, if it serves one.
    pub(crate) http_url: Option<String>,
    /// The address of this member's ingress, if it serves one.
    pub(crate) ingress: Option<towline_proto::v1::Ingress>,
    /// The partial snapshot from another member.
    pub(crate) receiver: Arc<SnapshotReceiver>,
    pub(crate) usage: Arc<usage::Reports>,
    pub(crate) registrations: Arc<node::Registrations>,
}

impl Service {
    /// Returns the caller's connection identity, unless it is revoked. The interceptor checked it
    /// when the call began, but the request message may have arrived much later.
    pub(crate) fn peer<T>(&self, request: &Request<T>) -> Result<Peer, Status> {
        let peer = peer(request)?;
        revoked::check(&self.core, &peer)?;
        Ok(peer)
    }

    /// Returns the authenticated caller.
    pub(crate) fn caller<T>(&self, request: &Request<T>) -> Result<Caller, Status> {
        caller(&self.peer(request)?)
    }

    pub(crate) fn other_members(&self) -> impl Iterator<Item = MemberRecord> {
        self.core.members().into_iter().filter(|member| member.id != self.keys.member.member)
    }

    /// Runs `ask` on a new connection to another member. Returns `None` if that fails or is slow.
    pub(crate) async fn ask_member<T, Asked: Future<Output = Option<T>>>(
        &self,
        member: &MemberRecord,
        ask: impl FnOnce(Channel) -> Asked,
    ) -> Option<T> {
        let call = Box::pin(async {
            let tls = self.rotation.client_config().ok()?;
            let channel = grpc::connect(&member.address, tls).await.ok()?;
            ask(channel).await
        });
        tokio::time::timeout(ASK_TIMEOUT, call).await.ok().flatten()
    }
}

/// Returns the identity of the connection's peer.
pub(crate) fn peer<T>(request: &Request<T>) -> Result<Peer, Status> {
    request
        .extensions()
        .get::<Peer>()
        .cloned()
        .ok_or_else(|| Status::internal("the connection has no peer identity"))
}

/// Maps a peer to a caller. On the admin socket, root and the user that runs this process are
/// operators.
pub(crate) fn caller(peer: &Peer) -> Result<Caller, Status> {
    if let Some(uid) = peer.uid {
        let own = rustix::process::getuid().as_raw();
        if uid != own && uid != 0 {
            return Err(Status::permission_denied(format!(
                "the admin socket belongs to uid {own}, and you are uid {uid}"
            )));
        }
        return Ok(Caller { role: Role::Operator, name: format!("uid-{uid}") });
    }

    let Some(identity) = &peer.identity else {
        return Ok(Caller { role: Role::Stranger, name: String::new() });
    };
    let role = match identity.role() {
        LinkRole::User => Role::User,
        LinkRole::Operator => Role::Operator,
        LinkRole::Node => Role::Node,
        LinkRole::Member => Role::Member,
    };
    Ok(Caller { role, name: identity.name().to_owned() })
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use tonic::Code;
    use towline_proto::v1::{self, TokenRole};
    use towline_rpc::grpc::ControlPlane as _;
    use towline_rpc::identity::Identity;
    use towline_rpc::revoked::Revoked;

    use super::*;

    #[tokio::test]
    async fn caller_revoked_during_a_call_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let keys = Arc::new(Keys::load_or_create(dir.path()).unwrap());
        let role = TokenRole::User.into();
        let name = "ada".to_owned();
        let revocation = v1::Revocation { role, name, revoked_ms: 1_000_000, admitted_ms: 0 };
        let core = Handle::with_revocations(Revoked::new(&[revocation]));
        let rotation = Arc::new(Rotation::load("m1", Arc::clone(&keys)).unwrap());
        let (secrets, health, receiver, usage) = Default::default();
        let service = Service {
            core,
            keys,
            rotation,
            secrets,
            health,
            http_url: None,
            ingress: None,
            receiver,
            usage,
            registrations: Arc::default(),
        };
        let identity = Identity::new("cluster_a", LinkRole::Operator, "ada").unwrap();
        let identity = Some(identity);
        let not_before = Some(UNIX_EPOCH);
        let ada = Peer { identity, not_before, ..Peer::default() };

        let mut create = Request::new(v1::CreateTokenRequest::default());
        create.extensions_mut().insert(ada.clone());
        let refused = service.create_token(create).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unauthenticated, "{refused}");
        let mut renew = Request::new(v1::RenewCertificateRequest::default());
        renew.extensions_mut().insert(ada);
        let refused = service.renew_certificate(renew).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unauthenticated, "{refused}");
    }
}
