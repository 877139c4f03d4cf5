//! Signs an image, and attaches its SBOM and provenance.

use towline_attest::predicate;
use towline_proto::v1;
use towline_sdk::human;
use towline_sdk::images::attest_image;

use super::nodes::{is_missing_on_node, on_node_with_image};
use super::{describe, short};
use crate::cluster::Cluster;
use crate::error::Result;
use crate::frontend::{Frontend, Progress};
use crate::guest::Guest;

/// Attests an image on the node that has just saved it, or else on any that has it. Warns about what
/// was left out.
pub async fn attach(
    cluster: &Cluster,
    digest: &str,
    node: Option<&[u8]>,
    request: &v1::AttestImage,
    frontend: &dyn Frontend,
) -> Result<v1::Attested> {
    let progress =
        frontend.reporter().progress(format!("attesting {}", human::printable(&request.name)));

    let attested = match send(cluster, digest, node, request, &progress, frontend).await {
        // A node can state the provenance only of an image that it has saved. Attach the rest.
        Err(error) if request.provenance && is_missing_on_node(&error) => {
            let request = v1::AttestImage { provenance: false, ..request.clone() };
            let mut attested = send(cluster, digest, node, &request, &progress, frontend).await?;
            let why = match node {
                Some(_) => "the sandbox has not changed its image",
                None => "no ready node has saved this image from one of the project's sandboxes",
            };
            attested.omitted.push(format!("the provenance was left out: {why}"));
            attested
        }
        attested => attested?,
    };
    drop(progress);

    for omitted in &attested.omitted {
        frontend.reporter().warning(human::printable(omitted));
    }
    Ok(attested)
}

/// Sends one request to `node`, or else to the first node that has the image.
async fn send(
    cluster: &Cluster,
    digest: &str,
    node: Option<&[u8]>,
    request: &v1::AttestImage,
    progress: &Progress,
    frontend: &dyn Frontend,
) -> Result<v1::Attested> {
    let show = |step: &_| progress.set(describe("attesting", &request.name, step));
    match node {
        Some(id) => {
            let guest = Guest::image_store_of(frontend, cluster.context(), id.to_vec())?;
            Ok(attest_image(&guest, digest, request.clone(), &show).await?)
        }
        None => {
            on_node_with_image(cluster, frontend, async |guest| {
                Ok(attest_image(guest, digest, request.clone(), &show).await?)
            })
            .await
        }
    }
}

/// Describes new attestations in one line.
pub fn summary(attested: &v1::Attested) -> String {
    let names: Vec<_> = attested.predicate_types.iter().map(|kind| predicate::name(kind)).collect();
    human::printable(&format!(
        "attached with key {}: {}",
        short(&attested.key_id),
        names.join(", ")
    ))
}
