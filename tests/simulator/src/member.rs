//! A simulated member: its core, its log, and a disk that survives crashes.

use towline_control_core::raft::snapshot;
use towline_control_core::raft::wal::{Wal, stream_snapshot};
use towline_control_core::{Config, ControlPlane, Effect, Input, Now, State};
use towline_proto::v1::{ConfState, HardState, MemberRecord, SnapshotRecord, WalRecord};

use crate::bugs::Bug;
use crate::disk::SimDisk;

/// A small segment size, so that runs span many segments.
const SEGMENT_BYTES: u64 = 16 << 10;
/// A short snapshot interval, so that runs take and send many snapshots.
const SNAPSHOT_ENTRIES: u64 = 60;
/// The normal clock skew between members with consecutive ids.
pub(crate) const CLOCK_SKEW_MS: u64 = 777;

/// Returns the true wall-clock time.
pub(crate) fn true_ms(now: u64) -> u64 {
    1_800_000_000_000 + now
}

#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) id: u64,
    pub(crate) life: u64,
    pub(crate) core: Option<ControlPlane>,
    pub(crate) disk: SimDisk,
    wal: Option<Wal<SimDisk>>,
    /// The completion time of the latest write. Writes complete in order.
    written_at: u64,
    /// The applied index that `new_index` last returned.
    checked_index: Option<u64>,
    /// The time until which the process is paused.
    pub(crate) paused_until: u64,
    /// The member list that the core last published to the driver.
    pub(crate) published_members: Vec<MemberRecord>,
    pub(crate) machine: Machine,
    /// Whether it was lost for good.
    pub(crate) is_lost: bool,
    /// Whether it began as the only member of a recovered control plane.
    is_recovered: bool,
}

/// Faults of a member's machine, which persist across restarts.
#[derive(Debug, Default)]
pub(crate) struct Machine {
    /// The clock's offset, and the time until which it applies.
    pub(crate) ahead_ms: i64,
    pub(crate) wrong_until: u64,
    /// The time until which the disk is stalled.
    pub(crate) stalled_until: u64,
    /// The time since which a sync has been stalled while other members could lead.
    pub(crate) waits_since: Option<u64>,
    /// Whether the next sync fails.
    pub(crate) fails: bool,
    /// The duration of a crash that waits for a sync during which a client awaits its response.
    pub(crate) crashes_for_ms: Option<u64>,
}

/// A write in progress: its completion input, and whether it needs a sync.
#[derive(Debug)]
pub(crate) struct Writing {
    pub(crate) input: Input,
    pub(crate) sync: bool,
}

fn describe(error: towline_control_core::raft::wal::WalError) -> String {
    error.to_string()
}

impl Member {
    pub(crate) fn new(id: u64) -> Self {
        Self {
            id,
            life: 0,
            core: None,
            disk: SimDisk::default(),
            wal: None,
            written_at: 0,
            checked_index: None,
            paused_until: 0,
            published_members: Vec::new(),
            machine: Machine::default(),
            is_lost: false,
            is_recovered: false,
        }
    }

    /// Returns the member that continues alone with a recovered state.
    pub(crate) fn recovered(id: u64, state: &State, index: u64, term: u64) -> Result<Self, String> {
        let member = Self { is_recovered: true, ..Self::new(id) };
        let group = ConfState { voters: vec![id], ..Default::default() };
        let state = snapshot::encode(state);
        let snapshot = SnapshotRecord { index, term, conf_state: Some(group), state };
        let hard_state = Some(HardState { term, vote: 0, commit: index });

        let opened = Wal::open_sized(member.disk.clone(), id, SEGMENT_BYTES);
        let record = WalRecord { hard_state, ..Default::default() };
        let result = opened.and_then(|(mut wal, _)| wal.install(&snapshot, record));
        result.map_err(|error| error.to_string())?;
        Ok(member)
    }

    /// Starts the member. `members` is the group's initial size.
    pub(crate) fn start(&mut self, seed: u64, members: u64, bug: Bug) -> Result<(), String> {
        let voters = match bug {
            Bug::QuorumOfOne => vec![self.id],
            _ if self.is_recovered => vec![self.id],
            _ => (1..=members).collect::<Vec<u64>>(),
        };
        let opened = Wal::open_sized(self.disk.clone(), self.id, SEGMENT_BYTES);
        let (wal, mut recovered) =
            opened.map_err(|error| format!("member {} after a crash: {error}", self.id))?;

        // These planted bugs corrupt what the member has read from its log.
        if bug == Bug::TailDropped {
            recovered.entries.pop();
            let last = recovered.entries.last().map_or(0, |entry| entry.index);
            let base = recovered.snapshot.as_ref().map_or(0, |snapshot| snapshot.index);
            let commit = &mut recovered.hard_state.commit;
            *commit = (*commit).min(last.max(base));
        }
        if bug == Bug::GroupForgotten
            && let Some(snapshot) = &mut recovered.snapshot
        {
            snapshot.conf_state = Some(ConfState { voters: voters.clone(), ..Default::default() });
        }

        let config = Config {
            member: self.id,
            voters: voters.clone(),
            cluster_id: "cluster_sim".to_owned(),
            name: format!("m{}", self.id),
            address: format!("m{}:1", self.id),
            seed: [seed ^ self.id, seed ^ (self.life << 32)],
            snapshot_entries: SNAPSHOT_ENTRIES,
        };

        let mut core = ControlPlane::new(config, recovered)?;
        // Half of the clusters have an audit log, whose chain is part of the state that must agree.
        if seed % 2 == 1 {
            core.audit_new_cluster();
        }

        self.core = Some(core);
        self.wal = Some(wal);
        self.written_at = 0;
        Ok(())
    }

    pub(crate) fn crash(&mut self) {
        self.core = None;
        self.wal = None;
        self.checked_index = None;
        self.published_members.clear();
        self.life += 1;
    }

    /// Returns whether `id` is in the group, as this member sees it.
    pub(crate) fn is_member(&self, id: u64) -> bool {
        let members = self.core.as_ref().map(ControlPlane::members).unwrap_or_default();
        members.iter().filter_map(|member| member.record.as_ref()).any(|record| record.id == id)
    }

    pub(crate) fn step(&mut self, now: u64, input: Input) -> Vec<Effect> {
        // Members' clocks differ, and nothing must depend on their agreement.
        let ahead_ms = if now < self.machine.wrong_until { self.machine.ahead_ms } else { 0 };
        let unix_ms = true_ms(now) + self.id * CLOCK_SKEW_MS;
        let now = Now { mono_ms: now, unix_ms: unix_ms.saturating_add_signed(ahead_ms) };
        self.core.as_mut().map_or_else(Vec::new, |core| core.step(now, input))
    }

    /// Performs a write effect and returns its pending completion.
    pub(crate) fn write(&mut self, effect: Effect) -> Result<Option<Writing>, String> {
        let Some(wal) = &mut self.wal else { return Ok(None) };

        let writing = match effect {
            Effect::Persist { number, entries, hard_state, sync } => {
                if sync {
                    wal.append(&WalRecord { entries, hard_state, restored: 0 })
                        .map_err(describe)?;
                }
                Writing { input: Input::Persisted(number), sync }
            }
            Effect::InstallSnapshot { number, snapshot, hard_state, entries } => {
                let record = WalRecord { entries, hard_state: Some(hard_state), restored: 0 };
                wal.install(&snapshot, record).map_err(describe)?;
                Writing { input: Input::Persisted(number), sync: false }
            }
            Effect::SaveSnapshot(snapshot) => {
                wal.sync().map_err(describe)?;
                let index = stream_snapshot(wal.disk_mut(), *snapshot);
                let index = index.map_err(|error| error.to_string())?;
                wal.snapshot_written(index).map_err(describe)?;
                Writing { input: Input::SnapshotSaved(index), sync: false }
            }
            Effect::EncodeSnapshot(snapshot) => {
                Writing { input: Input::SnapshotEncoded(snapshot.encode()), sync: false }
            }
            Effect::Compact(through) => {
                wal.compact(through).map_err(describe)?;
                return Ok(None);
            }
            _ => return Ok(None),
        };
        Ok(Some(writing))
    }

    /// Returns the completion time of a write, no earlier than that of previous writes.
    pub(crate) fn written_at(&mut self, time: u64) -> u64 {
        self.written_at = self.written_at.max(time);
        self.written_at
    }

    pub(crate) fn sync(&mut self) -> Result<(), String> {
        self.wal.as_mut().map_or(Ok(()), |wal| wal.sync().map_err(|error| error.to_string()))
    }

    /// Returns the applied index, if it has changed since the last call.
    pub(crate) fn new_index(&mut self) -> Option<u64> {
        let index = self.core.as_ref()?.applied_index();
        let previous = self.checked_index.replace(index);
        if previous == Some(index) { None } else { Some(index) }
    }
}
