//! Checkpoints and named disks, and the moves and restores that use them.

pub mod checkpoints;
pub mod disks;
pub(crate) mod relocation;
pub(crate) mod storage;
pub(super) mod storage_specs;
mod transit;
