//! Sessions of the HTTP API: bearer tokens, and one-time links to the console.
//!
//! Secrets are generated here. The control plane gets only their digests.

use towline_proto::v1;
use towline_rpc::identity::hex;

use crate::rpc::call;
use crate::session::new_key;
use crate::{Client, Result, ids};

/// The start of a session's token and of a link's code.
pub const PREFIX: &str = "tows_";

/// Returns the digest under which a token or a code is stored.
pub fn digest(secret: &str) -> Vec<u8> {
    ring::digest::digest(&ring::digest::SHA256, secret.as_bytes()).as_ref().to_vec()
}

/// Returns the one-time link with a code. Browsers do not send a URL's fragment to any server.
pub fn link(base_url: &str, code: &str) -> String {
    format!("{base_url}/#code={code}")
}

impl Client {
    /// Returns the base URL of the HTTP API, or `None` if no member serves it.
    pub async fn http_url(&self) -> Result<Option<String>> {
        let url = call!(self.control_plane(), get_http_url, v1::GetHttpUrlRequest {}).await?.url;
        Ok(Some(url).filter(|url| !url.is_empty()))
    }

    /// Returns the code of a new one-time [`link`].
    pub async fn create_link(&self) -> Result<String> {
        self.create_secret(true, Vec::new()).await
    }

    /// Returns the token of a new session with the caller's rights. It uses up the link with `code`.
    pub async fn create_session(&self, code: Option<&str>) -> Result<String> {
        self.create_secret(false, code.map(digest).unwrap_or_default()).await
    }

    /// Ends one of the caller's sessions, given the [`digest`] of its token.
    pub async fn delete_session(&self, secret_sha256: Vec<u8>) -> Result<()> {
        let request = v1::DeleteSessionRequest { idempotency_key: new_key(), secret_sha256 };
        call!(self.control_plane(), delete_session, request).await.map(drop)
    }

    async fn create_secret(&self, link: bool, link_sha256: Vec<u8>) -> Result<String> {
        let secret = format!("{PREFIX}{}", hex(&ids::random::<32>()));
        let request = v1::CreateSessionRequest {
            idempotency_key: new_key(),
            secret_sha256: digest(&secret),
            link,
            link_sha256,
        };
        call!(self.control_plane(), create_session, request).await?;
        Ok(secret)
    }
}
