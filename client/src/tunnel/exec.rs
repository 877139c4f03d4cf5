//! A command in a guest that outlives every hop between it and us.
//!
//! `client.rs` decides (offsets, acknowledgements, resume; no IO), `away.rs` how long a link is waited
//! for, `driver.rs` carries (streams, signals, time), `stdin.rs` and `output.rs` touch our own
//! descriptors. Whatever breaks in between, each byte of input and output passes exactly once.

mod away;
mod detach;
mod driver;
mod output;
mod signals;
mod stdin;

pub use away::patience;
pub use driver::{DialError, Dialer, Ended, Fate, Io, Verdict, Wire, follow, run};

#[doc(hidden)]
pub use crate::compat::exec::*;
