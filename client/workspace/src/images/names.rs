//! Image names in the control plane: those of the caller's project, and the shared ones.
//!
//! Only operators change shared names. The owner of an embedded cluster is enrolled as a user and is its
//! operator over the admin socket, so those calls use that socket.

use towline_proto::v1;
use towline_sdk::config::EMBEDDED;
use towline_sdk::human;

use crate::cluster::{Cluster, Start, operator_admin};
use crate::error::{Failure, Result};
use crate::frontend::Frontend;

/// The projects that can use a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The caller's project.
    Project,
    /// All projects. Only an operator can choose this.
    Shared,
}

impl Scope {
    /// Returns the scope that `--shared` selects.
    pub fn shared_if(is_shared: bool) -> Self {
        if is_shared { Self::Shared } else { Self::Project }
    }
}

/// Lists the images that the caller's project can use, or those of all projects.
pub async fn list(
    cluster: &Cluster,
    all_projects: bool,
    frontend: &dyn Frontend,
) -> Result<Vec<v1::Image>> {
    if all_projects {
        Ok(operator_admin(cluster, frontend).await?.list_images().await?)
    } else {
        Ok(cluster.list_images().await?)
    }
}

/// Points a name at an image.
pub async fn put(
    cluster: &Cluster,
    name: &str,
    scope: Scope,
    imported: &v1::ImageImported,
    frontend: &dyn Frontend,
) -> Result<v1::Image> {
    let wants_shared = scope == Scope::Shared;
    if !imported.attestations_problem.is_empty() {
        let why = human::printable(&imported.attestations_problem);
        frontend.reporter().warning(format!("{name} came without its attestations: {why}"));
    }

    let visible = cluster.list_images().await?.into_iter().find(|image| image.name == name);
    // The owner of an embedded cluster updates a shared name in place, as every operator does.
    let is_embedded = cluster.context() == EMBEDDED;
    let updates_shared =
        is_embedded && cluster.project().is_none() && visible.as_ref().is_some_and(is_shared);
    let image = if wants_shared || updates_shared {
        operator_admin(cluster, frontend).await?.share_image(name, imported).await?
    } else {
        cluster.tag_image(name, imported).await?
    };

    // Warn wherever the name reaches more or less than the user is likely to expect.
    if is_shared(&image) && !wants_shared && !is_embedded {
        frontend
            .reporter()
            .warning(format!("{name} is a shared name: every project can use this image"));
    }
    if wants_shared && !is_embedded && imported.attestations > 0 {
        frontend.reporter().warning(format!(
            "other projects see the attestations of {name} only after `tow image attest {name}`"
        ));
    }
    if wants_shared && visible.is_some_and(|own| !is_shared(&own)) {
        frontend.reporter().warning(format!(
            "your project's own {name} shadows the shared one: `tow image rm {name}` removes it"
        ));
    }
    Ok(image)
}

/// Removes exactly this name, never one that it shadows. With `any_project`, the name may belong to
/// another project.
pub async fn delete(
    cluster: &Cluster,
    image: &v1::Image,
    any_project: bool,
    frontend: &dyn Frontend,
) -> Result<()> {
    if any_project || is_shared(image) {
        Ok(operator_admin(cluster, frontend).await?.delete_image(image).await?)
    } else {
        Ok(cluster.delete_image(image).await?)
    }
}

/// Returns the names that `tow prune` considers. Shared names are included only for an operator
/// with `all_projects`, or in an embedded cluster with a single project, where they are the
/// owner's.
pub async fn prunable(
    cluster: &Cluster,
    all_projects: bool,
    frontend: &dyn Frontend,
) -> Result<Vec<v1::Image>> {
    let all = if cluster.context() == EMBEDDED && cluster.project().is_none() {
        all_projects || operator_admin(cluster, frontend).await?.list_projects().await?.len() == 1
    } else {
        all_projects && cluster.is_operator()
    };
    let mut images = list(cluster, all, frontend).await?;
    images.retain(|image| all || !is_shared(image));
    Ok(images)
}

/// Returns whether every project can use a name.
pub(crate) fn is_shared(image: &v1::Image) -> bool {
    image.project.is_empty()
}

/// Formats the owner of a name for tables and previews.
pub fn owner(image: &v1::Image) -> String {
    if is_shared(image) { "(shared)".to_owned() } else { human::printable(&image.project) }
}

/// Connects to the selected cluster, and lists the images that the project can use.
pub async fn connect_and_list(frontend: &dyn Frontend) -> Result<(Cluster, Vec<v1::Image>)> {
    let cluster = Cluster::open(frontend, Start::UnlessDown).await?;
    let images = cluster.list_images().await?;
    Ok((cluster, images))
}

/// Returns the image with this name or digest, preferring the project's own to a shared one.
pub fn pick<'a>(images: &'a [v1::Image], name: &str) -> Result<&'a v1::Image> {
    let matching = images.iter().filter(|image| image.name == name || image.digest == name);
    let image = matching.min_by_key(|image| is_shared(image));
    image.ok_or_else(|| {
        let text = format!("there is no image `{}`", human::printable(name));
        Failure::new(text).hint("`tow image ls` lists images, `tow image pull` downloads one")
    })
}
