//! Chooses the image of an archive that nodes can run.

use super::docker;
use crate::error::ImageError;
use crate::{Digest, document, limits};

/// Maximum depth of nested indexes.
const INDEX_DEPTH_MAX: usize = 4;
/// Maximum number of other platforms' manifests that are read for an error message.
const PLATFORMS_MAX: usize = 32;

/// Returns an archive's document. The second argument names its role in errors.
type ReadDocument<'a> = &'a mut dyn FnMut(Digest, &'static str) -> Result<Vec<u8>, ImageError>;

/// The image that an index leads to.
pub(super) struct Chosen {
    pub(super) manifest: Digest,
    /// The manifests that are not images, with their artifact types.
    pub(super) artifacts: Vec<(Digest, String)>,
}

/// Follows an index to the single image for the nodes' platform.
pub(super) fn choose(index: &[u8], read: ReadDocument<'_>) -> Result<Chosen, ImageError> {
    // Collect the entries of the index and of all indexes nested in it.
    let mut indexes = vec![(document::index(index)?, 0)];
    let mut all = document::Index::default();
    while let Some((index, depth)) = indexes.pop() {
        all.manifests.extend(index.manifests);
        all.others.extend(index.others);
        all.artifacts.extend(index.artifacts);
        for digest in index.indexes {
            if depth >= INDEX_DEPTH_MAX || indexes.len() >= limits::BLOBS_MAX {
                return Err(ImageError::document("index", "indexes are nested too deeply"));
            }
            indexes.push((document::index(&read(digest, "index")?)?, depth + 1));
        }
    }

    all.manifests.sort();
    all.manifests.dedup();
    let manifest = match &all.manifests[..] {
        [manifest] => *manifest,
        [] => return Err(document::no_image(all.others)),
        several => {
            let why = format!("it lists {} images: export a single image", several.len());
            return Err(ImageError::document("index", why));
        }
    };

    match read(manifest, "manifest") {
        Ok(_) => Ok(Chosen { manifest, artifacts: all.artifacts }),
        // With containerd's store, `docker save` writes the registry's whole index, but only the
        // platforms that were pulled. Name those in the error, which says more than a missing blob.
        Err(missing @ ImageError::MissingBlob { .. }) => {
            let others = all.others.into_iter().take(PLATFORMS_MAX);
            let present: Vec<_> =
                others.filter(|(digest, _)| read(*digest, "manifest").is_ok()).collect();
            Err(if present.is_empty() { missing } else { document::no_image(present) })
        }
        Err(error) => Err(error),
    }
}

/// Fails if an OCI layout or a `docker save` archive has only images that no node can run. `file`
/// returns the content at a path in it, which the archive itself may have named.
///
/// This lets a client refuse an archive before its upload. Every other flaw is left to the import.
pub fn check_platform(file: &mut dyn FnMut(&str) -> Option<Vec<u8>>) -> Result<(), ImageError> {
    match read_config(file).map(|config| document::config(&config?)) {
        Some(Err(error @ ImageError::OtherPlatform { .. })) => Err(error),
        _ => Ok(()),
    }
}

/// Returns the config of the archive's image, or `None` if the files that lead to it are missing.
fn read_config(
    file: &mut dyn FnMut(&str) -> Option<Vec<u8>>,
) -> Option<Result<Vec<u8>, ImageError>> {
    let Some(index) = file("index.json") else {
        let path = docker::config_path(&file("manifest.json")?)?;
        return file(&path).map(Ok);
    };

    let mut read = |digest: Digest, what| {
        file(&format!("blobs/sha256/{}", digest.hex()))
            .ok_or(ImageError::MissingBlob { what, digest })
    };
    Some(choose(&index, &mut read).and_then(|chosen| {
        let manifest = document::manifest(&read(chosen.manifest, "manifest")?)?;
        read(manifest.config.digest, "config")
    }))
}
