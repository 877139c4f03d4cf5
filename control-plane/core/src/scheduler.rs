//! Scheduling: places sandboxes and images on nodes, and moves sandboxes off lost or draining
//! nodes.
//!
//! `placement`, `ranking` and `fragmentation` choose a node. `create`, `preempt`, `drain`
//! and `reschedule` run on the leader and propose the resulting commands. `autoscale` does the same
//! for the sizes that `pool_size` computes, and `run_sets` for the attempts of run sets.
//! `moves` chooses where a sandbox goes with its disk, and `storage` looks after checkpoints.

pub(crate) mod autoscale;
mod create;
mod drain;
pub mod fragmentation;
pub(crate) mod image_placement;
pub(crate) mod image_review;
pub(crate) mod last_copies;
pub(crate) mod liveness;
mod moves;
pub mod placement;
mod pool_size;
pub(crate) mod preempt;
pub mod ranking;
mod recovery;
mod reschedule;
pub(crate) mod run_sets;
pub(crate) mod services;
pub(crate) mod storage;

pub use crate::capacity::{gpus, resources};
