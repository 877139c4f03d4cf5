//! Read requests, served from the applied state. The caller ensures that the state is recent enough
//! (`read_index`). Users see only their own sandboxes; others are reported as missing.

use towline_proto::ids::NodeId;
use towline_proto::lifecycle::{Action, Obstacle};
use towline_proto::purpose::is_open_to_former_member;
use towline_proto::reason::Reason;
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, get_sandbox_request::Which};

use super::dedicated_nodes::{may_fetch, place_in_list};
use super::image_stores::used_images;
use super::images::ImageScope;
use super::membership::left_project;
use crate::admission::check_spec;
use crate::audit::list::list_audit;
use crate::caller::{Caller, Role, required_owner};
use crate::capacity::dedication;
use crate::capacity::requirements::Requirements;
use crate::control_plane::ControlPlane;
use crate::input::{Answer, Request};
use crate::inventory::{Inventory, limit_node_to_project};
use crate::refusal::Refusal;
use crate::scheduler::placement::explain;
use crate::state::State;
use crate::state::fleet::nodes::is_silent;
use crate::state::tenants::visibility::{find, is_visible, user_of};
use crate::state::workloads::sandboxes::{node_id, refusal, sandbox_id};

/// Maximum number of records per page.
const PAGE_MAX: usize = 1000;
/// A page ends once its records have this size, so that large specs fit a gRPC message too.
pub(super) const PAGE_BYTES_MAX: usize = 2 << 20;

impl ControlPlane {
    /// Serves a read from the applied state.
    pub(crate) fn answer(&mut self, caller: &Caller, request: &Request) -> Result<Answer, Refusal> {
        // A follower may have applied a change of role since it admitted the request.
        let caller = &self.state.with_assigned_role(caller.clone());
        self.check_rights_are_known(caller, Some(request))?;
        self.check_signed_on(caller)?;
        match self.answer_holder(caller, request)? {
            Some(answer) => Ok(answer),
            None => self.answer_as(caller, request),
        }
    }

    /// Serves a read with exactly the caller's role.
    pub(super) fn answer_as(
        &mut self,
        caller: &Caller,
        request: &Request,
    ) -> Result<Answer, Refusal> {
        match request {
            Request::GetResource(id) => self.get_resource(caller, id),
            Request::ListResources(kind) => self.list_resources(caller, *kind, ""),
            Request::ListResourcesIn(kind, project) => self.list_resources(caller, *kind, project),
            Request::SelectProject(name) => self.select_project(caller, name),
            Request::GetSandbox(which) => {
                let (_, record) = find(&self.state, caller, which)
                    .map_err(|refusal| self.name_left_behind(caller, which).unwrap_or(refusal))?;
                Ok(Answer::Sandbox(Box::new(self.state.view(record))))
            }
            Request::GetShared { sandbox, .. } => self.get_shared(*sandbox),
            Request::ListSandboxes(request) => list(&self.state, caller, request),
            Request::IssueTicket(request) => {
                self.prepare_store_ticket(caller, request)?;
                ticket(self, caller, request)
            }
            Request::Storage(request) => self.read_storage(caller, request),
            Request::GetRunSet(request) => self.get_run_set(caller, &request.name),
            Request::ListRunSets(request) => self.list_run_sets(caller, &request.page),
            Request::ListImages => Ok(self.list_images(caller, ImageScope::OwnProject)),
            Request::ListAllImages => Ok(self.list_images(caller, ImageScope::AllProjects)),
            Request::AuthorizeImageRead(read) => self.authorize_image_read(read),
            Request::ReviewImages(review) => self.review_store(caller, review),
            Request::SupplyChain(read) => self.read_supply_chain(caller, read),
            Request::ListNodes => {
                let nodes = self.state.nodes.iter().filter_map(|(_, record)| record.node.clone());
                let mut nodes: Vec<v1::Node> = nodes.collect();
                let project = self.state.project_of(&caller.name);
                if caller.role != Role::Operator {
                    nodes.retain(|node| dedication::accepts(node, project));
                }
                nodes.sort_by_key(|node| place_in_list(node, project));
                nodes.iter_mut().for_each(|node| self.queries().count_unfinished(node));
                nodes.iter_mut().for_each(|node| self.hide_other_projects(caller, node));
                Ok(Answer::Nodes(nodes))
            }
            Request::GetNode(name) => {
                let nodes = &self.state.nodes;
                let entry =
                    nodes.id_of(name).and_then(|id| Some((id, nodes.get(id)?.node.clone()?)));
                let (id, mut node) =
                    entry.ok_or_else(|| Refusal::not_found(format!("no node `{name}`")))?;
                if let Some(drain) = &mut node.drain {
                    drain.unfinished = self.queries().unfinished_on(id);
                }
                self.hide_other_projects(caller, &mut node);
                Ok(Answer::Node(Box::new(node)))
            }
            Request::ExplainPlacement(request) => {
                let mut spec = request.spec.clone().unwrap_or_default();
                self.state.check_project_of_new(caller, std::slice::from_ref(&spec))?;
                let project = self.state.project_of_new(&caller.name, &spec).to_owned();
                self.policy_checks.fill_pool_and_isolation(&self.state, &project, &mut spec)?;
                let mut want = self.requirements(caller, &mut spec)?;
                let digest = self.state.images.resolve(&project, spec.image.as_ref());
                want.near = self.queries().near(&digest.unwrap_or_default());

                let mut explained = explain(self.queries().view(), &want);
                if !explained.refusal.is_empty() {
                    let refusal = Refusal::no_capacity(explained.refusal);
                    explained.refusal = self.queries().with_prospects(&want, refusal).message;
                }
                Ok(Answer::Placement(explained))
            }
            Request::ListOffers(request) => {
                self.list_offers(caller, &request.spec.clone().unwrap_or_default())
            }
            Request::ListProjects => Ok(Answer::Projects(projects(&self.state, caller))),
            Request::GetOwnProject => {
                Ok(Answer::Project(self.state.project(self.state.projects.of_user(&caller.name))))
            }
            Request::ListMembers => Ok(Answer::Members(self.members())),
            Request::ListTokens => Ok(Answer::Tokens(self.tokens())),
            Request::ListScopedTokens => Ok(self.list_scoped_tokens(caller)),
            Request::GetSession(digest) | Request::GetStoredSession(digest) => {
                self.state.sessions.valid(digest, self.time_ms()).cloned().map(Answer::Session)
            }
            Request::GetInventory => {
                Ok(Answer::Inventory(Box::new(Inventory::at(&self.state, caller, self.time_ms()))))
            }
            Request::ListAccess => Ok(Answer::Access(self.access())),
            Request::ListAudit(request) => {
                Ok(list_audit(&self.state, caller, request, self.time_ms()))
            }
            Request::ClusterStatus => Ok(Answer::Status(self.status())),
            Request::CreateSandbox(_)
            | Request::CreateGang(_)
            | Request::SetQuota(_)
            | Request::PutResource(_)
            | Request::DeleteResource(_)
            | Request::SetDesired(_)
            | Request::ForkSandbox(_)
            | Request::SetExpiry(_)
            | Request::RenameFolder(_)
            | Request::SetAllowance(_)
            | Request::ResizeSandbox(_)
            | Request::SleepSandbox(_)
            | Request::WakeSandbox(_)
            | Request::PlanSandboxChange(_)
            | Request::ChangeSandbox(_)
            | Request::StopForRestart(_)
            | Request::BootSandbox(_)
            | Request::SetIdleTimeout(_)
            | Request::CreateShare { .. }
            | Request::DeleteShare(_)
            | Request::CreateRunSet(_)
            | Request::CancelRunSet(_)
            | Request::DeleteRunSet(_)
            | Request::PutImage(_)
            | Request::DeleteImage(_)
            | Request::RecordImageUpload(_)
            | Request::CreateToken { .. }
            | Request::RevokeToken(_)
            | Request::CreateScopedToken { .. }
            | Request::RevokeScopedToken(_)
            | Request::CreateSession { .. }
            | Request::DeleteSession(_)
            | Request::RevokeAccess(_)
            | Request::TransferOwnership(_)
            | Request::UseToken { .. }
            | Request::CordonNode(_)
            | Request::LabelNode(_)
            | Request::DeclareNodeLost(_)
            | Request::RemoveNode(_)
            | Request::DrainNodes(_)
            | Request::DrainSelf(_)
            | Request::SetKeyRing(_)
            | Request::ConfigureAudit(_)
            | Request::RecordAudit(_)
            | Request::SignOn { .. }
            | Request::AddMember { .. }
            | Request::ChangeMember(_) => Err(misrouted()),
        }
    }

    /// Counts how many sandboxes fit in each pool, with the isolation that they would get there.
    fn list_offers(&mut self, caller: &Caller, spec: &v1::SandboxSpec) -> Result<Answer, Refusal> {
        let want = self.requirements(caller, &mut spec.clone())?;
        let mut offers = self.priced_offers(&want);

        let mut as_process =
            v1::SandboxSpec { isolation: v1::Isolation::Process.into(), ..spec.clone() };
        if spec.isolation == 0
            && self.state.pools.has_process_pool()
            && let Ok(want) = self.requirements(caller, &mut as_process)
        {
            // Both lists have the same pools in the same order.
            for (offer, process_offer) in offers.iter_mut().zip(self.priced_offers(&want)) {
                if self.state.pools.is_process_pool(&offer.pool) {
                    *offer = process_offer;
                }
            }
        }
        Ok(Answer::Offers(offers))
    }

    /// Removes from a node's record what would tell a user about other projects.
    pub(super) fn hide_other_projects(&self, caller: &Caller, node: &mut v1::Node) {
        if caller.role != Role::Operator {
            limit_node_to_project(node, self.state.project_of(&caller.name));
        }
    }

    /// Returns the requirements that a sandbox of the caller would have.
    fn requirements(
        &mut self,
        caller: &Caller,
        spec: &mut v1::SandboxSpec,
    ) -> Result<Requirements, Refusal> {
        self.state.check_project_of_new(caller, std::slice::from_ref(spec))?;
        self.policy_checks.limit_default_memory(&self.state, &caller.name, spec);
        let want = check_spec(spec)?;
        self.policy_checks.check_new(&self.state, &caller.name, spec)?;
        let project = self.state.project_of_new(&caller.name, spec);
        Ok(self.policy_checks.under_policy(&self.state, project, Some(spec), want))
    }

    pub(crate) fn status(&self) -> v1::ClusterStatus {
        let leader = self.state.members.get(self.replica.leader());
        v1::ClusterStatus {
            cluster_id: self.state.cluster_id.clone(),
            version: String::new(),
            leader: self.replica.leader(),
            leader_name: leader.map(|member| member.name.clone()).unwrap_or_default(),
            member: self.replica.member(),
            term: self.replica.term(),
            commit_index: self.replica.commit_index(),
            applied_index: self.applied,
            members: u32::try_from(self.replica.voters().len()).unwrap_or(u32::MAX),
        }
    }
}

pub(super) fn misrouted() -> Refusal {
    Refusal::invalid("a write was routed as a read").with_reason(Reason::Internal)
}

/// Returns the number of records in a page, for a request's limit.
pub(super) fn page_limit(requested: u32) -> usize {
    match usize::try_from(requested).unwrap_or(PAGE_MAX) {
        0 => PAGE_MAX,
        limit => limit.min(PAGE_MAX),
    }
}

fn list(
    state: &State,
    caller: &Caller,
    request: &v1::ListSandboxesRequest,
) -> Result<Answer, Refusal> {
    let from = match request.page.as_slice() {
        [] => None,
        page => Some(sandbox_id(page)?),
    };
    let mut wanted = state.sandboxes.after(from).filter(|(_, record)| {
        is_visible(state, caller, record) && in_folder(record, request.folder.as_ref())
    });

    let mut page = Vec::new();
    let mut bytes = 0;
    for (id, record) in wanted.by_ref().take(page_limit(request.limit)) {
        bytes += prost::Message::encoded_len(record);
        page.push((id, record));
        if bytes >= PAGE_BYTES_MAX {
            break;
        }
    }

    let has_more = wanted.next().is_some();
    let next_page = match page.last() {
        Some((id, _)) if has_more => id.to_vec(),
        _ => Vec::new(),
    };
    Ok(Answer::Sandboxes(v1::ListSandboxesResponse {
        sandboxes: page.into_iter().map(|(_, record)| state.view(record)).collect(),
        next_page,
        revision: state.revision,
        as_of_ms: state.now_ms,
    }))
}

fn in_folder(record: &v1::SandboxRecord, folder: Option<&v1::Folder>) -> bool {
    let Some(folder) = folder else { return true };
    let spec = record.sandbox.as_ref().and_then(|sandbox| sandbox.spec.as_ref());
    spec.and_then(|spec| spec.folder.as_ref()) == Some(folder)
}

/// Returns the contents of a ticket for one of the caller's sandboxes or for a node's image store.
fn ticket(
    member: &ControlPlane,
    caller: &Caller,
    request: &v1::IssueTicketRequest,
) -> Result<Answer, Refusal> {
    let state = &member.state;
    let identity_revision = state.identity_revision(&caller.name);

    // A node that fetches an image names its source, or lets the leader choose one.
    if !request.image_digest.is_empty() {
        let source = || match request.node_id.as_slice() {
            [] => member.node_with_image(caller, request),
            id => node(state, node_id(id)?),
        };
        return match member.dedicated_caller(caller) {
            Some(dedicated) => member.image_ticket(dedicated, &request.image_digest, source),
            None => Ok(store_ticket(source()?, None, identity_revision)),
        };
    }

    // Without a sandbox, the ticket opens a node's image store.
    if request.sandbox_id.is_empty() {
        let node = node(state, node_id(&request.node_id)?)?;
        let mut keep = if request.collect { Some(used_images(state)?) } else { None };
        if let Some(keep) = &mut keep {
            keep.retain(|digest| may_fetch(state, &node, digest));
        }
        return Ok(store_ticket(node, keep, identity_revision));
    }

    let which = v1::GetSandboxRequest { which: Some(Which::Id(request.sandbox_id.clone())) };
    let (_, record) = find(state, caller, &which)?;
    let sandbox = record.sandbox.clone().unwrap_or_default();
    // A ticket also opens the logs and events of a sandbox that does not run.
    if sandbox.is_deleted() {
        return Err(refusal(&sandbox, Action::Use, Obstacle::Deleting));
    }

    let owner = required_owner(&user_of(state, caller));
    let owner_left = !owner.is_empty() && !state.is_member(&owner, &sandbox.project);
    if owner_left && !is_open_to_former_member(&request.purpose) {
        return Err(left_project(&sandbox));
    }

    let node = Box::new(node(state, node_id(&sandbox.node_id)?)?);
    let sandbox = Some(Box::new(sandbox));
    Ok(Answer::Ticket { sandbox, node, keep: None, owner, owner_left, identity_revision })
}

fn store_ticket(node: v1::Node, keep: Option<Vec<String>>, identity_revision: u64) -> Answer {
    Answer::Ticket {
        sandbox: None,
        node: Box::new(node),
        keep,
        owner: String::new(),
        owner_left: false,
        identity_revision,
    }
}

/// Returns the caller's project, or all projects for an operator.
fn projects(state: &State, caller: &Caller) -> Vec<v1::Project> {
    let own = state.projects.of_user(&caller.name);
    let names = state.projects.by_name.keys().map(String::as_str);
    let visible = names.filter(|name| caller.role == Role::Operator || *name == own);
    visible.map(|name| state.project(name)).collect()
}

fn node(state: &State, id: NodeId) -> Result<v1::Node, Refusal> {
    let record = state.nodes.get(id).ok_or_else(|| Refusal::not_found(format!("no node {id}")))?;
    let node = record.node.clone().unwrap_or_default();
    if is_silent(record) {
        return Err(Refusal::unavailable(format!(
            "node `{}` is not responding: check that its node agent is running",
            node.name
        ))
        .with_remedy(Remedy::CheckStatus));
    }
    if state.is_unproven(id) {
        return Err(Refusal::unavailable(format!(
            "node `{}` has not reported since the recovery of the control plane: try again",
            node.name
        )));
    }
    Ok(node)
}
