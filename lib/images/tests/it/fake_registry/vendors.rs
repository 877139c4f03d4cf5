//! The ways in which hosted registries, and gateways in front of them, restrict uploads.

use super::storage::Storage;
use super::{Received, Reply};

const MIB: usize = 1 << 20;

/// A registry that differs from the distribution specification.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Vendor {
    /// ghcr.io rejects a chunk above 4 MiB.
    Ghcr,
    /// Google Artifact Registry accepts no chunks.
    ArtifactRegistry,
    /// Amazon ECR stores every chunk, but keeps reporting the end of the first.
    Ecr,
}

impl Vendor {
    pub(crate) fn answer(self, storage: &Storage, seen: &Received) -> Reply {
        let range = seen.header("content-range").and_then(|range| range.split_once('-'));
        match (self, range) {
            (Self::Ghcr, Some(_)) if seen.body.len() > 4 * MIB => Reply::new(416, ""),
            (Self::ArtifactRegistry, Some(_)) => Reply::new(405, ""),
            (Self::Ecr, Some((from, _))) if from != "0" => {
                let mut reply = storage.answer(seen);
                reply.headers.retain(|(name, _)| name != "range");
                reply.with("range", format!("0-{}", seen.body.len().max(MIB) - 1))
            }
            _ => storage.answer(seen),
        }
    }
}
