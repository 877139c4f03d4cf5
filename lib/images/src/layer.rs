//! Converts an OCI layer (a compressed tar archive of changes) to a read-only layer disk.
//!
//! [`compression`] decompresses within limits, [`tree`] applies the entries on top of the lower
//! layers' [`listing`], [`normalize`] writes the result as a plain tar stream, and [`squashfs`]
//! pipes that into `mksquashfs`. No file of a layer is ever created on the host.

pub(crate) mod compression;
pub(crate) mod listing;
pub(crate) mod normalize;
pub(crate) mod squashfs;
pub(crate) mod tree;
