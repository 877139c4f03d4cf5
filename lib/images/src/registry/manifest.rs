//! Resolves a tag or digest to the manifest for this platform.
//!
//! A document's type is determined from its content alone, and the content is verified against
//! every digest that refers to it.

use std::io::Write as _;

use reqwest::header::HeaderName;
use serde::Deserialize;

use super::error::PullError;
use super::reference::{Reference, Version};
use super::session::{Get, Session};
use super::transport::read;
use crate::document::{self, Kind, Manifest};
use crate::error::ImageError;
use crate::{Digest, Store, limits};

/// Maximum depth of nested indexes.
const INDEX_DEPTH_MAX: usize = 4;

/// All supported manifest media types.
const ACCEPT: &str = "application/vnd.oci.image.index.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, \
    application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.v2+json";

pub(crate) const CONTENT_DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");

/// A resolved manifest with its digest.
#[derive(Debug)]
pub(crate) struct Resolved {
    pub(crate) digest: Digest,
    pub(crate) bytes: Vec<u8>,
    pub(crate) manifest: Manifest,
}

/// Fetches the referenced document and follows indexes to the manifest for this platform.
pub(crate) async fn resolve(
    session: &Session,
    store: &Store,
    reference: &Reference,
) -> Result<Resolved, PullError> {
    let (mut name, mut expected) = match &reference.version {
        Version::Tag(tag) => (tag.clone(), None),
        Version::Digest(digest) => (digest.to_string(), Some(*digest)),
    };

    for _ in 0..=INDEX_DEPTH_MAX {
        let bytes = match expected.and_then(|digest| stored(store, &digest)) {
            Some(bytes) => bytes,
            None => session.retrying(|| fetch(session, reference, &name, expected)).await?,
        };

        match document::kind(&bytes)? {
            Kind::Manifest => {
                let manifest = document::manifest(&bytes)?;
                return Ok(Resolved { digest: Digest::of(&bytes), bytes, manifest });
            }
            Kind::Index => {
                let next = next(&bytes)?;
                name = next.to_string();
                expected = Some(next);
            }
        }
    }
    Err(ImageError::document("index", "indexes are nested too deeply").into())
}

/// Returns the index's best manifest for this platform, or else a nested index.
fn next(index: &[u8]) -> Result<Digest, ImageError> {
    let index = document::index(index)?;
    if let Some(digest) = index.manifests.first().or(index.indexes.first()) {
        return Ok(*digest);
    }
    Err(document::no_image(index.others))
}

/// Returns a manifest from the store, so that a pull by digest need not fetch it again.
fn stored(store: &Store, digest: &Digest) -> Option<Vec<u8>> {
    if !store.has_blob(digest) {
        return None;
    }
    crate::store::read_document(&store.blob(digest), digest, "manifest").ok()
}

/// Fetches a manifest or an index by its tag or digest.
pub(super) async fn fetch(
    session: &Session,
    reference: &Reference,
    name: &str,
    expected: Option<Digest>,
) -> Result<Vec<u8>, PullError> {
    let path = format!("manifests/{name}");
    let what = format!("manifest {name} of {}", reference.repository);
    let get = Get { path: &path, accept: Some(ACCEPT), from: 0, what: &what };
    let response = session.get(get).await?;

    // The digest header detects a proxy that alters the response, even in a pull by tag.
    let reported = response.headers().get(CONTENT_DIGEST).and_then(|value| value.to_str().ok());
    let reported: Option<Digest> = reported.and_then(|text| text.parse().ok());
    let bytes = read(response, limits::DOCUMENT_MAX, session.retry.document, "manifest").await?;

    let found = Digest::of(&bytes);
    for expected in expected.into_iter().chain(reported) {
        if found != expected {
            if is_schema_1(&bytes) {
                // Its digest omits its signatures, so report the obsolete format instead.
                document::kind(&bytes)?;
            }
            return Err(PullError::WrongDigest { host: session.host(), expected, found });
        }
    }
    Ok(bytes)
}

fn is_schema_1(bytes: &[u8]) -> bool {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Versioned {
        schema_version: u64,
    }
    serde_json::from_slice::<Versioned>(bytes).is_ok_and(|document| document.schema_version == 1)
}

/// Writes a manifest to the store under its digest.
pub(crate) fn publish(store: &Store, resolved: &Resolved) -> Result<(), ImageError> {
    let path = store.blob(&resolved.digest);
    if !path.exists() {
        store.publish(&path, |file| file.write_all(&resolved.bytes))?;
    }
    store.record_supplied(&resolved.digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index(entries: &[(&str, char)]) -> Vec<u8> {
        let entries: Vec<_> = entries
            .iter()
            .map(|(platform, hex)| {
                let digest = format!("sha256:{}", hex.to_string().repeat(64));
                format!(
                    r#"{{"mediaType":"application/vnd.oci.image.manifest.v1+json","size":1,"digest":"{digest}"{platform}}}"#
                )
            })
            .collect();
        format!(r#"{{"schemaVersion":2,"manifests":[{}]}}"#, entries.join(",")).into_bytes()
    }

    #[test]
    fn exact_platform_match_is_preferred() {
        let ours = towline_proto::architecture::AMD64;
        let platform = |os: &str, architecture: &str, more: &str| {
            format!(r#","platform":{{"os":"{os}","architecture":"{architecture}"{more}}}"#)
        };
        let arm = platform("linux", "s390x", "");
        let v3 = platform("linux", ours, r#","variant":"v3""#);
        let plain = platform("linux", ours, "");
        let unknown = platform("unknown", "unknown", "");
        let all =
            [(&arm[..], 'a'), ("", 'b'), (&v3[..], 'c'), (&plain[..], 'd'), (&unknown[..], 'e')];
        assert_eq!(next(&index(&all)).unwrap().hex(), "d".repeat(64));
        assert_eq!(next(&index(&all[..3])).unwrap().hex(), "c".repeat(64));
        let windows = platform("windows", ours, "");
        let error = next(&index(&[(&arm, 'a'), (&windows, 'b'), (&unknown, 'c')])).unwrap_err();
        let expected =
            format!("the image is for linux/s390x, windows/{ours}, and nodes run linux/{ours}:");
        assert!(error.to_string().starts_with(&expected), "{error}");
    }
}
