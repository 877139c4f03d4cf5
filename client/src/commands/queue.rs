//! The released path of the flag that queues a creation.

#[doc(hidden)]
pub use crate::args::WaitArgs;
