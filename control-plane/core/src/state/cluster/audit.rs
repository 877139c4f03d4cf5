//! The audit log: a bounded hash chain of entries.
//!
//! The leader words each event. Applying adds only the sequence number, the time, the hash and the
//! names in a command's result, so that members of different releases compute the same chain.

use std::collections::BTreeMap;
use std::ops::Range;

use towline_audit::{GENESIS, entry_hash};
use towline_proto::ids::{CheckpointId, DiskId, RunSetId, SandboxId, ShareId, TokenId};
use towline_proto::v1::{self, AuditEntry, AuditEvent, AuditRecord, AuditSettings};

use crate::refusal::Refusal;
use crate::state::table::Table;
use crate::state::workloads::run_sets::name_of;
use crate::state::{ApplyResult, Changes, State};

/// The actions that end a user and a project. A later one of the same name is another.
pub(crate) const USER_DELETE: &str = "user.delete";
pub(crate) const PROJECT_DELETE: &str = "project.delete";

/// The retained entries.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AuditLog {
    /// Absent until the log is enabled.
    settings: Option<AuditSettings>,
    dropped_sequence: u64,
    dropped_hash: Vec<u8>,
    entries: Table<u64, AuditEntry>,
    /// The newest retained entry that deletes a user or a project, by action and name.
    deletions: BTreeMap<(String, String), u64>,
}

impl AuditLog {
    /// Returns the settings, or `None` if the log was never enabled.
    pub fn settings(&self) -> Option<AuditSettings> {
        self.settings
    }

    /// Returns the sequence numbers of the retained entries.
    pub fn retained(&self) -> Range<u64> {
        let first = self.dropped_sequence + 1;
        first..first + self.entries.len() as u64
    }

    /// Looks up a retained entry.
    pub fn get(&self, sequence: u64) -> Option<&AuditEntry> {
        self.entries.get(&sequence)
    }

    /// Returns the sequence number up to which entries with this name are about a deleted user or
    /// project, or 0. `action` is [`USER_DELETE`] or [`PROJECT_DELETE`].
    pub(crate) fn deleted_at(&self, action: &str, name: &str) -> u64 {
        self.deletions.get(&(action.to_owned(), name.to_owned())).copied().unwrap_or(0)
    }

    pub(crate) fn count(&self) -> usize {
        self.entries.len()
    }

    /// Returns the hash of a retained entry, and otherwise that of the newest dropped one.
    pub(crate) fn hash_at(&self, sequence: u64) -> &[u8] {
        self.get(sequence).map_or(&self.dropped_hash, |entry| &entry.hash)
    }

    pub(in crate::state) fn configure(&mut self, settings: AuditSettings) -> ApplyResult {
        if self.settings.replace(settings).is_none() {
            self.dropped_hash = GENESIS.to_vec();
        }
        ApplyResult::Nothing
    }

    pub(in crate::state) fn append(&mut self, event: AuditEvent, time_ms: u64) -> ApplyResult {
        if self.settings.is_some() {
            let sequence = self.retained().end;
            let mut entry = AuditEntry { sequence, time_ms, event: Some(event), hash: Vec::new() };
            entry.hash = entry_hash(self.hash_at(sequence - 1), &entry);
            self.deletions.extend(deletion(&entry).map(|key| (key, sequence)));
            self.entries.insert(sequence, entry);
        }
        ApplyResult::Nothing
    }

    /// Drops the entries that are too old or too many.
    pub(in crate::state) fn trim(&mut self, now_ms: u64) {
        let Some(AuditSettings { retention_s, entries_max }) = self.settings else { return };
        while let Some(oldest) = self.entries.get(&(self.dropped_sequence + 1)) {
            let is_old = now_ms.saturating_sub(oldest.time_ms) / 1000 >= retention_s;
            if !is_old && self.entries.len() as u64 <= entries_max {
                break;
            }
            self.dropped_hash.clone_from(&oldest.hash);
            self.dropped_sequence += 1;
            if let Some(key) = deletion(oldest)
                && self.deletions.get(&key) == Some(&oldest.sequence)
            {
                self.deletions.remove(&key);
            }
            self.entries.remove(&self.dropped_sequence);
        }
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &AuditEntry> {
        self.entries.values()
    }

    /// Returns the stored form, without the entries.
    pub(crate) fn to_empty_record(&self) -> Option<AuditRecord> {
        Some(AuditRecord {
            settings: Some(self.settings?),
            dropped_sequence: self.dropped_sequence,
            dropped_hash: self.dropped_hash.clone(),
            entries: Vec::new(),
        })
    }

    pub(crate) fn from_record(record: AuditRecord) -> Result<Self, Refusal> {
        let AuditRecord { settings, dropped_sequence, dropped_hash, entries: stored } = record;
        let mut entries = Table::default();
        let mut deletions = BTreeMap::new();
        let mut previous = dropped_sequence;
        for entry in stored {
            if previous.checked_add(1) != Some(entry.sequence) {
                return Err(Refusal::invalid(format!("the audit log has a gap after {previous}")));
            }
            previous = entry.sequence;
            deletions.extend(deletion(&entry).map(|key| (key, entry.sequence)));
            entries.insert(entry.sequence, entry);
        }
        if previous > u64::MAX / 2 {
            return Err(Refusal::invalid("the audit log's sequence numbers are out of range"));
        }
        Ok(Self { settings, dropped_sequence, dropped_hash, entries, deletions })
    }
}

/// Returns the action and the name of an entry that deletes a user or a project.
fn deletion(entry: &AuditEntry) -> Option<(String, String)> {
    let event = entry.event.as_ref()?;
    let is_deletion = matches!(event.action.as_str(), USER_DELETE | PROJECT_DELETE);
    (is_deletion && event.refusal.is_empty()).then(|| (event.action.clone(), event.target.clone()))
}

impl State {
    /// Applies a command, and records `event` unless the command is refused or is a retry.
    pub(in crate::state) fn apply_audited(
        &mut self,
        command: &v1::Command,
        event: Option<&AuditEvent>,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        // The retry must be recognised first, because applying the command stores its response.
        let is_retry = event.is_some()
            && command
                .idempotency
                .as_ref()
                .is_some_and(|key| self.dedup.stored_response(key).is_some());
        let result = self.apply_once(command, changes)?;

        if !is_retry && let Some(event) = event {
            for event in completed(event, &result) {
                self.audit.append(event, self.now_ms);
            }
        }
        Ok(result)
    }
}

/// Returns one event for each object in a result, with the object's names.
fn completed(event: &AuditEvent, result: &ApplyResult) -> Vec<AuditEvent> {
    let event = event.clone();
    match result {
        ApplyResult::Sandbox(sandbox) => vec![on_sandbox(event, sandbox)],
        ApplyResult::Several(sandboxes) => {
            sandboxes.iter().map(|sandbox| on_sandbox(event.clone(), sandbox)).collect()
        }
        ApplyResult::RunSet(set) => vec![AuditEvent {
            target: name_of(set).to_owned(),
            target_id: id_text::<RunSetId>(&set.id),
            project: set.project.clone(),
            owner: set.owner.clone(),
            ..event
        }],
        ApplyResult::Checkpoint(checkpoint) => vec![on_checkpoint(event, checkpoint)],
        ApplyResult::Disk(disk) => vec![on_disk(event, disk)],
        ApplyResult::Share(share) => {
            let detail = format!("{} {}", id_text::<ShareId>(&share.id), event.detail);
            vec![AuditEvent { detail, ..event }]
        }
        ApplyResult::Token(id) => vec![AuditEvent { target_id: TokenId::to_string(id), ..event }],
        _ => vec![event],
    }
}

/// Makes a sandbox the target of an event.
pub(crate) fn on_sandbox(event: AuditEvent, sandbox: &v1::Sandbox) -> AuditEvent {
    AuditEvent {
        target: sandbox.spec.as_ref().map(|spec| spec.name.clone()).unwrap_or_default(),
        target_id: id_text::<SandboxId>(&sandbox.id),
        project: sandbox.project.clone(),
        owner: sandbox.owner.clone(),
        ..event
    }
}

/// Makes a checkpoint the target of an event.
pub(crate) fn on_checkpoint(event: AuditEvent, checkpoint: &v1::Checkpoint) -> AuditEvent {
    AuditEvent {
        target: checkpoint.name.clone(),
        target_id: id_text::<CheckpointId>(&checkpoint.id),
        project: checkpoint.project.clone(),
        owner: checkpoint.owner.clone(),
        ..event
    }
}

/// Makes a named disk the target of an event.
pub(crate) fn on_disk(event: AuditEvent, disk: &v1::Disk) -> AuditEvent {
    AuditEvent {
        target: disk.name.clone(),
        target_id: id_text::<DiskId>(&disk.id),
        project: disk.project.clone(),
        owner: disk.owner.clone(),
        ..event
    }
}

/// Returns the printed form of an id, or nothing if it is malformed.
pub(crate) fn id_text<Id: for<'a> TryFrom<&'a [u8]> + ToString>(bytes: &[u8]) -> String {
    Id::try_from(bytes).map(|id| id.to_string()).unwrap_or_default()
}
