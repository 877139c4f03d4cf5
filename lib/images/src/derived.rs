//! Proves that an image is another one with one more directory, as the image of a job is.
//!
//! Anyone can import an image that names any base, so nothing that the image says of itself is trusted.

use crate::Digest;
use crate::document::{self, Config, Manifest};
use crate::error::ImageError;
use crate::layer::listing::{Lower, Meta};
use crate::layer::normalize::{self, Budget};
use crate::prepare;
use crate::store::{SAVED_BY, Store, read_document};

/// The `created_by` of a layer that was moved to another base.
const REBASED_BY: &str = "tow image rebase";

/// Returns the base that a stored image's manifest names, if any. [`adds_only`] verifies it.
pub fn claimed_base(store: &Store, image: &Digest) -> Result<Option<Digest>, ImageError> {
    let manifest = read_document(&store.blob(image), image, "manifest")?;
    let manifest: serde_json::Value = serde_json::from_slice(&manifest)
        .map_err(|error| ImageError::document("manifest", error))?;
    let base = manifest["annotations"]["org.opencontainers.image.base.digest"].as_str();
    Ok(base.and_then(|base| base.parse().ok()))
}

/// Returns the diff ids of the layers that, by its history, were saved on top of an image's base.
pub fn claimed_own_layers(store: &Store, image: &Digest) -> Result<Vec<Digest>, ImageError> {
    let (manifest, mut config) = documents(store, image)?;
    let digest = manifest.config.digest;
    let text = read_document(&store.blob(&digest), &digest, "config")?;
    let document: serde_json::Value =
        serde_json::from_slice(&text).map_err(|error| ImageError::document("config", error))?;

    let newest_first = document["history"].as_array().into_iter().flatten().rev();
    let saves = newest_first
        .take_while(|event| event["created_by"] == SAVED_BY || event["created_by"] == REBASED_BY);
    let count = saves.filter(|event| event["empty_layer"] != true).count();
    Ok(config.diff_ids.split_off(config.diff_ids.len().saturating_sub(count)))
}

/// Returns whether `image` has the layers and the settings of `base`, and one more layer that changes
/// nothing outside a directory of the root. Both images must be in the store. Reads that whole layer.
pub fn adds_only(
    store: &Store,
    image: &Digest,
    base: &Digest,
    directory: &str,
) -> Result<bool, ImageError> {
    let (manifest, config) = documents(store, image)?;
    let (base_manifest, base_config) = documents(store, base)?;

    let count = base_manifest.layers.len();
    let extends_base = manifest.layers.len() == count + 1
        && config.diff_ids.len() == count + 1
        && manifest.layers[..count] == base_manifest.layers
        && config.diff_ids[..count] == base_config.diff_ids
        && config.config == base_config.config;
    if !extends_base {
        return Ok(false);
    }

    // Apply the layer as a sandbox's disk would. Its paths alone could reach elsewhere through a link.
    let below = prepare::listing(store, &base_manifest, &base_config)?;
    let archives = prepare::archives(store, &manifest, &config);
    let layer = normalize::scan(&archives[count..], &below, &mut Budget::default())?;

    let keeps_root = match below.get(b"") {
        Some(Lower::Folder(root)) => layer.root == *root,
        _ => layer.root == Meta::default(),
    };
    let directories = layer.dirs.iter().map(|(path, _)| path);
    let files = layer.inodes.iter().flat_map(|(_, names)| names);
    let mut changed = directories.chain(files).chain(&layer.whiteouts);
    Ok(keeps_root && changed.all(|path| is_within(path, directory)))
}

fn is_within(path: &[u8], directory: &str) -> bool {
    matches!(path.strip_prefix(directory.as_bytes()), Some([] | [b'/', ..]))
}

fn documents(store: &Store, image: &Digest) -> Result<(Manifest, Config), ImageError> {
    let manifest = document::manifest(&read_document(&store.blob(image), image, "manifest")?)?;
    let digest = manifest.config.digest;
    let config = document::config(&read_document(&store.blob(&digest), &digest, "config")?)?;
    Ok((manifest, config))
}
