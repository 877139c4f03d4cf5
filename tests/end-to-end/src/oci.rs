//! Writes small OCI image layouts to import.

use std::fmt;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use serde_json::json;
use sha2::{Digest, Sha256};

/// One file of a layer.
#[derive(Debug, Clone)]
pub struct File<'a> {
    /// Path without a leading slash.
    pub path: &'a str,
    /// Permission bits.
    pub mode: u32,
    /// Content.
    pub content: &'a [u8],
}

/// A writer of an uncompressed layer archive. It omits directories, which the unpacker creates as
/// needed.
pub struct Layer<W: Write>(tar::Builder<W>);

impl<W: Write> fmt::Debug for Layer<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Layer").finish_non_exhaustive()
    }
}

impl<W: Write> Layer<W> {
    /// Starts a layer.
    pub fn new(output: W) -> Self {
        Self(tar::Builder::new(output))
    }

    /// Adds a file.
    pub fn add(&mut self, file: &File<'_>) -> io::Result<()> {
        let mut header = tar::Header::new_ustar();
        header.set_size(file.content.len() as u64);
        header.set_mode(file.mode);
        header.set_mtime(1);
        self.0.append_data(&mut header, file.path, file.content)
    }

    /// Finishes the archive and returns the writer.
    pub fn finish(self) -> io::Result<W> {
        self.0.into_inner()
    }
}

/// Packs files into a layer.
pub fn layer(files: &[File<'_>]) -> Vec<u8> {
    let mut layer = Layer::new(Vec::new());
    files.iter().for_each(|file| layer.add(file).expect("memory"));
    layer.finish().expect("memory")
}

/// Writes an OCI image layout with these layers and config into `folder`. Returns the manifest
/// digest.
pub fn layout(folder: &Path, layers: &[Vec<u8>], config: &serde_json::Value) -> String {
    write_metadata(folder, layers.iter().map(|layer| blob(folder, layer)).collect(), config)
}

/// Like [`layout`], for one layer in a file that may exceed memory. The file is moved into the
/// layout.
pub fn layout_of_file(folder: &Path, layer: &Path, config: &serde_json::Value) -> String {
    let mut file = std::fs::File::open(layer).expect("a layer");
    let mut hash = Sha256::new();
    let mut size = 0;
    let mut piece = vec![0; 1 << 20];
    loop {
        let len = file.read(&mut piece).expect("a layer can be read");
        if len == 0 {
            break;
        }
        hash.update(&piece[..len]);
        size += len as u64;
    }
    let digest = format_digest(&hash.finalize());
    std::fs::rename(layer, blob_path(folder, &digest)).expect("on the same file system");
    write_metadata(folder, vec![(digest, size)], config)
}

/// Writes the config, the manifest and the index.
fn write_metadata(
    folder: &Path,
    descriptors: Vec<(String, u64)>,
    config: &serde_json::Value,
) -> String {
    let diff_ids: Vec<_> = descriptors.iter().map(|(digest, _)| digest.clone()).collect();
    let config = json!({
        "architecture": "amd64", "os": "linux", "config": config,
        "rootfs": {"type": "layers", "diff_ids": diff_ids},
    });
    let (config_digest, config_size) = blob(folder, config.to_string().as_bytes());

    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": descriptor("config.v1+json", &config_digest, config_size),
        "layers": descriptors.iter().map(|(d, s)| descriptor("layer.v1.tar", d, *s))
            .collect::<Vec<_>>(),
    });
    let (digest, size) = blob(folder, manifest.to_string().as_bytes());

    let index = json!({"schemaVersion": 2,
        "manifests": [descriptor("manifest.v1+json", &digest, size)]});
    std::fs::write(folder.join("index.json"), index.to_string()).expect("index.json");
    std::fs::write(folder.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#).expect("file");
    digest
}

/// Returns the OCI descriptor of a blob. `media` is the end of its media type.
fn descriptor(media: &str, digest: &str, size: u64) -> serde_json::Value {
    json!({"mediaType": format!("application/vnd.oci.image.{media}"), "digest": digest, "size": size})
}

fn blob(folder: &Path, bytes: &[u8]) -> (String, u64) {
    let digest = digest(bytes);
    std::fs::write(blob_path(folder, &digest), bytes).expect("a blob");
    (digest, bytes.len() as u64)
}

/// Returns the path of a blob in a layout.
fn blob_path(folder: &Path, digest: &str) -> PathBuf {
    let blobs = folder.join("blobs/sha256");
    std::fs::create_dir_all(&blobs).expect("a folder");
    blobs.join(digest.trim_start_matches("sha256:"))
}

/// Returns the OCI digest of `bytes`.
pub fn digest(bytes: &[u8]) -> String {
    format_digest(&Sha256::digest(bytes))
}

fn format_digest(hash: &[u8]) -> String {
    let hex = hex::encode(hash);
    format!("sha256:{hex}")
}
