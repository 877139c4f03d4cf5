//! Authorises users' access to this node's image store.
//!
//! A ticket for the store names no image, so the node checks with the control plane before it
//! exports or pushes one. It also reports each image that a user has imported, pulled or saved:
//! only then may the user's project name it. Operators and other nodes may read every image.

use std::sync::Arc;

use tonic::{Code, Response, Status};
use towline_images::Store;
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
    pub(crate) fn new(cluster: &Arc<Peers>, caller: &Identity) -> Self {
        let user = match caller.role() {
            Role::Operator | Role::Node => None,
            Role::User | Role::Member => Some(caller.name().to_owned()),
        };
        let (name, operator) = (caller.name().to_owned(), caller.role() == Role::Operator);
        let actor = towline_proto::v1::ImageActor { name, operator };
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
        let call = |channel| {
            let request = request.clone();
            async move { if_known(grpc::control_plane(channel).authorize_image_read(request).await) }
        };
        Box::pin(self.cluster.call_control_plane(call)).await.map_err(refused)
    }

    /// Reports to the control plane that the caller has supplied the image's content.
    pub(crate) async fn record_upload(&self, digest: &str, bytes: u64) -> Result<(), Refused> {
        let Some(user) = &self.user else { return Ok(()) };
        let (user, digest) = (user.clone(), digest.to_owned());
        let request = RecordImageUploadRequest { user, digest, bytes };
        let call = |channel| {
            let request = request.clone();
            async move { if_known(grpc::control_plane(channel).record_image_upload(request).await) }
        };
        Box::pin(self.cluster.call_control_plane(call)).await.map_err(refused)
    }
}

/// Treats `Unimplemented` as success: a cluster with a member that lacks these calls has only
/// shared images, so there is nothing to protect.
fn if_known<T>(answer: Result<Response<T>, Status>) -> Result<Response<()>, Status> {
    match answer {
        Err(status) if status.code() != Code::Unimplemented => Err(status),
        Ok(_) | Err(_) => Ok(Response::new(())),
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
