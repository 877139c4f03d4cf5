//! The state that a member reads from its disk when it starts.

use towline_proto::v1;

/// The durable state read at startup.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Recovered {
    /// The newest snapshot.
    pub snapshot: Option<v1::SnapshotRecord>,
    /// The newest term, vote and commit.
    pub hard_state: v1::HardState,
    /// Contiguous log entries. Those that the snapshot covers are ignored.
    pub entries: Vec<v1::LogEntry>,
}
