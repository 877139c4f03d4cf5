//! Derives a saved image's config and manifest from those of its base.
//!
//! Unknown fields of the config are preserved. Keys are serialised in sorted order, so the output
//! is deterministic.

use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::layer::Layer;
use super::{Compression, SaveRequest, Settings};
use crate::Digest;
use crate::error::ImageError;

const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
/// Config fields in which `docker build` describes its build container.
const BUILD_FIELDS: [&str; 3] = ["container", "container_config", "docker_version"];
/// Annotation that lists the allowed secrets and their justifications.
const ALLOWED: &str = "towline.allowed-secrets";

/// The manifest and config of an image.
#[derive(Debug, Clone)]
pub(super) struct Documents {
    pub(super) manifest: Map<String, Value>,
    pub(super) config: Map<String, Value>,
    /// Whether a layer of the base has been replaced.
    is_rewritten: bool,
}

fn object(bytes: &[u8], what: &str) -> Result<Map<String, Value>, ImageError> {
    serde_json::from_slice(bytes).map_err(|e| ImageError::document(what, e))
}

impl Documents {
    pub(super) fn parse(manifest: &[u8], config: &[u8]) -> Result<Self, ImageError> {
        Ok(Self {
            manifest: object(manifest, "manifest")?,
            config: object(config, "config")?,
            is_rewritten: false,
        })
    }

    /// Returns the config's creation time in seconds since the Unix epoch, if it has one.
    pub(super) fn created_s(&self) -> Option<i64> {
        let created: Timestamp = self.config.get("created")?.as_str()?.parse().ok()?;
        Some(created.as_second())
    }

    /// Applies the settings to the config, and returns whether it changed.
    pub(super) fn set(&mut self, settings: &Settings) -> Result<bool, ImageError> {
        let config = object_field(&mut self.config, "config")?;
        let before = config.clone();

        if let Some(entrypoint) = &settings.entrypoint {
            config.insert("Entrypoint".into(), json!(entrypoint));
            // The old arguments belong to the old entrypoint.
            config.remove("Cmd");
        }
        if let Some(cmd) = &settings.cmd {
            config.insert("Cmd".into(), json!(cmd));
        }
        if let Some(workdir) = &settings.workdir {
            if workdir.is_empty() {
                config.remove("WorkingDir");
            } else {
                config.insert("WorkingDir".into(), json!(workdir));
            }
        }
        if let Some(user) = &settings.user {
            config.insert("User".into(), json!(user));
        }

        if !settings.env.is_empty() {
            let mut env: Vec<String> = config
                .get("Env")
                .and_then(|env| serde_json::from_value(env.clone()).ok())
                .unwrap_or_default();
            for (name, value) in &settings.env {
                let pair = format!("{name}={value}");
                match env.iter_mut().find(|old| old.split('=').next() == Some(name)) {
                    Some(old) => *old = pair,
                    None => env.push(pair),
                }
            }
            config.insert("Env".into(), json!(env));
        }

        if !settings.labels.is_empty() {
            let labels = object_field(config, "Labels")?;
            labels.extend(settings.labels.iter().map(|(name, value)| (name.clone(), json!(value))));
        }

        if let Some(signal) = &settings.stop_signal {
            config.insert("StopSignal".into(), json!(signal));
        }
        // These sets are objects whose values are empty.
        for (key, members) in
            [("ExposedPorts", &settings.exposed_ports), ("Volumes", &settings.volumes)]
        {
            for member in members {
                object_field(config, key)?.insert(member.clone(), json!({}));
            }
        }

        Ok(*config != before)
    }

    /// Returns whether `layer` is the image's only layer.
    pub(super) fn has_only_layer(&self, layer: &Digest) -> bool {
        let layers = self.manifest.get("layers").and_then(Value::as_array);
        layers.is_some_and(|layers| match &layers[..] {
            [only] => only.get("digest").and_then(Value::as_str) == Some(&layer.to_string()),
            _ => false,
        })
    }

    /// Returns the number of topmost layers that were saved with this message.
    pub(super) fn layers_with_message(&self, message: &str) -> usize {
        let history = self.config.get("history").and_then(Value::as_array);
        let newest_first = history.into_iter().flatten().rev();
        let own = newest_first.take_while(|event| event["comment"] == message);
        own.filter(|event| event["empty_layer"] != true).count()
    }

    /// Replaces one of the base image's layers.
    pub(super) fn replace(
        &mut self,
        position: usize,
        layer: &Layer,
        compression: Compression,
    ) -> Result<(), ImageError> {
        let diff_ids = list(self.rootfs()?, "diff_ids", "config")?;
        *diff_ids.get_mut(position).ok_or_else(too_few_layers)? = json!(layer.diff_id.to_string());
        let layers = list(&mut self.manifest, "layers", "manifest")?;
        *layers.get_mut(position).ok_or_else(too_few_layers)? = descriptor(layer, compression);

        self.is_rewritten = true;
        Ok(())
    }

    /// Removes all layers. Their history entries remain, marked as `empty_layer`.
    pub(super) fn squash(&mut self) -> Result<(), ImageError> {
        list(&mut self.manifest, "layers", "manifest")?.clear();
        for event in list(&mut self.config, "history", "config")? {
            if let Some(event) = event.as_object_mut() {
                event.insert("empty_layer".into(), json!(true));
            }
        }
        list(self.rootfs()?, "diff_ids", "config")?.clear();
        Ok(())
    }

    fn rootfs(&mut self) -> Result<&mut Map<String, Value>, ImageError> {
        let rootfs = self.config.get_mut("rootfs").and_then(Value::as_object_mut);
        rootfs.ok_or_else(|| ImageError::document("config", "it has no rootfs"))
    }

    /// Adds a history entry and, if there is one, the new layer.
    pub(super) fn add(
        &mut self,
        layer: Option<&Layer>,
        compression: Compression,
        created: &str,
        creator: &str,
        message: &str,
    ) -> Result<(), ImageError> {
        for key in BUILD_FIELDS {
            self.config.remove(key);
        }
        self.config.insert("created".into(), json!(created));

        let mut event = json!({ "created": created, "created_by": creator });
        if !message.is_empty() {
            event["comment"] = json!(message);
        }
        if layer.is_none() {
            event["empty_layer"] = json!(true);
        }
        list(&mut self.config, "history", "config")?.push(event);

        let Some(layer) = layer else { return Ok(()) };
        list(self.rootfs()?, "diff_ids", "config")?.push(json!(layer.diff_id.to_string()));
        list(&mut self.manifest, "layers", "manifest")?.push(descriptor(layer, compression));
        Ok(())
    }

    /// Returns the serialised config and manifest.
    pub(super) fn finish(
        mut self,
        created: &str,
        request: &SaveRequest,
        allowed: &[Value],
    ) -> Result<(Vec<u8>, Vec<u8>), ImageError> {
        let config =
            serde_json::to_vec(&self.config).map_err(|e| ImageError::document("config", e))?;

        // The new manifest is an OCI one, even if the base has Docker's media types.
        for layer in list(&mut self.manifest, "layers", "manifest")? {
            let Some(kind) = layer.get_mut("mediaType") else { continue };
            if let Some(oci_kind) = kind.as_str().and_then(oci_layer) {
                *kind = json!(oci_kind);
            }
        }

        let mut annotations = json!({ "org.opencontainers.image.created": created });
        if !request.squash && !self.is_rewritten {
            // The specification defines a base as an image whose layers this one starts with.
            annotations["org.opencontainers.image.base.digest"] = json!(request.base.to_string());
            annotations["org.opencontainers.image.base.name"] = json!(request.base_name);
        }
        if !allowed.is_empty() {
            annotations[ALLOWED] = json!(Value::from(allowed.to_vec()).to_string());
        }

        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST,
            "config": {
                "mediaType": CONFIG,
                "digest": Digest::of(&config).to_string(),
                "size": config.len(),
            },
            "layers": self.manifest.remove("layers"),
            "annotations": annotations,
        });
        let manifest =
            serde_json::to_vec(&manifest).map_err(|e| ImageError::document("manifest", e))?;
        Ok((config, manifest))
    }
}

fn descriptor(layer: &Layer, compression: Compression) -> Value {
    let suffix = match compression {
        Compression::Zstd | Compression::ZstdFrames => "zstd",
        Compression::Gzip => "gzip",
    };
    json!({
        "mediaType": format!("{LAYER}+{suffix}"),
        "digest": layer.digest.to_string(),
        "size": layer.bytes,
    })
}

/// Formats a time as RFC 3339.
pub(super) fn time(seconds: i64) -> Result<String, ImageError> {
    let at = Timestamp::from_second(seconds).map_err(|e| ImageError::document("config", e))?;
    Ok(at.to_string())
}

fn too_few_layers() -> ImageError {
    ImageError::document("manifest", "it has fewer layers than its history")
}

/// Returns the object under a key of the config. A missing or null one is created.
fn object_field<'a>(
    map: &'a mut Map<String, Value>,
    key: &str,
) -> Result<&'a mut Map<String, Value>, ImageError> {
    let entry = map.entry(key).or_insert_with(|| json!({}));
    if entry.is_null() {
        *entry = json!({});
    }
    entry
        .as_object_mut()
        .ok_or_else(|| ImageError::document("config", "`config` or `Labels` is not an object"))
}

/// Returns the array under a key of the document `what`. A missing or null one is created.
fn list<'a>(
    map: &'a mut Map<String, Value>,
    key: &str,
    what: &str,
) -> Result<&'a mut Vec<Value>, ImageError> {
    let entry = map.entry(key).or_insert_with(|| json!([]));
    if entry.is_null() {
        *entry = json!([]);
    }
    entry
        .as_array_mut()
        .ok_or_else(|| ImageError::document(what, format!("`{key}` is not an array")))
}

/// Maps a Docker layer media type to its OCI equivalent.
pub fn oci_layer(kind: &str) -> Option<String> {
    let rest = kind.strip_prefix("application/vnd.docker.image.rootfs.")?;
    match rest {
        "diff.tar" => Some(LAYER.into()),
        "diff.tar.gzip" => Some(format!("{LAYER}+gzip")),
        "diff.tar.zstd" => Some(format!("{LAYER}+zstd")),
        "foreign.diff.tar.gzip" => {
            Some("application/vnd.oci.image.layer.nondistributable.v1.tar+gzip".into())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Docker media types in an OCI manifest would be valid in neither format.
    #[test]
    fn docker_media_types_map_to_oci() {
        let docker = "application/vnd.docker.image.rootfs.diff.tar";
        for (kind, ours) in [("", ""), (".gzip", "+gzip"), (".zstd", "+zstd")] {
            assert_eq!(oci_layer(&format!("{docker}{kind}")).unwrap(), format!("{LAYER}{ours}"));
        }
        assert_eq!(oci_layer(LAYER), None);
    }

    #[test]
    fn parses_and_formats_creation_times() {
        let of = |created: &str| {
            let config = format!(r#"{{"created":{created}}}"#);
            Documents::parse(b"{}", config.as_bytes()).unwrap().created_s()
        };
        assert_eq!(of(r#""2024-06-19T19:22:45.5+02:00""#), Some(1_718_817_765));
        assert_eq!(of(r#""yesterday""#), None);
        assert_eq!(of("7"), None);
        assert_eq!(time(1_718_817_765).unwrap(), "2024-06-19T17:22:45Z");
        assert!(time(i64::MAX).is_err());
    }
}
