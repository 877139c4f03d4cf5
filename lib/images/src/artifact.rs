//! Artifacts: OCI manifests and indexes that are not images, such as lists of attestations.
//!
//! An artifact shares the store's blobs with images. It is recorded last, as an empty file in
//! `artifacts/`, and garbage collection then retains every blob that it leads to.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::document::Blob;
use crate::export::{damaged, write_archive};
use crate::store::{OnProgress, Scratch, copy_blob};
use crate::tar::Reader;
use crate::{Digest, ImageError, Store, limits};

/// The media type of an OCI manifest.
pub const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
/// The media type of an OCI index.
pub const INDEX: &str = "application/vnd.oci.image.index.v1+json";

const WHAT: &str = "an attachment";

/// An OCI descriptor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    /// The content's media type.
    pub media_type: String,
    /// The content's digest.
    #[serde(with = "digest_text")]
    pub digest: Digest,
    /// The content's size in bytes.
    pub size: u64,
    /// The type of the artifact, if the content is a manifest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artifact_type: Option<String>,
    /// Annotations.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

impl Descriptor {
    pub(crate) fn new(media_type: &str, digest: Digest, size: u64) -> Self {
        let media_type = media_type.to_owned();
        Self { media_type, digest, size, artifact_type: None, annotations: BTreeMap::new() }
    }

    pub(crate) fn blob(&self) -> Blob {
        Blob { digest: self.digest, size: self.size }
    }
}

mod digest_text {
    use serde::{Deserialize as _, Deserializer, Serializer, de};

    use crate::Digest;

    pub(super) fn serialize<S: Serializer>(digest: &Digest, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(digest)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Digest, D::Error> {
        String::deserialize(from)?.parse().map_err(de::Error::custom)
    }
}

/// The fields of a manifest or an index that an artifact uses.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Document {
    pub(crate) media_type: Option<String>,
    pub(crate) artifact_type: Option<String>,
    pub(crate) config: Option<Descriptor>,
    #[serde(default)]
    pub(crate) layers: Vec<Descriptor>,
    #[serde(default)]
    pub(crate) manifests: Vec<Descriptor>,
    pub(crate) subject: Option<Descriptor>,
    #[serde(default)]
    pub(crate) annotations: BTreeMap<String, String>,
}

impl Document {
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, ImageError> {
        serde_json::from_slice(bytes).map_err(|error| ImageError::document("attachment", error))
    }

    pub(crate) fn open(store: &Store, digest: &Digest) -> Result<Self, ImageError> {
        Self::parse(&read(store, digest, limits::DOCUMENT_MAX)?)
    }

    /// Iterates over the config and the layers.
    pub(crate) fn blobs(&self) -> impl Iterator<Item = &Descriptor> {
        self.config.iter().chain(&self.layers)
    }
}

/// Adds an artifact to the store. Garbage collection is blocked while it exists.
#[derive(Debug)]
pub struct Writer {
    store: Store,
    scratch: Scratch,
    added: u64,
}

impl Writer {
    /// Begins an artifact.
    pub fn new(store: &Store) -> Result<Self, ImageError> {
        Ok(Self { store: store.leased(), scratch: store.scratch()?, added: 0 })
    }

    /// Stores a blob. Its descriptor has the media type `application/octet-stream`.
    pub fn add(&mut self, content: &mut dyn Read) -> Result<Descriptor, ImageError> {
        self.add_sized(content, 0)
    }

    /// Like [`Self::add`], for content whose size is known.
    fn add_sized(&mut self, content: &mut dyn Read, size: u64) -> Result<Descriptor, ImageError> {
        let space = self.store.reserve(size)?;
        self.added += 1;
        let path = self.scratch.path(&format!("blob-{}", self.added));
        let (digest, size) = copy_blob(content, &path, space, |_| {})?;

        let to = self.store.blob(&digest);
        File::open(&path)
            .and_then(|file| file.sync_all())
            .and_then(|()| fs::rename(&path, &to))
            .map_err(|error| ImageError::io("write", to, error))?;
        Ok(Descriptor::new("application/octet-stream", digest, size))
    }

    /// Records the artifact whose manifest or index is `root`. Fails if one of its blobs is missing.
    pub fn finish(self, root: Digest) -> Result<(), ImageError> {
        complete(&self.store, &root)?;
        self.store.sync_parent(&self.store.blob(&root))?;
        self.store.publish(&record(&self.store, &root), |_| Ok(()))
    }
}

/// Returns whether the store has the whole artifact.
pub fn has(store: &Store, digest: &Digest) -> bool {
    record(store, digest).exists() && complete(store, digest).is_ok()
}

/// Opens a blob. The caller must know that its user may read it.
pub fn open(store: &Store, blob: &Digest) -> Result<File, ImageError> {
    File::open(store.blob(blob)).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => ImageError::LostBlob { what: WHAT.into(), digest: *blob },
        _ => ImageError::io("open", store.blob(blob), error),
    })
}

/// Reads a blob of at most `max` bytes, and verifies its digest.
pub fn read(store: &Store, blob: &Digest, max: u64) -> Result<Vec<u8>, ImageError> {
    let mut bytes = Vec::new();
    // Read one byte beyond the limit, to tell a blob of exactly `max` bytes from a larger one.
    let read = open(store, blob)?.take(max.saturating_add(1)).read_to_end(&mut bytes);
    let size = read.map_err(|error| ImageError::io("read", store.blob(blob), error))?;
    if size as u64 > max {
        let limit = format!("{max} bytes");
        return Err(ImageError::Limit { what: format!("size of {WHAT}"), limit });
    }

    if Digest::of(&bytes) != *blob {
        return Err(damaged(store, WHAT.into(), blob));
    }
    Ok(bytes)
}

/// Writes an artifact's blobs as an archive for [`import`], and returns the archive's size.
pub fn export(
    store: &Store,
    digest: &Digest,
    out: impl Write,
    progress: OnProgress<'_>,
) -> Result<u64, ImageError> {
    let _gc_guard = store.gc_guard()?;
    let store = &store.leased();
    if !record(store, digest).exists() {
        return Err(ImageError::Unknown(*digest));
    }
    write_archive(store, &[], described(blobs(store, digest)?), out, progress)
}

/// Stores the artifact with this digest from another node's [`export`].
pub fn import(store: &Store, digest: &Digest, archive: impl Read) -> Result<(), ImageError> {
    let mut writer = Writer::new(store)?;
    let mut reader = Reader::new(archive);
    let mut received = BTreeSet::new();
    while let Some(header) = reader.next().map_err(crate::import::damaged)? {
        if writer.added >= limits::BLOBS_MAX as u64 {
            return Err(too_many_blobs());
        }
        // A blob is stored under the digest of the bytes that arrived. If it was altered in
        // transit, `finish` therefore fails, because the expected digest is missing.
        received.insert(writer.add_sized(&mut reader, header.size)?.digest);
    }

    // The sender may know the digest of a blob that the store keeps for somebody else. An artifact that
    // referred to it would hand that blob out.
    for blob in blobs(&writer.store, digest)? {
        if !received.contains(&blob.digest) {
            return Err(ImageError::MissingBlob { what: WHAT, digest: blob.digest });
        }
    }
    writer.finish(*digest)
}

pub(crate) fn record(store: &Store, digest: &Digest) -> PathBuf {
    store.protect(digest);
    store.artifacts_dir().join(digest.hex())
}

/// Pairs blobs with their description in error messages.
pub(crate) fn described(blobs: Vec<Blob>) -> Vec<(Blob, String)> {
    blobs.into_iter().map(|blob| (blob, WHAT.to_owned())).collect()
}

/// Returns the distinct blobs that a manifest or index leads to, including its own.
pub(crate) fn blobs(store: &Store, root: &Digest) -> Result<Vec<Blob>, ImageError> {
    let mut sizes = BTreeMap::new();
    let mut opened = BTreeSet::new();
    let mut documents = vec![*root];
    while let Some(digest) = documents.pop() {
        if !opened.insert(digest) {
            continue;
        }

        let bytes = read(store, &digest, limits::DOCUMENT_MAX)?;
        let document = Document::parse(&bytes)?;
        sizes.insert(digest, bytes.len() as u64);
        sizes.extend(document.blobs().map(|blob| (blob.digest, blob.size)));
        documents.extend(document.manifests.iter().map(|manifest| manifest.digest));

        if sizes.len() + documents.len() > limits::BLOBS_MAX {
            return Err(too_many_blobs());
        }
    }

    Ok(sizes.into_iter().map(|(digest, size)| Blob { digest, size }).collect())
}

/// Checks that the store has every blob that `root` leads to, with the expected size.
fn complete(store: &Store, root: &Digest) -> Result<(), ImageError> {
    for blob in blobs(store, root)? {
        crate::export::open_blob(store, blob, WHAT)?;
    }
    Ok(())
}

fn too_many_blobs() -> ImageError {
    ImageError::Limit { what: format!("blobs of {WHAT}"), limit: limits::BLOBS_MAX.to_string() }
}
