//! Checkpoints and named disks, and the moves and restores that use them.

pub mod checkpoints;
pub mod disks;
mod readers;
pub(crate) mod relocation;
mod sources;
pub(crate) mod storage;
pub(crate) mod storage_specs;
pub(crate) mod transit;
