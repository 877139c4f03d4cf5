//! A model of the executor of one sandbox, and of the files and the VM that outlive a node agent.

use towline_node_core::start::{
    Attempt, DiskSource, MemorySource, Remains, Stage, StartFacts, StartProgress, plan_start,
};
use towline_node_core::{Assignment, Effect, Failure, Input, Record, Run};
use towline_proto::ids::SandboxId;

/// The reason why the node agent does not go on.
#[derive(Debug)]
pub(super) enum Halt {
    Crash,
    Violation(&'static str),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Disk {
    Missing,
    /// An upload has begun, and the disk has no valid file system yet.
    Unfinished,
    /// The disk is valid, and nothing of the sandbox has run on it.
    Unused,
    Used,
}

/// The identity that a running guest has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Guest {
    Unconfigured,
    /// That of the guest from which it was copied.
    Foreign,
    Own,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Condition {
    Good,
    Missing,
    /// The VM starts, but its guest does not answer.
    Broken,
}

/// The condition of the sources of memory from which a start can fall back.
#[derive(Debug, Clone, Copy)]
pub(super) struct Supply {
    /// The condition of the sandbox's memory image or start snapshot. No sandbox has both.
    snapshot: Condition,
    ready_guest: Condition,
    template: Condition,
}

impl Supply {
    pub(super) fn all() -> Vec<Self> {
        let conditions = [Condition::Good, Condition::Missing, Condition::Broken];
        let mut all = Vec::new();
        for snapshot in conditions {
            for ready_guest in conditions {
                all.extend(conditions.map(|template| Self { snapshot, ready_guest, template }));
            }
        }
        all
    }

    fn of(self, source: MemorySource) -> Condition {
        match source {
            MemorySource::Hibernation | MemorySource::StartSnapshot => self.snapshot,
            MemorySource::ReadyGuest => self.ready_guest,
            MemorySource::BootTemplate => self.template,
            MemorySource::Fork | MemorySource::Boot | MemorySource::BootWithGpus => Condition::Good,
        }
    }
}

#[derive(Debug)]
pub(super) struct Machine {
    supply: Supply,
    /// The number of steps until the next crash.
    pub(super) steps_left: Option<u32>,
    reboots: u32,
    pub(super) record: Option<Record>,
    pub(super) has_begun: bool,
    progress: Option<StartProgress>,
    pub(super) disk: Disk,
    pub(super) memory_image: Option<u64>,
    pub(super) guest: Option<Guest>,
    /// Whether the host has crashed while the sandbox's programs were running on a boot of its own.
    is_suspect: bool,
}

impl Machine {
    pub(super) fn new(supply: Supply) -> Self {
        Self {
            supply,
            steps_left: None,
            reboots: 0,
            record: None,
            has_begun: false,
            progress: None,
            disk: Disk::Missing,
            memory_image: None,
            guest: None,
            is_suspect: false,
        }
    }

    pub(super) fn boot_id(&self) -> String {
        format!("boot-{}", self.reboots)
    }

    pub(super) fn remains(&self) -> Remains {
        Remains {
            is_vm_alive: self.guest.is_some(),
            memory_image: self.memory_image.map(Ok),
            progress: self.progress.clone(),
        }
    }

    /// Returns the source of the attempt that is under way.
    pub(super) fn current_source(&self) -> Option<MemorySource> {
        let progress = self.progress.as_ref().filter(|it| it.stage != Stage::Configured)?;
        Some(progress.attempt?.memory)
    }

    pub(super) fn crash(&mut self, is_of_host: bool) {
        if !is_of_host {
            return;
        }

        // A sandbox that was waking has run on this host before, so the core boots it again.
        let is_waking = self.record.iter().any(|record| record.assignment.sleep.memory_id != 0);
        self.is_suspect |= self.guest == Some(Guest::Own) && !is_waking;

        self.reboots += 1;
        self.guest = None;
        self.memory_image = None;
    }

    /// Precedes each change to the files or the VM, and crashes the node agent when that is due.
    fn step(&mut self) -> Result<(), Halt> {
        if let Some(steps) = &mut self.steps_left {
            *steps = steps.checked_sub(1).ok_or(Halt::Crash)?;
        }
        Ok(())
    }

    /// Performs an effect, and returns the input that reports its result.
    pub(super) fn perform(&mut self, effect: Effect) -> Result<Option<Input>, Halt> {
        let input = match effect {
            Effect::Persist { version, record } => {
                self.step()?;
                let sandbox = record.assignment.sandbox;
                self.record = Some(*record);
                Input::Persisted { sandbox, version }
            }
            Effect::Prepare { run, assignment } => {
                self.prepare(&assignment)?;
                Input::Prepared { sandbox: assignment.sandbox, run, image_digest: String::new() }
            }
            Effect::StartVm { run, assignment } => {
                result(assignment.sandbox, run, self.start(&assignment)?)
            }
            Effect::AdoptVm { run, assignment } => {
                result(assignment.sandbox, run, self.adopt(&assignment)?)
            }
            Effect::Probe { sandbox, run } => Input::ProbeAnswered { sandbox, run },
            Effect::KillVm { sandbox, run } | Effect::StopVm { sandbox, run, .. } => {
                self.step()?;
                self.guest = None;
                Input::VmExited { sandbox, run, reason: "it was killed".to_owned() }
            }
            Effect::DropMemory { .. } => {
                self.memory_image = None;
                return Ok(None);
            }
            _ => return Ok(None),
        };
        Ok(Some(input))
    }

    fn prepare(&mut self, assignment: &Assignment) -> Result<(), Halt> {
        self.step()?;
        if assignment.pending_fork().is_some() {
            self.disk = Disk::Unused;
        } else if self.disk == Disk::Missing {
            self.disk = if assignment.awaits_upload() { Disk::Unfinished } else { Disk::Unused };
        }
        Ok(())
    }

    /// Runs the planned attempts, and returns whether one has started the VM.
    fn start(&mut self, assignment: &Assignment) -> Result<bool, Halt> {
        if self.is_suspect {
            return Err(Halt::Violation("a start that may have crashed the host is repeated"));
        }
        if self.guest.is_some() {
            return Err(Halt::Violation("a second VM is started"));
        }

        let facts = StartFacts {
            has_begun_before: self.has_begun,
            has_memory_image: self.memory_image.is_some(),
            follows_repair: false,
            allows_warm_starts: true,
            has_snapshots: true,
        };
        for attempt in plan_start(assignment, &facts) {
            if self.try_attempt(assignment, attempt)? {
                return Ok(true);
            }
            if !attempt.falls_back(false) {
                break;
            }
        }
        Ok(false)
    }

    fn try_attempt(&mut self, assignment: &Assignment, attempt: Attempt) -> Result<bool, Halt> {
        self.step()?;
        self.has_begun = true;

        self.step()?;
        self.progress = Some(StartProgress {
            epoch: assignment.epoch,
            generation: assignment.generation,
            boot_id: self.boot_id(),
            attempt: Some(attempt),
            stage: attempt.first_stage(assignment.awaits_upload()),
        });

        // A wake claims its image before anything reads it, and gives it up if it cannot be used.
        let mut condition = self.supply.of(attempt.memory);
        if attempt.memory == MemorySource::Hibernation {
            self.step()?;
            if self.memory_image.take().is_none() {
                condition = Condition::Missing;
            }
        } else if self.memory_image.is_some() {
            return Err(Halt::Violation("a VM starts on the disk of a memory image that remains"));
        }
        if condition == Condition::Missing {
            return Ok(false);
        }

        if matches!(attempt.disk, DiskSource::StartSnapshot | DiskSource::ReadyGuest) {
            self.step()?;
            if self.disk == Disk::Used {
                return Err(Halt::Violation("a disk that has the user's data is replaced"));
            }
            self.disk = if assignment.awaits_upload() { Disk::Unfinished } else { Disk::Unused };
        }

        self.step()?;
        self.guest = Some(match attempt.memory {
            MemorySource::Hibernation => Guest::Own,
            MemorySource::Fork | MemorySource::StartSnapshot => Guest::Foreign,
            _ => Guest::Unconfigured,
        });
        if condition == Condition::Broken {
            self.step()?;
            self.guest = None;
            return Ok(false);
        }

        self.configure(assignment)?;
        Ok(true)
    }

    /// Connects to the guest of an earlier node agent. One that is configured is only thawed, whoever
    /// has configured it.
    fn adopt(&mut self, assignment: &Assignment) -> Result<bool, Halt> {
        if self.guest == Some(Guest::Unconfigured) {
            self.configure(assignment)?;
        }
        Ok(self.guest.is_some())
    }

    /// Completes the disk, and gives the guest the sandbox's identity.
    fn configure(&mut self, assignment: &Assignment) -> Result<(), Halt> {
        if assignment.awaits_upload() {
            self.step()?;
            if self.disk == Disk::Unfinished {
                self.disk = Disk::Unused;
            }
            self.set_stage(Stage::Starting)?;
        }

        self.step()?;
        if matches!(self.disk, Disk::Missing | Disk::Unfinished) {
            return Err(Halt::Violation("a guest mounts a disk without a file system"));
        }
        self.disk = Disk::Used;
        self.guest = Some(Guest::Own);

        self.set_stage(Stage::Configured)
    }

    fn set_stage(&mut self, stage: Stage) -> Result<(), Halt> {
        self.step()?;
        if let Some(progress) = &mut self.progress {
            progress.stage = stage;
        }
        Ok(())
    }
}

fn result(sandbox: SandboxId, run: Run, has_started: bool) -> Input {
    if has_started {
        let name = "model".to_owned();
        Input::VmStarted {
            sandbox,
            run,
            driver: name.clone(),
            isolation: name.clone(),
            start: name,
        }
    } else {
        let failure = Failure { reason: "the VM has failed".to_owned(), transient: true };
        Input::VmFailed { sandbox, run, failure }
    }
}
