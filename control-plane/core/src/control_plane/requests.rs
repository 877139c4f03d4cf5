//! Request routing: the command or read that each request becomes. Both matches name every request, so a
//! new one is neither a read nor a write by default.

use prost::Message;
use towline_proto::ids::TokenId;
use towline_proto::v1::{self, Command, Desired, Idempotency, TokenRole, command::What};

use super::authorization::authorize;
use super::{ControlPlane, Read};
use crate::admission::{check_key, check_shape, check_spec, check_timeout};
use crate::input::{Answer, Caller, Effect, Request, RequestId, Role};
use crate::placement::{explain, offers};
use crate::proposals::{IN_FLIGHT_MAX, Waiter};
use crate::random::fingerprint;
use crate::refusal::Refusal;
use crate::state::forks::FORK_MAX;
use crate::state::labels;

/// Longest life of a join token.
const TOKEN_LIFE_MAX_S: u64 = 30 * 24 * 3600;
/// Most uses of a join token.
const TOKEN_USES_MAX: u32 = 10_000;
/// Longest name of a project, image, user or node.
const NAME_MAX: usize = 512;
/// Most nodes that one drain names, and most sandboxes that it moves at once.
const NODES_MAX: usize = 1000;
const AT_ONCE_MAX: u32 = 1000;

impl ControlPlane {
    pub(super) fn request(
        &mut self,
        id: RequestId,
        caller: Caller,
        request: Request,
        effects: &mut Vec<Effect>,
    ) {
        if let Err(refusal) = self.admit(id, caller, request, effects) {
            effects.push(Effect::Answer(id, Err(refusal)));
        }
    }

    fn admit(
        &mut self,
        id: RequestId,
        caller: Caller,
        request: Request,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        authorize(&caller, &request)?;
        if let Some(needs) = self.needs(&request) {
            return self.take_question(id, caller, request, needs);
        }
        if let Some(refusal) = self.not_leading() {
            return Err(refusal);
        }
        if self.proposals.is_full() || self.early.len() >= IN_FLIGHT_MAX {
            return Err(Refusal::unavailable("the control plane is busy: try again shortly"));
        }
        if !self.ready {
            self.early.push((id, caller, request));
            return Ok(());
        }
        self.check_enrollment(&caller)?;
        match request {
            Request::CreateSandbox(request) => self.create_one(id, &caller, request, effects),
            Request::CreateGang(request) => self.create_gang(id, &caller, request),
            Request::SetQuota(set) => {
                let key = keyed(&caller, &set.idempotency_key, &set)?;
                let command = v1::SetQuotaCommand { project: set.project, quota: set.quota };
                self.pend(id, Some(key), What::SetQuota(command));
                Ok(())
            }
            Request::SetDesired(set) => self.set_desired(id, &caller, &set),
            Request::ForkSandbox(fork) => self.fork(id, &caller, fork),
            Request::SetExpiry(set) => {
                check_timeout(set.ttl_s)?;
                let key = keyed(&caller, &set.idempotency_key, &set)?;
                let owner = owner_asked(&caller);
                let command = v1::SetExpiryCommand { id: set.id, ttl_s: set.ttl_s, owner };
                self.pend(id, Some(key), What::SetExpiry(command));
                Ok(())
            }
            Request::ResizeSandbox(resize) => self.resize(id, &caller, &resize),
            Request::PutImage(put) => self.put_image(id, &caller, &put),
            Request::DeleteImage(delete) => self.delete_image(id, &caller, delete),
            Request::RecordImageUpload(upload) => self.record_image_upload(id, upload),
            Request::CreateToken { request, id: token, secret_sha256 } => {
                self.create_token(id, &caller, &request, token, secret_sha256)
            }
            Request::RevokeToken(revoke) => {
                let key = keyed(&caller, &revoke.idempotency_key, &revoke)?;
                self.pend(id, Some(key), What::RevokeToken(revoke.token_id));
                Ok(())
            }
            Request::RevokeAccess(revoke) => self.revoke_access(id, &caller, revoke),
            Request::UseToken { used, key_sha256, is_back } => {
                self.use_token(id, used, &key_sha256, is_back)
            }
            Request::CordonNode(cordon) => {
                let key = keyed(&caller, &cordon.idempotency_key, &cordon)?;
                let (name, cordoned) = (cordon.name, cordon.cordoned);
                let command = v1::CordonNodeCommand { name, cordoned };
                self.pend(id, Some(key), What::CordonNode(command));
                Ok(())
            }
            Request::LabelNode(label) => {
                let key = keyed(&caller, &label.idempotency_key, &label)?;
                self.pend(id, Some(key), What::LabelNode(labels::checked(label)?));
                Ok(())
            }
            Request::DeclareNodeLost(lost) => {
                let key = keyed(&caller, &lost.idempotency_key, &lost)?;
                self.pend(id, Some(key), What::DeclareNodeLost(lost.name));
                Ok(())
            }
            Request::RemoveNode(remove) => {
                let key = keyed(&caller, &remove.idempotency_key, &remove)?;
                self.pend(id, Some(key), What::RemoveNode(remove.name));
                Ok(())
            }
            Request::DrainNodes(drain) => self.drain_nodes(id, &caller, drain),
            Request::AddMember { name, request } => self.add_member(id, &caller, name, &request),
            Request::ChangeMember(request) => self.change_member(id, &caller, &request, effects),
            read @ (Request::GetSandbox(_)
            | Request::ListSandboxes(_)
            | Request::IssueTicket(_)
            | Request::ListImages
            | Request::ListAllImages
            | Request::AuthorizeImageRead(_)
            | Request::ListNodes
            | Request::GetNode(_)
            | Request::ExplainPlacement(_)
            | Request::ListOffers(_)
            | Request::ListProjects
            | Request::ListMembers
            | Request::ListTokens
            | Request::ListAccess
            | Request::ClusterStatus) => {
                self.reads.fresh.push(Read::Request(id, caller, Box::new(read)));
                Ok(())
            }
        }
    }

    pub(super) fn pend(&mut self, id: RequestId, idempotency: Option<Idempotency>, what: What) {
        self.pending.push((Waiter::Request(id), Command { idempotency, what: Some(what) }));
    }

    fn set_desired(
        &mut self,
        id: RequestId,
        caller: &Caller,
        set: &v1::SetDesiredRequest,
    ) -> Result<(), Refusal> {
        if set.desired() == Desired::Unspecified {
            return Err(Refusal::invalid(
                "say what is desired: running, paused, stopped or deleted",
            ));
        }
        let key = keyed(caller, &set.idempotency_key, set)?;
        let command = v1::SetDesiredCommand {
            id: set.id.clone(),
            desired: set.desired,
            expect_generation: set.expect_generation,
            owner: owner_asked(caller),
        };
        // A repeated request gets its first answer, also if a drain began since.
        if self.state.dedup.earlier(&key).is_none() {
            self.state.check_not_drained(&command)?;
        }
        self.pend(id, Some(key), What::SetDesired(command));
        Ok(())
    }

    fn fork(
        &mut self,
        id: RequestId,
        caller: &Caller,
        fork: v1::ForkSandboxRequest,
    ) -> Result<(), Refusal> {
        let key = keyed(caller, &fork.idempotency_key, &fork)?;
        let count = usize::try_from(fork.count).unwrap_or(usize::MAX);
        if !(1..=FORK_MAX).contains(&count) {
            return Err(Refusal::invalid(format!(
                "a fork makes 1 to {FORK_MAX} copies, not {count}"
            )));
        }
        if !fork.name.is_empty() {
            crate::names::check(&fork.name)?;
            crate::names::check(&format!("{}-{count}", fork.name))?;
        }
        let command = v1::ForkSandboxCommand {
            id: fork.id,
            fork_id: self.new_id().to_vec(),
            ids: (0..count).map(|_| self.new_id().to_vec()).collect(),
            name: fork.name,
            owner: owner_asked(caller),
        };
        self.pend(id, Some(key), What::ForkSandbox(command));
        Ok(())
    }

    fn resize(
        &mut self,
        id: RequestId,
        caller: &Caller,
        resize: &v1::ResizeSandboxRequest,
    ) -> Result<(), Refusal> {
        let key = keyed(caller, &resize.idempotency_key, resize)?;
        let (cpus, memory_mib) = (resize.cpus, resize.memory_mib);
        if cpus == 0 && memory_mib == 0 {
            return Err(Refusal::invalid("say how many CPUs or how much memory it should have"));
        }
        check_shape(&v1::Shape { cpus, memory_mib, ..Default::default() })?;
        let owner = owner_asked(caller);
        let command = v1::ResizeSandboxCommand { id: resize.id.clone(), cpus, memory_mib, owner };
        self.pend(id, Some(key), What::ResizeSandbox(command));
        Ok(())
    }

    fn drain_nodes(
        &mut self,
        id: RequestId,
        caller: &Caller,
        drain: v1::DrainNodesRequest,
    ) -> Result<(), Refusal> {
        let key = keyed(caller, &drain.idempotency_key, &drain)?;
        if drain.names.is_empty() == drain.pool.is_empty() {
            return Err(Refusal::invalid("say which nodes: by their names, or by their pool"));
        }
        if drain.names.len() > NODES_MAX || drain.at_once > AT_ONCE_MAX {
            return Err(Refusal::invalid(format!(
                "at most {NODES_MAX} nodes are named, and at most {AT_ONCE_MAX} sandboxes move at once"
            )));
        }
        check_timeout(drain.stop_after_s)?;
        let command = v1::DrainNodesCommand {
            names: drain.names,
            pool: drain.pool,
            at_once: drain.at_once.max(1),
            stop_after_s: drain.stop_after_s,
        };
        self.pend(id, Some(key), What::DrainNodes(command));
        Ok(())
    }

    fn create_token(
        &mut self,
        id: RequestId,
        caller: &Caller,
        request: &v1::CreateTokenRequest,
        token: TokenId,
        secret_sha256: Vec<u8>,
    ) -> Result<(), Refusal> {
        let key = keyed(caller, &request.idempotency_key, request)?;
        if request.role() == TokenRole::Unspecified {
            return Err(Refusal::invalid(
                "say what the token is for: a user, a node, a member or an operator",
            ));
        }
        if request.ttl_s == 0 || request.ttl_s > TOKEN_LIFE_MAX_S {
            return Err(Refusal::invalid(format!("a token lives 1 to {TOKEN_LIFE_MAX_S} seconds")));
        }
        if request.uses_max == 0 || request.uses_max > TOKEN_USES_MAX {
            return Err(Refusal::invalid(format!("a token has 1 to {TOKEN_USES_MAX} uses")));
        }
        let project = self.project_for_token(request);
        check_name("a project", project)?;
        let record = v1::TokenRecord {
            id: token.to_vec(),
            secret_sha256,
            role: request.role,
            project: project.to_owned(),
            expires_ms: self.time_ms().saturating_add(request.ttl_s * 1000),
            uses_left: request.uses_max,
            name: request.name.clone(),
        };
        self.pend(id, Some(key), What::CreateToken(record));
        Ok(())
    }

    /// Answers a read from the applied state.
    pub(super) fn answer(&mut self, caller: &Caller, request: &Request) -> Result<Answer, Refusal> {
        use crate::reads::{find, list, ticket};
        match request {
            Request::GetSandbox(which) => {
                let (_, record) = find(&self.state, caller, which)?;
                Ok(Answer::Sandbox(Box::new(self.state.view(record))))
            }
            Request::ListSandboxes(request) => list(&self.state, caller, request),
            Request::IssueTicket(request) => ticket(&self.state, caller, request),
            Request::ListImages => Ok(self.list_images(caller, false)),
            Request::ListAllImages => Ok(self.list_images(caller, true)),
            Request::AuthorizeImageRead(read) => self.authorize_image_read(read),
            Request::ListNodes => {
                let nodes = self.state.nodes.iter().filter_map(|(_, record)| record.node.clone());
                Ok(Answer::Nodes(nodes.collect()))
            }
            Request::GetNode(name) => {
                let nodes = &self.state.nodes;
                let found = nodes.id_of(name).and_then(|id| nodes.get(id)?.node.clone());
                let node = found.ok_or_else(|| Refusal::not_found(format!("no node `{name}`")))?;
                Ok(Answer::Node(Box::new(node)))
            }
            Request::ExplainPlacement(request) => {
                let mut spec = request.spec.clone().unwrap_or_default();
                let mut want = check_spec(&mut spec)?;
                let project = self.state.projects.of_user(&caller.name);
                let digest = self.state.images.resolve(project, spec.image.as_ref());
                want.near = self.near(&digest.unwrap_or_default());
                Ok(Answer::Placement(explain(self.view(), &want)))
            }
            Request::ListOffers(request) => {
                let want = check_spec(&mut request.spec.clone().unwrap_or_default())?;
                Ok(Answer::Offers(offers(self.view(), &want)))
            }
            Request::ListProjects => {
                Ok(Answer::Projects(crate::reads::projects(&self.state, caller)))
            }
            Request::ListMembers => Ok(Answer::Members(self.members())),
            Request::ListTokens => Ok(Answer::Tokens(self.tokens())),
            Request::ListAccess => Ok(Answer::Access(self.access())),
            Request::ClusterStatus => Ok(Answer::Status(self.status())),
            Request::CreateSandbox(_)
            | Request::CreateGang(_)
            | Request::SetQuota(_)
            | Request::SetDesired(_)
            | Request::ForkSandbox(_)
            | Request::SetExpiry(_)
            | Request::ResizeSandbox(_)
            | Request::PutImage(_)
            | Request::DeleteImage(_)
            | Request::RecordImageUpload(_)
            | Request::CreateToken { .. }
            | Request::RevokeToken(_)
            | Request::RevokeAccess(_)
            | Request::UseToken { .. }
            | Request::CordonNode(_)
            | Request::LabelNode(_)
            | Request::DeclareNodeLost(_)
            | Request::RemoveNode(_)
            | Request::DrainNodes(_)
            | Request::AddMember { .. }
            | Request::ChangeMember(_) => Err(Refusal::invalid("a write was routed as a read")),
        }
    }

    pub(crate) fn status(&self) -> v1::ClusterStatus {
        v1::ClusterStatus {
            cluster_id: self.state.cluster_id.clone(),
            version: String::new(),
            leader: self.replica.leader(),
            member: self.replica.member(),
            term: self.replica.term(),
            commit_index: self.replica.commit_index(),
            applied_index: self.applied,
            members: u32::try_from(self.replica.voters().len()).unwrap_or(u32::MAX),
        }
    }
}

/// Whose a sandbox must be that the caller changes; an operator's may be anybody's.
fn owner_asked(caller: &Caller) -> String {
    match caller.role {
        Role::Operator => String::new(),
        _ => caller.name.clone(),
    }
}

pub(super) fn keyed(
    caller: &Caller,
    key: &[u8],
    request: &impl Message,
) -> Result<Idempotency, Refusal> {
    check_key(key)?;
    Ok(Idempotency {
        caller: caller.name.clone(),
        key: key.to_vec(),
        fingerprint: fingerprint(&request.encode_to_vec()),
    })
}

pub(super) fn check_name(what: &str, name: &str) -> Result<(), Refusal> {
    let good = !name.is_empty() && name.len() <= NAME_MAX && !name.chars().any(char::is_control);
    if good {
        return Ok(());
    }
    Err(Refusal::invalid(format!("{what} needs a name of 1 to {NAME_MAX} plain characters")))
}
