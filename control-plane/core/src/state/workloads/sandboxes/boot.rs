//! The two halves of a restart. Each is refused as a whole, so that a sandbox that cannot start again
//! keeps its processes, its size and its timeout.

use towline_proto::ids::SandboxId;
use towline_proto::lifecycle::Action;
use towline_proto::v1::{self, Desired};

use super::permission::check_logged;
use super::{no_sandbox, node_id, reserved_by};
use crate::capacity::resources::{Resources, Shortage, amount};
use crate::refusal::Refusal;
use crate::state::fleet::nodes::{limits_of, reserved_of, take};
use crate::state::tenants::quotas::Usage;
use crate::state::workloads::resizing::resized;
use crate::state::{ApplyResult, Changes, State};

impl State {
    /// Refuses a sandbox that could not start with a new size once it has released its reservation.
    pub(crate) fn check_room_to_restart(
        &self,
        record: &v1::SandboxRecord,
        size: v1::BootSize,
    ) -> Result<(), Refusal> {
        let Some(sandbox) = &record.sandbox else { return Ok(()) };
        self.check_node_not_lost(sandbox)?;
        let shape = resized(sandbox, size);
        self.check_fits_node(sandbox, &shape)?;

        let node =
            self.nodes.get(node_id(&sandbox.node_id)?).and_then(|record| record.node.as_ref());
        let Some(node) = node else { return Ok(()) };

        let own = reserved_by(record).compute();
        let others = reserved_of(node).minus(own);
        let want = Resources::of_shape(&shape).compute();
        let gpus = sandbox.spec.as_ref().and_then(|spec| spec.gpus.as_ref());
        let takes = take(node, others, want, gpus).map_err(|short| {
            let free = limits_of(node).minus(others);
            let needs = match short {
                Shortage::Cpus => format!("{} CPUs, and {} are free", want.cpus, free.cpus),
                Shortage::Memory => format!(
                    "{} of memory, and {} is free",
                    amount(want.memory_mib),
                    amount(free.memory_mib)
                ),
                Shortage::Disk | Shortage::Gpus => "more than is free".to_owned(),
            };
            Refusal::no_capacity(format!(
                "cannot restart: it needs {needs} on node `{}`, which holds its disk: stop another \
                 sandbox on that node",
                node.name
            ))
        })?;

        // A project can be above a quota that was lowered, so even the same size may not fit.
        self.within_quota_after(&sandbox.project, Usage::new(0, own), Usage::new(0, takes))
    }

    /// Starts a sandbox that does not run, with a new size and without its saved memory.
    pub(in crate::state) fn boot_sandbox(
        &mut self,
        boot: &v1::ResizeSandboxCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let (id, record) = self.sandboxes.owned(&boot.id, &boot.owner)?;
        check_logged(record, Action::Resize)?;
        check_logged(record, Action::Start)?;
        let sandbox = record.sandbox.as_ref().ok_or_else(|| no_sandbox(id))?;
        let shape = resized(sandbox, v1::BootSize { cpus: boot.cpus, memory_mib: boot.memory_mib });
        self.check_fits_node(sandbox, &shape)?;

        // The start reserves by the spec, so the new size is written first and undone after a refusal.
        // That is safe because the sandbox has reserved only its disk, whose size does not change.
        let before = self.replace_shape(id, Some(shape));
        let desired = Desired::Running.into();
        let start = v1::SetDesiredCommand { id: boot.id.clone(), desired, ..Default::default() };
        if let Err(refusal) = self.set_desired(&start, changes) {
            self.replace_shape(id, before);
            return Err(refusal);
        }

        if let Some(sandbox) = self.sandboxes.sandbox_mut(id) {
            sandbox.memory_id = 0;
        }
        Ok(self.sandbox_result(id))
    }

    /// Sets the shape in a sandbox's spec, and returns the previous one.
    fn replace_shape(&mut self, id: SandboxId, shape: Option<v1::Shape>) -> Option<v1::Shape> {
        let spec = self.sandboxes.sandbox_mut(id)?.spec.as_mut()?;
        std::mem::replace(&mut spec.shape, shape)
    }
}
