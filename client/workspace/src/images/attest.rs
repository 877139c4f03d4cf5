//! Signs an image, and attaches its SBOM and provenance.

use towline_attest::predicate;
use towline_proto::v1;
use towline_sdk::human;
use towline_sdk::images::attest_image;

use super::nodes::{is_missing_on_node, on_node_with_image};
use super::{describe, short};
use crate::cluster::Cluster;
use crate::error::{Failure, Result};
use crate::frontend::Frontend;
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
    let show = |step: &_| progress.set(describe("attesting", &request.name, step));
    let send = async |request: &v1::AttestImage| {
        let attest = async |guest: &Guest<'_>| {
            Ok::<_, Failure>(attest_image(guest, digest, request.clone(), &show).await?)
        };
        match node {
            Some(id) => {
                attest(&Guest::image_store_of(frontend, cluster.context(), id.to_vec())?).await
            }
            None => on_node_with_image(cluster, frontend, attest).await,
        }
    };
    let attested = match send(request).await {
        Err(error) if request.provenance && is_missing_on_node(&error) => {
            let request = v1::AttestImage { provenance: false, ..request.clone() };
            let mut attested = send(&request).await?;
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

/// Describes new attestations in one line.
pub fn summary(attested: &v1::Attested) -> String {
    let names: Vec<_> = attested.predicate_types.iter().map(|kind| predicate::name(kind)).collect();
    human::printable(&format!(
        "attached with key {}: {}",
        short(&attested.key_id),
        names.join(", ")
    ))
}
