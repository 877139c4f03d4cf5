//! Integration tests of the control plane, as real processes. One binary, because each link costs
//! seconds.

mod bootstrap;
mod checkpoints;
mod common;
mod errors;
mod kill;
mod members;
mod metrics;
mod nodes;
mod secrets;
mod service;
mod snapshots;
mod supervised;
mod unattended;
