//! Putting sandboxes to sleep, waking them, and their idle timeouts.

use towline_proto::v1::sleep_command::Action;
use towline_proto::v1::{self, Desired, Idempotency, command::What};

use crate::admission::check_idle;
use crate::caller::{Caller, idempotency_for, required_owner};
use crate::control_plane::ControlPlane;
use crate::formats::command::SLEEP;
use crate::input::RequestId;
use crate::refusal::Refusal;
use crate::state::workloads::sleep::set_idle_s;

impl ControlPlane {
    /// Gives a new sandbox its own idle timeout, or else its project's.
    pub(crate) fn resolve_sleep(&self, project: &str, spec: &mut v1::SandboxSpec) {
        let own = spec.sleep.as_ref().and_then(|sleep| sleep.idle_s);
        let default = self.state.projects.by_name.get(project).map(|record| record.default_idle_s);
        // Clients set it from a folder's settings, so it must not cause a refusal during an upgrade.
        let idle_s = own.or(default).filter(|_| self.cluster_version() >= SLEEP);
        set_idle_s(spec, idle_s.unwrap_or(0));
        if spec.service.is_some() {
            spec.sleep = None;
        }
    }

    pub(super) fn sleep(
        &mut self,
        id: RequestId,
        caller: &Caller,
        request: v1::SleepSandboxRequest,
    ) -> Result<(), Refusal> {
        let key = idempotency_for(caller, &request.idempotency_key, &request)?;
        let options = request.options.unwrap_or_default();
        if !options.discard_memory {
            self.check_guest_is_current(&request.id, &required_owner(caller))?;
        }
        let action = Action::Sleep(options);
        self.queue_sleep(id, caller, key, request.id, action);
        Ok(())
    }

    pub(super) fn wake(
        &mut self,
        id: RequestId,
        caller: &Caller,
        request: v1::WakeSandboxRequest,
    ) -> Result<(), Refusal> {
        let key = idempotency_for(caller, &request.idempotency_key, &request)?;
        let owner = required_owner(caller);
        let record = self.state.sandboxes.owned(&request.id, &owner).ok();
        let sandbox = record.and_then(|(_, record)| record.sandbox.as_ref());
        let woken = sandbox.map(|sandbox| self.state.woken_with(sandbox));
        if let Some(woken) = woken.filter(|woken| woken.wakes_on_use())
            && self.state.dedup.stored_response(&key).is_none()
        {
            let desired = Desired::Running.into();
            let id = woken.id.clone();
            self.check_start(&v1::SetDesiredCommand {
                id,
                desired,
                expect_generation: 0,
                owner,
                keep_disk: false,
            })?;
        }
        self.queue_sleep(id, caller, key, request.id, Action::Wake(true));
        Ok(())
    }

    pub(super) fn set_idle_timeout(
        &mut self,
        id: RequestId,
        caller: &Caller,
        request: v1::SetIdleTimeoutRequest,
    ) -> Result<(), Refusal> {
        let key = idempotency_for(caller, &request.idempotency_key, &request)?;
        check_idle(request.idle_s)?;
        self.queue_sleep(id, caller, key, request.id, Action::SetIdleS(request.idle_s));
        Ok(())
    }

    fn queue_sleep(
        &mut self,
        request_id: RequestId,
        caller: &Caller,
        key: Idempotency,
        id: Vec<u8>,
        action: Action,
    ) {
        let command = v1::SleepCommand { id, owner: required_owner(caller), action: Some(action) };
        self.queue_proposal(request_id, Some(key), What::Sleep(command));
    }
}
