//! Authorises users' access to this node's image store.
//!
//! A ticket for the store names no image, so the node checks with the control plane before it
//! exports or pushes one. It also reports each image that a user has imported, pulled or saved:
//! only then may the user's project name it. Operators and other nodes may read every image.

use std::sync::Arc;

use tonic::{Code, Response, Status};
use towline_images::{Store, artifact, limits};
use towline_proto::v1::{AuthorizeImageReadRequest, RecordImageUploadRequest, StreamErrorCode};
use towline_rpc::grpc;
use towline_rpc::identity::{Identity, Role};
use towline_rpc::status::RpcError;

use crate::gates::Refused;
use crate::image::peers::Peers;

/// The rights of one stream's caller.
#[derive(Debug)]
pub(crate) struct ImageAccess {
    pub(super) cluster: Arc<Peers>,
    pub(super) actor: towline_proto::v1::ImageActor,
    /// `None` if the caller may read every image.
    user: Option<String>,
}

impl ImageAccess {
    pub(crate) fn new(cluster: &Arc<Peers>, caller: &Identity, project: &str) -> Self {
        let user = match caller.role() {
            Role::Operator | Role::Node => None,
            Role::User | Role::Member => Some(caller.name().to_owned()),
        };
        let name = caller.name().to_owned();
        let operator = caller.role() == Role::Operator;
        let actor = towline_proto::v1::ImageActor { name, operator, project: project.to_owned() };
        Self { cluster: Arc::clone(cluster), actor, user }
    }

    /// Returns the handle through which the caller adds images to the store.
    pub(crate) fn store(&self, store: &Store) -> Store {
        self.user.as_ref().map_or_else(|| store.clone(), |user| store.for_tenant(user))
    }

    /// Fails unless the caller may read the image.
    pub(crate) async fn authorize_read(&self, digest: &str) -> Result<(), Refused> {
        let Some(user) = &self.user else { return Ok(()) };
        let request = AuthorizeImageReadRequest { user: user.clone(), digest: digest.to_owned() };
        let call = self.cluster.call_control_plane(|channel| {
            let request = request.clone();
            async move {
                let mut client = grpc::control_plane(channel);
                if_known(client.authorize_image_read(request).await)
            }
        });
        call.await.map(drop).map_err(refused)
    }

    /// Reports to the control plane that the caller has supplied the image's content. That record takes
    /// over from the lease of `leased` in keeping the image until it is named.
    pub(crate) async fn record_upload(
        &self,
        leased: &Store,
        digest: &str,
        bytes: u64,
    ) -> Result<(), Refused> {
        let user = self.actor.name.clone();
        let operator = self.user.is_none();
        // Without its manifest, the control plane refuses the report of a dedicated node.
        let manifest = read_manifest(leased, digest).unwrap_or_default();
        let digest = digest.to_owned();
        let request = RecordImageUploadRequest { user, digest, bytes, operator, manifest };
        self.cluster.stored.send_replace(());

        let call = self.cluster.call_control_plane(|channel| {
            let request = request.clone();
            async move { if_known(grpc::control_plane(channel).record_image_upload(request).await) }
        });
        match call.await {
            Ok(true) => return Ok(()),
            Err(RpcError::Refused { reason }) if !operator => {
                return Err(Refused::new(StreamErrorCode::Limit, reason));
            }
            Err(error) if !operator => return Err(refused(error)),
            Ok(false) | Err(_) => {}
        }

        // There is no record, but this caller can name the image without one. Only the lease protects
        // the image until then, so keep it until the image is newly assigned to this node, which shows
        // that it has its name.
        let lease = leased.clone();
        let mut assigned = self.cluster.replicated_images.subscribe();
        let was_assigned = assigned.borrow().contains(&request.digest);
        tokio::spawn(async move {
            let named =
                assigned.wait_for(|digests| !was_assigned && digests.contains(&request.digest));
            let _ = tokio::time::timeout(super::COLLECT_GRACE, named).await;
            drop(lease);
        });
        Ok(())
    }
}

fn read_manifest(store: &Store, digest: &str) -> Option<Vec<u8>> {
    artifact::read(store, &digest.parse().ok()?, limits::DOCUMENT_MAX).ok()
}

/// Treats `Unimplemented` as success: a cluster with a member that lacks these calls has only
/// shared images, so there is nothing to protect. Returns whether the call was known.
fn if_known<T>(answer: Result<Response<T>, Status>) -> Result<Response<bool>, Status> {
    match answer {
        Err(status) if status.code() != Code::Unimplemented => Err(status),
        answer => Ok(Response::new(answer.is_ok())),
    }
}

pub(super) fn refused(error: RpcError) -> Refused {
    match error {
        RpcError::NotFound(reason) => Refused::new(StreamErrorCode::NotFound, reason),
        RpcError::Refused { reason } => Refused::new(StreamErrorCode::Unsupported, reason),
        error => Refused::new(
            StreamErrorCode::Unreachable,
            format!("the node could not ask the control plane about the image: {error}"),
        ),
    }
}
