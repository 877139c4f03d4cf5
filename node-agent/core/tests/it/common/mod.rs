//! A fake driver. It queues the core's effects until a test completes them, checks the invariants
//! at every step, and acts as the control plane for reports.
#![allow(dead_code, reason = "each test file uses a part of it")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use towline_node_core::bounds::PREPARE_TIMEOUT;
use towline_node_core::{
    Assignment, Effect, Failure, Fork, Found, FoundVm, Gate, Input, NodeAgent,
};
use towline_node_core::{InvariantChecker, Record};
use towline_proto::ids::{ForkId, NodeId, SandboxId};
use towline_proto::v1::{
    Capacity, Desired, Forgotten, ForgottenSandbox, Observed, OnNodeLoss, Phase, SandboxSpec, Shape,
};

pub(crate) fn id(n: u8) -> SandboxId {
    SandboxId::from_bytes([n; 16])
}

pub(crate) fn capacity() -> Capacity {
    Capacity { cpus: 8, memory_mib: 8192, disk_mib: 100_000 }
}

pub(crate) fn assignment(n: u8, epoch: u64, generation: u64, desired: Desired) -> Assignment {
    let shape = Shape { cpus: 2, memory_mib: 2048, disk_mib: 20_000, processes_max: 4096 };
    Assignment {
        sandbox: id(n),
        epoch,
        generation,
        desired,
        reason: String::new(),
        ran: false,
        spec: SandboxSpec { shape: Some(shape), ..SandboxSpec::default() },
        image_digest: String::new(),
        revision: generation,
        fork: None,
        project: "default".to_owned(),
        owner: "ada".to_owned(),
        gpus: Vec::new(),
        job: None,
        storage: Default::default(),
        sleep: Default::default(),
    }
}

/// Returns an assignment for a clone of sandbox 9.
pub(crate) fn cloned(n: u8, epoch: u64, generation: u64, desired: Desired) -> Assignment {
    let fork = Fork { source: id(9), id: ForkId::from_bytes([n; 16]) };
    Assignment { fork: Some(fork), ..assignment(n, epoch, generation, desired) }
}

/// Returns an assignment for a replaceable sandbox, which needs a lease.
pub(crate) fn leased(n: u8, epoch: u64, generation: u64, desired: Desired) -> Assignment {
    let mut assignment = assignment(n, epoch, generation, desired);
    assignment.spec.set_on_node_loss(OnNodeLoss::Replace);
    assignment
}

/// Longer than any operation's timeout.
const FAR: Duration = Duration::from_secs(3600);

/// The core's environment, which survives restarts of the core.
pub(crate) struct World {
    pub(crate) core: NodeAgent,
    pub(crate) now: Duration,
    pub(crate) session: u64,
    checker: InvariantChecker,
    /// Effects that have not been completed.
    pub(crate) pending: Vec<Effect>,
    /// Persisted records.
    pub(crate) disk: BTreeMap<SandboxId, Record>,
    pub(crate) alive: BTreeSet<SandboxId>,
    /// The live VMs that are paused.
    pub(crate) paused: BTreeSet<SandboxId>,
    /// The epoch and the id of each memory image.
    pub(crate) images: BTreeMap<SandboxId, (u64, u64)>,
    /// The epoch of each sandbox's latest VM.
    started_epochs: BTreeMap<SandboxId, u64>,
    /// The timeout of each sandbox's latest `WatchIdle`.
    pub(crate) idle_timeouts: BTreeMap<SandboxId, Duration>,
    /// The last set received in `KeepForks`.
    pub(crate) forks: Option<BTreeSet<ForkId>>,
    pub(crate) gates: BTreeMap<SandboxId, Gate>,
    /// Statuses committed by the control plane.
    pub(crate) committed: BTreeMap<SandboxId, Observed>,
    pub(crate) reports: usize,
    /// The `RunJob` and `StartService` effects so far.
    pub(crate) commands: Vec<Effect>,
    /// Lease expiry from the last `Renew`.
    pub(crate) lease: Duration,
    /// Sandboxes offered to the control plane.
    pub(crate) offered: Vec<ForgottenSandbox>,
}

impl World {
    pub(crate) fn new() -> Self {
        let mut world = Self {
            core: NodeAgent::new(capacity()),
            now: Duration::from_secs(1),
            session: 0,
            checker: InvariantChecker::new(),
            pending: Vec::new(),
            disk: BTreeMap::new(),
            alive: BTreeSet::new(),
            paused: BTreeSet::new(),
            images: BTreeMap::new(),
            started_epochs: BTreeMap::new(),
            idle_timeouts: BTreeMap::new(),
            forks: None,
            gates: BTreeMap::new(),
            committed: BTreeMap::new(),
            reports: 0,
            commands: Vec::new(),
            lease: Duration::ZERO,
            offered: Vec::new(),
        };
        world.input(Input::Recovered(vec![]));
        world
    }

    pub(crate) fn input(&mut self, input: Input) {
        let effects = self.core.step(self.now, input.clone());
        self.checker.observe(&input, &effects).unwrap_or_else(|broken| {
            panic!("{broken}\n after {input:?}\n with effects {effects:?}");
        });
        towline_node_core::check(&self.core).expect("the state is sound");
        for effect in effects {
            match effect {
                Effect::Gate { sandbox, gate } => {
                    self.gates.insert(sandbox, gate);
                }
                Effect::RunJob { .. } | Effect::StartService { .. } => self.commands.push(effect),
                Effect::KeepForks { forks } => self.forks = Some(forks),
                Effect::Renew { until } => self.lease = until,
                Effect::DropMemory { sandbox } => drop(self.images.remove(&sandbox)),
                Effect::WatchIdle { sandbox, timeout, .. } => {
                    self.idle_timeouts.insert(sandbox, timeout);
                }
                Effect::Offer { sandbox, .. } => self.offered.push(*sandbox),
                Effect::ResumeVm { run, .. } => {
                    // A resume supersedes a pending pause.
                    self.pending.retain(|other| !pauses(other, run));
                    self.pending.push(effect);
                }
                effect => self.pending.push(effect),
            }
        }
    }

    pub(crate) fn connect(&mut self) {
        self.connect_to(Vec::new());
    }

    /// Connects to a control plane with these data-loss windows.
    pub(crate) fn connect_to(&mut self, forgotten: Vec<Forgotten>) {
        self.session += 1;
        let node = NodeId::from_bytes([9; 16]);
        self.input(Input::Registered { session: self.session, node, forgotten });
    }

    pub(crate) fn assign(&mut self, assignment: Assignment) {
        self.input(Input::Desired { session: self.session, assignment: Box::new(assignment) });
    }

    pub(crate) fn bookmark(&mut self) {
        self.input(Input::Bookmark { session: self.session, revision: 1 });
    }

    /// Completes the effect at `index` with success or failure.
    pub(crate) fn answer(&mut self, index: usize, succeed: bool) {
        let effect = self.pending.remove(index);
        if !self.belongs_to_earlier_run(&effect) {
            return self.complete(effect, succeed);
        }
        // The core gets the late result, but the effect cannot reach the VM of a newer run.
        let before = (self.alive.clone(), self.paused.clone(), self.images.clone());
        self.complete(effect, succeed);
        (self.alive, self.paused, self.images) = before;
    }

    fn belongs_to_earlier_run(&self, effect: &Effect) -> bool {
        let sandbox = self.core.sandboxes().find(|&sandbox| is_about(effect, sandbox));
        let current = sandbox.and_then(|sandbox| self.core.run(sandbox));
        run_of(effect).zip(current).is_some_and(|(run, current)| run < current)
    }

    fn complete(&mut self, effect: Effect, succeed: bool) {
        // An exited VM cannot be adopted.
        let succeed = match &effect {
            Effect::AdoptVm { assignment, .. } => {
                succeed && self.alive.contains(&assignment.sandbox)
            }
            _ => succeed,
        };
        let is_start = matches!(effect, Effect::StartVm { .. });
        let failure = || Failure { reason: "broken".into(), transient: true };
        match effect {
            Effect::Persist { version, record } => {
                let sandbox = record.assignment.sandbox;
                if succeed {
                    self.disk.insert(sandbox, *record);
                    self.input(Input::Persisted { sandbox, version });
                } else {
                    let reason = "no space".into();
                    self.input(Input::PersistFailed { sandbox, version, reason });
                }
            }
            Effect::Prepare { run, assignment } => {
                let sandbox = assignment.sandbox;
                self.input(if succeed {
                    Input::Prepared { sandbox, run, image_digest: "sha256:1".into() }
                } else {
                    Input::PrepareFailed { sandbox, run, failure: failure() }
                });
            }
            Effect::AdoptVm { run, assignment }
                if succeed && assignment.desired == Desired::Paused =>
            {
                let sandbox = assignment.sandbox;
                if self.core.run(sandbox) == Some(run) {
                    self.paused.insert(sandbox);
                    self.input(Input::VmPaused { sandbox, run });
                }
            }
            Effect::StartVm { run, assignment } | Effect::AdoptVm { run, assignment } => {
                let sandbox = assignment.sandbox;
                // A cancelled start completes late and starts nothing.
                self.paused.remove(&sandbox);
                if succeed && self.core.run(sandbox) == Some(run) {
                    self.alive.insert(sandbox);
                    let driver = "qemu".into();
                    let isolation = "vm".into();
                    let image = self.images.remove(&sandbox);
                    let is_resumed = image == Some((assignment.epoch, assignment.sleep.memory_id));
                    let start = if is_resumed { "resumed" } else { "cold" }.into();
                    if is_start {
                        self.started_epochs.insert(sandbox, assignment.epoch);
                    }
                    self.input(Input::VmStarted { sandbox, run, driver, isolation, start });
                } else {
                    self.alive.remove(&sandbox);
                    self.input(Input::VmFailed { sandbox, run, failure: failure() });
                }
            }
            // An exited VM cannot be paused.
            Effect::PauseVm { sandbox, .. } if !self.alive.contains(&sandbox) => {}
            Effect::PauseVm { sandbox, run } if succeed => {
                self.paused.insert(sandbox);
                self.input(Input::VmPaused { sandbox, run });
            }
            Effect::PauseVm { sandbox, run } => {
                self.input(Input::PauseFailed { sandbox, run, reason: "busy".into() });
            }
            Effect::ResumeVm { run, assignment } => {
                let sandbox = assignment.sandbox;
                self.paused.remove(&sandbox);
                if succeed {
                    self.input(Input::VmResumed { sandbox, run });
                } else {
                    self.alive.remove(&sandbox);
                    self.input(Input::VmFailed { sandbox, run, failure: failure() });
                }
            }
            Effect::HibernateVm { sandbox, .. } if !self.alive.contains(&sandbox) => {}
            Effect::HibernateVm { sandbox, run, memory_id, .. } if succeed => {
                self.alive.remove(&sandbox);
                self.images.insert(sandbox, (self.started_epochs[&sandbox], memory_id));
                self.pending.retain(|other| run_of(other) != Some(run));
                self.input(Input::MemorySaved { sandbox, run });
                self.input(Input::VmExited { sandbox, run, reason: "it ended".into() });
            }
            Effect::HibernateVm { sandbox, run, .. } => {
                self.input(Input::MemoryNotSaved { sandbox, run, reason: "no space".into() });
            }
            Effect::Probe { sandbox, run } => self.input(if succeed {
                Input::ProbeAnswered { sandbox, run }
            } else {
                Input::ProbeFailed { sandbox, run, reason: "silence".into() }
            }),
            Effect::StopVm { sandbox, run, .. } | Effect::KillVm { sandbox, run } => {
                self.alive.remove(&sandbox);
                self.paused.remove(&sandbox);
                // Cancel the run's pending effects.
                self.pending.retain(|other| run_of(other) != Some(run));
                self.input(Input::VmExited { sandbox, run, reason: "it ended".into() });
            }
            Effect::Destroy { sandbox } => {
                if succeed {
                    self.alive.remove(&sandbox);
                    self.paused.remove(&sandbox);
                    self.disk.remove(&sandbox);
                    self.images.remove(&sandbox);
                    self.pending.retain(|other| !is_about(other, sandbox));
                    self.input(Input::Destroyed { sandbox, freed_bytes: 1 });
                } else {
                    self.input(Input::DestroyFailed { sandbox, reason: "busy".into() });
                }
            }
            Effect::Report { session, sequence, observed } => {
                if session == self.session && succeed {
                    self.reports += 1;
                    for status in observed {
                        let id = SandboxId::try_from(&status.sandbox_id[..]).expect("an id");
                        self.committed.insert(id, status);
                    }
                    self.input(Input::Acknowledged { session, sequence });
                } else if session == self.session {
                    self.disconnect();
                }
            }
            Effect::Gate { .. }
            | Effect::KeepForks { .. }
            | Effect::WatchIdle { .. }
            | Effect::DropMemory { .. }
            | Effect::RunJob { .. }
            | Effect::StartService { .. }
            | Effect::Renew { .. }
            | Effect::Offer { .. }
            | Effect::EndOffers { .. } => {
                unreachable!("answered at once")
            }
        }
    }

    /// Renews the lease, as an answered heartbeat does.
    pub(crate) fn heartbeat(&mut self) {
        let until = self.now + towline_proto::limits::NODE_LEASE;
        self.input(Input::Lease { session: self.session, until });
    }

    pub(crate) fn disconnect(&mut self) {
        self.input(Input::Disconnected { session: self.session });
    }

    /// Completes all effects successfully, oldest first, until none remain.
    pub(crate) fn settle(&mut self) {
        for _ in 0..1000 {
            if self.pending.is_empty() {
                return;
            }
            self.answer(0, true);
        }
        panic!("the core does not stop emitting effects: {:?}", self.pending);
    }

    /// Settles and advances time from deadline to deadline until only periodic pings remain.
    pub(crate) fn settle_with_time(&mut self) {
        // Time of the last effect other than a ping.
        let mut busy = self.now;
        for _ in 0..1000 {
            self.settle();
            if self.now > busy + PREPARE_TIMEOUT {
                return;
            }
            let Some(deadline) = self.core.next_deadline() else { return };
            if deadline > self.now + FAR {
                return; // lease expiry
            }
            self.now = self.now.max(deadline);
            self.input(Input::Tick);
            if self.pending.iter().any(|asked| !matches!(asked, Effect::Probe { .. })) {
                busy = self.now;
            }
        }
        panic!("there is always another deadline");
    }

    /// Simulates a crash and restart of the node agent.
    pub(crate) fn restart(&mut self) {
        self.images.retain(|id, (epoch, _)| self.disk[id].assignment.epoch == *epoch);
        let found = self.disk.values().map(|record| {
            let image = self.images.get(&record.assignment.sandbox);
            let vm = match (self.alive.contains(&record.assignment.sandbox), &record.rest) {
                (true, _) => FoundVm::Alive,
                (false, _) if image.is_some() => {
                    FoundVm::Hibernated { memory_id: image.map_or(0, |(_, id)| *id) }
                }
                (false, Some(_)) => FoundVm::None,
                (false, None) if record.came_up => FoundVm::Ended { reason: "gone".into() },
                (false, None) => FoundVm::None,
            };
            Found::Known { record: Box::new(record.clone()), vm }
        });
        let found = found.collect();
        self.core = NodeAgent::new(capacity());
        self.checker = InvariantChecker::new();
        self.pending.clear();
        self.gates.clear();
        self.idle_timeouts.clear();
        self.lease = Duration::ZERO;
        self.forks = None;
        self.input(Input::Recovered(found));
    }

    pub(crate) fn phase(&self, n: u8) -> Option<Phase> {
        self.committed.get(&id(n)).map(Observed::phase)
    }

    pub(crate) fn reason(&self, n: u8) -> &str {
        self.committed.get(&id(n)).map_or("", |status| status.reason.as_str())
    }

    /// Returns the index of the first pending effect that matches.
    pub(crate) fn find(&self, predicate: impl Fn(&Effect) -> bool) -> usize {
        let found = self.pending.iter().position(predicate);
        found.unwrap_or_else(|| panic!("not among {:?}", self.pending))
    }
}

fn run_of(effect: &Effect) -> Option<u64> {
    match effect {
        Effect::Prepare { run, .. }
        | Effect::StartVm { run, .. }
        | Effect::AdoptVm { run, .. }
        | Effect::ResumeVm { run, .. }
        | Effect::PauseVm { run, .. }
        | Effect::Probe { run, .. }
        | Effect::HibernateVm { run, .. }
        | Effect::StopVm { run, .. }
        | Effect::KillVm { run, .. } => Some(*run),
        _ => None,
    }
}

fn pauses(effect: &Effect, of: u64) -> bool {
    matches!(effect, Effect::PauseVm { run, .. } if *run == of)
}

fn is_about(effect: &Effect, id: SandboxId) -> bool {
    match effect {
        Effect::Persist { record, .. } => record.assignment.sandbox == id,
        Effect::Prepare { assignment, .. }
        | Effect::StartVm { assignment, .. }
        | Effect::AdoptVm { assignment, .. }
        | Effect::ResumeVm { assignment, .. } => assignment.sandbox == id,
        Effect::PauseVm { sandbox, .. }
        | Effect::Probe { sandbox, .. }
        | Effect::WatchIdle { sandbox, .. }
        | Effect::HibernateVm { sandbox, .. }
        | Effect::DropMemory { sandbox }
        | Effect::StopVm { sandbox, .. }
        | Effect::KillVm { sandbox, .. }
        | Effect::RunJob { sandbox, .. }
        | Effect::StartService { sandbox, .. }
        | Effect::Destroy { sandbox } => *sandbox == id,
        Effect::Gate { .. }
        | Effect::KeepForks { .. }
        | Effect::Renew { .. }
        | Effect::Offer { .. }
        | Effect::EndOffers { .. }
        | Effect::Report { .. } => false,
    }
}
