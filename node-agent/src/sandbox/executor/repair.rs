//! The steps of a start whose guest refuses the disk: the [repair](crate::sandbox::repair), the
//! second start, and what the user is told.

use std::sync::Arc;
use std::time::Duration;

use towline_node_core::start::MemorySource;
use towline_node_core::{Assignment, Failure, Input, Run};
use towline_proto::ids::SandboxId;
use towline_proto::v1::{DiskFault, DiskRepair, SandboxSpec};

use super::EffectExecutor;
use crate::error::{chain, permanent, transient};
use crate::sandbox::forks::space;
use crate::sandbox::repair::{RepairError, repair_copy};
use crate::vm::Hypervisor;
use crate::vm::guest_link::GuestLinkError;
use crate::vm::launch::blocking;

/// Interval at which a repair postpones the deadline of its start.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(20);
/// Characters of the first problem that the notice of a repair quotes.
const QUOTE_MAX: usize = 110;

/// The failure of one attempt to start a guest.
#[derive(Debug)]
pub(super) struct StartError {
    pub(super) failure: Failure,
    /// The fault that the guest found in the disk, if any.
    pub(super) disk_fault: DiskFault,
}

impl From<Failure> for StartError {
    fn from(failure: Failure) -> Self {
        Self { failure, disk_fault: DiskFault::Unspecified }
    }
}

impl From<GuestLinkError> for StartError {
    fn from(error: GuestLinkError) -> Self {
        let disk_fault = match error {
            GuestLinkError::Disk { fault, .. } => fault,
            _ => DiskFault::Unspecified,
        };
        Self { failure: transient(&error), disk_fault }
    }
}

impl StartError {
    /// Returns whether the guest has refused the disk.
    pub(super) fn is_disk_fault(&self) -> bool {
        self.disk_fault != DiskFault::Unspecified
    }
}

impl EffectExecutor {
    /// Starts a sandbox's VM. If the guest refuses the disk, repairs that and starts the VM again.
    pub(super) async fn start_or_repair(
        self: &Arc<Self>,
        run: Run,
        assignment: &Assignment,
    ) -> Result<MemorySource, Failure> {
        let sandbox = assignment.sandbox;
        let fault = match self.start_vm(run, assignment, false).await {
            Ok(memory) => return Ok(memory),
            Err(error) if !error.is_disk_fault() => return Err(error.failure),
            Err(error) => error.disk_fault,
        };

        let driver = self.driver(assignment)?;
        let grows = fault == DiskFault::TooSmall;
        let text = if grows { "growing its disk" } else { "checking its disk" }.to_owned();
        self.notify(Input::GuestNotice { sandbox, run, text }).await;
        let repaired = tokio::select! {
            repaired = self.repair(driver.as_ref(), assignment, fault) => repaired,
            never = self.postpone_deadline(sandbox, run) => never,
        };
        self.notify(Input::DiskRepairing { sandbox, run }).await;
        self.notify(Input::GuestNotice { sandbox, run, text: String::new() }).await;

        match repaired {
            Ok(()) => {}
            // The disk is sound, so the sandbox starts with the space that it had. Its guest warns.
            Err(error) if grows => {
                self.note(sandbox, &format!("the disk has not grown: {}", chain(&error)));
            }
            Err(error) if fault == DiskFault::UncleanReadOnlyDisk => {
                return Err(permanent(format!(
                    "a read-only disk was saved while its writer ran, and could not be checked: {}; \
                     stopping the writer saves it again",
                    chain(&error)
                )));
            }
            Err(error) if fault == DiskFault::Damaged || error.suggests_damage() => {
                return Err(permanent(format!(
                    "its disk could not be repaired: {}; the disk is unchanged, and `tow start` \
                     tries again",
                    chain(&error)
                )));
            }
            // A disk without known damage is as usable as it was before.
            Err(error) => self.note(sandbox, &format!("no journal was added: {}", chain(&error))),
        }

        // The guest has just had its repair, so a further try would find the same damage.
        self.start_vm(run, assignment, true).await.map_err(|error| {
            let is_damaged = error.disk_fault == DiskFault::Damaged;
            if is_damaged { permanent(error.failure.reason) } else { error.failure }
        })
    }

    async fn postpone_deadline(&self, sandbox: SandboxId, run: Run) -> ! {
        loop {
            self.notify(Input::DiskRepairing { sandbox, run }).await;
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }
    }

    /// Replaces a sandbox's disk with a repaired copy.
    async fn repair(
        &self,
        driver: &dyn Hypervisor,
        assignment: &Assignment,
        fault: DiskFault,
    ) -> Result<(), RepairError> {
        let sandbox = assignment.sandbox;
        if fault == DiskFault::UncleanReadOnlyDisk {
            return self.repair_read_only_disks(driver, assignment).await;
        }

        let dir = self.store.sandbox(sandbox);
        space::make_room(&dir, 0, &dir.upper()).await;

        // A damaged disk grows at its next start, so that a failure to grow cannot prevent its repair.
        let grow_disk = fault == DiskFault::TooSmall
            || fault == DiskFault::NoJournal && assignment.spec.changed_revision != 0;
        let copy = repair_copy(driver, &assignment.spec, dir.upper(), grow_disk).await?;
        let report = &copy.report;
        // Nothing is awaited from here on, so a cancelled start cannot replace the disk of the next.
        if report.repaired {
            dir.set_repair_notice(Some(&notice(&assignment.spec.name, report)))?;
            self.note(sandbox, &format!("disk repair: {} problems found", report.problem_count));
        }
        for problem in &report.problems {
            self.note(sandbox, &format!("disk repair: {problem}"));
        }
        blocking(|| dir.replace_disk(&copy.path()))?;
        if report.grown {
            self.note(sandbox, "the disk has grown to its new size");
        }
        if report.journal_added {
            self.note(sandbox, "the disk was checked and given a journal");
        }
        Ok(())
    }

    /// Replays the journals of a sandbox's read-only disks, for all of their readers on this node.
    async fn repair_read_only_disks(
        &self,
        driver: &dyn Hypervisor,
        assignment: &Assignment,
    ) -> Result<(), RepairError> {
        let dir = self.store.sandbox(assignment.sandbox);
        let one_file_system =
            SandboxSpec { shape: assignment.spec.shape, ..SandboxSpec::default() };

        let versions = assignment.storage.disk_versions.iter().enumerate();
        for (number, version) in versions.filter(|(_, version)| !version.manifest.is_empty()) {
            let link = dir.read_only_disk(number);
            space::make_room(&dir, 0, &link).await;
            let copy = repair_copy(driver, &one_file_system, link.clone(), false).await?;
            blocking(|| self.checkpoints.adopt_repaired(version, &copy.path(), &link))?;
        }
        Ok(())
    }

    /// Writes to the sandbox's feed and to the node's log.
    fn note(&self, sandbox: SandboxId, text: &str) {
        tracing::info!(%sandbox, text, "disk");
        self.feeds.of(sandbox).note(text);
    }
}

/// Describes a repair for the user.
fn notice(name: &str, report: &DiskRepair) -> String {
    let mut text = format!("its disk was damaged and has been repaired (see `tow events {name}`)");
    if let Some(first) = report.problems.first() {
        let quote: String = first.chars().take(QUOTE_MAX).collect();
        let ellipsis = if quote.len() < first.len() { "…" } else { "" };
        text += &format!("; problem 1 of {}: {quote}{ellipsis}", report.problem_count);
    }
    text
}
