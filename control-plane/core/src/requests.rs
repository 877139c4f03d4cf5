//! Client requests: authorizes each one and routes it to a read or a write.
//!
//! The matches here and in `reads` name every request, so a new request is neither a read nor a
//! write by default.

mod access;
mod authorize;
mod budget;
mod changes;
mod dedicated_nodes;
mod enrollment;
pub(crate) mod follower_reads;
pub(crate) mod image_stores;
mod images;
mod lifecycle;
mod machines;
mod members;
mod membership;
mod offers;
mod policies;
mod projects;
pub(crate) mod reads;
mod recovery;
mod resources;
mod roles;
mod run_sets;
pub(crate) mod scoped;
mod sessions;
mod shares;
mod sign_on;
mod sleep;
pub(crate) mod storage;
mod subjects;
pub(crate) mod supply_chain;
pub(crate) mod writes;

use towline_proto::v1::{self, command::What};

use crate::admission::check_timeout;
use crate::audit;
use crate::caller::{Caller, idempotency_for, required_owner};
use crate::control_plane::{ControlPlane, Read};
use crate::input::{Answer, Effect, Request, RequestId};
use crate::proposals::IN_FLIGHT_MAX;
use crate::refusal::Refusal;
use crate::state::fleet::labels;
use authorize::authorize;

impl ControlPlane {
    pub(crate) fn request(
        &mut self,
        id: RequestId,
        caller: Caller,
        request: Request,
        effects: &mut Vec<Effect>,
    ) {
        self.recorder().open_audit(id, &caller, &request);
        let Err(refusal) = self.admit(id, caller, request, effects) else { return };

        // A leader that was deposed without noticing lacks the objects, rights and limits that its
        // successor has added. A client takes a refusal as final, so it waits like a read.
        if refusal.kind.depends_on_state() && self.ready {
            self.reads.fresh.push(Read::Refusal(id, Box::new(refusal)));
        } else {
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
        let caller = self.with_assigned_role(caller, &request)?;
        authorize(&caller, &request)?;

        if let Some(consistency) = self.read_consistency(&request) {
            return self.queue_follower_read(id, caller, request, consistency);
        }

        // Everything else needs a leader that is ready. During an early election, waiting here for its
        // result is faster than the caller's backoff.
        let awaits_election = !self.ready && self.replica.expects_leader();
        if !awaits_election && let Some(refusal) = self.redirect_to_leader() {
            return Err(refusal);
        }
        if self.proposals.is_full() || self.early.len() >= IN_FLIGHT_MAX {
            return Err(Refusal::unavailable("the control plane is busy: try again shortly"));
        }
        if !self.ready {
            self.early.push((id, caller, request));
            return Ok(());
        }

        // These checks read the state, so they follow the wait. `narrow` replaces the holder of a scoped
        // token with the token's user, to whom the later checks apply.
        self.check_rights_are_known(&caller, Some(&request))?;
        self.check_signed_on(&caller)?;
        self.check_dedicated_caller(&caller, &request)?;
        let Some((caller, request)) = self.narrow(id, caller, request)? else { return Ok(()) };
        self.check_enrollment(&caller)?;
        self.check_membership(&caller, &request)?;
        self.check_lifecycle(&caller, &request)?;
        self.check_budget(&caller, &request)?;

        match request {
            Request::CreateSandbox(request) => {
                self.scheduler().create_one(id, &caller, request, effects)
            }
            Request::CreateGang(request) => self.scheduler().create_gang(id, &caller, request),
            Request::SetQuota(set) => {
                let key = idempotency_for(&caller, &set.idempotency_key, &set)?;
                let command = v1::SetQuotaCommand { project: set.project, quota: set.quota };
                self.queue_proposal(id, Some(key), What::SetQuota(command));
                Ok(())
            }
            Request::PutResource(put) => self.put_resource(id, &caller, put),
            Request::DeleteResource(delete) => self.delete_resource(id, &caller, delete),
            Request::SetDesired(set) => self.set_desired(id, &caller, &set),
            Request::ForkSandbox(fork) => self.fork(id, &caller, fork),
            Request::SetExpiry(set) => {
                check_timeout(set.ttl_s)?;
                let key = idempotency_for(&caller, &set.idempotency_key, &set)?;
                let owner = required_owner(&caller);
                let command = v1::SetExpiryCommand { id: set.id, ttl_s: set.ttl_s, owner };
                self.queue_proposal(id, Some(key), What::SetExpiry(command));
                Ok(())
            }
            Request::RenameFolder(rename) => self.rename_folder(id, &caller, rename),
            Request::SetAllowance(set) => self.set_allowance(id, &caller, &set),
            Request::ResizeSandbox(resize) => self.resize(id, &caller, &resize),
            Request::PlanSandboxChange(plan) => self.plan_change(id, &caller, &plan, effects),
            Request::ChangeSandbox(change) => self.change_sandbox(id, &caller, &change),
            Request::SleepSandbox(sleep) => self.sleep(id, &caller, sleep),
            Request::WakeSandbox(wake) => self.wake(id, &caller, wake),
            Request::StopForRestart(stop) => self.stop_for_restart(id, &caller, &stop),
            Request::BootSandbox(boot) => self.boot(id, &caller, &boot),
            Request::SetIdleTimeout(set) => self.set_idle_timeout(id, &caller, set),
            Request::CreateShare { request, creator, issued_ms } => {
                self.create_share(id, &caller, request, (creator, issued_ms))
            }
            Request::DeleteShare(delete) => self.delete_share(id, &caller, delete),
            Request::Storage(request) => self.storage_request(id, caller, request, effects),
            Request::CreateRunSet(create) => self.create_run_set(id, &caller, create),
            Request::CancelRunSet(cancel) => self.cancel_run_set(id, &caller, cancel),
            Request::DeleteRunSet(delete) => self.delete_run_set(id, &caller, delete),
            Request::PutImage(put) => self.put_image(id, &caller, &put),
            Request::DeleteImage(delete) => self.delete_image(id, &caller, delete),
            Request::RecordImageUpload(upload) => self.record_image_upload(id, &caller, upload),
            Request::SupplyChain(request) => self.supply_chain_request(id, caller, request),
            Request::CreateToken { request, id: token, secret_sha256 } => {
                self.create_token(id, &caller, &request, token, secret_sha256)
            }
            Request::RevokeToken(revoke) => {
                let key = idempotency_for(&caller, &revoke.idempotency_key, &revoke)?;
                self.queue_proposal(id, Some(key), What::RevokeToken(revoke.token_id));
                Ok(())
            }
            Request::CreateScopedToken { request, id: token, secret_sha256 } => {
                self.create_scoped_token(id, &caller, None, request, (token, secret_sha256))
            }
            Request::RevokeScopedToken(revoke) => self.revoke_scoped_token(id, &caller, revoke),
            Request::CreateSession { request, operator, issued_ms } => {
                self.create_session(id, &caller, request, (operator, issued_ms))
            }
            Request::DeleteSession(delete) => self.delete_session(id, &caller, delete),
            Request::RevokeAccess(revoke) => self.revoke_access(id, &caller, revoke),
            Request::TransferOwnership(transfer) => self.transfer_ownership(id, &caller, transfer),
            Request::UseToken { used, key_sha256, is_back } => {
                self.use_token(id, used, &key_sha256, is_back)
            }
            Request::CordonNode(cordon) => {
                let key = idempotency_for(&caller, &cordon.idempotency_key, &cordon)?;
                let name = cordon.name;
                let cordoned = cordon.cordoned;
                let command = v1::CordonNodeCommand { name, cordoned };
                self.queue_proposal(id, Some(key), What::CordonNode(command));
                Ok(())
            }
            Request::LabelNode(label) => {
                let key = idempotency_for(&caller, &label.idempotency_key, &label)?;
                self.queue_proposal(id, Some(key), What::LabelNode(labels::checked(label)?));
                Ok(())
            }
            Request::DeclareNodeLost(lost) => {
                let key = idempotency_for(&caller, &lost.idempotency_key, &lost)?;
                self.queue_proposal(id, Some(key), What::DeclareNodeLost(lost.name));
                Ok(())
            }
            Request::RemoveNode(remove) => {
                let key = idempotency_for(&caller, &remove.idempotency_key, &remove)?;
                if self.state.dedup.stored_response(&key).is_none() {
                    self.queries().check_keeps_no_last_copy(&remove.name)?;
                }
                self.queue_proposal(id, Some(key), What::RemoveNode(remove.name));
                Ok(())
            }
            Request::DrainNodes(drain) => self.drain_nodes(id, &caller, drain),
            Request::DrainSelf(drain) => self.drain_self(id, &caller, &drain),
            Request::ConfigureAudit(configure) => {
                let key = idempotency_for(&caller, &configure.idempotency_key, &configure)?;
                let settings = audit::checked_settings(&self.state, &configure)?;
                self.queue_proposal(id, Some(key), What::ConfigureAudit(settings));
                Ok(())
            }
            Request::RecordAudit(event) => {
                self.recorder().record(event);
                effects.push(Effect::Answer(id, Ok(Answer::Done)));
                Ok(())
            }
            Request::SignOn { request, id: token, secret_sha256 } => {
                self.sign_on(id, &caller, request, (token, secret_sha256))
            }
            Request::SetKeyRing(ring) => {
                self.queue_proposal(id, None, What::SetKeyRing(ring));
                Ok(())
            }
            Request::AddMember { name, request } => self.add_member(id, &caller, name, &request),
            Request::ChangeMember(request) => self.change_member(id, &caller, &request, effects),
            read @ (Request::GetSandbox(_)
            | Request::ListSandboxes(_)
            | Request::IssueTicket(_)
            | Request::GetRunSet(_)
            | Request::ListRunSets(_)
            | Request::ListImages
            | Request::ListAllImages
            | Request::AuthorizeImageRead(_)
            | Request::ReviewImages(_)
            | Request::ListNodes
            | Request::GetNode(_)
            | Request::ExplainPlacement(_)
            | Request::ListOffers(_)
            | Request::ListProjects
            | Request::GetOwnProject
            | Request::GetResource(_)
            | Request::ListResources(_)
            | Request::ListResourcesIn(..)
            | Request::SelectProject(_)
            | Request::ListMembers
            | Request::ListTokens
            | Request::ListScopedTokens
            | Request::GetSession(_)
            | Request::GetStoredSession(_)
            | Request::GetShared { .. }
            | Request::GetInventory
            | Request::ListAccess
            | Request::ListAudit(_)
            | Request::ClusterStatus) => {
                self.reads.fresh.push(Read::Request(id, caller, Box::new(read)));
                Ok(())
            }
        }
    }
}
