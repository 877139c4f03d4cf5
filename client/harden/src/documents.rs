//! Writes the manifest and the config of a hardened or rebased image.
//!
//! Neither contains the current time, so the same inputs give the same digest.

use serde_json::{Map, Value, json};
use towline_images::rootfs::{Files, Image, Layout};

use crate::harden::Hardened;
use crate::{Error, Result};

/// The `created_by` of the history entries of `tow`.
const SAVE: &str = "tow save";
const REBASE: &str = "tow image rebase";
const HARDEN: &str = "tow image harden";
const BASE_NAME: &str = "org.opencontainers.image.base.name";
const BASE_DIGEST: &str = "org.opencontainers.image.base.digest";
const ALLOWED_SECRETS: &str = "towline.allowed-secrets";

/// A new base: its name, its documents and its files.
pub type Base<'a> = (&'a str, &'a Image, &'a Files);

fn list(value: &Value) -> Vec<Value> {
    value.as_array().cloned().unwrap_or_default()
}

fn settings(image: &Image) -> Map<String, Value> {
    image.config["config"].as_object().cloned().unwrap_or_default()
}

fn repository(name: &str) -> &str {
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(rest, _)| rest)
}

/// Returns the number of layers that belong to an image's old base.
///
/// Without `old`, the trailing saved layers are the image's own. Only the last one is if the image
/// was saved from another tag of the new base.
pub fn base_layers(
    image: &Image,
    old: Option<&Image>,
    (name, new): (&str, &Image),
) -> Result<usize> {
    if let Some(old) = old {
        let count = shared_layers(image, old);
        return if count == old.layers.len() { Ok(count) } else { Err(Error::OtherBase) };
    }

    let history = list(&image.config["history"]);

    // Without the old base, the history shows which layers were saved on top of it.
    let parent = image.manifest["annotations"][BASE_NAME].as_str().unwrap_or_default();
    let saves = if repository(parent) == repository(name) { 1 } else { usize::MAX };
    let newest_first = history.iter().rev();
    let saved: Vec<_> = newest_first
        .take_while(|event| event["created_by"] == SAVE || event["created_by"] == REBASE)
        .take(saves)
        .collect();

    // A rebase moved all of the image's own layers, so any earlier save belongs to its base.
    let last = saved.iter().position(|event| event["created_by"] == REBASE).unwrap_or(saved.len());
    let own = saved.iter().take(last + 1).filter(|event| event["empty_layer"] != true).count();
    match image.layers.len().saturating_sub(own) {
        count if count == 0 || saved.is_empty() => Err(Error::NoBase),
        count => Ok(count.max(shared_layers(image, new))),
    }
}

/// Returns the number of layers with which both images start.
fn shared_layers(image: &Image, base: &Image) -> usize {
    image.diff_ids.iter().zip(&base.diff_ids).take_while(|(a, b)| a == b).count()
}

/// Replaces a layout's image with its hardened form, which has one layer.
pub fn write_hardened(layout: &Layout, image: &Image, hardened: &Hardened) -> Result<Image> {
    let mut settings = settings(image);
    settings.insert("User".into(), json!(hardened.user));
    let annotations = json!({"towline.hardened-from": image.digest.to_string()});
    write(layout, image, None, (&hardened.files, settings), annotations)
}

/// Replaces a layout's image, which is `base`, with the rebased image: the base's layers and one more.
pub fn write_rebased(
    layout: &Layout,
    (image, old): (&Image, Option<&Image>),
    base: Base<'_>,
    files: &Files,
) -> Result<Image> {
    let merged = merge(&old.map(settings).unwrap_or_default(), settings(image), settings(base.1));
    let annotations = json!({
        BASE_NAME: base.0,
        BASE_DIGEST: base.1.digest.to_string(),
        "towline.rebased-from": image.digest.to_string(),
    });
    write(layout, image, Some(base), (files, merged), annotations)
}

fn write(
    layout: &Layout,
    image: &Image,
    base: Option<Base<'_>>,
    (files, settings): (&Files, Map<String, Value>),
    mut annotations: Value,
) -> Result<Image> {
    let nothing = Files::default();
    let layer = layout.write_layer(base.map_or(&nothing, |base| base.2), files)?;

    // The new layer goes on top of the base's layers and history, if there is a base.
    let mut layers = Vec::new();
    let mut diff_ids = Vec::new();
    let mut history = Vec::new();
    if let Some((_, base, _)) = base {
        layers = list(&base.manifest["layers"]);
        diff_ids = list(&base.config["rootfs"]["diff_ids"]);
        history = list(&base.config["history"]);
    }

    for layer in &mut layers {
        let oci = layer["mediaType"].as_str().and_then(towline_images::rootfs::oci_layer);
        if let Some(oci) = oci {
            layer["mediaType"] = json!(oci);
        }
    }
    layers.push(json!({
        "mediaType": "application/vnd.oci.image.layer.v1.tar+zstd",
        "digest": layer.digest.to_string(),
        "size": layer.bytes,
    }));
    diff_ids.push(json!(layer.diff_id.to_string()));
    history.push(json!({"created_by": if base.is_some() { REBASE } else { HARDEN }}));

    let mut config = image.config.clone();
    config["config"] = Value::Object(settings);
    config["history"] = json!(history);
    config["rootfs"] = json!({"type": "layers", "diff_ids": diff_ids});
    if let Some(allowed) = image.manifest["annotations"].get(ALLOWED_SECRETS) {
        annotations[ALLOWED_SECRETS] = allowed.clone();
    }
    Ok(layout.replace_image(&config, &layers, &annotations)?)
}

/// Merges process settings. The image's apply, unless they are empty or those of the old base.
fn merge(
    old: &Map<String, Value>,
    mut own: Map<String, Value>,
    new: Map<String, Value>,
) -> Map<String, Value> {
    own.retain(|_, value| !value.is_null() && *value != json!("") && *value != json!([]));

    // A variable that the image has added or changed replaces the new base's of the same name.
    let old_env = env(old);
    let mut variables = env(&new);
    for variable in env(&own).into_iter().filter(|variable| !old_env.contains(variable)) {
        variables.retain(|other| variable_name(other) != variable_name(&variable));
        variables.push(variable);
    }

    // The command is the arguments of the entrypoint, so both come from the same image.
    let has_command = is_set(&own, old, "Entrypoint") || is_set(&own, old, "Cmd");
    let mut merged = new;
    merged.retain(|key, _| !(has_command && is_command(key)));

    // An object, such as the labels, is merged by name. Any other setting of the image replaces the
    // new base's, unless it was only inherited.
    for (key, value) in &own {
        match (merged.get_mut(key), value) {
            (Some(Value::Object(theirs)), Value::Object(mine)) => {
                for (name, value) in mine {
                    if old.get(key).and_then(|inherited| inherited.get(name)) != Some(value) {
                        theirs.insert(name.clone(), value.clone());
                    }
                }
            }
            (Some(_), _) if !is_set(&own, old, key) => {}
            (None, _) if is_command(key) && !has_command => {}
            _ => drop(merged.insert(key.clone(), value.clone())),
        }
    }
    merged.insert("Env".into(), json!(variables));
    merged
}

/// Returns whether the image has a setting that it did not inherit from its old base.
fn is_set(own: &Map<String, Value>, old: &Map<String, Value>, key: &str) -> bool {
    own.get(key).is_some_and(|value| old.get(key) != Some(value))
}

fn is_command(key: &str) -> bool {
    matches!(key, "Entrypoint" | "Cmd")
}

fn env(settings: &Map<String, Value>) -> Vec<Value> {
    settings.get("Env").map(list).unwrap_or_default()
}

fn variable_name(pair: &Value) -> Option<&str> {
    Some(pair.as_str()?.split_once('=')?.0)
}

#[cfg(test)]
mod tests {
    use towline_images::{Digest, ImageConfig};

    use super::*;

    fn image(layers: &[&str], parent: &str) -> Image {
        let ids: Vec<_> =
            layers.iter().enumerate().map(|it| Digest::of(format!("{it:?}").as_bytes())).collect();
        let history: Vec<_> = layers.iter().map(|by| json!({"created_by": by})).collect();
        Image {
            digest: Digest::of(b""),
            manifest: json!({"annotations": {BASE_NAME: parent}}),
            config: json!({"history": history}),
            settings: ImageConfig::default(),
            layers: ids.clone(),
            diff_ids: ids,
        }
    }

    #[test]
    fn the_trailing_saves_are_the_images_own() {
        let twice = image(&["os", SAVE, SAVE], "team:1");
        let other = image(&["other"], "");
        assert_eq!(base_layers(&twice, None, ("debian:13", &other)).unwrap(), 1);
        assert_eq!(base_layers(&twice, None, ("team:2", &other)).unwrap(), 2);
        let rebased = image(&["os", SAVE, REBASE, SAVE], "app:2");
        assert_eq!(base_layers(&rebased, None, ("debian:13", &other)).unwrap(), 2);
        let squashed = base_layers(&image(&[SAVE], ""), None, ("debian:13", &other));
        assert!(matches!(squashed, Err(Error::NoBase)));
        assert!(matches!(base_layers(&twice, Some(&other), ("x", &other)), Err(Error::OtherBase)));
    }

    #[test]
    fn the_new_base_provides_the_settings_that_the_image_inherited() {
        let map = |value: Value| value.as_object().unwrap().clone();
        let old = map(json!({"Env": ["V=1"], "Cmd": ["bash"]}));
        let own = map(json!({"Env": ["V=1", "A=1"], "Cmd": ["app"], "User": ""}));
        let new = map(json!({"Env": ["V=2"], "Entrypoint": ["python"], "User": "65532"}));
        let merged = json!({"Env": ["V=2", "A=1"], "Cmd": ["app"], "User": "65532"});
        assert_eq!(merge(&old, own, new), map(merged));
    }
}
