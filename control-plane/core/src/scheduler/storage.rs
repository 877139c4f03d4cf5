//! The leader's scan of storage. It orders periodic checkpoints, repairs the copies of checkpoints,
//! and ends the work that waits for an unresponsive node.
//!
//! A new leader can resume at any point, and the state machine checks each proposal again.

use std::collections::BTreeMap;

use towline_proto::ids::{CheckpointId, SandboxId};
use towline_proto::v1::report_checkpoint_request::Outcome;
use towline_proto::v1::storage_command::What;
use towline_proto::v1::{self, Checkpoint, CheckpointKind, CheckpointState, RelocationStep};

use crate::formats::command::{CHECKPOINTS, RESTARTS, REVISED_RULES, internal};
use crate::formats::negotiated::cluster_version;
use crate::proposals::Waiter;
use crate::scheduler::Scheduler;
use crate::state::State;
use crate::state::data::checkpoints::removed::has_expired;
use crate::state::data::checkpoints::{
    checkpoint_id, created_ms, is_being_copied, is_final, is_pending,
};
use crate::state::data::storage::interval_s;
use crate::state::fleet::nodes::{has_disk_pressure, is_ready};
use crate::state::workloads::sleep::is_of_paused_sleep;

/// Ticks between scans.
const SCAN_INTERVAL_TICKS: u64 = 5;
/// Sandboxes and checkpoints that one tick examines. The next tick continues after them.
const PER_TICK_MAX: usize = 256;
/// Time that a node has to stop a sandbox for a move or a restore.
const STOP_TIMEOUT_MS: u64 = 5 * 60 * 1000;
/// Delay before a failed checkpoint of a stopped sandbox is ordered again.
const RETRY_MS: u64 = 10 * 1000;
/// Bounds of the delay between repeated attempts, which doubles each time.
const BACKOFF_MS: std::ops::RangeInclusive<u64> = 1000..=60 * 1000;

/// The leader's soft state.
#[derive(Debug, Default)]
pub(crate) struct StorageScan {
    /// The last sandbox and the last checkpoint that the scan in progress has examined.
    sandbox_cursor: Option<SandboxId>,
    cursor: Option<CheckpointId>,
    /// The attempts for each checkpoint that needs a copy, and each sandbox that a drain moves.
    attempts: BTreeMap<Vec<u8>, Attempts>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Attempts {
    count: u32,
    next_ms: u64,
}

impl StorageScan {
    fn is_in_progress(&self) -> bool {
        self.sandbox_cursor.is_some() || self.cursor.is_some()
    }

    /// Returns whether the delay after the previous attempt for a checkpoint or a sandbox is over.
    pub(crate) fn is_due(&self, id: &[u8], mono_ms: u64) -> bool {
        self.attempts.get(id).is_none_or(|attempts| attempts.next_ms <= mono_ms)
    }

    /// Records an attempt, and returns the number of recent ones.
    pub(crate) fn note_attempt(&mut self, id: &[u8], mono_ms: u64) -> u32 {
        let attempts = self.attempts.entry(id.to_vec()).or_default();
        let delay_ms = (BACKOFF_MS.start() << attempts.count.min(8)).min(*BACKOFF_MS.end());
        attempts.count = attempts.count.saturating_add(1);
        attempts.next_ms = mono_ms + delay_ms;
        attempts.count
    }
}

/// Wraps a decision of the leader as a command.
pub(crate) fn storage_command(what: What) -> v1::Command {
    let command = v1::StorageCommand { what: Some(what), ..Default::default() };
    internal(v1::command::What::Storage(command))
}

impl Scheduler<'_> {
    /// Returns whether decisions about copies must wait for the change to the revised rules.
    pub(crate) fn awaits_revised_rules(&self) -> bool {
        self.state.needs_revised_rules() && cluster_version(self.state) >= REVISED_RULES
    }

    /// Changes to the revised rules, unless that has happened or some member is too old for them.
    pub(crate) fn propose_revised_rules(&mut self) {
        if !self.state.has_revised_rules() && cluster_version(self.state) >= REVISED_RULES {
            self.pending.push((Waiter::Internal, storage_command(What::ReviseRules(true))));
        }
    }

    pub(crate) fn scan_storage(&mut self) {
        let begins_scan = self.ticks.is_multiple_of(SCAN_INTERVAL_TICKS);
        let is_due = begins_scan || self.soft.storage_scan.is_in_progress();
        if !is_due || cluster_version(self.state) < CHECKPOINTS {
            return;
        }
        if self.awaits_revised_rules() {
            return self.propose_revised_rules();
        }

        let now_ms = self.time_ms();
        let mono_ms = self.now.mono_ms;
        let can_release = cluster_version(self.state) >= RESTARTS;
        let state = self.state;
        let scan = &mut self.soft.storage_scan;
        if begins_scan {
            scan.attempts.retain(|_, attempts| mono_ms < attempts.next_ms + BACKOFF_MS.end());
        }

        // A new scan examines both tables. Between scans, only one whose cursor is set continues.
        let count = if begins_scan || scan.sandbox_cursor.is_some() { PER_TICK_MAX } else { 0 };
        let ids: Vec<_> =
            state.sandboxes.with_storage_after(scan.sandbox_cursor).take(count).collect();
        scan.sandbox_cursor = ids.get(PER_TICK_MAX - 1).copied();

        // Each sandbox gets at most one step.
        let mut steps = Vec::new();
        for sandbox in ids.iter().filter_map(|id| state.sandbox(id.as_bytes())) {
            if state.is_withheld(sandbox) {
                continue;
            }
            if let Some(cancel) = cancel_stalled(state, sandbox, now_ms) {
                steps.push(cancel);
            } else if let Some(release) = release(state, scan, sandbox, mono_ms)
                && can_release
            {
                steps.push(release);
            } else {
                steps.extend(order_if_due(state, sandbox, now_ms));
            }
        }

        let count = if begins_scan || scan.cursor.is_some() { PER_TICK_MAX } else { 0 };
        let batch: Vec<_> = state.checkpoints.after(scan.cursor).take(count).collect();
        scan.cursor = batch.get(PER_TICK_MAX - 1).and_then(|last| checkpoint_id(&last.id).ok());

        // The state's own time stands still in a quiet cluster, so expiry is also checked against the
        // leader's time.
        let (obsolete, retained): (Vec<_>, Vec<_>) = batch.into_iter().partition(|checkpoint| {
            state.is_obsolete(checkpoint)
                || (has_expired(checkpoint, now_ms) && !state.awaits_adoption(checkpoint))
        });
        steps.extend(
            retained.into_iter().filter_map(|checkpoint| repair(state, scan, checkpoint, mono_ms)),
        );
        if !obsolete.is_empty() {
            let ids = obsolete.into_iter().map(|checkpoint| checkpoint.id.clone()).collect();
            steps.push(What::Prune(v1::PruneCheckpointsCommand { ids }));
        }

        self.pending
            .extend(steps.into_iter().map(|step| (Waiter::Internal, storage_command(step))));
    }
}

/// Cancels a move or a restore that cannot go on.
fn cancel_stalled(state: &State, sandbox: &v1::Sandbox, now_ms: u64) -> Option<What> {
    let moving = sandbox.relocation()?;
    let is_late = now_ms > moving.since_ms + STOP_TIMEOUT_MS;
    let nodes = [&sandbox.node_id, &moving.node_id];
    let problem =
        match nodes.into_iter().find(|node| !state.node_record(node).is_some_and(is_ready)) {
            Some(node) => format!("node `{}` stopped responding", state.node_name(node)),
            None if is_late && moving.step() == RelocationStep::Stopping => {
                "the sandbox did not stop".to_owned()
            }
            None => return None,
        };

    let id = sandbox.id.clone();
    Some(What::Cancel(v1::CancelRelocationCommand {
        id,
        expect_since_ms: moving.since_ms,
        problem,
    }))
}

/// Takes the named disks away from a writer whose owner has left the project. That owner can still
/// copy files into the sandbox, which must not reach the project's disks.
fn release(
    state: &State,
    scan: &mut StorageScan,
    sandbox: &v1::Sandbox,
    mono_ms: u64,
) -> Option<What> {
    let is_due = state.must_release_disks(sandbox)
        // A deletion saves the disks and releases them by itself.
        && !sandbox.is_deleted()
        && sandbox.relocation().is_none()
        && !state.checkpoints.of_subject(&sandbox.id).any(is_pending)
        && state.check_storage_node(&sandbox.node_id).is_ok()
        && scan.is_due(&sandbox.id, mono_ms);
    if !is_due {
        return None;
    }

    scan.note_attempt(&sandbox.id, mono_ms);
    Some(What::ReleaseDisks(sandbox.id.clone()))
}

/// Orders a sandbox's next automatic checkpoint, if it is due.
fn order_if_due(state: &State, sandbox: &v1::Sandbox, now_ms: u64) -> Option<What> {
    let is_due = if state.saves_at_stop(sandbox) {
        is_final_due(state, sandbox, now_ms)
    } else {
        is_periodic_due(state, sandbox, now_ms)
    };
    if !is_due
        || state.checkpoints.of_subject(&sandbox.id).any(is_pending)
        || state.check_storage_node(&sandbox.node_id).is_err()
    {
        return None;
    }

    Some(What::Order(v1::OrderCheckpointCommand {
        sandbox_id: sandbox.id.clone(),
        kind: CheckpointKind::Automatic.into(),
        ..Default::default()
    }))
}

/// Returns whether a stopped sandbox needs its final checkpoint: none was ordered yet, or all have
/// failed a while ago.
fn is_final_due(state: &State, sandbox: &v1::Sandbox, now_ms: u64) -> bool {
    let checkpoints = state.checkpoints.of_subject(&sandbox.id).rev();
    checkpoints.filter(|checkpoint| is_final(checkpoint, sandbox)).all(|attempt| {
        attempt.state() == CheckpointState::Failed && now_ms >= created_ms(attempt) + RETRY_MS
    })
}

/// Returns whether a running sandbox's interval between checkpoints has passed.
fn is_periodic_due(state: &State, sandbox: &v1::Sandbox, now_ms: u64) -> bool {
    let interval_ms = interval_s(sandbox) * 1000;
    let step = sandbox.relocation().map_or(RelocationStep::Copying, v1::Relocation::step);
    if interval_ms == 0
        || !sandbox.has_guest()
        || !sandbox.desired().is_up()
        || step != RelocationStep::Copying
    {
        return false;
    }

    // The next one waits for the copy of the previous one, so that copies never fall behind.
    let mut checkpoints = state.checkpoints.of_subject(&sandbox.id).rev();
    let latest = checkpoints.find(|checkpoint| checkpoint.kind() == CheckpointKind::Automatic);
    latest.is_none_or(|latest| {
        now_ms >= latest.captured_ms + interval_ms
            && !is_being_copied(latest)
            && !is_of_paused_sleep(latest, sandbox)
    })
}

/// Returns the next change that brings a checkpoint's nodes in line with the cluster's.
fn repair(
    state: &State,
    scan: &mut StorageScan,
    checkpoint: &Checkpoint,
    mono_ms: u64,
) -> Option<What> {
    // A checkpoint that an unresponsive node was to take would otherwise stay pending.
    let checkpoint_id = checkpoint.id.clone();
    if is_pending(checkpoint) && !state.node_record(&checkpoint.node_id).is_some_and(is_ready) {
        let outcome = Some(Outcome::Failed("it stopped responding".to_owned()));
        return Some(What::Report(v1::ReportCheckpointCommand {
            node: state.node_name(&checkpoint.node_id).to_owned(),
            report: Some(v1::ReportCheckpointRequest { checkpoint_id, outcome, fetch_id: 0 }),
        }));
    }

    let mut copy = v1::CopyCheckpointCommand { checkpoint_id, ..Default::default() };
    if let Some(node) = state.surplus_nodes(checkpoint).first() {
        copy.remove.clone_from(node);
    } else if state.lacks_copy(checkpoint) && scan.is_due(&checkpoint.id, mono_ms) {
        // Each attempt tries the next node, in case the previous one is full.
        let attempts = scan.note_attempt(&checkpoint.id, mono_ms) as usize;
        let failures = attempts - usize::from(checkpoint.problem.is_empty());
        let mut peers = state.peers(checkpoint);
        peers.retain(|peer| !state.nodes.get(*peer).is_some_and(has_disk_pressure));
        copy.add = peers.iter().rev().nth(failures.checked_rem(peers.len())?)?.to_vec();
    } else {
        return None;
    }
    Some(What::Copy(copy))
}
