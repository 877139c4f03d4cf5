//! Services: sandboxes that run beside an owner sandbox, and stop, sleep, start and end with it.
//!
//! Invariant: after each batch, every service that is not being deleted is in its owner's
//! `Sandbox.services`.

use towline_proto::ids::SandboxId;
use towline_proto::lifecycle::Action;
use towline_proto::services::SERVICES_MAX;
use towline_proto::v1::{self, Desired};

use super::sandboxes::{check_logged, sandbox_id};
use crate::refusal::{Refusal, RefusalKind};
use crate::state::{Changes, State};

/// The `desired_reason` of a service that was stopped with its owner.
const OWNER_STOPPED: &str = "its owner stopped";

impl State {
    /// Returns the owner of `user`'s new service, if it can have that service.
    pub(crate) fn owner_for(
        &self,
        service: &v1::ServiceSpec,
        user: &str,
    ) -> Result<v1::Sandbox, Refusal> {
        let (_, record) = self.sandboxes.owned(&service.owner_id, user)?;
        let owner = record.sandbox.clone().unwrap_or_default();
        check_logged(record, Action::AddService)?;
        let spec = owner.spec.clone().unwrap_or_default();
        let obstacle = if spec.service.is_some() {
            "it is a service itself: add the service to its owner"
        } else if spec.needs_lease() {
            "it may move to another node: create it without rescheduling"
        } else if owner.services.iter().any(|it| it.name == service.name) {
            let message = format!("`{}` already has the service `{}`", spec.name, service.name);
            return Err(Refusal::new(RefusalKind::AlreadyExists, message));
        } else if owner.services.len() >= SERVICES_MAX {
            "it has the maximum number of services: remove one"
        } else {
            return Ok(owner);
        };
        Err(Refusal::precondition(format!("cannot add a service to `{}`: {obstacle}", spec.name)))
    }

    /// Adds a new sandbox to its owner's list, if it is a service.
    pub(in crate::state) fn link_service(&mut self, sandbox: &v1::Sandbox, changes: &mut Changes) {
        let Some(service) = service_of(sandbox) else { return };
        let name = service.name.clone();
        let env = service.owner_env.clone();
        let link = v1::ServiceRef { sandbox_id: sandbox.id.clone(), name, env };
        self.change_services(&service.owner_id, changes, |all| all.push(link));
    }

    /// Brings services in line with the owners that a batch has changed, and the reverse.
    pub(in crate::state) fn reconcile_services(&mut self, changes: &mut Changes) {
        let changed = changes.sandboxes.iter().filter_map(|id| self.sandboxes.get(*id));
        let present = changed.filter_map(|it| it.sandbox.as_ref()).map(|it| (it, false));
        let all = present.chain(changes.removed.iter().map(|it| (it, true)));
        let related = all.filter(|(it, _)| !it.services.is_empty() || service_of(it).is_some());
        let related: Vec<_> = related.map(|(it, is_gone)| (it.clone(), is_gone)).collect();

        for (sandbox, is_gone) in related {
            let is_deleted = is_gone || sandbox.is_deleted();
            if is_deleted && let Some(service) = service_of(&sandbox) {
                self.change_services(&service.owner_id, changes, |services| {
                    services.retain(|it| it.sandbox_id != sandbox.id);
                });
            }

            let is_requested = sandbox_id(&sandbox.id)
                .is_ok_and(|id| changes.desired.contains(&id) && !changes.continued.contains(&id));
            let wanted = if is_deleted {
                Desired::Deleted
            } else if sandbox.sleep.is_some() {
                self.sleep_with_owner(&sandbox, changes);
                continue;
            } else if !sandbox.is_live() {
                Desired::Stopped
            } else if is_requested {
                Desired::Running
            } else {
                continue;
            };

            for id in sandbox.services.iter().filter_map(|it| sandbox_id(&it.sandbox_id).ok()) {
                self.follow_owner(id, wanted, changes);
            }
        }
    }

    fn follow_owner(&mut self, id: SandboxId, wanted: Desired, changes: &mut Changes) {
        let Some(service) = self.sandboxes.get(id).and_then(|it| it.sandbox.as_ref()) else {
            return;
        };
        if wanted.action() != Some(Action::Stop) {
            let set = v1::SetDesiredCommand {
                id: id.to_vec(),
                desired: wanted.into(),
                ..Default::default()
            };
            // Without room, the service stays stopped. Starting it again reports the reason.
            let _ = self.set_desired(&set, changes);
        } else if service.desired().is_up() || service.sleep.is_some() {
            self.update_desired(
                id,
                Desired::Stopped,
                v1::Cause::OwnerStopped,
                OWNER_STOPPED,
                changes,
            );
        }
    }

    fn change_services(
        &mut self,
        owner: &[u8],
        changes: &mut Changes,
        change: impl FnOnce(&mut Vec<v1::ServiceRef>),
    ) {
        let Ok(id) = sandbox_id(owner) else { return };
        let record = self.sandboxes.by_id.get_mut(&id);
        let Some(owner) = record.and_then(|it| it.sandbox.as_mut()) else { return };
        let before = owner.services.len();
        change(&mut owner.services);
        if owner.services.len() != before {
            self.revision += 1;
            owner.revision = self.revision;
            changes.sandboxes.insert(id);
        }
    }
}

pub(crate) fn service_of(sandbox: &v1::Sandbox) -> Option<&v1::ServiceSpec> {
    sandbox.spec.as_ref()?.service.as_ref()
}
