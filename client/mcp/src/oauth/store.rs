//! The user's sign-ins: one private file for each server, next to the catalog.
//!
//! A file is replaced atomically, so reading needs no lock. Whoever changes one holds its lock from
//! the read to the write, because a refresh token may be valid only once.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use oauth2::TokenResponse;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use towline_sdk::{config, human, small_file};

use super::OAuthError;
use super::http::REQUEST_TIMEOUT;
use crate::catalog::{CatalogFile, Definition};

/// The version of the file format.
const VERSION: u32 = 1;
const FILE_MAX: u64 = 8 << 20;
/// Timeout for another process to finish its refresh.
const LOCK_TIMEOUT: Duration = REQUEST_TIMEOUT.saturating_mul(2);
const LOCK_INTERVAL: Duration = Duration::from_millis(20);
/// The time before its expiry at which a token is refreshed, if it lasts at least twice as long.
const REFRESH_MARGIN_MS: u64 = 30_000;

/// Everything that is needed to use, refresh and revoke one sign-in.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct SignIn {
    /// The time of the sign-in, which also tells it from an earlier one.
    pub(super) signed_in_ms: u64,
    /// The only address to which the access token is sent.
    pub(super) url: String,
    /// The resource indicator, spelled as in the server's metadata.
    pub(super) resource: String,
    /// The server is in a private network, so its authorisation server may be too.
    pub(super) is_private: bool,
    pub(super) account: Option<String>,
    pub(super) scopes: Vec<String>,
    /// The scopes that the server has asked for since. The next sign-in requests them too.
    pub(super) missing_scopes: Vec<String>,
    pub(super) client: Client,
    pub(super) token: Token,
}

/// A client's registration with an authorisation server.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Client {
    pub(super) issuer: Option<String>,
    pub(super) token_endpoint: String,
    pub(super) revocation_endpoint: Option<String>,
    pub(super) id: String,
    pub(super) secret: Option<String>,
    /// The authorisation server takes the secret in the form, and not as Basic authentication.
    pub(super) posts_secret: bool,
}

#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Token {
    pub(super) access: String,
    pub(super) refresh: Option<String>,
    pub(super) received_ms: u64,
    pub(super) expires_ms: Option<u64>,
}

impl Token {
    pub(super) fn new(response: &impl TokenResponse, now_ms: u64) -> Self {
        let lifetime_ms = response.expires_in().map(|it| it.as_secs().saturating_mul(1000));
        Self {
            access: response.access_token().secret().clone(),
            refresh: response.refresh_token().map(|token| token.secret().clone()),
            received_ms: now_ms,
            expires_ms: lifetime_ms.map(|lifetime_ms| now_ms.saturating_add(lifetime_ms)),
        }
    }

    pub(super) fn has_expired(&self, now_ms: u64) -> bool {
        self.expires_ms.is_some_and(|expires_ms| expires_ms <= now_ms)
    }

    /// Returns whether the access token should be refreshed before it is sent.
    pub(super) fn is_due(&self, now_ms: u64) -> bool {
        let Some(expires_ms) = self.expires_ms else { return false };
        let lifetime_ms = expires_ms.saturating_sub(self.received_ms);
        self.refresh.is_some() && expires_ms - REFRESH_MARGIN_MS.min(lifetime_ms / 2) <= now_ms
    }
}

#[derive(Deserialize, Serialize)]
struct Document<T> {
    version: u32,
    #[serde(flatten)]
    content: T,
}

/// The description of a sign-in, without its tokens.
#[derive(Debug, Serialize)]
pub struct Status {
    /// Always `towline.mcp-sign-in/1`.
    pub schema: &'static str,
    pub server: String,
    pub url: String,
    pub issuer: Option<String>,
    /// The user's name at the issuer, if that sent an ID token.
    pub account: Option<String>,
    pub scopes: Vec<String>,
    pub signed_in_ms: u64,
    /// The token has expired and cannot be refreshed.
    pub expired: bool,
}

impl SignIn {
    pub(super) fn status(&self, server: &str) -> Status {
        Status {
            schema: "towline.mcp-sign-in/1",
            server: server.to_owned(),
            url: self.url.clone(),
            issuer: self.client.issuer.clone(),
            account: self.account.clone(),
            scopes: self.scopes.clone(),
            signed_in_ms: self.signed_in_ms,
            expired: self.token.refresh.is_none() && self.token.has_expired(human::now_ms()),
        }
    }
}

/// The directory of the user's sign-ins, which need not exist.
#[derive(Debug, Clone)]
pub struct SignIns {
    directory: PathBuf,
}

/// The right to change one server's sign-in.
pub(super) struct Lock {
    _file: File,
    path: PathBuf,
}

impl SignIns {
    /// Returns the sign-ins to the servers of a catalog.
    pub fn of(catalog: &CatalogFile) -> Self {
        Self { directory: catalog.path().with_file_name("mcp-sign-ins") }
    }

    /// Returns the names of the servers that have a sign-in, in order.
    pub fn servers(&self) -> Result<Vec<String>, OAuthError> {
        let files = match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            read => read.map_err(|error| OAuthError::Store(self.directory.clone(), error))?,
        };

        let mut servers = Vec::new();
        for file in files.flatten() {
            if let Some(server) = file.file_name().to_string_lossy().strip_suffix(".json") {
                servers.push(server.to_owned());
            }
        }
        servers.sort();
        Ok(servers)
    }

    pub fn status(&self, server: &str) -> Result<Option<Status>, OAuthError> {
        Ok(self.read(server)?.map(|sign_in| sign_in.status(server)))
    }

    /// Returns the time at which the user signed in to an entry's present address, if they did.
    ///
    /// An unreadable file counts as no sign-in, so that a call names the command that replaces it.
    pub(crate) fn find(&self, server: &str, entry: &Definition) -> Option<u64> {
        entry.url.as_ref()?;
        let sign_in = self.read(server).ok()??;
        if entry.resolved().url? == sign_in.url { Some(sign_in.signed_in_ms) } else { None }
    }

    fn path(&self, server: &str) -> PathBuf {
        self.directory.join(format!("{server}.json"))
    }

    pub(super) fn read(&self, server: &str) -> Result<Option<SignIn>, OAuthError> {
        let path = self.path(server);
        match small_file::read(&path, FILE_MAX).and_then(|bytes| parse(&bytes)) {
            Ok(sign_in) => Ok(Some(sign_in)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(OAuthError::Store(path, error)),
        }
    }

    /// Waits until no other process or task is changing a server's sign-in.
    pub(super) async fn lock(&self, server: &str) -> Result<Lock, OAuthError> {
        let path = self.path(server);
        match self.lock_file(server).await {
            Ok(file) => Ok(Lock { _file: file, path }),
            Err(error) => Err(OAuthError::Store(path, error)),
        }
    }

    /// Locks a file of its own, because each write replaces the sign-in's file.
    async fn lock_file(&self, server: &str) -> io::Result<File> {
        config::ensure_private_dir(&self.directory)?;
        let path = self.directory.join(format!("{server}.lock"));
        let file = File::options().append(true).create(true).mode(0o600).open(path)?;

        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(file),
                Err(TryLockError::Error(error)) => return Err(error),
                Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                    sleep(LOCK_INTERVAL).await;
                }
                Err(TryLockError::WouldBlock) => {
                    return Err(io::Error::other("another `tow` keeps it locked"));
                }
            }
        }
    }
}

impl Lock {
    pub(super) fn write(&self, sign_in: &SignIn) -> Result<(), OAuthError> {
        let bytes = serde_json::to_vec_pretty(&Document { version: VERSION, content: sign_in });
        let written = bytes.map_err(io::Error::from);
        let written = written.and_then(|bytes| config::write_private(&self.path, &bytes));
        written.map_err(|error| OAuthError::Store(self.path.clone(), error))
    }

    pub(super) fn remove(self) -> Result<(), OAuthError> {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(OAuthError::Store(self.path, error))
            }
            _ => Ok(()),
        }
    }
}

fn parse(bytes: &[u8]) -> io::Result<SignIn> {
    // The parser's own message could quote a token.
    let damaged = |_| io::Error::other("it is damaged; sign in again");

    let document: Document<serde_json::Value> = serde_json::from_slice(bytes).map_err(damaged)?;
    if document.version != VERSION {
        return Err(io::Error::other("a newer Towline wrote it; upgrade, or sign in again"));
    }
    serde_json::from_value(document.content).map_err(damaged)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = include_str!("../../tests/golden/sign-in-1.json");

    fn remote(url: &str) -> Definition {
        Definition { url: Some(url.into()), ..Definition::default() }
    }

    #[tokio::test]
    async fn version_1_stays_readable_and_applies_to_one_address() {
        let directory = tempfile::tempdir().unwrap();
        let store = SignIns { directory: directory.path().join("sign-ins") };
        store.lock("wiki").await.unwrap().write(&parse(GOLDEN.as_bytes()).unwrap()).unwrap();

        assert_eq!(fs::read_to_string(store.path("wiki")).unwrap(), GOLDEN.trim_end());
        assert_eq!(store.servers().unwrap(), ["wiki"]);
        assert_eq!(store.find("wiki", &remote("https://mcp.wiki.example/mcp")), Some(1000));
        for url in ["https://mcp.wiki.example/other", "https://mcp.other.example/mcp"] {
            assert_eq!(store.find("wiki", &remote(url)), None);
        }
    }

    #[test]
    fn a_damaged_or_newer_file_is_refused_without_being_quoted() {
        for (old, new) in [("\"version\": 1", "\"version\": 2"), ("2000", "\"the-token\"")] {
            let error = parse(GOLDEN.replace(old, new).as_bytes()).err().unwrap();
            assert!(!error.to_string().contains("the-token"));
        }
    }

    #[test]
    fn a_token_is_due_shortly_before_it_expires() {
        let token = |expires_ms| Token {
            access: String::new(),
            refresh: Some(String::new()),
            received_ms: 0,
            expires_ms,
        };
        for (expires_ms, due_ms) in [(3_600_000, 3_570_000), (10_000, 5000)] {
            assert!(!token(Some(expires_ms)).is_due(due_ms - 1));
            assert!(token(Some(expires_ms)).is_due(due_ms));
        }
        assert!(!token(None).is_due(u64::MAX));
    }
}
