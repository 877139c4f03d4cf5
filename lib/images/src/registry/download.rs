//! Downloads a file: the first layer of an OCI artifact, or a URL. Both follow the address policy, and
//! may be on this machine or its network.

use std::io::{self, Write as _};

use bytes::Bytes;
use reqwest::header::LOCATION;
use reqwest::{Method, Request, Response, Url};
use serde::Deserialize;

use super::address_policy::PrivateRegistries;
use super::credentials::Credentials;
use super::error::PullError;
use super::manifest;
use super::reference::{Reference, Version};
use super::retry::RetryPolicy;
use super::session::{Get, Options, REDIRECTS_MAX, Session, resolve_location};
use super::transport::{Transport, chunk, display_host, read};
use crate::Digest;
use crate::digest::Hashing;

#[derive(Deserialize)]
struct Artifact {
    layers: Vec<Layer>,
}

#[derive(Deserialize)]
struct Layer {
    digest: String,
}

/// Returns the first layer of the artifact `reference`, which may have at most `limit` bytes.
pub async fn download_artifact(
    reference: &str,
    credentials: Option<Credentials>,
    limit: u64,
) -> Result<Vec<u8>, PullError> {
    let reference = Reference::parse(reference)?;
    let options = Options {
        credentials,
        insecure: false,
        private: &PrivateRegistries::Any,
        retry: RetryPolicy::default(),
        scopes: vec![format!("repository:{}:pull", reference.repository)],
    };
    let session = Session::open(&reference, options).await?;

    let (name, pinned) = match &reference.version {
        Version::Tag(tag) => (tag.clone(), None),
        Version::Digest(digest) => (digest.to_string(), Some(*digest)),
    };
    let document =
        session.retrying(|| manifest::fetch(&session, &reference, &name, pinned)).await?;
    let layers = serde_json::from_slice(&document).map(|artifact: Artifact| artifact.layers);
    let expected: Digest = layers
        .ok()
        .and_then(|layers| layers.first()?.digest.parse().ok())
        .ok_or_else(|| session.protocol("the manifest has no layer"))?;

    let path = format!("blobs/{expected}");
    let get = Get { path: &path, accept: None, from: 0, what: "the layer" };
    let bytes = session
        .retrying(|| async {
            read(session.get(get).await?, limit, session.retry.settle, "layer").await
        })
        .await?;
    let found = Digest::of(&bytes);
    if found != expected {
        return Err(PullError::WrongDigest { host: session.host(), expected, found });
    }
    Ok(bytes)
}

/// Returns the content of a URL, which may have at most `limit` bytes. Only a URL on this machine may
/// use plain HTTP.
pub async fn download_url(text: &str, limit: u64) -> Result<Vec<u8>, PullError> {
    read(get(text, false).await?, limit, RetryPolicy::default().settle, "file").await
}

/// Returns the content of a URL, which must have this size and digest. The digest makes plain HTTP
/// safe. `progress` gets the number of bytes so far.
#[doc(hidden)] // internal
pub async fn download_pinned(
    url: &str,
    size: u64,
    expected: Digest,
    mut progress: impl FnMut(u64),
) -> Result<Vec<u8>, PullError> {
    let mut response = get(url, true).await?;
    let host = display_host(response.url());

    let mut bytes = Vec::new();
    while let Some(chunk) = chunk(&mut response).await? {
        bytes.extend_from_slice(&chunk);
        if bytes.len() as u64 > size {
            return Err(PullError::Protocol { host, why: format!("file exceeds {size} bytes") });
        }
        progress(bytes.len() as u64);
    }

    let found = Digest::of(&bytes);
    if found != expected {
        return Err(PullError::WrongDigest { host, expected, found });
    }
    Ok(bytes)
}

/// The content of a URL that is too large for memory. The caller limits its size and duration.
#[doc(hidden)] // internal
pub struct Download {
    response: Response,
    received: Hashing<io::Sink>,
}

impl Download {
    /// Requests a URL. Only one on this machine may use plain HTTP.
    pub async fn start(url: &str) -> Result<Self, PullError> {
        Ok(Self { response: get(url, false).await?, received: Hashing::new(io::sink()) })
    }

    /// Returns the size that the server has announced.
    pub fn announced_bytes(&self) -> Option<u64> {
        self.response.content_length()
    }

    /// Returns the next part of the content, or `None` at its end.
    pub async fn next_part(&mut self) -> Result<Option<Bytes>, PullError> {
        let part = chunk(&mut self.response).await?;
        if let Some(bytes) = &part {
            // A sink accepts everything.
            let _ = self.received.write_all(bytes);
        }
        Ok(part)
    }

    /// Returns the digest of the parts so far.
    pub fn digest(&self) -> Digest {
        self.received.digest()
    }
}

impl std::fmt::Debug for Download {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Download").field("bytes", &self.received.bytes()).finish_non_exhaustive()
    }
}

/// Requests a URL and follows its redirects.
async fn get(text: &str, allows_plain: bool) -> Result<Response, PullError> {
    let mut url = Url::parse(text).map_err(|error| PullError::bad_reference(text, error))?;

    let host = display_host(&url);

    // The transport derives its address policy from a reference, so describe the server as one.
    let server = Reference {
        registry: host.clone(),
        host: url.host_str().unwrap_or_default().to_owned(),
        port: url.port(),
        repository: String::new(),
        version: Version::Tag(String::new()),
    };

    let retry = RetryPolicy::default();
    let is_plain = url.scheme() != "https";
    let insecure = is_plain && allows_plain;
    let transport = Transport::to(&server, insecure, &PrivateRegistries::Any, &retry).await?;
    if is_plain && !allows_plain && !transport.is_loopback() {
        return Err(PullError::protocol(&host, "the URL must use HTTPS"));
    }

    for _ in 0..=REDIRECTS_MAX {
        let response = transport.send(Request::new(Method::GET, url.clone())).await?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }

        if status.is_redirection()
            && let Some(location) = response.headers().get(LOCATION)
        {
            url = resolve_location(&url, location, is_plain).map_err(|error| {
                PullError::protocol(&host, format!("redirect location {error}"))
            })?;
        } else {
            let what = "the file".to_owned();
            let said = String::new();
            return Err(PullError::Status { host, status: status.as_u16(), what, said });
        }
    }
    Err(PullError::protocol(&host, "too many redirects"))
}
