//! Amounts of CPU, memory, disk and GPUs, and the capacity check. The scheduler and the state
//! machine share this check, so they cannot disagree.

use towline_proto::v1;

use super::gpus::Gpus;
#[doc(hidden)]
pub use crate::compat::Short;
use crate::planted::{Planted, is_planted};

/// An amount of each resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Resources {
    /// Virtual CPUs.
    pub cpus: u64,
    /// Memory.
    pub memory_mib: u64,
    /// Disk.
    pub disk_mib: u64,
    /// Thousandths of each GPU of a node.
    pub gpus: Gpus,
}

impl Resources {
    /// Returns the resources of a running sandbox of this shape, excluding GPUs.
    pub fn of_shape(shape: &v1::Shape) -> Self {
        let cpus = shape.cpus.into();
        let memory_mib = shape.memory_mib;
        let disk_mib = shape.disk_mib;
        Self { cpus, memory_mib, disk_mib, gpus: Gpus::default() }
    }

    /// Returns the part that is reserved only while the sandbox runs.
    pub fn compute(self) -> Self {
        Self { disk_mib: 0, ..self }
    }

    /// Returns the part that is reserved until the sandbox is destroyed.
    pub fn storage(self) -> Self {
        Self { disk_mib: self.disk_mib, ..Self::default() }
    }

    /// Adds each resource, saturating.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            cpus: self.cpus.saturating_add(other.cpus),
            memory_mib: self.memory_mib.saturating_add(other.memory_mib),
            disk_mib: self.disk_mib.saturating_add(other.disk_mib),
            gpus: self.gpus.plus(other.gpus),
        }
    }

    /// Subtracts each resource, saturating at zero.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        Self {
            cpus: self.cpus.saturating_sub(other.cpus),
            memory_mib: self.memory_mib.saturating_sub(other.memory_mib),
            disk_mib: self.disk_mib.saturating_sub(other.disk_mib),
            gpus: self.gpus.minus(other.gpus),
        }
    }

    /// Returns the maximum of each resource.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self {
            cpus: self.cpus.max(other.cpus),
            memory_mib: self.memory_mib.max(other.memory_mib),
            disk_mib: self.disk_mib.max(other.disk_mib),
            gpus: self.gpus.max(other.gpus),
        }
    }

    /// Returns whether no resource exceeds that of `other`.
    pub fn within(self, other: Self) -> bool {
        self.cpus <= other.cpus
            && self.memory_mib <= other.memory_mib
            && self.disk_mib <= other.disk_mib
            && self.gpus.within(other.gpus)
    }
}

impl From<&v1::Capacity> for Resources {
    fn from(capacity: &v1::Capacity) -> Self {
        Self {
            cpus: u64::from(capacity.cpus),
            memory_mib: capacity.memory_mib,
            disk_mib: capacity.disk_mib,
            gpus: Gpus::default(),
        }
    }
}

impl From<Resources> for v1::Capacity {
    fn from(amount: Resources) -> Self {
        Self {
            cpus: u32::try_from(amount.cpus).unwrap_or(u32::MAX),
            memory_mib: amount.memory_mib,
            disk_mib: amount.disk_mib,
        }
    }
}

/// The resource that is exhausted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shortage {
    /// CPUs.
    Cpus,
    /// Memory.
    Memory,
    /// Disk.
    Disk,
    /// GPUs.
    Gpus,
}

/// Checks that `reserved` plus `want` stays within `limits`. The error names the exhausted
/// resource.
pub fn fits(limits: Resources, reserved: Resources, want: Resources) -> Result<(), Shortage> {
    if is_planted(Planted::FitsSkipped) {
        return Ok(());
    }

    // A resource that is not requested is not checked, so a node that is already over one limit can
    // still grant the others.
    let after = reserved.plus(want);
    if want.memory_mib > 0 && after.memory_mib > limits.memory_mib {
        Err(Shortage::Memory)
    } else if want.cpus > 0 && after.cpus > limits.cpus {
        Err(Shortage::Cpus)
    } else if want.disk_mib > 0 && after.disk_mib > limits.disk_mib {
        Err(Shortage::Disk)
    } else if want.gpus != Gpus::default() && !after.gpus.within(limits.gpus) {
        Err(Shortage::Gpus)
    } else {
        Ok(())
    }
}

/// Formats a size for display: `64 GiB`, `512 MiB`.
pub fn amount(mib: u64) -> String {
    match mib {
        0..1024 => format!("{mib} MiB"),
        _ if mib.is_multiple_of(1024) => format!("{} GiB", mib / 1024),
        _ => format!("{}.{} GiB", mib / 1024, (mib % 1024) * 10 / 1024),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn r(cpus: u64, memory_mib: u64, disk_mib: u64) -> Resources {
        Resources { cpus, memory_mib, disk_mib, ..Default::default() }
    }

    #[test]
    fn exhausted_resource_is_named() {
        let limits = r(4, 1000, 1000);
        assert_eq!(fits(limits, r(2, 500, 500), r(2, 500, 500)), Ok(()));
        assert_eq!(fits(limits, r(2, 500, 500), r(2, 501, 500)), Err(Shortage::Memory));
        assert_eq!(fits(limits, r(3, 0, 0), r(2, 0, 0)), Err(Shortage::Cpus));
        assert_eq!(fits(limits, r(0, 0, 999), r(0, 0, 2)), Err(Shortage::Disk));
        assert_eq!(fits(limits, r(0, u64::MAX, 0), r(0, u64::MAX, 0)), Err(Shortage::Memory));
    }

    #[test]
    fn overcommitted_resource_blocks_only_requests_for_it() {
        assert_eq!(fits(r(4, 10, 10), r(9, 0, 0), r(0, 5, 5)), Ok(()));
    }

    #[test]
    fn sizes_are_formatted() {
        assert_eq!(amount(512), "512 MiB");
        assert_eq!(amount(65536), "64 GiB");
        assert_eq!(amount(18 * 1024 + 512), "18.5 GiB");
    }
}
