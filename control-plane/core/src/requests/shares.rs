//! Creating and deleting shares, and the read with which the ingress admits a request.

use towline_proto::ids::SandboxId;
use towline_proto::limits::{SHARE_LIFE_DEFAULT, SHARE_LIFE_MAX};
use towline_proto::v1::share_command::Action;
use towline_proto::v1::{self, Share, command::What};

use crate::caller::{Caller, Role, idempotency_for, required_owner};
use crate::control_plane::ControlPlane;
use crate::input::{Answer, RequestId};
use crate::refusal::Refusal;
use crate::state::tenants::visibility::{is_visible, user_of};
use crate::state::workloads::sandboxes::no_sandbox;
use crate::state::workloads::shares::end_ms;

impl ControlPlane {
    /// Creates a share with the rights of `creator`, the caller's certificate. `caller` is the user
    /// for whom it acts.
    pub(super) fn create_share(
        &mut self,
        id: RequestId,
        caller: &Caller,
        request: v1::CreateShareRequest,
        (creator, issued_ms): (Caller, u64),
    ) -> Result<(), Refusal> {
        let key = idempotency_for(caller, &request.idempotency_key, &request)?;
        let v1::CreateShareRequest { sandbox_id, port, public, ttl_s, keep_host, .. } = request;
        if u16::try_from(port).is_err() {
            return Err(Refusal::invalid(format!("a port is 1 to {}, not {port}", u16::MAX)));
        }
        if ttl_s > SHARE_LIFE_MAX.as_secs() {
            return Err(Refusal::invalid(format!(
                "a share lasts at most {} days: shorten it",
                SHARE_LIFE_MAX.as_secs() / (24 * 3600)
            )));
        }

        let share = Share {
            id: self.new_id().to_vec(),
            port,
            public,
            keep_host,
            operator: creator.role == Role::Operator,
            creator: creator.name,
            issued_ms,
            ..Share::default()
        };

        let command = v1::ShareCommand {
            sandbox_id,
            owner: required_owner(caller),
            ttl_s: if ttl_s == 0 && port != 0 { SHARE_LIFE_DEFAULT.as_secs() } else { ttl_s },
            action: Some(Action::Create(share)),
        };
        self.queue_proposal(id, Some(key), What::Share(command));
        Ok(())
    }

    pub(super) fn delete_share(
        &mut self,
        id: RequestId,
        caller: &Caller,
        request: v1::DeleteShareRequest,
    ) -> Result<(), Refusal> {
        let key = idempotency_for(caller, &request.idempotency_key, &request)?;
        let command = v1::ShareCommand {
            sandbox_id: request.sandbox_id,
            owner: required_owner(caller),
            ttl_s: 0,
            action: Some(Action::Delete(request.id)),
        };
        self.queue_proposal(id, Some(key), What::Share(command));
        Ok(())
    }

    /// Returns a sandbox with only the shares that are valid now.
    pub(super) fn get_shared(&self, id: SandboxId) -> Result<Answer, Refusal> {
        let record = self.state.sandboxes.get(id).ok_or_else(|| no_sandbox(id))?;
        let mut sandbox = self.state.view(record);
        if sandbox.is_deleted() {
            return Err(no_sandbox(id));
        }

        let now_ms = self.time_ms();
        sandbox.shares.retain(|share| end_ms(share) > now_ms && self.may_enter(share, record));
        Ok(Answer::Sandbox(Box::new(sandbox)))
    }

    /// Returns whether a share's creator may open streams to a sandbox now.
    fn may_enter(&self, share: &Share, record: &v1::SandboxRecord) -> bool {
        let role = if share.operator { Role::Operator } else { Role::User };
        let creator = self.state.with_assigned_role(Caller { role, name: share.creator.clone() });
        let user = user_of(&self.state, &creator);
        let project = record.sandbox.as_ref().map_or("", |sandbox| &sandbox.project);

        self.check_holder(&creator).is_ok()
            && is_visible(&self.state, &creator, record)
            && (user.role == Role::Operator || self.state.is_member(&user.name, project))
    }
}
