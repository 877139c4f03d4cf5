//! Implements this crate's hosts with the workspace library, so that the tools behave as `tow`'s
//! commands do.

pub mod gateway;
mod host;
pub mod workspace;
