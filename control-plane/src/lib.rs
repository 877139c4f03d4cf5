//! The control plane's server: the write-ahead log, peer transport, gRPC API and telemetry around
//! `towline-control-core`.
//!
//! [`start`] opens the data directory and serves. The core makes all decisions.

mod api;
mod autoscale_hook;
pub mod backup;
pub mod bootstrap;
#[doc(hidden)]
mod compat;
pub mod config;
pub mod disk;
pub mod driver;
mod health;
mod http;
mod join;
pub mod keys;
pub mod log_store;
pub mod metrics;
mod modes;
pub mod offline;
pub mod peers;
pub mod recovery;
mod rotation;
mod sealing;
mod secrets;
mod serve;
mod snapshot_receiver;
mod traces;

pub use config::Config;
pub use serve::{Running, start};
