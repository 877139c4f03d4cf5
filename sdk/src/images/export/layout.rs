//! Validates the archive of an exported image and optionally unpacks it.
//!
//! Only the file names of an OCI image layout are accepted, each once and as a regular file. Each
//! blob must match the digest in its name. No other name from the archive reaches the filesystem.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;

use ring::digest::{Context, SHA256};
use serde::Deserialize;

use crate::{Error, Result};

/// Returns a protocol error with a formatted message unless `$condition` holds.
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err(invalid(&format!($($message)+)));
        }
    };
}

/// Maximum size in bytes of a JSON document.
const DOCUMENT_MAX: u64 = 4 << 20;
/// Maximum number of files in an archive. An image has at most 128 layers, and its attestations
/// 256 blobs.
const FILES_MAX: usize = 512;

/// The kind of an archive entry, as determined by its name.
enum Name<'n> {
    /// `oci-layout` or `index.json`.
    Document(&'n str),
    /// Docker's `manifest.json`, which is not part of the layout.
    Docker,
    /// A blob, with the hexadecimal digits of its digest.
    Blob(&'n str),
}

fn name(path: &str) -> Option<Name<'_>> {
    match path {
        "oci-layout" | "index.json" => Some(Name::Document(path)),
        "manifest.json" => Some(Name::Docker),
        _ => {
            let hex = path.strip_prefix("blobs/sha256/")?;
            let is_hex = hex.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
            if hex.len() == 64 && is_hex { Some(Name::Blob(hex)) } else { None }
        }
    }
}

/// Reads an archive and unpacks it into `folder`, if given. Fails unless the archive contains the
/// image `digest` with its configuration and all of its layers.
pub(super) fn check(archive: impl Read, digest: &str, folder: Option<&Path>) -> Result<()> {
    if let Some(folder) = folder {
        fs::create_dir_all(folder.join("blobs/sha256"))
            .map_err(|error| write_error(folder, error))?;
    }
    let wanted =
        digest.strip_prefix("sha256:").ok_or_else(|| invalid("the digest is not SHA-256"))?;

    let mut sizes = BTreeMap::new();
    let mut manifest = None;
    let mut index = None;
    let mut has_layout = false;
    let mut archive = tar::Archive::new(archive);
    for entry in archive.entries().map_err(read_error)? {
        let mut entry = entry.map_err(read_error)?;
        let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let is_file = entry.header().entry_type() == tar::EntryType::Regular;
        let kind = if is_file { name(&path) } else { None };
        let Some(kind) = kind else {
            return Err(invalid(&format!("unexpected entry `{}`", path.escape_debug())));
        };
        ensure!(sizes.len() < FILES_MAX, "too many files");

        let size = entry.size();
        let to = if matches!(kind, Name::Docker) {
            None
        } else {
            folder.map(|folder| folder.join(&path))
        };
        // Only the documents and the image's manifest are needed in memory, for the checks below.
        let keep = match kind {
            Name::Document(_) | Name::Docker => true,
            Name::Blob(hex) => hex == wanted,
        };
        ensure!(!keep || size <= DOCUMENT_MAX, "a document of {size} bytes is too large");

        let (bytes, actual_digest) = copy(&mut entry, to.as_deref(), keep)?;
        match kind {
            Name::Blob(hex) => {
                ensure!(hex == actual_digest, "digest mismatch for sha256:{hex}");
                if hex == wanted {
                    manifest = Some(bytes);
                }
            }
            Name::Document("index.json") => index = Some(bytes),
            Name::Document(_) => has_layout = true,
            Name::Docker => {}
        }
        ensure!(sizes.insert(path, size).is_none(), "duplicate entry");
    }

    ensure!(has_layout, "missing `oci-layout`");
    let index: Index = parse(&index.ok_or_else(|| invalid("missing `index.json`"))?)?;
    // Only attestations may follow the image.
    let named = index.manifests.split_first().is_some_and(|(first, rest)| {
        first.digest == digest && rest.iter().all(|entry| entry.artifact_type.is_some())
    });
    ensure!(named, "the index does not name {digest}");

    // Everything that the manifest and the index refer to must have arrived, with the stated size.
    let manifest = manifest.ok_or_else(|| invalid(&format!("missing {digest}")))?;
    let manifest: Manifest = parse(&manifest)?;
    for part in
        std::iter::once(&manifest.config).chain(&manifest.layers).chain(&index.manifests[1..])
    {
        let path = format!("blobs/{}", part.digest.replacen(':', "/", 1));
        ensure!(sizes.get(&path) == Some(&part.size), "missing {}", part.digest);
    }
    Ok(())
}

fn invalid(problem: &str) -> Error {
    Error::protocol(format!("the node sent an invalid image archive: {problem}"))
}

fn parse<T: serde::de::DeserializeOwned>(document: &[u8]) -> Result<T> {
    serde_json::from_slice(document).map_err(|error| invalid(&error.to_string()))
}

fn read_error(error: io::Error) -> Error {
    Error::io("could not copy the archive", error)
}

fn write_error(path: &Path, error: io::Error) -> Error {
    Error::io(format!("could not write `{}`", path.display()), error)
}

#[derive(Deserialize)]
struct Index {
    manifests: Vec<Descriptor>,
}

#[derive(Deserialize)]
struct Manifest {
    config: Descriptor,
    layers: Vec<Descriptor>,
}

#[derive(Deserialize)]
struct Descriptor {
    digest: String,
    size: u64,
    #[serde(rename = "artifactType")]
    artifact_type: Option<String>,
}

/// Hashes an entry and writes it to `to`, if given. Returns its contents (empty unless `keep` is
/// set) and its digest.
fn copy(from: &mut impl Read, to: Option<&Path>, keep: bool) -> Result<(Vec<u8>, String)> {
    let mut file = match to {
        Some(path) => Some(File::create_new(path).map_err(|error| write_error(path, error))?),
        None => None,
    };

    let mut digest = Context::new(&SHA256);
    let mut bytes = Vec::new();
    let mut buffer = vec![0; 128 << 10];
    loop {
        let n = match from.read(&mut buffer) {
            Ok(0) => break,
            Ok(n) => n,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(read_error(error)),
        };
        digest.update(&buffer[..n]);
        if keep {
            bytes.extend_from_slice(&buffer[..n]);
        }
        if let (Some(file), Some(path)) = (&mut file, to) {
            file.write_all(&buffer[..n]).map_err(|error| write_error(path, error))?;
        }
    }

    Ok((bytes, hex::encode(digest.finish())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(bytes: &[u8]) -> String {
        let digest = ring::digest::digest(&SHA256, bytes);
        hex::encode(digest)
    }

    /// Returns the files and the digest of an image with one layer.
    fn image() -> (Vec<(String, Vec<u8>)>, String) {
        let layer = b"layer".to_vec();
        let config = b"{}".to_vec();
        let part = |bytes: &[u8]| {
            format!(r#"{{"digest":"sha256:{}","size":{}}}"#, hex(bytes), bytes.len())
        };
        let manifest =
            format!(r#"{{"config":{},"layers":[{}]}}"#, part(&config), part(&layer)).into_bytes();
        let digest = format!("sha256:{}", hex(&manifest));
        let index = format!(r#"{{"manifests":[{}]}}"#, part(&manifest)).into_bytes();
        let mut files = vec![
            ("oci-layout".to_owned(), b"{}".to_vec()),
            ("index.json".to_owned(), index),
            ("manifest.json".to_owned(), b"[]".to_vec()),
        ];
        for blob in [manifest, config, layer] {
            files.push((format!("blobs/sha256/{}", hex(&blob)), blob));
        }
        (files, digest)
    }

    fn archive(files: &[(String, Vec<u8>)]) -> Vec<u8> {
        let mut tar = tar::Builder::new(Vec::new());
        for (path, bytes) in files {
            let mut header = tar::Header::new_ustar();
            // Bypass the `tar` crate's path validation, as a malicious node would.
            header.as_mut_bytes()[..path.len()].copy_from_slice(path.as_bytes());
            header.set_size(bytes.len() as u64);
            header.set_mode(0o644);
            header.set_entry_type(tar::EntryType::Regular);
            header.set_cksum();
            tar.append(&header, &bytes[..]).unwrap();
        }
        tar.into_inner().unwrap()
    }

    #[test]
    fn a_complete_image_is_unpacked() {
        let (files, digest) = image();
        let folder = tempfile::tempdir().unwrap();
        check(&archive(&files)[..], &digest, Some(folder.path())).unwrap();
        for (path, bytes) in &files {
            let found = fs::read(folder.path().join(path)).ok();
            let expected = if path == "manifest.json" { None } else { Some(bytes) };
            assert_eq!(found.as_ref(), expected, "{path}");
        }
        check(&archive(&files)[..], &digest, None).unwrap();
    }

    #[test]
    fn invalid_archives_are_rejected() {
        let (files, digest) = image();
        let refused = |files: &[(String, Vec<u8>)]| {
            let folder = tempfile::tempdir().unwrap();
            let inner = folder.path().join("inner");
            let error = check(&archive(files)[..], &digest, Some(&inner)).unwrap_err();
            assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1, "no file escapes");
            format!("{error:#}")
        };
        let long = format!("blobs/sha256/../{}", "a".repeat(61));
        for bad in ["../x", "/etc/x", "x", "blobs/sha256/../../../x", "blobs/sha256/A", &long] {
            let mut files = files.clone();
            files.push((bad.to_owned(), b"x".to_vec()));
            assert!(refused(&files).contains("unexpected entry"), "{bad}");
        }
        for at in 0..files.len() {
            let mut less = files.clone();
            let (path, _) = less.remove(at);
            if path != "manifest.json" {
                let error = refused(&less);
                assert!(error.contains("missing"), "{path}: {error}");
            }
            let mut twice = files.clone();
            twice.push(files[at].clone());
            refused(&twice);
            if path.starts_with("blobs/") {
                let mut changed = files.clone();
                changed[at].1[0] ^= 1;
                assert!(refused(&changed).contains("digest mismatch"), "{path}");
            }
        }
        let other = check(&archive(&files)[..], &format!("sha256:{}", "a".repeat(64)), None);
        assert!(other.unwrap_err().to_string().contains("does not name"));
    }

    #[test]
    fn a_truncated_archive_is_an_error() {
        let (files, digest) = image();
        let whole = archive(&files);
        for cut in [0, 100, 600, whole.len() / 2] {
            assert!(check(&whole[..cut], &digest, None).is_err(), "{cut}");
        }
    }
}
