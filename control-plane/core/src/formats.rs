//! The encodings of log entries and snapshots.

pub mod command;
pub(crate) mod negotiated;
pub mod snapshot;
