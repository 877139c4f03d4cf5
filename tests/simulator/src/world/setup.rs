//! The parameters and the result of one run.

use std::collections::BTreeMap;

use towline_control_core::planted::Planted;
use towline_proto::v1;

use super::{FAULTS_MS, LONG_FAULTS_MS, STORAGE_FAULTS_MS};

/// A bug to plant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// No bug.
    None,
    /// A bug in the control plane's core.
    Core(Planted),
    /// Writes are acknowledged before they are synced.
    AckBeforePersist,
    /// Syncs are skipped.
    SyncIgnored,
    /// A restarted member drops the last entry of its log.
    TailDropped,
    /// A restarted member uses the initial voters instead of its snapshot's configuration.
    GroupForgotten,
    /// A restarted member treats itself as a majority.
    QuorumOfOne,
    /// A node allows a sandbox's streams without a lease.
    LeaseUnchecked,
    /// A failed sync is treated as successful.
    FailureIgnored,
}

/// The parameters of a run.
#[derive(Debug, Clone, Copy)]
pub struct Setup {
    /// The seed of all randomness.
    pub seed: u64,
    /// The initial number of members.
    pub members: usize,
    /// Whether members join and leave.
    pub changes: bool,
    /// Whether nodes are lost or drained, which reschedules some sandboxes.
    pub losses: bool,
    /// Whether members suffer clock jumps, stalled or failing disks, and one-way partitions.
    pub ailing: bool,
    /// Whether clients also read from followers. Otherwise they are redirected to the leader.
    pub reads_anywhere: bool,
    /// Whether clients also create, cancel and delete run sets. It needs `losses`.
    pub run_sets: bool,
    /// Whether nodes have disks and take checkpoints, and a user uses those. It needs `losses`.
    pub storage: bool,
    /// Whether sandboxes sleep and wake. It needs `storage`.
    pub sleep: bool,
    /// Whether nodes run short of disk space.
    pub full_disks: bool,
    /// Whether all members are lost and restored from backups, and nodes are replaced. It needs
    /// `storage`. Its client only names the image.
    pub rollbacks: bool,
    /// The number of nodes.
    pub nodes: usize,
    /// The number of clients.
    pub clients: usize,
    /// The number of operations per client.
    pub operations: u64,
    /// Whether faults are injected.
    pub faults: bool,
    /// The planted bug.
    pub bug: Bug,
}

impl Setup {
    /// Returns the default setup, with faults.
    pub fn new(seed: u64, members: usize) -> Self {
        Self {
            seed,
            members,
            changes: false,
            losses: false,
            ailing: false,
            reads_anywhere: false,
            run_sets: false,
            storage: false,
            sleep: false,
            full_disks: false,
            rollbacks: false,
            nodes: 2,
            clients: 3,
            operations: 25,
            faults: true,
            bug: Bug::None,
        }
    }

    /// Returns a setup that starts with one member, in which others join and leave.
    pub fn changing(seed: u64) -> Self {
        Self { changes: true, ..Self::new(seed, 1) }
    }

    /// Returns a setup in which nodes are frozen, partitioned or down for longer than their lease.
    pub fn losing(seed: u64) -> Self {
        Self { losses: true, nodes: 4, ..Self::new(seed, 3) }
    }

    /// Returns a setup with faults of the members' machines, lasting up to a minute.
    pub fn ailing(seed: u64, members: usize) -> Self {
        Self { ailing: true, ..Self::new(seed, members) }
    }

    /// Returns a setup in which clients read from any member.
    pub fn reading(seed: u64) -> Self {
        Self { reads_anywhere: true, ..Self::new(seed, 3) }
    }

    /// Returns a setup like [`Self::losing`], in which clients also use run sets.
    pub fn fanning(seed: u64) -> Self {
        Self { run_sets: true, ..Self::losing(seed) }
    }

    /// Returns a setup like [`Self::losing`], with checkpoints, moves and named disks.
    pub fn storing(seed: u64) -> Self {
        Self { storage: true, clients: 1, ..Self::losing(seed) }
    }

    /// Returns a setup like [`Self::storing`], in which sandboxes also sleep and wake.
    pub fn sleeping(seed: u64) -> Self {
        Self { sleep: true, ..Self::storing(seed) }
    }

    /// Returns a setup like [`Self::fanning`] or [`Self::storing`], in which disks fill up.
    pub fn filling(seed: u64) -> Self {
        let base = if seed.is_multiple_of(2) { Self::storing(seed) } else { Self::fanning(seed) };
        Self { full_disks: true, ..base }
    }

    /// Returns a setup like [`Self::storing`], in which the control plane goes back in time.
    pub fn rolling_back(seed: u64) -> Self {
        Self { rollbacks: true, operations: 1, ..Self::storing(seed) }
    }

    /// Returns every setup without run sets and storage.
    pub fn all(seed: u64) -> [Self; 8] {
        let [one, three, five] = [1, 3, 5].map(|members| Self::new(seed, members));
        let [few, more] = [3, 5].map(|members| Self::ailing(seed, members));
        let changing = Self::changing(seed);
        let losing = Self::losing(seed);
        [one, three, five, changing, losing, few, more, Self::reading(seed)]
    }

    /// Returns the time at which fault injection ends.
    pub(super) fn faults_end(&self) -> u64 {
        match (self.faults, self.is_long()) {
            (false, _) => 0,
            (true, false) => FAULTS_MS,
            (true, true) if self.storage && !self.rollbacks => STORAGE_FAULTS_MS,
            (true, true) => LONG_FAULTS_MS,
        }
    }

    /// Returns whether the nodes have a bucket. Otherwise they copy checkpoints to each other.
    pub(super) fn has_bucket(&self) -> bool {
        self.seed.is_multiple_of(3) && !self.rollbacks
    }

    /// Returns whether faults are long, so that clients spread their operations too.
    pub(super) fn is_long(&self) -> bool {
        self.losses || self.ailing
    }
}

/// The statistics of a successful run.
#[derive(Debug, Clone, PartialEq)]
pub struct Report {
    /// A hash of the times of all events and of the replicated states, in order. A refactoring keeps it.
    pub trace: u64,
    /// The number of events.
    pub events: u64,
    /// Simulated milliseconds.
    pub time_ms: u64,
    /// The number of sandboxes with an acknowledged state.
    pub acknowledged: usize,
    /// The number of member crashes.
    pub crashes: u64,
    /// The number of changes that the operator completed.
    pub changes: u64,
    /// The number of times that a sandbox was rescheduled.
    pub replaced: usize,
    /// The number of faults of members' machines.
    pub ailments: u64,
    /// The number of reads that followers served.
    pub read_elsewhere: u64,
    /// The attempts of the run sets that remain.
    pub attempts: Vec<v1::Attempt>,
    /// The number of starts at which a disk was checked, by what had happened to the sandbox.
    pub disks: BTreeMap<&'static str, u64>,
    /// The number of hibernations and wakes, by their outcome.
    pub sleeps: BTreeMap<&'static str, u64>,
    /// The number of rollbacks, of the objects that they had to adopt, and of replaced nodes.
    pub rollbacks: BTreeMap<&'static str, u64>,
}

/// A violation, with the information needed to replay it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The seed.
    pub seed: u64,
    /// The number of the failing event.
    pub event: u64,
    /// A description of the violation.
    pub what: String,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { seed, event, what } = self;
        write!(
            f,
            "seed {seed:#x}, event {event}: {what}\nreplay with: TOWLINE_SIM_SEED={seed:#x} cargo nextest run -p towline-simulator replay"
        )
    }
}
