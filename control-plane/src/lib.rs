//! The control plane's driver: write-ahead log, other members, API, telemetry around `towline-control-core`.
//!
//! `start` opens the data directory and serves; `main` is only arguments and signals. Left out:
//! every decision (the core) and how bytes are carried (`towline-link`).

mod api;
pub mod bootstrap;
pub mod config;
pub mod disk;
pub mod driver;
mod join;
pub mod keys;
pub mod log_store;
pub mod metrics;
pub mod offline;
pub mod peers;
pub mod recovery;
mod serve;
mod snapshot_receiver;
mod traces;

pub use config::Config;
pub use serve::{Running, start};
