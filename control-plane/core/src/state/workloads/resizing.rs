//! Resizing: new CPUs, memory and GPUs for a stopped sandbox, effective from its next start.
//!
//! Nothing is reserved or released. A stopped sandbox holds only its disk, and the next start
//! reserves the shape it has then. A running sandbox is refused: its VM has a fixed size, and
//! reservations must never be below a node's actual usage.

use towline_proto::lifecycle::Action;
use towline_proto::v1::{self, Desired};

use super::sandboxes::{check_logged, node_id};
use crate::capacity::gpus::mismatch::Mismatch;
use crate::capacity::requirements::Requirements;
use crate::capacity::resources::{Resources, Shortage, amount, fits};
use crate::planted::{Planted, is_planted};
use crate::refusal::{Refusal, RefusalKind};
use crate::state::fleet::nodes::limits_of;
use crate::state::{ApplyResult, Changes, State};

/// Returns a sandbox's shape with another size.
pub(crate) fn resized(sandbox: &v1::Sandbox, size: v1::BootSize) -> v1::Shape {
    let before = sandbox.spec.as_ref().and_then(|spec| spec.shape).unwrap_or_default();
    v1::Shape {
        cpus: if size.cpus == 0 { before.cpus } else { size.cpus },
        memory_mib: if size.memory_mib == 0 { before.memory_mib } else { size.memory_mib },
        ..before
    }
}

impl State {
    pub(in crate::state) fn resize_sandbox(
        &mut self,
        resize: &v1::ResizeSandboxCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let (id, record) = self.sandboxes.owned(&resize.id, &resize.owner)?;
        let sandbox = record.sandbox.clone().unwrap_or_default();
        check_logged(record, Action::Configure)?;
        self.check_node_not_lost(&sandbox)?;

        let spec = sandbox.spec.clone().unwrap_or_default();
        let before = spec.shape.unwrap_or_default();
        let size = v1::BootSize { cpus: resize.cpus, memory_mib: resize.memory_mib };
        let shape = resized(&sandbox, size);
        let gpus = match &resize.gpus {
            None => spec.gpus.clone(),
            Some(new) => (new.all || new.count != 0 || new.share_milli != 0).then(|| new.clone()),
        };

        let has_new_gpus = gpus != spec.gpus;
        if shape == before && !has_new_gpus {
            return Ok(ApplyResult::Sandbox(Box::new(self.view(record))));
        }

        if !is_planted(Planted::ResizeUnguarded) {
            check_logged(record, Action::Resize)?;
        }
        self.check_fits_node(&sandbox, &shape)?;
        let gpu_idle_s = if gpus.is_some() { spec.gpu_idle_s } else { 0 };
        let spec = v1::SandboxSpec { shape: Some(shape), gpus, gpu_idle_s, ..spec };
        if has_new_gpus && let Some(obstacle) = self.gpu_obstacle(&sandbox, &spec) {
            return Err(Refusal::no_capacity(format!("cannot resize: {obstacle}")));
        }

        if let Some(record) = self.sandboxes.by_id.get_mut(&id) {
            record.sandbox.get_or_insert_default().spec = Some(spec);
        }

        // A newer generation with desired state `Running` would start the sandbox without a
        // reservation.
        let reason = sandbox.desired_reason.clone();
        Ok(ApplyResult::Sandbox(Box::new(self.update_desired(
            id,
            Desired::Stopped,
            sandbox.desired_cause(),
            &reason,
            changes,
        ))))
    }

    /// Describes why the node that holds a sandbox's disk can never provide the GPUs of `spec`.
    pub(in crate::state) fn gpu_obstacle(
        &self,
        sandbox: &v1::Sandbox,
        spec: &v1::SandboxSpec,
    ) -> Option<String> {
        let request = spec.gpus.as_ref()?;
        let node = self.nodes.get(node_id(&sandbox.node_id).ok()?)?.node.as_ref()?;
        let mismatch = Mismatch::of(node, Requirements::new(spec).isolation, request)?;
        let hint = match mismatch {
            // A sandbox keeps its node and its isolation.
            Mismatch::NoGpus | Mismatch::OtherIsolation => {
                "save it as an image, and create a sandbox with GPUs from that".to_owned()
            }
            _ => mismatch.hint(node),
        };
        let name = &node.name;
        let reason = mismatch.reason(node, request);
        Some(format!("node `{name}`, which holds the sandbox's disk, {reason}: {hint}"))
    }

    /// Refuses a shape that exceeds the total capacity of the node that holds the sandbox's disk.
    pub(in crate::state) fn check_fits_node(
        &self,
        sandbox: &v1::Sandbox,
        shape: &v1::Shape,
    ) -> Result<(), Refusal> {
        let node = self.nodes.get(node_id(&sandbox.node_id)?).and_then(|it| it.node.as_ref());
        let Some(node) = node else { return Ok(()) };
        let limits = limits_of(node);
        let want = Resources::of_shape(shape).compute();

        fits(limits, Resources::default(), want).map_err(|short| {
            let (has, wanted) = match short {
                Shortage::Cpus => (format!("{} CPUs", limits.cpus), format!("{} CPUs", want.cpus)),
                _ => (
                    format!("{} of memory", amount(limits.memory_mib)),
                    format!("{} of memory", amount(want.memory_mib)),
                ),
            };
            Refusal::new(
                RefusalKind::Exhausted,
                format!(
                    "node `{}`, which holds the sandbox's disk, has {has} in total; {wanted} \
                     requested: request less",
                    node.name
                ),
            )
        })
    }
}
