//! Role-based authorization of requests.
//!
//! The match has no wildcard: a new request does not compile until it is given a rule. Ownership of
//! a particular sandbox or image is checked where the request is served or applied.

use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, ResourceKind};

use crate::caller::{Caller, Role};
use crate::input::Request;
use crate::input::storage::StorageRequest;
use crate::input::supply_chain::SupplyChainRequest;
use crate::refusal::Refusal;

/// The roles that are authorized for a request.
#[derive(Debug, Clone, Copy)]
enum Allowed {
    /// Every caller, even without a certificate.
    Anyone,
    /// Users and operators.
    People,
    /// Users, operators and nodes.
    PeopleAndNodes,
    Operators,
    Nodes,
    Members,
}

/// Refuses a request that the caller's role does not permit.
pub(super) fn authorize(caller: &Caller, request: &Request) -> Result<(), Refusal> {
    let permitted = match allowed(request) {
        Allowed::Anyone => true,
        Allowed::People => matches!(caller.role, Role::User | Role::Operator),
        Allowed::PeopleAndNodes => matches!(caller.role, Role::User | Role::Operator | Role::Node),
        Allowed::Operators => caller.role == Role::Operator,
        Allowed::Nodes => caller.role == Role::Node,
        Allowed::Members => caller.role == Role::Member,
    };
    if permitted {
        return Ok(());
    }

    let message = match (caller.role, allowed(request)) {
        (Role::Stranger, _) => {
            let refusal = Refusal::unauthenticated("enroll first: this call needs a certificate");
            return Err(refusal.with_remedy(Remedy::LogIn));
        }
        (Role::Node, _) => "a node may not do this",
        (Role::Member, _) => "a member may not do this",
        (Role::User | Role::Operator, Allowed::Nodes) => "only a node may do this",
        (Role::User | Role::Operator, Allowed::Members) => "only a member may do this",
        (Role::User | Role::Operator, _) => "only an operator may do this",
    };
    Err(Refusal::forbidden(message))
}

fn allowed(request: &Request) -> Allowed {
    match request {
        // The join token is the credential.
        Request::UseToken { .. } => Allowed::Anyone,
        // A node fetches an image from another node.
        Request::IssueTicket(ticket) if !ticket.image_digest.is_empty() => Allowed::Nodes,
        Request::RecordImageUpload(_) | Request::AuthorizeImageRead(_) => Allowed::Nodes,
        Request::ReviewImages(_) | Request::DrainSelf(_) => Allowed::Nodes,
        Request::Storage(request) => may_use_storage(request),
        Request::SupplyChain(request) => may_use_supply_chain(request),
        Request::RecordAudit(_) | Request::SignOn { .. } => Allowed::Members,
        Request::ListAudit(list) if !list.checkpoint => Allowed::People,
        Request::ListAudit(_) | Request::ConfigureAudit(_) => Allowed::Operators,
        Request::AddMember { .. }
        | Request::GetSession(_)
        | Request::GetStoredSession(_)
        | Request::GetShared { .. } => Allowed::Members,

        Request::GetResource(id) => may_read(id.kind()),
        Request::ListResources(kind) | Request::ListResourcesIn(kind, _) => may_read(*kind),
        Request::PutResource(v1::PutResourceRequest { id, .. })
        | Request::DeleteResource(v1::DeleteResourceRequest { id, .. }) => {
            match id.as_ref().map(v1::ResourceId::kind) {
                Some(
                    ResourceKind::Image
                    | ResourceKind::Sandbox
                    | ResourceKind::Policy
                    | ResourceKind::Secret,
                ) => Allowed::People,
                _ => Allowed::Operators,
            }
        }
        Request::CreateSandbox(_)
        | Request::CreateGang(_)
        | Request::SetDesired(_)
        | Request::ForkSandbox(_)
        | Request::SetExpiry(_)
        | Request::RenameFolder(_)
        | Request::ResizeSandbox(_)
        | Request::PlanSandboxChange(_)
        | Request::ChangeSandbox(_)
        | Request::SleepSandbox(_)
        | Request::WakeSandbox(_)
        | Request::StopForRestart(_)
        | Request::BootSandbox(_)
        | Request::SetIdleTimeout(_)
        | Request::CreateShare { .. }
        | Request::DeleteShare(_)
        | Request::GetSandbox(_)
        | Request::ListSandboxes(_)
        | Request::IssueTicket(_)
        | Request::CreateRunSet(_)
        | Request::GetRunSet(_)
        | Request::ListRunSets(_)
        | Request::CancelRunSet(_)
        | Request::DeleteRunSet(_)
        | Request::PutImage(_)
        | Request::ListImages
        | Request::DeleteImage(_)
        | Request::ListNodes
        | Request::GetNode(_)
        | Request::ExplainPlacement(_)
        | Request::ListOffers(_)
        | Request::ListProjects
        | Request::GetOwnProject
        | Request::SelectProject(_)
        | Request::SetAllowance(_)
        | Request::CreateScopedToken { .. }
        | Request::RevokeScopedToken(_)
        | Request::ListScopedTokens
        | Request::CreateSession { .. }
        | Request::DeleteSession(_)
        | Request::GetInventory
        | Request::ClusterStatus
        | Request::ListMembers => Allowed::People,
        Request::CreateToken { .. }
        | Request::RevokeToken(_)
        | Request::ListTokens
        | Request::ListAccess
        | Request::ListAllImages
        | Request::RevokeAccess(_)
        | Request::TransferOwnership(_)
        | Request::ChangeMember(_)
        | Request::CordonNode(_)
        | Request::LabelNode(_)
        | Request::DrainNodes(_)
        | Request::SetKeyRing(_)
        | Request::SetQuota(_)
        | Request::RemoveNode(_)
        | Request::DeclareNodeLost(_) => Allowed::Operators,
    }
}

fn may_use_storage(request: &StorageRequest) -> Allowed {
    match request {
        StorageRequest::CreateCheckpoint(_)
        | StorageRequest::GetCheckpoint(_)
        | StorageRequest::ListCheckpoints(_)
        | StorageRequest::DeleteCheckpoint(_)
        | StorageRequest::Restore(_)
        | StorageRequest::Move(_)
        | StorageRequest::SetTransit(_)
        | StorageRequest::CreateDisk(_)
        | StorageRequest::ListDisks
        | StorageRequest::DeleteDisk(_) => Allowed::People,
        StorageRequest::Report(_)
        | StorageRequest::Open(_)
        | StorageRequest::ListBucketRoots(_) => Allowed::Nodes,
    }
}

fn may_use_supply_chain(request: &SupplyChainRequest) -> Allowed {
    match request {
        SupplyChainRequest::ListImages(list) if list.all_projects => Allowed::Operators,
        SupplyChainRequest::SetDatabase(_) | SupplyChainRequest::SetRefresh(_) => {
            Allowed::Operators
        }
        SupplyChainRequest::ListKeys(_)
        | SupplyChainRequest::RotateKey(..)
        | SupplyChainRequest::ListImages(_) => Allowed::People,
        SupplyChainRequest::AddFirstKey(_)
        | SupplyChainRequest::GetImage(_)
        | SupplyChainRequest::GetDatabase => Allowed::PeopleAndNodes,
        SupplyChainRequest::KeyFor(..)
        | SupplyChainRequest::SetAttestations(_)
        | SupplyChainRequest::ReportScan(_)
        | SupplyChainRequest::ReportRefresh(_) => Allowed::Nodes,
    }
}

fn may_read(kind: ResourceKind) -> Allowed {
    match kind {
        ResourceKind::Project
        | ResourceKind::Quota
        | ResourceKind::User
        | ResourceKind::Pool
        | ResourceKind::Node
        | ResourceKind::Image
        | ResourceKind::Sandbox
        | ResourceKind::Policy
        | ResourceKind::Ceiling
        | ResourceKind::Secret
        | ResourceKind::Unspecified => Allowed::People,
        ResourceKind::Token => Allowed::Operators,
    }
}
