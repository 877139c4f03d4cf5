//! Gives a spec without an image the default one, and tells the user about the choice.

use towline_proto::v1;
use towline_sdk::config::{Config, EMBEDDED};
use towline_sdk::images::DefaultImage;
use towline_sdk::{human, sandboxes};

use crate::cluster::Cluster;
use crate::error::Result;
use crate::frontend::{Frontend, Reporter};
use crate::queue::Wait;
use crate::{local_image, spec};

const CHOICES: &str = "`--image REF` or `image` in towline.toml chooses another";

/// Sets the image of a spec that has none, and returns the choice.
pub async fn complete(
    cluster: &Cluster,
    spec: &mut v1::SandboxSpec,
) -> Result<Option<DefaultImage>> {
    if spec.image.is_some() {
        return Ok(None);
    }
    let chosen = cluster.default_image(local_image::architecture()).await?;
    match chosen.name() {
        Some(name) => spec.image = sandboxes::spec(name).image,
        None => spec::use_local_image(spec, false)?,
    }
    Ok(Some(chosen))
}

/// Returns whether the default is certain to be the local image, without connecting to a cluster.
pub(crate) fn is_surely_local(frontend: &dyn Frontend) -> bool {
    let Ok(config) = Config::load() else { return false };
    let Ok(selected) = config.selected(frontend.context()) else { return false };
    selected.is_none_or(|(name, _)| name == EMBEDDED) && local_image::suits_nodes()
}

/// Tells the user which default a new sandbox gets, unless it is the local image.
pub fn announce(chosen: &DefaultImage, has_devcontainer: bool, reporter: &dyn Reporter) {
    let Some(described) = describe(chosen) else { return };
    if reporter.is_quiet() {
        return;
    }

    reporter.note(format!("using {described}; {CHOICES}"));
    if has_devcontainer {
        reporter
            .note("this folder has a devcontainer.json: `tow run --new --devcontainer` uses it");
    }
}

/// Pulls a spec's default image if it is missing. A failure names the ways to choose another.
pub async fn pull(
    cluster: &Cluster,
    spec: &v1::SandboxSpec,
    chosen: &DefaultImage,
    wait: Wait,
    frontend: &dyn Frontend,
) -> Result<()> {
    let Some(described) = describe(chosen) else { return Ok(()) };
    let project = match chosen {
        DefaultImage::Project { project, .. } => human::printable(project),
        _ => "PROJECT".to_owned(),
    };
    wait.pull(cluster, spec, frontend).await.map_err(|failure| {
        failure.context(format!("could not pull {described}")).hint(format!(
            "{CHOICES}; an operator sets the default with `tow project set {project} \
             --default-image REF`"
        ))
    })
}

fn describe(chosen: &DefaultImage) -> Option<String> {
    let name = human::printable(chosen.name()?);
    Some(match chosen {
        DefaultImage::Project { project, .. } => {
            format!("{name}, the default image of project {}", human::printable(project))
        }
        _ => format!("the default image {name}"),
    })
}
