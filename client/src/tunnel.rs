//! Bytes between this machine and a guest, by way of the daemon: commands, terminals and connections.
//!
//! The daemon and the node only splice; the two ends of every protocol here are `tow` and the
//! guest agent. What a guest sends is checked here before it touches anything.

pub(crate) mod blocked;
pub mod exec;
pub mod guest;
pub mod terminal;
pub mod tty;

#[doc(hidden)]
pub use crate::compat::tunnel::*;
