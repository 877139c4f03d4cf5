//! Streams between the client and a guest, through the daemon: commands, terminals and connections.
//!
//! The daemon and the node only splice streams; the endpoints of each protocol are `tow` and the
//! guest agent. Everything a guest sends is validated before use.

pub mod exec;
pub mod terminal;
pub mod tty;

#[doc(hidden)]
pub use crate::compat::tunnel::*;
