//! The view of a key rotation.

use schemars::JsonSchema;
use serde::Serialize;
use towline_proto::v1;

use super::{enum_name, non_zero};

/// The cluster's CA and ticket keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct KeysView {
    /// Always `towline.keys/1`.
    pub schema: &'static str,
    /// A number that increases with each phase.
    pub generation: u64,
    /// `stable`, `staged`, `rotated` or `retiring`.
    pub phase: String,
    /// The start of the phase, in Unix milliseconds. Null if the keys were never rotated.
    pub since_ms: Option<u64>,
    /// The SHA-256 of each trusted CA certificate, oldest first.
    pub ca_sha256: Vec<String>,
    /// The id of each trusted ticket key, oldest first.
    pub ticket_key_ids: Vec<String>,
    /// The members that have not confirmed this generation.
    pub pending_members: Vec<String>,
    /// The nodes that have not confirmed this generation.
    pub pending_nodes: Vec<String>,
}

impl From<&v1::KeyStatus> for KeysView {
    fn from(status: &v1::KeyStatus) -> Self {
        Self {
            schema: "towline.keys/1",
            generation: status.generation,
            phase: enum_name(status.phase().as_str_name(), "KEY_PHASE_"),
            since_ms: non_zero(status.since_ms),
            ca_sha256: status.ca_sha256.clone(),
            ticket_key_ids: status.ticket_key_ids.clone(),
            pending_members: status.pending_members.clone(),
            pending_nodes: status.pending_nodes.clone(),
        }
    }
}
