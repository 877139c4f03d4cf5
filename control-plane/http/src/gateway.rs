//! The state that all requests share: the member, and an SDK client for each recent bearer token.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;
use towline_control_core::{Answer, Caller, Request};
use towline_rpc::identity::{Identity, LeafKey};
use towline_sdk::session::Session;
use towline_sdk::{Client, sessions};
use towline_system::time::Poll;

use crate::backend::{Backend, Credential};
use crate::error::ApiError;
use crate::routes::health::RecentReports;
use crate::streams::Slots;

/// Maximum number of cached clients. Each has its own connections.
const CLIENTS_MAX: usize = 256;
/// Age after which a client is replaced, which is long before its certificate is due for renewal.
const CLIENT_LIFE: Duration = Duration::from_secs(3600);
/// Maximum number of concurrent scans of the inventory. Further ones wait.
const SCANS_MAX: usize = 4;
/// Deadline for a read, which waits through an election.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
const READ_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The state of the API on one member.
#[derive(Debug)]
pub(crate) struct Gateway {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) slots: Slots,
    pub(crate) reports: RecentReports,
    /// Whether single sign-on is configured.
    pub(crate) has_sso: bool,
    url: String,
    scans: Arc<Semaphore>,
    /// By the digest of the token.
    clients: Mutex<HashMap<Vec<u8>, Cached>>,
}

#[derive(Debug)]
struct Cached {
    client: Client,
    credential: Credential,
    created: Instant,
    key_generation: u64,
}

impl Gateway {
    pub(crate) fn new(backend: Arc<dyn Backend>, url: String, has_sso: bool) -> Self {
        let scans = Arc::new(Semaphore::new(SCANS_MAX));
        Self {
            backend,
            slots: Slots::default(),
            reports: RecentReports::default(),
            has_sso,
            url,
            scans,
            clients: Mutex::default(),
        }
    }

    /// Returns the base URL, without a trailing slash.
    pub(crate) fn url(&self) -> &str {
        &self.url
    }

    /// Returns a one-time link that logs a browser in. The caller has authenticated the user.
    pub(crate) async fn link_for(&self, identity: Identity) -> Result<String, ApiError> {
        let credential = self.backend.admit(identity).await?;
        let code = self.client_for(&credential)?.create_link().await?;
        Ok(sessions::link(self.url(), &code))
    }

    /// Makes a linearizable read of this member's replica.
    pub(crate) async fn read(&self, caller: Caller, request: Request) -> Result<Answer, ApiError> {
        let poll = Poll::new(READ_TIMEOUT, READ_RETRY_INTERVAL);
        loop {
            match self.backend.read(caller.clone(), request.clone()).await.map_err(ApiError::from) {
                Err(error) if error.is_temporary() && poll.pause_with(tokio::time::sleep).await => {
                }
                answer => return answer,
            }
        }
    }

    /// Runs a scan of the inventory on another thread.
    pub(crate) async fn scan<T: Send + 'static>(
        &self,
        scan: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let permit = Arc::clone(&self.scans).acquire_owned().await.map_err(ApiError::internal)?;
        let scanning = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            scan()
        });
        scanning.await.map_err(ApiError::internal)
    }

    /// Returns a new client that has a credential's rights.
    pub(crate) fn client_for(&self, credential: &Credential) -> Result<Client, ApiError> {
        let key = LeafKey::generate().map_err(ApiError::internal)?;
        let csr = key.csr_pem().map_err(ApiError::internal)?;
        self.client_with(&self.backend.certify(credential, &csr)?, &key.to_pem())
    }

    /// Returns a new client with a certificate and its key.
    pub(crate) fn client_with(&self, certificate: &str, key: &str) -> Result<Client, ApiError> {
        let ca = self.backend.ca().clone();
        let members = self.backend.members();
        let session = Session::in_memory(certificate, key, ca, members);
        Ok(Client::from_session(Arc::new(session.map_err(ApiError::internal)?)))
    }

    /// Returns the client of a token, unless it is too old or from before a key rotation.
    pub(crate) fn cached(&self, digest: &[u8]) -> Option<(Client, Credential)> {
        let clients = self.clients();
        let cached = clients.get(digest).filter(|cached| self.is_fresh(cached))?;
        Some((cached.client.clone(), cached.credential.clone()))
    }

    pub(crate) fn cache(&self, digest: Vec<u8>, client: Client, credential: Credential) {
        let mut clients = self.clients();
        clients.retain(|_, cached| self.is_fresh(cached));
        if clients.len() >= CLIENTS_MAX {
            let oldest = clients.values().map(|cached| cached.created).min();
            clients.retain(|_, cached| Some(cached.created) != oldest);
        }
        let created = Instant::now();
        let key_generation = self.backend.ca().generation();
        clients.insert(digest, Cached { client, credential, created, key_generation });
    }

    fn is_fresh(&self, cached: &Cached) -> bool {
        cached.created.elapsed() < CLIENT_LIFE
            && cached.key_generation == self.backend.ca().generation()
    }

    fn clients(&self) -> MutexGuard<'_, HashMap<Vec<u8>, Cached>> {
        self.clients.lock()
    }
}
