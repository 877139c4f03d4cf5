//! Pulls from registries, with the user's credentials and progress on stderr.

use oci_spec::distribution::Reference;
use towline_proto::v1;
use towline_proto::v1::image_ref::Source;
use towline_sdk::images::ImageName;
use towline_sdk::{ErrorKind, Reason};

use super::names;
use crate::cluster::Cluster;
use crate::error::{Failure, Result};
use crate::frontend::Frontend;
use crate::guest::Guest;
use crate::registry_login;

/// Returns the spec's OCI reference, or `None` for the local image.
fn named(spec: &v1::SandboxSpec) -> Option<&str> {
    match spec.image.as_ref()?.source.as_ref()? {
        Source::Oci(name) => Some(name),
        Source::Local(_) => None,
    }
}

/// Returns whether the spec's image could need a pull.
pub(crate) fn may_need(spec: &v1::SandboxSpec) -> bool {
    named(spec).is_some()
}

/// Returns whether a creation may have been refused for an image that [`ensure`] would pull or reject.
pub(crate) fn may_explain(failure: &Failure) -> bool {
    matches!(
        failure.sdk_kind(),
        Some(ErrorKind::Refused(Reason::NotFound | Reason::InvalidArgument))
    )
}

/// Pulls a new sandbox's image unless the project can use it already.
pub async fn ensure(
    cluster: &Cluster,
    spec: &v1::SandboxSpec,
    frontend: &dyn Frontend,
) -> Result<()> {
    let Some(name) = named(spec) else { return Ok(()) };
    let known = cluster.list_images().await?;
    let is_known =
        known.iter().any(|image| ImageName::resolves_to(name, &image.name) || image.digest == name);
    // A bare digest names no registry. The control plane reports it as missing.
    if is_known || name.starts_with("sha256:") {
        return Ok(());
    }

    frontend.reporter().hint(format!("image {name} not found in the cluster; pulling it"));
    let imported = fetch(name, false, cluster.context(), frontend).await?;
    names::put(cluster, name, names::Scope::Project, &imported, frontend).await?;
    Ok(())
}

/// Makes a node download an image. The caller gives it a name.
pub async fn fetch(
    name: &str,
    insecure: bool,
    context: &str,
    frontend: &dyn Frontend,
) -> Result<v1::ImageImported> {
    let credentials = login(&reference(name)?, frontend).await;
    let guest = Guest::image_store(frontend, context)?;
    let progress = frontend.reporter().progress(format!("pulling {name}"));
    let show =
        |step: &v1::ImageImportProgress| progress.set(super::describe("pulling", name, step));
    let open = v1::ImagePullOpen { reference: name.to_owned(), credentials, insecure };
    Ok(towline_sdk::images::pull(&guest, open, &show).await?)
}

/// Parses an image reference as Docker does.
pub fn reference(name: &str) -> Result<Reference> {
    name.parse().map_err(|error| {
        Failure::usage(format!("`{name}` is not an image reference: {error}"))
            .hint("for example debian:12 or ghcr.io/owner/name:tag")
    })
}

/// Returns the user's credentials for the image's registry, and warns about unreadable ones.
pub async fn login(
    reference: &Reference,
    frontend: &dyn Frontend,
) -> Option<v1::RegistryCredentials> {
    let (credentials, warnings) =
        registry_login::find(reference.registry(), reference.repository()).await;
    for warning in warnings {
        frontend.reporter().warning(format!("{:#}", Failure::other(warning)));
    }
    credentials
}
