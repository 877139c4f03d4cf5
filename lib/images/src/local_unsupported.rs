//! The client's part of `local.rs` on a system other than Linux, whose programs no sandbox could run.
//! Each function fails, so no image or server exists.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use towline_proto::v1::{LocalContent, LocalContentWanted};

#[doc(hidden)] // internal
#[path = "local/activated.rs"]
pub mod activated;
#[expect(dead_code, reason = "only Linux writes manifests")]
#[path = "local/manifest.rs"]
pub mod manifest;
#[path = "local/rules.rs"]
pub mod rules;

pub use manifest::{BLOCK, Manifest};

/// This system cannot be an image.
#[derive(Debug, thiserror::Error)]
#[error("only a Linux system can be the local image")]
pub struct LocalError;

/// A newly built local image.
#[derive(Debug)]
pub struct Built {
    /// The manifest's file.
    pub path: PathBuf,
}

/// The server of a local image.
#[derive(Debug)]
pub enum Server {}

impl Server {
    /// Returns the image's manifest.
    pub fn manifest(&self) -> &Arc<Manifest> {
        match *self {}
    }

    /// Reads a block for a remote node.
    pub fn export_block(&self, _: LocalContentWanted) -> LocalContent {
        match *self {}
    }

    /// Reads a block of a file on this machine.
    #[doc(hidden)] // internal
    pub fn local_block(&self, _: LocalContentWanted) -> Option<Vec<u8>> {
        match *self {}
    }

    /// Returns the length of a block.
    pub fn block_len(&self, _: LocalContentWanted) -> usize {
        match *self {}
    }
}

/// Fails to build an image.
pub fn build(_: &Path, _: &Path, _: &Path, _: &mut dyn FnMut(u64)) -> Result<Built, LocalError> {
    Err(LocalError)
}

/// Fails to open a manifest.
pub fn open(_: &Path) -> Result<Arc<Manifest>, LocalError> {
    Err(LocalError)
}

/// Fails to create a server.
pub fn serve(_: Arc<Manifest>, _: &Path) -> Result<Server, LocalError> {
    Err(LocalError)
}
