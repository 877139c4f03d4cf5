//! The sandbox lifecycle: runs the sans-IO core and executes its effects.
//!
//! [`driver`] owns the core's event loop, and [`executor`] prepares, starts, pauses and destroys
//! sandboxes for it. The other modules hold fork snapshots, memory images, the pool of ready guests, the
//! initial upload of a folder, the guest configuration, the repair of disks and the cleanup after a
//! crash.

pub mod cleanup;
pub mod driver;
pub mod executor;
pub mod forks;
pub mod guest_config;
pub(crate) mod hibernation;
pub mod ready;
mod repair;
pub(crate) mod start_snapshots;
mod upload;
mod warm_up;

#[doc(hidden)]
pub use upload::fuzz as fuzz_initial_upload;
