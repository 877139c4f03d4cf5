//! Parses an image's untrusted JSON documents (index, manifest and config) into validated types.
//!
//! Clients read these too, so the wanted platform is that of nodes, and never that of this machine.

use std::collections::BTreeSet;

use oci_spec::image::{Descriptor, ImageConfiguration, ImageIndex, ImageManifest, MediaType};
use serde::Deserialize;
use serde::de::IgnoredAny;
use towline_proto::architecture::AMD64;

use crate::Digest;
use crate::error::ImageError;
use crate::limits;

/// An image's settings for starting processes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ImageConfig {
    /// Environment variables, as `NAME=value`.
    pub env: Vec<Vec<u8>>,
    /// `user[:group]`, by name or number; empty means root.
    pub user: String,
    /// Working directory; empty means `/`.
    pub workdir: Vec<u8>,
    /// The entrypoint.
    pub entrypoint: Vec<Vec<u8>>,
    /// Arguments of the entrypoint, or the command if there is no entrypoint.
    pub cmd: Vec<Vec<u8>>,
    /// The signal that stops the command, if the image names a valid one.
    pub stop_signal: Option<i32>,
    /// The absolute paths of the declared volumes, sorted.
    pub volumes: Vec<Vec<u8>>,
}

/// The two media types of an image manifest.
const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
const DOCKER_CONFIG: &str = "application/vnd.docker.container.image.v1+json";

/// A manifest's descriptor of a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Blob {
    pub(crate) digest: Digest,
    pub(crate) size: u64,
}

/// A validated manifest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Manifest {
    pub(crate) config: Blob,
    pub(crate) layers: Vec<Blob>,
}

/// A validated config.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Config {
    pub(crate) diff_ids: Vec<Digest>,
    pub(crate) config: ImageConfig,
}

/// Type of a document from a registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// One image.
    Manifest,
    /// A list of images.
    Index,
}

/// Determines a document's type from its fields alone. An ambiguous document is rejected, because
/// two readers could see different images under one digest.
pub(crate) fn kind(bytes: &[u8]) -> Result<Kind, ImageError> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Fields {
        schema_version: Option<u64>,
        manifests: Option<IgnoredAny>,
        config: Option<IgnoredAny>,
        layers: Option<IgnoredAny>,
        fs_layers: Option<IgnoredAny>,
    }

    let fields: Fields =
        serde_json::from_slice(bytes).map_err(|e| ImageError::document("manifest", e))?;
    let has_image = fields.config.is_some() || fields.layers.is_some();
    let why = match (fields.schema_version, fields.manifests.is_some(), has_image) {
        (Some(1), ..) => {
            "it uses Docker schema 1, which is obsolete since 2017 and cannot be verified: \
                 push the image again with a newer Docker"
        }
        _ if fields.fs_layers.is_some() => "it mixes Docker schema 1 with another schema",
        (_, true, true) => "it is both an index and an image",
        (_, true, false) => return Ok(Kind::Index),
        (_, false, true) => return Ok(Kind::Manifest),
        (_, false, false) => "it is neither an image nor an index",
    };
    Err(ImageError::document("manifest", why))
}

/// The entries of an index: manifests that match the nodes' platform, and nested indexes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Index {
    /// Best match first: the exact platform, then a variant of it, then no platform.
    pub(crate) manifests: Vec<Digest>,
    pub(crate) indexes: Vec<Digest>,
    /// The manifests that are not images, with their artifact types.
    pub(crate) artifacts: Vec<(Digest, String)>,
    /// The manifests of other platforms, for the error message.
    pub(crate) others: Vec<(Digest, String)>,
}

/// Returns the error for an index that offers only these manifests.
pub(crate) fn no_image(others: Vec<(Digest, String)>) -> ImageError {
    let platforms: BTreeSet<String> = others.into_iter().map(|(_, platform)| platform).collect();
    if platforms.is_empty() {
        return ImageError::document("index", "it lists no image");
    }
    ImageError::OtherPlatform { found: Vec::from_iter(platforms).join(", ") }
}

pub(crate) fn index(bytes: &[u8]) -> Result<Index, ImageError> {
    let index: ImageIndex =
        serde_json::from_slice(bytes).map_err(|e| ImageError::document("index", e))?;

    let mut entries = Index::default();
    let mut ranked = Vec::new();
    for descriptor in index.manifests().iter().take(limits::BLOBS_MAX) {
        let digest = blob(descriptor, "index")?.digest;

        let artifact_type = descriptor.artifact_type().as_ref().map(ToString::to_string);
        if let Some(artifact_type) = artifact_type
            && !is_image_type(&artifact_type)
        {
            entries.artifacts.push((digest, artifact_type));
            continue;
        }

        match descriptor.media_type() {
            MediaType::ImageIndex => entries.indexes.push(digest),
            MediaType::Other(other) if other.contains("manifest.list") => {
                entries.indexes.push(digest);
            }
            _ => match descriptor.platform() {
                // BuildKit's attestations have the platform unknown/unknown.
                Some(platform) if platform.os().to_string() == "unknown" => {}
                Some(platform)
                    if platform.os().to_string() != "linux"
                        || platform.architecture().to_string() != AMD64 =>
                {
                    let platform = format!("{}/{}", platform.os(), platform.architecture());
                    entries.others.push((digest, platform));
                }
                Some(platform) => ranked.push((u8::from(platform.variant().is_some()), digest)),
                None => ranked.push((2, digest)),
            },
        }
    }

    // The exact platform has rank 0, a variant of it rank 1, and a manifest without one rank 2.
    ranked.sort_by_key(|(rank, _)| *rank);
    entries.manifests = ranked.into_iter().map(|(_, digest)| digest).collect();
    Ok(entries)
}

/// Returns whether an artifact type denotes an ordinary image. oras sets an image's artifact type
/// to the media type of its config.
fn is_image_type(artifact_type: &str) -> bool {
    artifact_type == MediaType::ImageConfig.to_string() || artifact_type == DOCKER_CONFIG
}

pub(crate) fn manifest(bytes: &[u8]) -> Result<Manifest, ImageError> {
    let manifest: ImageManifest =
        serde_json::from_slice(bytes).map_err(|e| ImageError::document("manifest", e))?;
    if manifest.schema_version() != 2 {
        return Err(ImageError::document("manifest", "its schemaVersion is not 2"));
    }
    match manifest.config().media_type() {
        MediaType::ImageConfig => {}
        MediaType::Other(other) if other == DOCKER_CONFIG => {}
        other => {
            let why = format!("it is not a container image: its config type is `{other}`");
            return Err(ImageError::document("manifest", why));
        }
    }

    if manifest.layers().len() > limits::LAYERS_MAX {
        return Err(ImageError::Limit {
            what: format!("an image of {} layers", manifest.layers().len()),
            limit: limits::LAYERS_MAX.to_string(),
        });
    }

    let config = blob(manifest.config(), "manifest")?;
    let mut layers = Vec::new();
    for layer in manifest.layers() {
        if layer.media_type().to_string().contains("encrypted") {
            return Err(ImageError::document("manifest", "its layers are encrypted"));
        }
        layers.push(blob(layer, "manifest")?);
    }
    Ok(Manifest { config, layers })
}

/// Returns a manifest's media type for a push or export: its `mediaType` field, or else the type
/// implied by its config.
pub(crate) fn media_type(bytes: &[u8]) -> Result<String, ImageError> {
    let manifest: ImageManifest =
        serde_json::from_slice(bytes).map_err(|e| ImageError::document("manifest", e))?;
    let is_docker = matches!(manifest.config().media_type(), MediaType::Other(_));
    match manifest.media_type().as_ref().map(ToString::to_string) {
        Some(declared) if declared == OCI_MANIFEST || declared == DOCKER_MANIFEST => Ok(declared),
        Some(declared) => {
            let why = format!("its mediaType is `{}`", declared.escape_debug());
            Err(ImageError::document("manifest", why))
        }
        None if is_docker => Ok(DOCKER_MANIFEST.into()),
        None => Ok(OCI_MANIFEST.into()),
    }
}

pub(crate) fn config(bytes: &[u8]) -> Result<Config, ImageError> {
    let config: ImageConfiguration =
        serde_json::from_slice(bytes).map_err(|e| ImageError::document("config", e))?;
    let os = config.os().to_string();
    let architecture = config.architecture().to_string();
    if os != "linux" || architecture != AMD64 {
        return Err(ImageError::OtherPlatform { found: format!("{os}/{architecture}") });
    }

    if config.rootfs().diff_ids().len() > limits::LAYERS_MAX {
        return Err(ImageError::document("config", "it has too many layers"));
    }
    let diff_ids = config.rootfs().diff_ids().iter().map(|id| {
        id.parse().map_err(|e: crate::digest::BadDigest| ImageError::document("config", e))
    });
    let diff_ids = diff_ids.collect::<Result<_, _>>()?;

    let declared = config.config().as_ref();

    // Malformed variables and volumes are dropped. They do not make the image unusable.
    let mut env = byte_strings(declared.and_then(|declared| declared.env().as_ref()));
    env.retain(|pair| pair.iter().position(|b| *b == b'=').is_some_and(|at| at > 0));
    let mut volumes = byte_strings(declared.and_then(|declared| declared.volumes().as_ref()));
    volumes.retain(|path| path.starts_with(b"/"));
    volumes.sort();
    let stop_signal = declared.and_then(|declared| declared.stop_signal().as_deref());

    let settings = ImageConfig {
        env,
        user: declared.and_then(|declared| declared.user().clone()).unwrap_or_default(),
        workdir: declared
            .and_then(|declared| declared.working_dir().clone())
            .unwrap_or_default()
            .into(),
        entrypoint: byte_strings(declared.and_then(|declared| declared.entrypoint().as_ref())),
        cmd: byte_strings(declared.and_then(|declared| declared.cmd().as_ref())),
        stop_signal: stop_signal.and_then(towline_proto::signal::parse),
        volumes,
    };

    let texts = [&settings.workdir].into_iter().chain(&settings.env).chain(&settings.entrypoint);
    if texts.chain(&settings.cmd).any(|text| text.contains(&0)) || settings.user.contains('\0') {
        return Err(ImageError::document("config", "its process settings contain a NUL byte"));
    }
    if !settings.workdir.is_empty() && !settings.workdir.starts_with(b"/") {
        return Err(ImageError::document("config", "its WorkingDir is not absolute"));
    }

    Ok(Config { diff_ids, config: settings })
}

fn byte_strings(list: Option<&Vec<String>>) -> Vec<Vec<u8>> {
    list.into_iter().flatten().map(|text| text.as_bytes().to_vec()).collect()
}

fn blob(descriptor: &Descriptor, what: &str) -> Result<Blob, ImageError> {
    let digest = descriptor.digest().to_string();
    let digest =
        digest.parse().map_err(|e: crate::digest::BadDigest| ImageError::document(what, e))?;
    Ok(Blob { digest, size: descriptor.size() })
}
