//! Drains that a node starts itself, before it shuts down.

use tonic::Status;
use towline_control_core::{Answer, Caller, Request, Role};
use towline_proto::v1::{self, DrainAction};

use super::Service;
use super::status::permission_denied;

impl Service {
    /// Performs the request's action, if any, and returns the calling node's record.
    pub(super) async fn drain_caller(
        &self,
        caller: Caller,
        request: v1::DrainSelfRequest,
    ) -> Result<v1::Node, Status> {
        if caller.role != Role::Node {
            return Err(permission_denied(
                caller.role != Role::Stranger,
                "only a node may do this",
            ));
        }

        let get = Request::GetNode(caller.name.clone());
        if request.action() != DrainAction::Unspecified {
            self.core.request(caller, Request::DrainSelf(request)).await?;
        }
        match self.core.request(Caller { role: Role::Operator, name: String::new() }, get).await? {
            Answer::Node(node) => Ok(*node),
            _ => Err(Status::internal("the core did not return a node")),
        }
    }
}
