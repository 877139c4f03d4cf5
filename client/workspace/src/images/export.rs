//! Writes an image as an archive or an OCI layout.

use towline_proto::v1;
use towline_sdk::images::export::{self, Destination};

use super::nodes::on_node_with_image;
use crate::cluster::Cluster;
use crate::error::Result;
use crate::frontend::Frontend;

/// The choice of whether an export has the image's attestations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attestations {
    /// The attestations are manifests of their own in the index.
    Include,
    /// The index has a single manifest.
    Omit,
}

/// Exports an image and returns the size of the archive.
pub async fn write(
    cluster: &Cluster,
    image: &v1::Image,
    to: &Destination,
    attestations: Attestations,
    frontend: &dyn Frontend,
) -> Result<u64> {
    let progress = frontend.reporter().progress(format!("exporting {}", image.name));
    let show = |step: &_| progress.set(super::describe("exporting", &image.name, step));
    on_node_with_image(cluster, frontend, async |guest| {
        let v1::Image { digest, name, .. } = image;
        Ok(match attestations {
            Attestations::Include => {
                export::run_with_attestations(guest, digest, name, to, &show).await?
            }
            Attestations::Omit => export::run(guest, digest, name, to, &show).await?,
        })
    })
    .await
}
