//! Pulls or builds a container's image, and reads its settings.

use oci_spec::image::Config;
use serde_json::Value;
use towline_sdk::images::ImageName;
use towline_sdk::{human, sandboxes};

use crate::build::cached::{Builds, Role};
use crate::error::Result;
use crate::images::check_name;
use crate::images::nodes::on_node_with_image;
use crate::queue::has_node;
use crate::recipe::{Image, shown};

/// The label in which an image keeps its layers.
const LABEL: &str = "devcontainer.metadata";

/// Pulls or builds an image, and returns its name. `key` identifies the role of a built one.
pub(super) async fn provide_image(image: &Image, key: &[u8], builds: Builds<'_>) -> Result<String> {
    match image {
        Image::Named(name) => {
            let spec = sandboxes::spec(name);
            if spec.image != builds.template.image {
                check_name(&human::excerpt(name))?;
            }
            builds.wait.pull(builds.cluster, &spec, builds.frontend).await?;
            Ok(name.clone())
        }
        Image::Built(recipe) => {
            let description = format!("`{}`", shown(&recipe.dockerfile));
            builds.provide(recipe, Role { key, description: &description, extends: "" }).await
        }
    }
}

/// Returns the settings of an image that the project has.
pub(super) async fn image_config(name: &str, builds: Builds<'_>) -> Result<Config> {
    if !has_node(builds.cluster).await? {
        let text = format!("no node is ready, so the label {LABEL} of the image is not read");
        builds.frontend.reporter().warning(text);
        return Ok(Config::default());
    }

    let images = builds.cluster.list_images().await?;
    let matches = images
        .iter()
        .filter(|image| ImageName::resolves_to(name, &image.name) || image.digest == name);
    // The cluster reports a missing image when the sandbox is created.
    let Some(image) = matches.min_by_key(|image| (image.project.is_empty(), image.name != name))
    else {
        return Ok(Config::default());
    };

    let bytes = on_node_with_image(builds.cluster, builds.frontend, async |store| {
        Ok(towline_sdk::images::config::read(store, &image.digest).await?)
    });
    let mut document: Value = serde_json::from_slice(&bytes.await?)?;
    Ok(serde_json::from_value::<Option<Config>>(document["config"].take())?.unwrap_or_default())
}

/// Returns the layers in an image's label.
pub(super) fn label_entries(config: &Config, lost: &mut Vec<String>) -> Vec<Value> {
    let label = config.labels().as_ref().and_then(|labels| labels.get(LABEL));
    match label.map(|text| serde_json::from_str(text)) {
        None => Vec::new(),
        Some(Ok(Value::Array(entries))) => entries,
        Some(Ok(entry @ Value::Object(_))) => vec![entry],
        Some(_) => {
            lost.push(format!(
                "the image's label {LABEL} is ignored, because it is not a JSON list"
            ));
            Vec::new()
        }
    }
}

pub(super) fn image_user(config: &Config) -> &str {
    config.user().as_deref().filter(|user| !user.is_empty()).unwrap_or("root")
}
