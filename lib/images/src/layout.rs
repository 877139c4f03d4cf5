//! Presents a stored image as an OCI image layout, for programs that read one.

use std::fs;
use std::io;
use std::path::Path;

use serde_json::json;

use crate::Digest;
use crate::error::ImageError;
use crate::export::{CONFIG, Stored, open_blob};
use crate::store::Store;

/// Creates a layout in the new directory `to`. Its blobs are hard links into the store if possible,
/// so its reader must not have write access.
pub fn link_layout(store: &Store, digest: &Digest, to: &Path) -> Result<(), ImageError> {
    // The guard blocks garbage collection until the links exist.
    let _gc_guard = store.gc_guard()?;
    let store = &store.leased();
    let image = Stored::open(store, digest)?;

    let blobs = to.join("blobs/sha256");
    fs::create_dir_all(&blobs).map_err(|e| ImageError::io("create", &blobs, e))?;
    let mut parts = image.layers();
    parts.push((image.manifest.config, CONFIG.into()));
    for (blob, what) in parts {
        let mut file = open_blob(store, blob, &what)?;
        let path = blobs.join(blob.digest.hex());
        fs::hard_link(store.blob(&blob.digest), &path)
            .or_else(|_| io::copy(&mut file, &mut fs::File::create_new(&path)?).map(drop))
            .map_err(|e| ImageError::io("create", &path, e))?;
    }

    let descriptor = json!({
        "mediaType": image.media_type,
        "digest": digest.to_string(),
        "size": image.bytes.len(),
    });
    let index = json!({ "schemaVersion": 2, "manifests": [descriptor] }).to_string();

    let documents = [
        (to.join("oci-layout"), &br#"{"imageLayoutVersion":"1.0.0"}"#[..]),
        (to.join("index.json"), index.as_bytes()),
        (blobs.join(digest.hex()), &image.bytes[..]),
    ];
    for (path, bytes) in documents {
        fs::write(&path, bytes).map_err(|e| ImageError::io("write", &path, e))?;
    }
    Ok(())
}
