//! The metrics of checkpoints, moves and recoveries.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use towline_proto::ids::{CheckpointId, SandboxId};
use towline_proto::v1::report_checkpoint_request::Outcome;
use towline_proto::v1::storage_command::What as Change;
use towline_proto::v1::{self, CheckpointState, command::What};

use crate::refusal::Refusal;
use crate::state::workloads::sleep::is_of_paused_sleep;
use crate::state::{ApplyResult, State};

/// Maximum number of sandboxes that have series of their own.
const PROTECTED_MAX: usize = 1000;
/// A checkpoint is overdue after this many intervals, and this much time for its transfer.
const OVERDUE_INTERVALS: u64 = 3;
const OVERDUE_SLACK_S: u64 = 60;

/// The figures of checkpoints and moves.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StorageMetrics {
    /// The number of checkpoints in each state.
    pub checkpoints: BTreeMap<CheckpointState, u64>,
    /// The number of sandboxes that are moving or being restored.
    pub relocating: u64,
    /// The number of sandboxes whose copy off the node is much older than their interval.
    pub overdue: u64,
    /// The number of things that the latest recovery has left to an operator.
    pub recovery_problems: u64,
    /// The sandboxes with an interval, most overdue first. Only the leader reports them.
    pub protected: Vec<ProtectedSandbox>,
    /// The operations that have ended while this member was the leader, and whether they succeeded.
    pub operations: BTreeMap<(StorageOperation, bool), u64>,
}

/// A sandbox that takes checkpoints at an interval.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProtectedSandbox {
    /// The sandbox's project.
    pub project: String,
    /// The sandbox's name.
    pub name: String,
    /// The period whose changes the loss of its node could lose.
    pub age_s: u64,
    /// The interval between its checkpoints.
    pub interval_s: u64,
}

/// A kind of operation that is counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StorageOperation {
    /// A node takes a checkpoint.
    Checkpoint,
    /// A node fetches a copy of a checkpoint.
    Copy,
    /// A sandbox moves to another node.
    Move,
    /// A user restores a sandbox.
    Restore,
    /// A sandbox of a lost node is restored on another.
    Recovery,
}

impl StorageMetrics {
    /// Returns the figures, without the counts of checkpoints.
    pub(crate) fn new(state: &State, operations: &Operations, now_ms: u64, leads: bool) -> Self {
        let operations = operations.ended.clone();
        let mut metrics = Self { operations, ..Self::default() };
        let records = state.sandboxes.with_storage();
        for sandbox in records.filter_map(|(_, record)| record.sandbox.as_ref()) {
            metrics.relocating += u64::from(sandbox.relocation().is_some());
            metrics.protected.extend(protection(state, sandbox, now_ms));
        }
        metrics.recovery_problems = state.recovery_problems(now_ms).len() as u64;

        let protected = &mut metrics.protected;
        metrics.overdue = protected.iter().filter(|sandbox| sandbox.overdue_s() > 0).count() as u64;
        protected.sort_by_key(|sandbox| Reverse(sandbox.overdue_s()));
        protected.truncate(if leads { PROTECTED_MAX } else { 0 });
        metrics
    }
}

impl ProtectedSandbox {
    /// Negative until the sandbox is overdue.
    fn overdue_s(&self) -> i128 {
        i128::from(self.age_s) - i128::from(OVERDUE_INTERVALS * self.interval_s + OVERDUE_SLACK_S)
    }
}

fn protection(state: &State, sandbox: &v1::Sandbox, now_ms: u64) -> Option<ProtectedSandbox> {
    let spec = sandbox.spec.as_ref().filter(|spec| spec.checkpoint_every_s() != 0)?;
    let protected_ms = sandbox.storage.as_ref().map_or(0, |status| status.protected_ms);
    let is_protected = state.is_protected(sandbox)
        || state
            .newest_off_node(sandbox)
            .is_some_and(|checkpoint| is_of_paused_sleep(checkpoint, sandbox));
    let since_ms = if is_protected { now_ms } else { protected_ms.max(sandbox.created_ms) };
    Some(ProtectedSandbox {
        project: sandbox.project.clone(),
        name: spec.name.clone(),
        age_s: now_ms.saturating_sub(since_ms) / 1000,
        interval_s: spec.checkpoint_every_s(),
    })
}

/// Counts the operations that applied commands end.
#[derive(Debug, Default)]
pub(crate) struct Operations {
    ended: BTreeMap<(StorageOperation, bool), u64>,
    /// The moves and restores in progress, with the epoch at which they began.
    relocating: BTreeMap<SandboxId, (StorageOperation, u64)>,
}

/// The effect that a command has on the counts if it succeeds.
#[derive(Debug, Clone, Copy)]
pub(crate) enum OperationStep {
    Ends(StorageOperation, bool),
    Begins(SandboxId, StorageOperation, u64),
    Recovers(SandboxId),
}

impl Operations {
    /// Returns the steps of a batch that is about to be applied, by the position of their command.
    pub(crate) fn steps(state: &State, batch: &v1::CommandBatch) -> Vec<(usize, OperationStep)> {
        let mut steps = Vec::new();
        for (position, command) in batch.commands.iter().enumerate() {
            if let Some(What::Storage(storage)) = &command.what
                && let Some(change) = &storage.what
                && let Some(step) = step(state, change)
            {
                steps.push((position, step));
            }
        }
        steps
    }

    /// Follows an applied batch. Only the leader counts, so that a replay of the log adds nothing.
    pub(crate) fn follow(
        &mut self,
        state: &State,
        steps: Vec<(usize, OperationStep)>,
        results: &[Result<ApplyResult, Refusal>],
        leads: bool,
    ) {
        let mut ended = Vec::new();
        for (position, step) in steps {
            match step {
                _ if !results.get(position).is_some_and(Result::is_ok) => {}
                OperationStep::Ends(operation, succeeded) => ended.push((operation, succeeded)),
                OperationStep::Begins(id, operation, epoch) => {
                    self.relocating.insert(id, (operation, epoch));
                }
                OperationStep::Recovers(id) => {
                    ended.push((StorageOperation::Recovery, true));
                    ended.extend(
                        self.relocating.remove(&id).map(|(operation, _)| (operation, false)),
                    );
                }
            }
        }

        // A move or restore has ended when its relocation is gone. It succeeded if the epoch has grown.
        self.relocating.retain(|id, (operation, epoch)| {
            let Some(sandbox) = state.sandboxes.get(*id).and_then(|record| record.sandbox.as_ref())
            else {
                return false;
            };
            if sandbox.relocation().is_none() {
                ended.push((*operation, sandbox.epoch > *epoch));
            }
            sandbox.relocation().is_some()
        });

        if leads {
            for key in ended {
                *self.ended.entry(key).or_default() += 1;
            }
        }
    }
}

fn step(state: &State, change: &Change) -> Option<OperationStep> {
    match change {
        Change::Report(command) => {
            let report = command.report.as_ref()?;
            let id = CheckpointId::try_from(report.checkpoint_id.as_slice()).ok()?;
            let checkpoint = state.checkpoints.get(id)?;
            let node = state.nodes.id_of(&command.node)?.to_vec();
            let succeeded = !matches!(report.outcome, Some(Outcome::Failed(_)));

            // A repeated report is not counted: the checkpoint is no longer pending, or the node is no
            // longer among its fetchers.
            match checkpoint.state() {
                CheckpointState::Pending => {
                    Some(OperationStep::Ends(StorageOperation::Checkpoint, succeeded))
                }
                _ if matches!(report.outcome, Some(Outcome::Taken(_) | Outcome::NoDisk(_))) => None,
                _ if checkpoint.fetchers.contains(&node) => {
                    Some(OperationStep::Ends(StorageOperation::Copy, succeeded))
                }
                _ => None,
            }
        }
        Change::Relocate(relocate) => {
            let id = SandboxId::try_from(relocate.id.as_slice()).ok()?;
            let operation = if relocate.restore_id.is_empty() {
                StorageOperation::Move
            } else {
                StorageOperation::Restore
            };
            Some(OperationStep::Begins(id, operation, relocate.expect_epoch))
        }
        Change::Recover(recover) => {
            SandboxId::try_from(recover.id.as_slice()).ok().map(OperationStep::Recovers)
        }
        _ => None,
    }
}
