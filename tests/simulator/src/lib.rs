//! Deterministic simulation of the control plane's and the node agent's cores, with clients, disks
//! that lose writes, and a network that drops, delays and partitions. Invariants are checked after
//! every event.
//!
//! [`run`] plays one seed: it injects faults for a while, lets the cluster settle, then checks that
//! every acknowledged change exists exactly once and that every node has its desired state. The
//! same seed gives the same `trace`. The simulation uses no async runtime, clock or threads.
//! Planted bugs prove that the checkers work. [`run_day`] plays a day of an autoscaled pool.

mod client;
mod day;
mod disk;
mod event;
#[cfg(test)]
mod failover_tests;
mod keeper;
mod ledger;
mod member;
mod node;
mod operator;
mod policies;
mod rng;
mod watcher;
mod world;

pub use day::{DayReport, run_day};
pub use world::{Bug, Failure, Report, Setup, run};
