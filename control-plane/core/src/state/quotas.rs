//! Each project's resource usage, by sandboxes and images, and its quota.
//!
//! It is counted with each change of the state, and checked by the applier, so that no two requests use the
//! same rest. What a project has already it keeps, also when its quota shrinks.

use towline_proto::v1::{self, Amounts, SandboxRecord};

use super::sandboxes::held_by;
use super::{ApplyResult, State};
use crate::refusal::{Refusal, RefusalKind};
use crate::scheduler::resources::{Resources, amount};

/// Stands for no bound where one may be taken away.
pub const UNBOUNDED: u64 = u64::MAX;

/// Sandboxes; CPUs, MiB of memory, MiB of disk and thousandths of GPUs that are reserved for them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Used([u64; 5]);

impl Used {
    /// What one sandbox counts for.
    pub(crate) fn of(record: &SandboxRecord) -> Self {
        Self::new(1, held_by(record))
    }

    /// So many, with so much.
    pub(crate) fn new(sandboxes: u64, held: Resources) -> Self {
        Self([sandboxes, held.cpus, held.memory_mib, held.disk_mib, held.gpus.total()])
    }

    /// Only disk.
    pub(super) fn disk(mib: u64) -> Self {
        Self([0, 0, 0, mib, 0])
    }

    /// CPUs, MiB of memory and thousandths of GPUs.
    pub(crate) fn computing(self) -> [u64; 3] {
        let Self([_, cpus, memory_mib, _, gpus_milli]) = self;
        [cpus, memory_mib, gpus_milli]
    }

    #[must_use]
    pub(crate) fn plus(mut self, other: Self) -> Self {
        self.0.iter_mut().zip(other.0).for_each(|(own, other)| *own = own.saturating_add(other));
        self
    }

    #[must_use]
    pub(crate) fn minus(mut self, other: Self) -> Self {
        self.0.iter_mut().zip(other.0).for_each(|(own, other)| *own = own.saturating_sub(other));
        self
    }
}

impl From<Used> for Amounts {
    fn from(Used([sandboxes, cpus, memory_mib, disk_mib, gpus_milli]): Used) -> Self {
        Self {
            sandboxes: Some(sandboxes),
            cpus: Some(cpus),
            memory_mib: Some(memory_mib),
            disk_mib: Some(disk_mib),
            gpus_milli: Some(gpus_milli),
        }
    }
}

fn each(of: &Amounts) -> [Option<u64>; 5] {
    [of.sandboxes, of.cpus, of.memory_mib, of.disk_mib, of.gpus_milli]
}

/// How much of it is said, and its name.
type Kind = (fn(u64) -> String, &'static str);

const DISK: &str = "of disk";

const KINDS: [Kind; 5] = [
    (|count| count.to_string(), "sandboxes"),
    (|count| count.to_string(), "CPUs"),
    (amount, "of memory"),
    (amount, DISK),
    (|milli| format!("{}.{:03}", milli / 1000, milli % 1000), "GPUs"),
];

impl State {
    /// The resource usage of a project's sandboxes and images.
    fn used_by(&self, project: &str) -> Used {
        self.sandboxes.used_by(project).plus(Used::disk(self.images.disk_mib(project)))
    }

    /// Refuses what a project may not have beside what it has.
    pub(crate) fn within_quota(&self, project: &str, more: Used) -> Result<(), Refusal> {
        let record = self.projects.by_name.get(project);
        let Some(quota) = record.and_then(|record| record.quota.as_ref()) else { return Ok(()) };
        let used = self.used_by(project);
        let over = each(quota).into_iter().zip(used.0).zip(more.0).zip(KINDS);
        for (((most, used), more), (say, what)) in over {
            let Some(most) = most.filter(|most| more > 0 && used.saturating_add(more) > *most)
            else {
                continue;
            };
            let images = if what == DISK { " or images" } else { "" };
            return Err(Refusal::new(
                RefusalKind::Exhausted,
                format!(
                    "project `{project}` may have {} {what}, has {}, and {} more would be needed: stop or \
                     remove some of its sandboxes{images}, or have an operator raise it (`tow quota set {project}`)",
                    say(most),
                    say(used),
                    say(more)
                ),
            ));
        }
        Ok(())
    }

    pub(super) fn set_quota(&mut self, set: &v1::SetQuotaCommand) -> Result<ApplyResult, Refusal> {
        let name = &set.project;
        let record = self.projects.by_name.get_mut(name).ok_or_else(|| {
            Refusal::not_found(format!("no project `{name}`: `tow quota ls` lists them"))
        })?;
        let (asked, before) = (set.quota.unwrap_or_default(), record.quota.unwrap_or_default());
        let bound = |asked: Option<u64>, before: Option<u64>| match asked {
            None => before,
            Some(most) => Some(most).filter(|most| *most != UNBOUNDED),
        };
        let quota = Amounts {
            sandboxes: bound(asked.sandboxes, before.sandboxes),
            cpus: bound(asked.cpus, before.cpus),
            memory_mib: bound(asked.memory_mib, before.memory_mib),
            disk_mib: bound(asked.disk_mib, before.disk_mib),
            gpus_milli: bound(asked.gpus_milli, before.gpus_milli),
        };
        record.quota = Some(quota).filter(|quota| *quota != Amounts::default());
        self.revision += 1;
        Ok(ApplyResult::Project(self.project(name)))
    }

    /// A project as people see it.
    pub(crate) fn project(&self, name: &str) -> v1::Project {
        let quota = self.projects.by_name.get(name).and_then(|record| record.quota);
        let used = Some(self.used_by(name).into());
        v1::Project { name: name.to_owned(), quota, used }
    }
}
