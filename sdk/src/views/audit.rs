//! The views of the audit log.

use schemars::JsonSchema;
use serde::Serialize;
use towline_proto::v1;
use towline_rpc::identity::hex;

use super::non_empty;

/// An entry of the audit log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct AuditEntryView {
    /// Always `towline.audit-entry/1`.
    pub schema: &'static str,
    /// The position in the log, from 1.
    pub sequence: u64,
    /// The time, in Unix milliseconds.
    pub time_ms: u64,
    /// The caller's name. Null for the roles `anonymous` and `system`.
    pub actor: Option<String>,
    /// `user`, `operator`, `token`, `node`, `member`, `anonymous` or `system`.
    pub role: String,
    /// The user for whom a scoped token's holder or a node acted.
    pub on_behalf_of: Option<String>,
    /// The action, such as `sandbox.create`.
    pub action: String,
    /// The object's name.
    pub target: Option<String>,
    /// The object's id.
    pub target_id: Option<String>,
    /// The object's project, or else the caller's.
    pub project: Option<String>,
    /// The user who owns the object.
    pub owner: Option<String>,
    /// The action's arguments, for display.
    pub detail: Option<String>,
    /// The reason for a refusal, such as `FORBIDDEN`. Null if the action was carried out.
    pub refusal: Option<String>,
    /// The number of refusals that the entry summarises, or 0.
    pub count: u32,
    /// The hexadecimal SHA-256 that chains the entry to the one before it.
    pub hash: String,
}

impl From<&v1::AuditEntry> for AuditEntryView {
    fn from(entry: &v1::AuditEntry) -> Self {
        let event = entry.event.clone().unwrap_or_default();
        Self {
            schema: "towline.audit-entry/1",
            sequence: entry.sequence,
            time_ms: entry.time_ms,
            actor: non_empty(&event.actor),
            role: event.role,
            on_behalf_of: non_empty(&event.on_behalf_of),
            action: event.action,
            target: non_empty(&event.target),
            target_id: non_empty(&event.target_id),
            project: non_empty(&event.project),
            owner: non_empty(&event.owner),
            detail: non_empty(&event.detail),
            refusal: non_empty(&event.refusal),
            count: event.count,
            hash: hex(&entry.hash),
        }
    }
}

/// The extent and the limits of the audit log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct AuditStatusView {
    /// Always `towline.audit-status/1`.
    pub schema: &'static str,
    /// Whether anything is recorded.
    pub enabled: bool,
    /// The oldest retained entry.
    pub first_sequence: u64,
    /// The newest entry.
    pub last_sequence: u64,
    /// The age at which entries are dropped.
    pub retention_s: u64,
    /// The number of entries beyond which the oldest are dropped.
    pub entries_max: u64,
    /// The hexadecimal Ed25519 key that verifies checkpoints.
    pub public_key: String,
}

impl From<&v1::AuditStatus> for AuditStatusView {
    fn from(status: &v1::AuditStatus) -> Self {
        let settings = status.settings.unwrap_or_default();
        Self {
            schema: "towline.audit-status/1",
            enabled: status.enabled,
            first_sequence: status.first_sequence,
            last_sequence: status.last_sequence,
            retention_s: settings.retention_s,
            entries_max: settings.entries_max,
            public_key: hex(&status.public_key),
        }
    }
}
