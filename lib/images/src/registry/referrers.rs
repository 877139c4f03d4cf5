//! Pulls and pushes an image's attestations.
//!
//! A registry lists referrers through the referrers API or, without it, in an index under the
//! fallback tag `sha256-HEX`, which clients maintain.

use std::io::Write as _;

use reqwest::Method;
use reqwest::header::CONTENT_TYPE;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use super::blob;
use super::error::PullError;
use super::manifest::CONTENT_DIGEST;
use super::progress::TransferProgress;
use super::session::{Body, Get, RegistryRequest, Session};
use super::transport::read;
use super::upload::{Mounts, upload};
use crate::artifact::{self, Descriptor, Document, INDEX};
use crate::referrers::{self, BUNDLE, BYTES_MAX, EMPTY, REFERRERS_MAX, TAGGED};
use crate::{Digest, ImageError, Store, limits};

const WHAT: &str = "an attestation";
/// The media types of a referrer's manifest.
const ACCEPT: &str = "application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.v2+json";

/// Downloads the attestations of an image into the store.
pub(super) async fn pull(
    session: &Session,
    store: &Store,
    image: &Digest,
) -> Result<Vec<Descriptor>, PullError> {
    let mut download = Download { session, store, image, bytes: 0, referrers: Vec::new() };
    for listed in newest(listed(session, image).await?) {
        let path = format!("manifests/{}", listed.digest);
        let bytes = session.retrying(|| get(session, &path, ACCEPT)).await?;
        download.add(matching(session, bytes, Some(listed.digest))?, None).await?;
    }

    // cosign 2 does not use referrers, but tags that it derives from the image's digest.
    for (suffix, artifact_type) in TAGGED {
        let path = format!("{}.{suffix}", fallback(image));
        if let Some(bytes) = if_offered(get(session, &path, ACCEPT).await)? {
            download.add(bytes, Some(artifact_type)).await?;
        }
    }
    Ok(download.referrers)
}

struct Download<'a> {
    session: &'a Session,
    store: &'a Store,
    image: &'a Digest,
    bytes: u64,
    referrers: Vec<Descriptor>,
}

impl Download<'_> {
    async fn add(&mut self, manifest: Vec<u8>, listed_type: Option<&str>) -> Result<(), PullError> {
        let Some((referrer, blobs)) = referrers::parse(&manifest, listed_type, self.image)? else {
            return Ok(());
        };

        self.bytes += referrer.size + blobs.iter().map(|blob| blob.size).sum::<u64>();
        if self.bytes > BYTES_MAX {
            return Err(referrers::too_many().into());
        }

        for part in &blobs {
            let unreported = TransferProgress::new([part.size]);
            blob::fetch(self.session, self.store, part.blob(), WHAT, unreported.layer(0)).await?;
        }
        let store = self.store.clone();
        let path = self.store.blob(&referrer.digest);
        let stored = spawn_blocking(move || store.publish(&path, |file| file.write_all(&manifest)));
        stored.await.map_err(|_| PullError::Interrupted)??;
        self.referrers.push(referrer);
        Ok(())
    }
}

/// Returns the referrers that may be bundles.
async fn listed(session: &Session, image: &Digest) -> Result<Vec<Descriptor>, PullError> {
    let answer = if_offered(get(session, &format!("referrers/{image}"), INDEX).await)?;
    // Some servers answer every unknown path with a web page.
    let index = match answer.and_then(|bytes| Document::parse(&bytes).ok()) {
        Some(index) => index,
        None => match if_offered(get(session, &fallback(image), INDEX).await)? {
            Some(bytes) => Document::parse(&bytes)?,
            None => return Ok(Vec::new()),
        },
    };

    let mut listed = index.manifests;
    // cosign lists a bundle under the type of its config.
    listed.retain(|it| matches!(it.artifact_type.as_deref(), None | Some(BUNDLE | EMPTY)));
    Ok(listed)
}

/// Returns the newest referrers up to the limit, without those that a newer one has replaced. A
/// registry with the referrers API keeps every one that was ever pushed.
fn newest(mut listed: Vec<Descriptor>) -> Vec<Descriptor> {
    listed.sort_by(|a, b| referrers::created(b).cmp(referrers::created(a)));
    let mut newest: Vec<Descriptor> = Vec::new();
    for referrer in listed {
        if newest.len() < REFERRERS_MAX && !newest.iter().any(|newer| replaces(newer, &referrer)) {
            newest.push(referrer);
        }
    }
    newest.reverse();
    newest
}

fn replaces(newer: &Descriptor, older: &Descriptor) -> bool {
    let label = referrers::label(newer);
    newer.digest == older.digest || (label.is_some() && label == referrers::label(older))
}

/// Uploads the attestations of an image that the repository has. Repeating it is safe.
pub(super) async fn push(
    session: &Session,
    store: &Store,
    image: &Digest,
    referrers: &[Descriptor],
) -> Result<(), PullError> {
    let mut unlisted = Vec::new();
    for referrer in referrers {
        let tagged = TAGGED.iter().find(|(_, it)| referrer.artifact_type.as_deref() == Some(*it));
        let tag = tagged.map(|(suffix, _)| format!("{}.{suffix}", fallback(image)));
        // A tag of cosign 2 has the signatures of all signers, so an existing one is never replaced.
        let is_taken = match &tag {
            Some(tag) => if_found(session.retrying(|| get(session, tag, ACCEPT)).await)?.is_some(),
            None => false,
        };
        if is_taken {
            continue;
        }

        let bytes = artifact::read(store, &referrer.digest, limits::DOCUMENT_MAX)?;
        let manifest = Document::parse(&bytes)?;
        let mounts = Mounts::new(Vec::new());
        let blobs: Vec<_> = manifest.blobs().map(Descriptor::blob).collect();
        for part in blobs {
            let unreported = TransferProgress::for_push([part.size]);
            upload(session, store, part, WHAT, &mounts, unreported.layer(0), None).await?;
        }

        let path = tag.unwrap_or_else(|| format!("manifests/{}", referrer.digest));
        let is_listed = put(session, &path, &referrer.media_type, bytes).await?;
        if !is_listed && tagged.is_none() {
            unlisted.push(referrer);
        }
    }

    // A registry without the referrers API has not listed them, so add them to the fallback index.
    if unlisted.is_empty() {
        return Ok(());
    }
    let path = fallback(image);
    let existing = if_found(session.retrying(|| get(session, &path, INDEX)).await)?;
    put(session, &path, INDEX, merged(existing.as_deref(), &unlisted)?).await.map(drop)
}

/// Returns the fallback index with `added`. Other tools' entries stay as they are.
fn merged(existing: Option<&[u8]>, added: &[&Descriptor]) -> Result<Vec<u8>, ImageError> {
    #[derive(serde::Deserialize)]
    struct Index {
        manifests: Vec<Value>,
    }

    let existing = existing.map(serde_json::from_slice::<Index>).transpose();
    let existing = existing.map_err(|error| ImageError::document("list of referrers", error))?;
    let mut manifests = existing.map_or_else(Vec::new, |index| index.manifests);

    manifests.retain(|entry| {
        let entry = serde_json::from_value::<Descriptor>(entry.clone());
        !entry.is_ok_and(|entry| added.iter().any(|newer| replaces(newer, &entry)))
    });
    manifests.extend(added.iter().map(|referrer| json!(referrer)));
    let index = json!({ "schemaVersion": 2, "mediaType": INDEX, "manifests": manifests });
    Ok(index.to_string().into_bytes())
}

fn fallback(image: &Digest) -> String {
    format!("manifests/sha256-{}", image.hex())
}

async fn get(session: &Session, path: &str, accept: &'static str) -> Result<Vec<u8>, PullError> {
    let response = session.get(Get { path, accept: Some(accept), from: 0, what: path }).await?;
    let reported = response.headers().get(CONTENT_DIGEST);
    let reported = reported.and_then(|value| value.to_str().ok()?.parse().ok());
    let bytes = read(response, limits::DOCUMENT_MAX, session.retry.document, "manifest").await?;
    matching(session, bytes, reported)
}

fn matching(
    session: &Session,
    bytes: Vec<u8>,
    expected: Option<Digest>,
) -> Result<Vec<u8>, PullError> {
    let found = Digest::of(&bytes);
    match expected.filter(|expected| *expected != found) {
        Some(expected) => Err(PullError::WrongDigest { host: session.host(), expected, found }),
        None => Ok(bytes),
    }
}

/// Uploads a manifest, and returns whether the registry has listed it as a referrer.
async fn put(
    session: &Session,
    path: &str,
    media_type: &str,
    bytes: Vec<u8>,
) -> Result<bool, PullError> {
    let request = RegistryRequest {
        method: Method::PUT,
        url: session.url(path)?,
        headers: vec![(CONTENT_TYPE, media_type.to_owned())],
        body: Body::Bytes(bytes.into()),
        what: WHAT,
    };
    let response = session.retrying(|| session.send_request(&request)).await?;
    Ok(response.headers().contains_key("oci-subject"))
}

fn if_found(answer: Result<Vec<u8>, PullError>) -> Result<Option<Vec<u8>>, PullError> {
    match answer {
        Err(PullError::NotFound { .. }) => Ok(None),
        answer => answer.map(Some),
    }
}

/// Like [`if_found`], but also accepts the other ways in which registries refuse an unknown path.
fn if_offered(answer: Result<Vec<u8>, PullError>) -> Result<Option<Vec<u8>>, PullError> {
    match answer {
        Err(PullError::Unauthorized { .. } | PullError::Status { status: 400..=406 | 501, .. }) => {
            Ok(None)
        }
        answer => if_found(answer),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn referrer(created: &str, predicate_type: &str, key: &str) -> Descriptor {
        let annotations = [
            ("org.opencontainers.image.created", created),
            ("dev.sigstore.bundle.predicateType", predicate_type),
            ("towline.key", key),
        ];
        Descriptor {
            annotations: annotations.map(|(name, value)| (name.into(), value.into())).into(),
            ..Descriptor::new(artifact::MANIFEST, Digest::of(created.as_bytes()), 1)
        }
    }

    #[test]
    fn a_newer_attestation_replaces_only_one_of_its_type_and_key() {
        let old = referrer("1", "sbom", "a");
        let kept =
            [referrer("2", "sbom", "b"), referrer("3", "scan", "a"), referrer("4", "sbom", "a")];
        assert_eq!(newest([&kept[..], &[old]].concat()), kept);
    }

    #[test]
    fn the_fallback_index_keeps_foreign_entries() {
        let foreign = json!({ "digest": "sha512:00", "urls": ["https://other.example"] });
        let old = referrer("1", "sbom", "a");
        let new = referrer("2", "sbom", "a");
        let existing = json!({ "manifests": [foreign, old] }).to_string();
        let index = merged(Some(existing.as_bytes()), &[&new]).unwrap();
        let parsed: Value = serde_json::from_slice(&index).unwrap();
        assert_eq!(parsed["manifests"], json!([foreign, new]));
        assert_eq!(merged(Some(&index), &[&new]).unwrap(), index);
        assert!(merged(Some(b"{}"), &[&new]).is_err());
    }
}
