//! The calls that give a user access to the HTTP API.

use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::join_all;
use tonic::Status;
use towline_control_core::{Caller, Request, Role};
use towline_proto::v1;
use towline_rpc::grpc;
use towline_rpc::peer::Peer;

use super::status::permission_denied;
use super::{Service, caller};

/// Timeout for asking another member for its URL.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

impl Service {
    /// Creates a session that has the rights of the peer's certificate.
    pub(super) async fn new_session(
        &self,
        peer: &Peer,
        request: v1::CreateSessionRequest,
    ) -> Result<(), Status> {
        let caller = caller(peer)?;
        if peer.uid.is_some() {
            return Err(Status::failed_precondition(
                "a session is bound to a certificate: use mutual TLS, not the admin socket",
            ));
        }
        let issued = peer.issued_at().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        let issued_ms = issued.unwrap_or_default().as_secs() * 1000;
        let operator = caller.role == Role::Operator;
        let create = Request::CreateSession { request, operator, issued_ms };
        self.core.request(caller, create).await.map(drop)
    }

    /// Returns this member's URL, else that of another member, else an empty one.
    pub(super) async fn find_http_url(&self, caller: &Caller) -> Result<String, Status> {
        match (caller.role, &self.http_url) {
            (Role::Node | Role::Stranger, _) => {
                let is_authenticated = caller.role == Role::Node;
                Err(permission_denied(is_authenticated, "only users and operators may do this"))
            }
            (_, Some(url)) => Ok(url.clone()),
            (Role::Member, None) => Ok(String::new()),
            (Role::User | Role::Operator, None) => {
                let members = self.core.members().into_iter();
                let others = members.filter(|member| member.id != self.keys.member.member);
                let urls = join_all(others.map(|member| async move {
                    let ask = Box::pin(self.http_url_at(member.address));
                    tokio::time::timeout(ASK_TIMEOUT, ask).await.ok().flatten()
                }));
                Ok(urls.await.into_iter().flatten().find(|url| !url.is_empty()).unwrap_or_default())
            }
        }
    }

    async fn http_url_at(&self, address: String) -> Option<String> {
        let channel = grpc::connect(&address, self.rotation.client_config().ok()?).await.ok()?;
        let answer = grpc::control_plane(channel).get_http_url(v1::GetHttpUrlRequest {}).await;
        Some(answer.ok()?.into_inner().url)
    }
}
