//! The calls that give a user access to the HTTP API.

use std::time::UNIX_EPOCH;

use futures_util::future::join_all;
use tonic::Status;
use tonic::transport::Channel;
use towline_control_core::{Caller, Request, Role};
use towline_proto::v1;
use towline_rpc::grpc;
use towline_rpc::peer::Peer;

use super::status::permission_denied;
use super::{Service, caller};

/// Returns the issue time of the peer's certificate, to which `what` is bound.
pub(super) fn issued_ms(peer: &Peer, what: &str) -> Result<u64, Status> {
    if peer.uid.is_some() {
        return Err(Status::failed_precondition(format!(
            "{what} is bound to a certificate: use mutual TLS, not the admin socket"
        )));
    }
    let issued = peer.issued_at().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    Ok(issued.unwrap_or_default().as_secs() * 1000)
}

impl Service {
    /// Creates a session that has the rights of the peer's certificate.
    pub(super) async fn new_session(
        &self,
        peer: &Peer,
        request: v1::CreateSessionRequest,
    ) -> Result<(), Status> {
        let caller = caller(peer)?;
        let issued_ms = issued_ms(peer, "a session")?;
        let operator = caller.role == Role::Operator;
        let create = Request::CreateSession { request, operator, issued_ms };
        self.core.request(caller, create).await.map(drop)
    }

    /// Returns this member's URL, else that of another member, else an empty one.
    pub(super) async fn find_http_url(&self, caller: &Caller) -> Result<String, Status> {
        let url = self.at_any_member(caller, self.http_url.as_ref(), |channel| async {
            let answer = grpc::control_plane(channel).get_http_url(v1::GetHttpUrlRequest {}).await;
            Some(answer.ok()?.into_inner().url).filter(|url| !url.is_empty())
        });
        Ok(url.await?.unwrap_or_default())
    }

    /// Returns the address of one of this member's listeners, else the first that `ask` gets from
    /// another member. A member that asks gets only this one's.
    pub(super) async fn at_any_member<T: Clone, Asked: Future<Output = Option<T>>>(
        &self,
        caller: &Caller,
        own: Option<&T>,
        ask: impl Fn(Channel) -> Asked,
    ) -> Result<Option<T>, Status> {
        if matches!(caller.role, Role::Node | Role::Stranger) {
            let is_authenticated = caller.role == Role::Node;
            return Err(permission_denied(
                is_authenticated,
                "only users and operators may do this",
            ));
        }

        if own.is_some() || caller.role == Role::Member {
            return Ok(own.cloned());
        }

        let ask = &ask;
        let others = self.other_members();
        let answers =
            join_all(others.map(|member| async move { self.ask_member(&member, ask).await }));
        Ok(answers.await.into_iter().flatten().next())
    }
}
