//! The calls for shares and for the address of the ingress.

use tonic::Status;
use towline_control_core::{Answer, Caller, Request};
use towline_proto::ids::SandboxId;
use towline_proto::reason::Reason;
use towline_proto::v1;
use towline_rpc::peer::Peer;

use super::client::unexpected;
use super::sessions::issued_ms;
use super::status::StatusExt as _;
use super::{Service, caller};

impl Service {
    /// Creates a share that has the rights of the peer's certificate, and derives its tokens.
    pub(super) async fn new_share(
        &self,
        peer: &Peer,
        request: v1::CreateShareRequest,
    ) -> Result<v1::CreateShareResponse, Status> {
        let creator = caller(peer)?;
        let issued_ms = issued_ms(peer, "a share")?;
        let sandbox = SandboxId::try_from(request.sandbox_id.as_slice())
            .map_err(|error| Status::invalid_argument(format!("sandbox id: {error}")))?;
        if request.public && !self.find_ingress(&creator).await?.allows_public {
            return Err(Status::failed_precondition(
                "this cluster allows no public previews: create a private one, or ask an operator \
                 to set `public_previews` in the `[ingress]` table",
            )
            .with_reason(Reason::Forbidden));
        }

        let create = Request::CreateShare { request, creator: creator.clone(), issued_ms };
        let answer = self.core.request(creator, create).await?;
        let Answer::Share(share) = answer else { return Err(unexpected(&answer)) };

        let key = self.keys.share_key();
        let access_token =
            if share.port == 0 { key.access_token(sandbox, &share) } else { String::new() };
        Ok(v1::CreateShareResponse {
            token: key.port_token(sandbox, &share),
            access_token,
            share: Some(share),
        })
    }

    /// Returns this member's ingress, else that of another member, else an empty one.
    pub(super) async fn find_ingress(&self, caller: &Caller) -> Result<v1::Ingress, Status> {
        let ingress = self.at_any_member(caller, self.ingress.as_ref(), |channel| async {
            let mut member = towline_rpc::grpc::control_plane(channel);
            let ingress = member.get_ingress(v1::GetIngressRequest {}).await.ok()?.into_inner();
            Some(ingress).filter(|ingress| !ingress.api_url.is_empty())
        });
        Ok(ingress.await?.unwrap_or_default())
    }
}
