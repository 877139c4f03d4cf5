//! Pushes an image to a registry, with the user's credentials.

use oci_spec::distribution::Reference;
use towline_proto::v1;
use towline_sdk::human;

use super::nodes::on_node_with_image;
use super::pull;
use crate::cluster::Cluster;
use crate::error::{Failure, Result};
use crate::frontend::Frontend;

/// Maximum number of repositories offered as sources for cross-repository mounts.
const MAX_MOUNT_SOURCES: usize = 8;

/// Pushes `image`. The other `images` are candidates for cross-repository mounts.
pub async fn send(
    cluster: &Cluster,
    image: &v1::Image,
    images: &[v1::Image],
    target: &str,
    reference: &Reference,
    insecure: bool,
    frontend: &dyn Frontend,
) -> Result<v1::ImagePushed> {
    let credentials = pull::login(reference, frontend).await;
    let open = v1::ImagePushOpen {
        digest: image.digest.clone(),
        reference: target.to_owned(),
        credentials,
        insecure,
        mount_from: mount_from(reference, image, images),
    };

    let progress = frontend.reporter().progress(format!("pushing {target}"));
    let show = |step: &_| progress.set(super::describe("pushing", target, step));
    let pushed = on_node_with_image(cluster, frontend, async |guest| {
        Ok(towline_sdk::images::push(guest, open.clone(), &show).await?)
    })
    .await?;
    drop(progress);

    // An older node pushes an image without its attestations.
    if pushed.attestations == 0
        && let Ok(trust) = cluster.image_trust(&image.digest).await
        && trust.image.is_some_and(|image| !image.attestations.is_empty())
    {
        frontend
            .reporter()
            .warning("the attestations were not pushed: upgrade the node, and push again");
    }
    Ok(pushed)
}

/// Describes a finished push in one line.
pub fn summary(pushed: &v1::ImagePushed) -> String {
    let present = pushed.blobs_there;
    let mounted = pushed.blobs_mounted;
    let sent = human::bytes(pushed.bytes_sent);
    let reference = human::printable(&pushed.reference);
    let attestations = match pushed.attestations {
        0 => String::new(),
        1 => ", 1 attestation".into(),
        count => format!(", {count} attestations"),
    };
    format!(
        "pushed {reference}: {} blobs uploaded ({sent}), {present} already present, {mounted} mounted{attestations}",
        pushed.blobs_sent
    )
}

/// Parses the target of a push.
pub fn destination(target: &str) -> Result<Reference> {
    if target.starts_with("sha256:") {
        let failure = Failure::usage("an image that is named by its digest needs a TARGET");
        return Err(failure.hint("for example ghcr.io/owner/name:tag"));
    }
    pull::reference(target)
}

/// Returns the names in other repositories of the same registry, those with the same digest first.
fn mount_from(to: &Reference, image: &v1::Image, images: &[v1::Image]) -> Vec<String> {
    let mut near: Vec<_> = images
        .iter()
        .filter(|other| {
            other.name.parse::<Reference>().is_ok_and(|other| {
                other.registry() == to.registry() && other.repository() != to.repository()
            })
        })
        .collect();
    near.sort_by_key(|other| other.digest != image.digest);
    near.into_iter().take(MAX_MOUNT_SOURCES).map(|other| other.name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layers_are_mounted_within_one_registry_only() {
        let image = |name: &str, digest: &str| v1::Image {
            name: name.into(),
            digest: digest.into(),
            ..Default::default()
        };
        let images = [
            image("reg:5000/base:1", "sha256:a"),
            image("debian:12", "sha256:a"),
            image("reg:5000/mine:2", "sha256:b"),
            image("reg:5000/same:1", "sha256:b"),
            image("Not A Name", "sha256:b"),
        ];
        let to = destination("reg:5000/mine").unwrap();
        assert_eq!(mount_from(&to, &images[2], &images), ["reg:5000/same:1", "reg:5000/base:1"]);
    }

    #[test]
    fn a_digest_is_not_a_valid_target() {
        let error = destination(&format!("sha256:{}", "a".repeat(64))).unwrap_err();
        assert!(error.to_string().contains("needs a TARGET"), "{error}");
    }
}
