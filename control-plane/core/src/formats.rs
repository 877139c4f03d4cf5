//! The encodings of log entries and snapshots.

pub mod command;
pub mod snapshot;
