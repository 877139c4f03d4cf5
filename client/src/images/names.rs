//! Image names in the control plane: those of the caller's project, and the shared ones.
//!
//! Only operators change shared names. The owner of an embedded cluster is enrolled as a user and is its
//! operator over the admin socket, so those calls use that socket.

use towline_proto::v1;
use towline_sdk::config::EMBEDDED;
use towline_sdk::human;

use crate::cluster::Cluster;
use crate::env::Env;
use crate::operator;

/// Lists the images that the caller's project can use, or those of all projects.
pub(crate) async fn list(cluster: &Cluster, all_projects: bool) -> anyhow::Result<Vec<v1::Image>> {
    match all_projects {
        true => Ok(operator::admin(cluster).await?.list_images().await?),
        false => Ok(cluster.list_images().await?),
    }
}

/// Points a name at an image: in the caller's project, or for all projects if `shared`.
pub(crate) async fn put(
    cluster: &Cluster,
    (name, shared): (&str, bool),
    imported: &v1::ImageImported,
    env: &Env,
) -> anyhow::Result<v1::Image> {
    if !imported.attestations_problem.is_empty() {
        let why = human::printable(&imported.attestations_problem);
        env.printer.warning(format!("{name} came without its attestations: {why}"));
    }
    let visible = cluster.list_images().await?.into_iter().find(|image| image.name == name);
    // The owner of an embedded cluster updates a shared name in place, as every operator does.
    let embedded = cluster.context() == EMBEDDED;
    let updates_shared = embedded && visible.as_ref().is_some_and(is_shared);
    let image = match shared || updates_shared {
        true => operator::admin(cluster).await?.share_image(name, imported).await?,
        false => cluster.tag_image(name, imported).await?,
    };
    if is_shared(&image) && !shared && !embedded {
        env.printer.warning(format!("{name} is a shared name: every project can use this image"));
    }
    if shared && !embedded && imported.attestations > 0 {
        env.printer.warning(format!(
            "other projects see the attestations of {name} only after `tow image attest {name}`"
        ));
    }
    if shared && visible.is_some_and(|own| !is_shared(&own)) {
        env.printer.warning(format!(
            "your project's own {name} shadows the shared one: `tow image rm {name}` removes it"
        ));
    }
    Ok(image)
}

/// Removes exactly this name, never one that it shadows. With `any_project`, the name may belong to
/// another project.
pub(crate) async fn delete(
    cluster: &Cluster,
    image: &v1::Image,
    any_project: bool,
) -> anyhow::Result<()> {
    match any_project || is_shared(image) {
        true => Ok(operator::admin(cluster).await?.delete_image(image).await?),
        false => Ok(cluster.delete_image(image).await?),
    }
}

/// Returns the names that `tow prune` considers. Shared names are included only for an operator
/// with `all_projects`, or in an embedded cluster with a single project, where they are the
/// owner's.
pub(crate) async fn prunable(
    cluster: &Cluster,
    all_projects: bool,
) -> anyhow::Result<Vec<v1::Image>> {
    let all = if cluster.context() == EMBEDDED {
        all_projects || operator::admin(cluster).await?.list_projects().await?.len() == 1
    } else {
        all_projects && cluster.is_operator()
    };
    let mut images = list(cluster, all).await?;
    images.retain(|image| all || !is_shared(image));
    Ok(images)
}

pub(crate) fn is_shared(image: &v1::Image) -> bool {
    image.project.is_empty()
}

/// Formats the owner of a name for tables and previews.
pub(crate) fn owner(image: &v1::Image) -> String {
    if is_shared(image) { "(shared)".to_owned() } else { human::printable(&image.project) }
}
