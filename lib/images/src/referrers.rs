//! An image's attestations as OCI referrers: manifests whose subject is the image and whose layer
//! is a sigstore bundle. An index, stored as an [artifact], lists them.
//!
//! The signatures and attestations of cosign 2 are manifests under the tags `sha256-HEX.sig` and
//! `sha256-HEX.att`. They have no subject, and the index marks them by an artifact type. Nothing
//! here verifies a signature.

use std::collections::BTreeMap;

use serde_json::json;

use crate::artifact::{self, Descriptor, Document, INDEX, MANIFEST, Writer};
use crate::export::Stored;
use crate::{Digest, ImageError, Store};

/// Maximum number of an image's referrers.
pub const REFERRERS_MAX: usize = 64;
/// Maximum size of one layer of a referrer.
const LAYER_MAX: u64 = 24 << 20;
/// Maximum total size of an image's referrers.
pub(crate) const BYTES_MAX: u64 = 128 << 20;
/// Maximum number of blobs of an image's referrers.
const BLOBS_MAX: usize = 4 * REFERRERS_MAX;
/// Maximum length of an annotation that the index repeats.
const ANNOTATION_MAX: usize = 256;

pub(crate) const BUNDLE: &str = "application/vnd.dev.sigstore.bundle.v0.3+json";
pub(crate) const EMPTY: &str = "application/vnd.oci.empty.v1+json";
/// The tag suffixes of cosign 2, with the artifact types that stand for them.
pub(crate) const TAGGED: [(&str, &str); 2] = [("sig", SIGNATURES), ("att", ATTESTATIONS)];
const SIGNATURES: &str = "application/vnd.dev.cosign.artifact.sig.v1+json";
const ATTESTATIONS: &str = "application/vnd.dev.cosign.artifact.att.v1+json";

const CONTENT: &str = "dev.sigstore.bundle.content";
const PREDICATE_TYPE: &str = "dev.sigstore.bundle.predicateType";
const CREATED: &str = "org.opencontainers.image.created";
const KEY: &str = "towline.key";
const SIGNATURE: &str = "dev.cosignproject.cosign/signature";

/// The content of one layer of a referrer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Signed {
    /// A sigstore bundle.
    Bundle(Vec<u8>),
    /// A DSSE envelope of cosign 2.
    Envelope(Vec<u8>),
    /// A signature of cosign 2.
    SimpleSigning {
        /// The signed JSON.
        payload: Vec<u8>,
        /// The signature in base64.
        signature: String,
    },
}

/// Returns the creation time that a referrer claims, in RFC 3339 format, or an empty string.
pub fn created(referrer: &Descriptor) -> &str {
    referrer.annotations.get(CREATED).map_or("", String::as_str)
}

/// Returns the predicate type and the key id that [`add_bundle`] has noted in a referrer. An
/// imported referrer may claim any.
pub fn label(referrer: &Descriptor) -> Option<(&str, &str)> {
    let predicate_type = referrer.annotations.get(PREDICATE_TYPE)?;
    let key_id = referrer.annotations.get(KEY)?;
    Some((predicate_type, key_id))
}

/// Stores a bundle as a referrer of an image in the store.
pub fn add_bundle(
    (store, writer): (&Store, &mut Writer),
    image: &Digest,
    (predicate_type, key_id): (&str, &str),
    bundle: &[u8],
) -> Result<Descriptor, ImageError> {
    let image = Stored::open(store, image)?;
    let subject = Descriptor::new(&image.media_type, image.digest, image.bytes.len() as u64);

    // A manifest must have a config. All referrers share the empty one.
    let config = Descriptor::new(EMPTY, Digest::of(b"{}"), 2);
    if artifact::read(store, &config.digest, config.size).is_err() {
        writer.add(&mut &b"{}"[..])?;
    }
    let layer = Descriptor { media_type: BUNDLE.into(), ..writer.add(&mut &bundle[..])? };

    let created = jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%S%.3fZ").to_string();
    let annotations = [
        (CONTENT, "dsse-envelope"),
        (PREDICATE_TYPE, predicate_type),
        (CREATED, created.as_str()),
        (KEY, key_id),
    ];
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST,
        "artifactType": BUNDLE,
        "config": config,
        "layers": [layer],
        "subject": subject,
        "annotations": BTreeMap::from(annotations),
    });

    let bytes = manifest.to_string().into_bytes();
    writer.add(&mut &bytes[..])?;
    Ok(describe(&bytes, &Document::parse(&bytes)?, BUNDLE))
}

/// Stores and records the index of referrers whose blobs are in the store, and returns its digest.
pub fn write_index(
    (store, mut writer): (&Store, Writer),
    referrers: &[Descriptor],
) -> Result<Digest, ImageError> {
    let bytes = json!({ "schemaVersion": 2, "mediaType": INDEX, "manifests": referrers });
    let index = writer.add(&mut bytes.to_string().as_bytes())?.digest;

    let blobs = artifact::blobs(store, &index)?;
    let size = blobs.iter().fold(0, |sum: u64, blob| sum.saturating_add(blob.size));
    if referrers.len() > REFERRERS_MAX || blobs.len() > BLOBS_MAX || size > BYTES_MAX {
        return Err(too_many());
    }
    writer.finish(index).map(|()| index)
}

/// Returns the referrers that an index lists.
pub fn list(store: &Store, index: &Digest) -> Result<Vec<Descriptor>, ImageError> {
    Ok(Document::open(store, index)?.manifests)
}

/// Reads a referrer's layers, and verifies the digests of all its blobs.
pub fn read(store: &Store, referrer: &Descriptor) -> Result<Vec<Signed>, ImageError> {
    let manifest = Document::open(store, &referrer.digest)?;
    if let Some(config) = &manifest.config {
        artifact::read(store, &config.digest, LAYER_MAX)?;
    }

    let mut layers = Vec::new();
    for layer in &manifest.layers {
        let bytes = artifact::read(store, &layer.digest, LAYER_MAX)?;
        layers.push(match referrer.artifact_type.as_deref() {
            Some(SIGNATURES) => {
                let signature = layer.annotations.get(SIGNATURE).cloned().unwrap_or_default();
                Signed::SimpleSigning { payload: bytes, signature }
            }
            Some(ATTESTATIONS) => Signed::Envelope(bytes),
            _ => Signed::Bundle(bytes),
        });
    }
    Ok(layers)
}

/// Validates an untrusted manifest that was listed with an artifact type. Returns its descriptor
/// and its blobs, or `None` unless it contains attestations of `image`.
pub(crate) fn parse(
    bytes: &[u8],
    listed_type: Option<&str>,
    image: &Digest,
) -> Result<Option<(Descriptor, Vec<Descriptor>)>, ImageError> {
    let manifest = Document::parse(bytes)?;
    let is_bundle = manifest.artifact_type.as_deref() == Some(BUNDLE)
        && manifest.subject.as_ref().is_some_and(|subject| subject.digest == *image);
    let artifact_type = match listed_type {
        Some(tagged @ (SIGNATURES | ATTESTATIONS)) => tagged,
        _ if is_bundle => BUNDLE,
        _ => return Ok(None),
    };

    // The artifact store follows a document's `manifests`. Here they would lead to blobs that the
    // sender has not supplied, and may have no right to read.
    if !manifest.manifests.is_empty() {
        return Err(ImageError::document("attestation", "it is both an index and a manifest"));
    }

    let blobs: Vec<_> = manifest.blobs().cloned().collect();
    if blobs.len() > REFERRERS_MAX || blobs.iter().any(|blob| blob.size > LAYER_MAX) {
        let limit = format!("{REFERRERS_MAX} blobs of {} MiB", LAYER_MAX >> 20);
        return Err(ImageError::Limit { what: "size of an attestation".into(), limit });
    }
    Ok(Some((describe(bytes, &manifest, artifact_type), blobs)))
}

/// Returns a referrer's entry in an index. Only known annotations of bounded length are repeated.
fn describe(bytes: &[u8], manifest: &Document, artifact_type: &str) -> Descriptor {
    let mut annotations = BTreeMap::new();
    for name in [CONTENT, PREDICATE_TYPE, CREATED, KEY] {
        if let Some(value) = manifest.annotations.get(name)
            && value.len() <= ANNOTATION_MAX
        {
            annotations.insert(name.to_owned(), value.clone());
        }
    }

    let media_type = match &manifest.media_type {
        Some(declared) if declared.len() <= ANNOTATION_MAX => declared,
        _ => MANIFEST,
    };
    Descriptor {
        artifact_type: Some(artifact_type.to_owned()),
        annotations,
        ..Descriptor::new(media_type, Digest::of(bytes), bytes.len() as u64)
    }
}

pub(crate) fn too_many() -> ImageError {
    let limit = format!("{REFERRERS_MAX} attestations and {} MiB", BYTES_MAX >> 20);
    ImageError::Limit { what: "the image's attestations".into(), limit }
}
