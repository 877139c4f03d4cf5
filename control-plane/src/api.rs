//! The services: who calls, what may be asked, and how a refusal travels. Decoding, authorising,
//! one input to the core, one answer. Nothing is decided here.

pub(crate) mod client;
pub(crate) mod node;
pub(crate) mod operator;
mod replication;
pub(crate) mod revoked;

use std::sync::Arc;
use std::time::Duration;

use tonic::{Request, Status};
use towline_control_core::{Caller, Refusal, RefusalKind, Role};
use towline_link::identity::Role as LinkRole;
use towline_link::peer::Peer;
use towline_link::status::RpcError;

use crate::driver::Handle;
use crate::keys::Keys;
use crate::snapshot_receiver::Arriving;

/// When to try again what is refused for now.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// What every service needs.
#[derive(Debug, Clone)]
pub(crate) struct Service {
    pub(crate) core: Handle,
    pub(crate) keys: Arc<Keys>,
    /// The snapshot that another member sends.
    pub(crate) arriving: Arc<Arriving>,
}

impl Service {
    /// Who asks, if they may still come in: the door looked when the call began, and its message may have
    /// come long after that.
    pub(crate) fn peer<T>(&self, request: &Request<T>) -> Result<Peer, Status> {
        let peer = peer(request)?;
        revoked::check(&self.core, &peer)?;
        Ok(peer)
    }

    /// The caller that they are.
    pub(crate) fn caller<T>(&self, request: &Request<T>) -> Result<Caller, Status> {
        caller(&self.peer(request)?)
    }
}

/// Who is at the other end.
pub(crate) fn peer<T>(request: &Request<T>) -> Result<Peer, Status> {
    request
        .extensions()
        .get::<Peer>()
        .cloned()
        .ok_or_else(|| Status::internal("the connection did not say who is at its other end"))
}

/// The caller that a peer is. The owner of this machine's data directory, and root, are operators
/// over the admin socket.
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

/// A refusal in the vocabulary of the wire.
pub(crate) fn status(refusal: &Refusal) -> Status {
    let reason = refusal.message.clone();
    match refusal.kind {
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
    }
    .into()
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use tonic::Code;
    use towline_link::identity::Identity;
    use towline_link::revoked::Revoked;
    use towline_link::rpc::ControlPlane as _;
    use towline_proto::v1::{self, TokenRole};

    use super::*;

    #[tokio::test]
    async fn whoever_is_shut_out_while_their_message_is_on_its_way_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let keys = Arc::new(Keys::load_or_create(dir.path()).unwrap());
        let (role, name) = (TokenRole::User.into(), "ada".to_owned());
        let revocation = v1::Revocation { role, name, revoked_ms: 1_000_000, admitted_ms: 0 };
        let core = Handle::knowing(Revoked::new(&[revocation]));
        let service = Service { core, keys, arriving: Arc::default() };
        let identity = Identity::new("cluster_a", LinkRole::Operator, "ada").unwrap();
        let (identity, not_before) = (Some(identity), Some(UNIX_EPOCH));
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
