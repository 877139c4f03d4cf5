//! Answers the calls that follow the creation of a synced sandbox together with it, which saves a
//! distant client two round trips. Each is authorised as if the client had made it.

use prost::Message as _;
use tonic::metadata::BinaryMetadataValue;
use tonic::{Code, Request, Status};
use towline_control_core::CLUSTER_CEILING;
use towline_proto::v1::{self, ResourceKind};
use towline_rpc::grpc::ControlPlane as _;
use towline_rpc::peer::Peer;

use super::Service;

/// The largest message that is sent. Clients accept 16 KiB of headers.
const PREFETCH_BYTES_MAX: usize = 9 << 10;

impl Service {
    /// Returns the header for a new sandbox. Without one, the client makes the calls itself.
    pub(super) async fn prefetch(
        &self,
        peer: &Peer,
        sandbox: &v1::Sandbox,
    ) -> Option<BinaryMetadataValue> {
        let spec = sandbox.spec.as_ref().filter(|spec| spec.initial_upload)?;

        // Make the calls with the peer's own rights, so that the header reveals nothing that the client
        // could not have asked for.
        let ticket = v1::IssueTicketRequest {
            sandbox_id: sandbox.id.clone(),
            purpose: "sync".to_owned(),
            ..Default::default()
        };
        let policy = if spec.policy.is_empty() { "public" } else { &spec.policy };
        let answers = tokio::try_join!(
            self.issue_ticket(from_peer(peer, ticket)),
            self.optional_resource(peer, ResourceKind::Policy, &sandbox.project, policy),
            self.optional_resource(peer, ResourceKind::Ceiling, "", CLUSTER_CEILING),
            self.optional_resource(peer, ResourceKind::Ceiling, "", &sandbox.project),
        );
        let (ticket, policy, cluster_ceiling, project_ceiling) = answers.ok()?;

        let prefetch = v1::Prefetch {
            sandbox: Some(sandbox.clone()),
            ticket: Some(ticket.into_inner()),
            policy,
            cluster_ceiling,
            project_ceiling,
        };

        let message = prefetch.encode_to_vec();
        if message.len() > PREFETCH_BYTES_MAX {
            return None;
        }
        Some(BinaryMetadataValue::from_bytes(&message))
    }

    /// Reads a resource with the peer's rights. Returns `None` if it does not exist.
    async fn optional_resource(
        &self,
        peer: &Peer,
        kind: ResourceKind,
        project: &str,
        name: &str,
    ) -> Result<Option<v1::Resource>, Status> {
        let id = v1::ResourceId { kind: kind.into(), name: name.into(), project: project.into() };
        match self.get_resource(from_peer(peer, id)).await {
            Ok(response) => Ok(Some(response.into_inner())),
            Err(status) if status.code() == Code::NotFound => Ok(None),
            Err(status) => Err(status),
        }
    }
}

fn from_peer<T>(peer: &Peer, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(peer.clone());
    request
}
