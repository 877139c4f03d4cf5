//! Replication: the raft-rs replica, the formats of log entries and snapshots, and the write-ahead
//! log.

pub(crate) mod clocks;
pub mod command;
pub(crate) mod membership;
pub(crate) mod proposals;
pub(crate) mod replica;
pub mod snapshot;
mod storage;
pub mod wal;
