//! Refuses requests until a recovered control plane has learned of the revocations since its backup.

use towline_proto::v1::TokenRole;

use super::enrollment::is_local;
use crate::caller::{Caller, Role};
use crate::control_plane::ControlPlane;
use crate::input::Request;
use crate::refusal::Refusal;

impl ControlPlane {
    /// Refuses everything that a revoked user or token must not do. `None` stands for a watch.
    pub(super) fn check_rights_are_known(
        &self,
        caller: &Caller,
        request: Option<&Request>,
    ) -> Result<(), Refusal> {
        if !self.state.has_doubtful_rights() || self.needs_no_rights(caller, request) {
            return Ok(());
        }

        Err(Refusal::unavailable(
            "the control plane was recovered, and waits for a node to report who has access: try \
             again shortly, or ask an operator to start a node or to declare the nodes lost",
        ))
    }

    fn needs_no_rights(&self, caller: &Caller, request: Option<&Request>) -> bool {
        match (caller.role, request) {
            // These act for somebody whose token or session may have ended.
            (_, Some(Request::SignOn { .. } | Request::AuthorizeImageRead(_))) => false,
            (Role::Node | Role::Member, _) => true,
            (Role::Operator, _) if is_local(&caller.name) => true,

            // An operator must be able to see which nodes are awaited, and to give up on them.
            (Role::Operator, Some(Request::DeclareNodeLost(_))) => !self.state.is_in_grace_period(),
            (
                Role::Operator,
                Some(
                    Request::ClusterStatus
                    | Request::ListNodes
                    | Request::GetNode(_)
                    | Request::ListMembers,
                ),
            ) => true,

            // A node whose certificate has expired must enroll before it can report anything.
            (_, Some(Request::UseToken { used, is_back, .. })) => {
                let token = self.state.tokens.valid_for(used, self.time_ms());
                *is_back && token.is_some_and(|token| token.role() == TokenRole::Node)
            }
            _ => false,
        }
    }
}
