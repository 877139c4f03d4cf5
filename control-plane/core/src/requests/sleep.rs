//! Putting sandboxes to sleep, waking them, and their idle timeouts.

use towline_proto::v1::sleep_command::Action;
use towline_proto::v1::{self, Desired, Idempotency, command::What};

use crate::admission::check_idle;
use crate::caller::{Caller, idempotency_for, required_owner};
use crate::control_plane::ControlPlane;
use crate::input::RequestId;
use crate::refusal::Refusal;

impl ControlPlane {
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

        // Waking is a start, so it gets the checks of one.
        let woken =
            self.owned_sandbox(&request.id, &owner).map(|sandbox| self.state.woken_with(sandbox));
        if let Some(woken) = woken.filter(|woken| woken.wakes_on_use())
            && self.state.dedup.stored_response(&key).is_none()
        {
            let desired = Desired::Running.into();
            let id = woken.id.clone();
            let start = v1::SetDesiredCommand {
                id,
                desired,
                expect_generation: 0,
                owner,
                keep_disk: false,
            };
            self.policy_checks.check_start(&self.state, &start)?;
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
