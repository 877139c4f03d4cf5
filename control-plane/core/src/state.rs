//! The replicated state machine: its tables and the effect of each command.
//!
//! `apply` is total: every decodable command is applied or refused, and none panics. It uses no
//! clock (time comes with the batch), randomness, floating point or hash order, so all members
//! reach the same state. For the same reason, text that is stored in the state, such as
//! `desired_reason` and the reasons in [`State::view`], must not be reworded.

pub(crate) mod catalog;
pub(crate) mod cluster;
pub(crate) mod data;
pub(crate) mod fleet;
pub(crate) mod resources;
pub mod table;
pub(crate) mod tenants;
pub(crate) mod usage;
pub(crate) mod workloads;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use towline_proto::ids::{NodeId, SandboxId, TokenId};
use towline_proto::v1::{self, Command, CommandBatch, command::What};

pub use self::catalog::{images, supply_chain};
pub use self::cluster::{audit, dedup, members, recovery};
pub use self::data::{checkpoints, disks};
pub use self::fleet::{draining, labels, nodes, pools, replacing};
pub use self::tenants::{access, policies, projects, quotas, scoped_tokens, sessions, tokens};
pub use self::workloads::{expiry, forks, gangs, preemption, resizing, run_sets, sandboxes};
#[doc(hidden)]
pub use crate::compat::Done;
use crate::refusal::{Refusal, RefusalKind};

/// All replicated state.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct State {
    /// The cluster id. Empty until the first batch sets it.
    pub cluster_id: String,
    /// A counter that each state change increments.
    pub revision: u64,
    /// Replicated time, Unix milliseconds.
    pub now_ms: u64,
    /// Sandboxes.
    pub sandboxes: sandboxes::Sandboxes,
    /// Checkpoints of sandboxes and named disks.
    pub checkpoints: checkpoints::Checkpoints,
    /// Named disks.
    pub disks: disks::Disks,
    /// Run sets.
    pub run_sets: run_sets::RunSets,
    /// Nodes.
    pub nodes: nodes::Nodes,
    /// Node pools that operators have created.
    pub pools: pools::Pools,
    /// Projects and their users.
    pub projects: projects::Projects,
    /// Policies, ceilings and secrets.
    pub policies: policies::Policies,
    /// Join tokens.
    pub tokens: tokens::Tokens,
    /// Scoped tokens.
    pub scoped_tokens: scoped_tokens::ScopedTokens,
    /// Sessions and one-time links of the HTTP API.
    pub sessions: sessions::Sessions,
    /// Revoked identities.
    pub revoked: access::Revoked,
    /// The users who sign on through an identity provider, by name.
    pub sign_ons: BTreeMap<String, v1::SignOnRecord>,
    /// The audit log.
    pub audit: audit::AuditLog,
    /// Imported images.
    pub images: images::Images,
    /// Signing keys, attestations and scans.
    pub supply_chain: supply_chain::SupplyChain,
    /// Stored responses for idempotent retries.
    pub dedup: dedup::Dedup,
    /// Members of the control plane.
    pub members: members::Members,
    /// The encrypted keys, if they were ever rotated.
    pub key_ring: Option<v1::KeyRing>,
    /// Data-loss windows: periods whose log entries may have been lost in a recovery.
    pub forgotten: Vec<v1::Forgotten>,
    /// The progress of the latest recovery.
    pub recovery: Option<v1::Recovery>,
    /// The newest rights that this recovery has adopted, against which it compares later reports.
    pub adopted_rights: Option<Arc<v1::RightsRecord>>,
    /// The history of reserved resources, and their cost.
    #[doc(hidden)] // internal
    pub usage: usage::Meter,
}

/// The result of applying one command.
#[derive(Debug, Clone, PartialEq)]
pub enum ApplyResult {
    /// The created or updated sandbox.
    Sandbox(Box<v1::Sandbox>),
    /// Sandboxes that were created together, by a fork or as a gang.
    Several(Vec<v1::Sandbox>),
    /// The created or updated image.
    Image(v1::Image),
    /// The created join token.
    Token(TokenId),
    /// An identity was enrolled with a join token.
    Admitted {
        /// The granted role.
        role: v1::TokenRole,
        /// The project that was joined.
        project: String,
    },
    /// A node registered.
    Node {
        /// The node's id.
        id: NodeId,
        /// The node's new epoch.
        epoch: u64,
    },
    /// The node, after an operator cordoned it, labelled it or declared it lost.
    Judged(Box<v1::Node>),
    /// The updated project.
    Project(v1::Project),
    /// The created or updated resource.
    Resource(Box<v1::Resource>),
    /// The added or updated member.
    Member(v1::MemberRecord),
    /// The created, cancelled or deleted run set, without its commands.
    RunSet(Box<v1::RunSet>),
    /// The ordered checkpoint.
    Checkpoint(Box<v1::Checkpoint>),
    /// The created named disk.
    Disk(Box<v1::Disk>),
    /// The created share, or the existing one that takes its place.
    Share(v1::Share),
    /// Success without a payload.
    Nothing,
}

/// The records that a batch changed, used to notify node sessions and watches.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Changes {
    /// Sandboxes whose record or view changed, including removed ones.
    pub sandboxes: BTreeSet<SandboxId>,
    /// Sandboxes whose desired state must be sent to their node.
    pub desired: BTreeSet<SandboxId>,
    /// Those of `desired` that were not started, but continue a run. Their stopped services stay so.
    pub continued: BTreeSet<SandboxId>,
    /// The number of sleeping sandboxes that were woken or started.
    pub wakes: u64,
    /// Sandboxes whose allowances changed, or whose node must drop the values of their secrets.
    pub access: BTreeSet<SandboxId>,
    /// Sandboxes whose checkpoints changed.
    pub storage: BTreeSet<SandboxId>,
    /// Nodes whose duties for checkpoints may have changed.
    pub duties: BTreeSet<NodeId>,
    /// Changed policies and ceilings, by project and name.
    pub policies: BTreeSet<(String, String)>,
    /// Changed secrets, by project and name.
    pub secrets: BTreeSet<(String, String)>,
    /// Removed sandboxes, with their last state.
    pub removed: Vec<v1::Sandbox>,
    /// Deletion records for the nodes that sandboxes have moved away from.
    pub left: Vec<v1::Sandbox>,
    /// Like `left`, for placements whose disks the nodes set aside.
    pub displaced: Vec<v1::Sandbox>,
    /// Nodes whose inventory has been applied.
    pub inventoried: BTreeSet<NodeId>,
    /// Fenced nodes, whose reports are ignored until they register again.
    pub fenced: BTreeSet<NodeId>,
    /// New and newly overdue findings.
    pub image_events: Vec<v1::ImageEvent>,
    /// Whether an identity was revoked.
    pub revoked: bool,
    /// Whether a user may have lost the operator role.
    pub demoted: bool,
    /// Whether a sandbox got another owner.
    pub transferred: bool,
    /// Whether the dedication of a node changed.
    pub dedicated: bool,
}

impl State {
    /// Applies one batch. The results are in command order.
    pub fn apply(&mut self, batch: &CommandBatch) -> (Vec<Result<ApplyResult, Refusal>>, Changes) {
        let mut changes = Changes::default();
        self.now_ms = self.now_ms.max(batch.now_ms);

        // Time passes before the commands run, so that none of them sees anything that has expired.
        self.dedup.expire(self.now_ms);
        self.tokens.expire(self.now_ms);
        self.scoped_tokens.expire(self.now_ms, &mut changes);
        self.images.expire_uploads(self.now_ms);
        self.expire_adopted_rights(&mut changes);
        self.stop_expired(&mut changes);
        self.expire_shares(&mut changes);

        let mut notes = batch.audit.iter().peekable();
        let mut results = Vec::with_capacity(batch.commands.len());
        for (command, position) in batch.commands.iter().zip(0..) {
            let note = notes.next_if(|note| note.command == position);
            let event = note.and_then(|note| note.event.as_ref());
            results.push(self.apply_audited(command, event, &mut changes));
        }
        self.audit.trim(self.now_ms);

        if changes.revoked {
            self.end_revoked_shares(&mut changes);
        }

        self.reconcile_sleep(&mut changes);
        // A restore stops and starts services, and a service can have named disks.
        self.reconcile_storage(&mut changes);
        self.reconcile_services(&mut changes);
        self.reconcile_storage(&mut changes);

        changes.dedicated = self.nodes.take_has_new_dedication();
        self.meter(&changes);
        (results, changes)
    }

    fn apply_once(
        &mut self,
        command: &Command,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        if let Some(key) = &command.idempotency
            && let Some(stored_response) = self.dedup.stored_response(key)
        {
            return stored_response.map(|done| dedup::with_document(done, command));
        }
        let done = self.apply_scoped(command, changes);
        self.bind_reserved_nodes();

        let done = done?;
        if let Some(key) = &command.idempotency {
            self.dedup.remember(key, &done, self.now_ms);
        }
        Ok(done)
    }

    fn apply_command(
        &mut self,
        command: &Command,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        match &command.what {
            Some(What::CreateSandbox(create)) => self.create_sandbox(create, changes),
            Some(What::SetDesired(set)) => self.set_desired(set, changes),
            Some(What::ForkSandbox(fork)) => self.fork_sandbox(fork, changes),
            Some(What::SetExpiry(set)) => self.set_expiry(set, changes),
            Some(What::RenameFolder(rename)) => self.rename_folder(rename, changes),
            Some(What::ResizeSandbox(resize)) => self.resize_sandbox(resize, changes),
            Some(What::BootSandbox(boot)) => self.boot_sandbox(boot, changes),
            Some(What::ChangeSandbox(change)) => self.change_sandbox(change, changes),
            Some(What::RegisterNode(register)) => self.register_node(register, changes),
            Some(What::ReportObserved(report)) => self.report_observed(report, changes),
            Some(What::SetNodeState(set)) => self.set_node_state(set, changes),
            Some(What::PutImage(image)) => Ok(self.put_shared_image(image)),
            Some(What::DeleteImage(name)) => self.delete_image(images::SHARED, name),
            Some(What::PutProjectImage(put)) => self.put_project_image(put),
            Some(What::DeleteProjectImage(it)) => self.delete_image(&it.project, &it.name),
            Some(What::RecordImageUpload(upload)) => self.record_image_upload(upload),
            Some(What::SupplyChain(command)) => self.apply_supply_chain(command, changes),
            Some(What::CreateToken(token)) => {
                let id = self.tokens.create(token)?;
                self.projects.ensure(&token.project, self.now_ms);
                self.revision += 1;
                Ok(ApplyResult::Token(id))
            }
            Some(What::RevokeToken(id)) => {
                self.tokens.revoke(id)?;
                self.revision += 1;
                Ok(ApplyResult::Nothing)
            }
            Some(What::UseToken(used)) => self.use_token(used),
            Some(What::RevokeIdentity(revoke)) => self.revoke_identity(revoke, changes),
            Some(What::CordonNode(cordon)) => self.cordon_node(cordon),
            Some(What::DedicateNode(dedicate)) => self.dedicate_node(dedicate),
            Some(What::LabelNode(label)) => self.label_node(label),
            Some(What::ReplaceSandbox(replace)) => self.replace_sandbox(replace, changes),
            Some(What::DeclareNodeLost(name)) => self.declare_node_lost(name, changes),
            Some(What::RemoveNode(name)) => self.remove_node(name, changes),
            Some(What::DrainNodes(drain)) => self.drain_nodes(drain),
            Some(What::LeaveNode(leave)) => self.leave_node(leave, changes),
            Some(What::AdoptSandbox(adopt)) => self.adopt_sandbox(adopt, changes),
            Some(What::AdoptRights(adopt)) => self.adopt_rights(adopt, changes),
            Some(What::CreateGang(gang)) => self.create_gang(gang, changes),
            Some(What::PreemptSandbox(preempt)) => self.preempt_sandbox(preempt, changes),
            Some(What::StopOverBudget(id)) => self.stop_over_budget(id, changes),
            Some(What::SetQuota(set)) => self.set_quota(set),
            Some(What::ChangeResource(change)) => self.change_resource(change, changes),
            Some(What::ScalePool(scale)) => self.scale_pool(scale),
            Some(What::RecordRole(record)) => Ok(self.record_role(record)),
            Some(What::AddMember(add)) => self.add_member(add),
            Some(What::SetMember(set)) => self.set_member(set),
            Some(What::SetKeyRing(ring)) => self.set_key_ring(ring),
            Some(What::InitCluster(id)) => self.init_cluster(id),
            Some(What::AdvanceTime(_)) => Ok(ApplyResult::Nothing),
            Some(What::Audit(event)) => Ok(self.audit.append(event.clone(), self.now_ms)),
            Some(What::ConfigureAudit(settings)) => Ok(self.audit.configure(*settings)),
            Some(What::SignOn(sign_on)) => self.sign_on(sign_on, changes),
            Some(What::SetAllowance(set)) => self.set_allowance(set, changes),
            Some(What::ChangeSession(change)) => self.change_session(change),
            Some(What::CreateScopedToken(record)) => self.create_scoped_token(record),
            Some(What::RevokeScopedToken(id)) => self.revoke_scoped_token(id, changes),
            Some(What::CreateRunSet(create)) => self.create_run_set(create, changes),
            Some(What::StepRunSet(step)) => self.step_run_set(step, changes),
            Some(What::EndRunSet(end)) => self.end_run_set(end, changes),
            Some(What::RemoveUser(remove)) => self.remove_user(remove, changes),
            Some(What::RecordRemoval(name)) => self.record_missed_removal(name),
            Some(What::Transfer(transfer)) => self.transfer(transfer, changes),
            Some(What::Storage(command)) => self.apply_storage(command, changes),
            Some(What::Sleep(command)) => self.apply_sleep(command, changes),
            Some(What::Share(command)) => self.apply_share(command, changes),
            None => Err(Refusal::invalid("the command is empty")),
        }
    }

    fn init_cluster(&mut self, id: &str) -> Result<ApplyResult, Refusal> {
        if !self.cluster_id.is_empty() && self.cluster_id != id {
            return Err(Refusal::new(
                RefusalKind::AlreadyExists,
                format!("the cluster is already named {}", self.cluster_id),
            ));
        }
        id.clone_into(&mut self.cluster_id);
        self.projects.ensure(projects::DEFAULT_PROJECT, self.now_ms);
        self.revision += 1;
        Ok(ApplyResult::Nothing)
    }

    fn use_token(&mut self, used: &v1::UseTokenCommand) -> Result<ApplyResult, Refusal> {
        let (role, project) = self.tokens.use_once(used, self.now_ms)?;
        if matches!(role, v1::TokenRole::User | v1::TokenRole::Operator) {
            self.projects.admit(&used.name, &project);
        }
        if role == v1::TokenRole::Node {
            self.note_enrolled_node(&used.name);
        }
        self.note_admitted(role, &used.name);
        self.revision += 1;
        Ok(ApplyResult::Admitted { role, project })
    }

    /// Returns the sandbox as the API shows it. An active sandbox on an unresponsive node has phase
    /// `unknown`.
    pub fn view(&self, record: &v1::SandboxRecord) -> v1::Sandbox {
        view_of(&self.nodes.by_id, record)
    }
}

/// Like [`State::view`], for a copy of the node table.
pub(crate) fn view_of(
    nodes: &table::Table<NodeId, v1::NodeRecord>,
    record: &v1::SandboxRecord,
) -> v1::Sandbox {
    let mut sandbox = record.sandbox.clone().unwrap_or_default();
    let node = NodeId::try_from(sandbox.node_id.as_slice()).ok().and_then(|id| nodes.get(&id));
    let Some(node) = node else { return sandbox };

    if draining::move_target(record).is_some() && sandbox.relocation().is_none() {
        let name = node.node.as_ref().map_or("", |node| node.name.as_str());
        sandbox.observed.get_or_insert_default().reason =
            format!("it goes on elsewhere: node `{name}` is drained");
    }

    if !nodes::is_silent(node) || sandbox.is_down() {
        return sandbox;
    }

    // The record keeps the node's last report. Only the view says that it may be out of date.
    let name = node.node.as_ref().map_or("", |node| node.name.as_str());
    let observed = sandbox.observed.get_or_insert_default();
    let waits = if replacing::may_be_replaced(record) {
        ", and it is started anew on another one if that lasts"
    } else {
        ""
    };
    observed.reason =
        format!("node `{name}` is silent; it last said {}{waits}", observed.phase().name());
    observed.set_phase(v1::Phase::Unknown);
    sandbox.since_ms = sandbox.since_ms.max(node.since_ms);
    sandbox
}

/// Returns the phase that the API shows, which is `unknown` if the sandbox's node is unresponsive.
pub(crate) fn visible_phase(
    nodes: &table::Table<NodeId, v1::NodeRecord>,
    record: &v1::SandboxRecord,
) -> v1::Phase {
    let Some(sandbox) = &record.sandbox else { return v1::Phase::Unspecified };
    let node = NodeId::try_from(sandbox.node_id.as_slice()).ok();
    let silent = node.and_then(|id| nodes.get(&id)).is_some_and(nodes::is_silent);
    if silent && !sandbox.is_down() {
        return v1::Phase::Unknown;
    }
    sandbox.observed.as_ref().map(v1::Observed::phase).unwrap_or_default()
}
