//! The control plane's own records: its members, keys, audit log and stored responses.

pub mod audit;
pub mod dedup;
mod keys;
pub mod members;
pub mod recovery;
pub(crate) mod ring;
