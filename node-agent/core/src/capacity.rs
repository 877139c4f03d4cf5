//! Resource accounting and admission for one node.
//!
//! The control plane reserves resources before it places a sandbox, so this check is a backstop for
//! when the node's capacity has shrunk since. Running sandboxes are never rejected.

use towline_proto::v1::{Capacity, Shape};

/// Total resources reserved for this node's sandboxes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Promised {
    /// CPUs of sandboxes that are not at rest.
    pub cpus: u64,
    /// Memory of sandboxes that are not at rest.
    pub memory_mib: u64,
    /// Disk of all sandboxes that have one.
    pub disk_mib: u64,
}

impl Promised {
    pub(crate) fn add(&mut self, shape: &Shape, memory: bool, disk: bool) {
        if memory {
            self.cpus = self.cpus.saturating_add(u64::from(shape.cpus));
            self.memory_mib = self.memory_mib.saturating_add(shape.memory_mib);
        }
        if disk {
            self.disk_mib = self.disk_mib.saturating_add(shape.disk_mib);
        }
    }

    /// Returns the reason why a sandbox of this shape does not fit in the remaining capacity, if
    /// any.
    pub(crate) fn refusal(&self, shape: &Shape, capacity: &Capacity) -> Option<String> {
        if shape.cpus == 0 || shape.memory_mib == 0 || shape.disk_mib == 0 {
            return Some("the control plane sent a sandbox without CPUs, memory or disk".into());
        }

        let resources = [
            ("CPUs", shape.cpus.into(), self.cpus, capacity.cpus.into()),
            ("MiB of memory", shape.memory_mib, self.memory_mib, capacity.memory_mib),
            ("MiB of disk", shape.disk_mib, self.disk_mib, capacity.disk_mib),
        ];
        for (unit, wanted, promised, offered) in resources {
            if promised.saturating_add(wanted) > offered {
                let free = offered.saturating_sub(promised);
                return Some(format!(
                    "this node has {free} {unit} left of {offered}; the sandbox needs {wanted}"
                ));
            }
        }
        None
    }
}
