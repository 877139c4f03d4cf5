//! Replication: the raft-rs replica and the write-ahead log.

pub(crate) mod clocks;
pub(crate) mod membership;
pub(crate) mod recovered;
pub(crate) mod replica;
mod storage;
pub mod wal;

pub use crate::formats::{command, snapshot};
