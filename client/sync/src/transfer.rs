//! The files stream to the guest, and the transfers over it. Nothing here decides what to transfer.

pub(crate) mod background;
pub(crate) mod dedup;
pub(crate) mod digests;
pub(crate) mod fetch;
pub(crate) mod link;
pub(crate) mod lookup;
pub(crate) mod progress;
pub(crate) mod read_ahead;

/// Paths in one LOOKUP or GET.
pub(crate) const REQUEST_PATHS_MAX: usize = 512;
