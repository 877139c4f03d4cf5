//! An authenticated session with the control plane of one cluster.
//!
//! A [`Session`] loads the credentials of a context, reconnects and fails over between members as
//! needed, and retries calls. Retries are safe because every mutation carries an idempotency key,
//! generated once with [`new_key`].
//!
//! The client certificate is renewed at half its lifetime, by the first process that notices. The
//! private key does not change, because tickets are bound to it. It is also renewed as soon as a
//! response announces new keys, which brings the new CA.

mod cache;
mod members;
mod prefetched;
mod renewal;
mod shared;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use rustix::fs::{FlockOperation, flock};
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};
use towline_proto::v1;
use towline_rpc::authority::CaCertificate;
use towline_rpc::enroll::{self, EnrollError, Enrolled};
use towline_rpc::grpc::{self, ControlPlaneClient, RpcTransportError};
use towline_rpc::identity::{CertificateInfo, Role};
use towline_rpc::members::Members;
use towline_rpc::retry::{RetryBudget, RetryPolicy, retry};
use towline_rpc::route::Router;
use towline_rpc::status::RpcError;
use towline_rpc::tls::{self, ALPN_H2, CertStore, TlsError, Trust};

use crate::BoxError;
use crate::config::{self, Config, ConfigError, Context};
use crate::ssh_routes::SshRoutes;
use members::Channels;
use prefetched::Prefetched;
use renewal::renew_expired;

pub use cache::Sessions;
pub use renewal::RenewalError;

/// Timeout, per member, for renewing an expired certificate.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(10);

/// The generated gRPC client of the control plane.
pub type RpcClient = ControlPlaneClient<Channel>;

/// An error in opening a session or renewing its certificate.
#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    /// The configuration is unusable.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A file of the context could not be accessed.
    #[error("could not {what} `{path}` of context `{context}`")]
    File {
        /// The failed operation: `read`, `write` or `lock`.
        what: &'static str,
        /// The name of the context.
        context: String,
        /// The path of the file.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// A certificate or the private key is invalid.
    #[error("the certificates of context `{context}` cannot be used: {source}")]
    Tls {
        /// The name of the context.
        context: String,
        /// The underlying error.
        source: TlsError,
    },
    /// The client certificate has expired, according to the local clock.
    #[error(
        "the client certificate for context `{context}` has expired, according to the local clock"
    )]
    Expired {
        /// The name of the context.
        context: String,
    },
    /// The client certificate has expired and could not be renewed.
    #[error(transparent)]
    NotTakenBack(#[from] RenewalError),
    /// The context's endpoint is invalid.
    #[error(transparent)]
    Transport(#[from] RpcTransportError),
    /// Renewal of the client certificate failed.
    #[error("could not renew the client certificate for context `{context}`: {source}")]
    Renew {
        /// The name of the context.
        context: String,
        /// The underlying error.
        source: EnrollError,
    },
}

/// The credentials for one cluster, and the connections to its control plane.
#[derive(Debug)]
pub struct Session {
    name: String,
    context: Context,
    ca: CaCertificate,
    store: CertStore,
    channels: Channels,
    /// The connection of another process, which most calls prefer.
    shared: Mutex<Option<Channel>>,
    prefetched: Prefetched,
    budget: RetryBudget,
    /// The newest key generation that a member has announced.
    announced: AtomicU64,
    /// Whether the credentials are in the context's files. Otherwise they are never renewed.
    is_stored: bool,
}

/// The connection that carries a call.
enum Route {
    /// The session's own, to the member at this address.
    Member(String),
    /// That of another process.
    Shared,
}

impl Session {
    /// Opens the context chosen by [`Config::selected`]. Returns `None` if no context is selected.
    pub async fn selected(wanted: Option<&str>) -> Result<Option<Self>, SessionError> {
        let config = Config::load()?;
        let Some((name, context)) = config.selected(wanted)? else { return Ok(None) };
        Self::open(&name, context).await.map(Some)
    }

    /// Opens a context. The connection is made on the first call, unless the certificate is due for
    /// renewal.
    pub async fn open(name: &str, context: &Context) -> Result<Self, SessionError> {
        let session = Self::load_renewed(name, context).await?;
        if let Err(error) = session.renew_if_due().await {
            // The certificate is still valid, so a later attempt can renew it.
            tracing::warn!(%error, context = name, "certificate not renewed");
        }
        Ok(session)
    }

    /// Like [`Self::load`], but first renews the certificate if it has expired.
    async fn load_renewed(name: &str, context: &Context) -> Result<Self, SessionError> {
        match Self::load(name, context) {
            Err(SessionError::Expired { .. }) => {
                let (certificate, _) = renew_expired(name, context, RENEWAL_TIMEOUT).await?;
                config::write_private(&context.cert_file, certificate.as_bytes())
                    .map_err(|source| file_error("write", name, &context.cert_file, source))?;
                Self::load(name, context)
            }
            loaded => loaded,
        }
    }

    fn load(name: &str, context: &Context) -> Result<Self, SessionError> {
        let ca = CaCertificate::from_pem(&read(name, &context.ca_file)?)
            .map_err(|error| tls_error(name, error))?;
        let certificate = read(name, &context.cert_file)?;
        let key = read(name, &context.key_file)?;
        let store =
            CertStore::new(&certificate, &key, &ca).map_err(|error| tls_error(name, error))?;
        if store.info().not_after <= SystemTime::now() {
            return Err(SessionError::Expired { context: name.into() });
        }

        let trust = Trust::Ca(ca.clone());
        let config = tls::client_config(Some(&store), trust, Role::Member, &[ALPN_H2])
            .map_err(|error| tls_error(name, error))?;

        let others = read(name, &context.members_file()).unwrap_or_default();

        let others = others.lines().map(str::to_owned);
        // The router reads this file for each connection and ignores errors, so report them here.
        SshRoutes::load(context)
            .map_err(|source| file_error("read", name, &SshRoutes::path(context), source))?;
        let members = Members::reached_through(&context.endpoint, others.collect());
        let channels = Channels::new(members, config, SshRoutes::router_of(context))?;

        Ok(Self {
            name: name.into(),
            context: context.clone(),
            ca,
            store,
            channels,
            shared: Mutex::default(),
            prefetched: Prefetched::default(),
            budget: RetryBudget::default(),
            announced: AtomicU64::new(0),
            is_stored: true,
        })
    }

    /// Opens a session whose credentials are only in memory, and are never renewed. It calls the
    /// first of `members` (`host:port`) first.
    pub fn in_memory(
        certificate_pem: &str,
        key_pem: &str,
        ca: CaCertificate,
        members: Vec<String>,
    ) -> Result<Self, SessionError> {
        let name = ca.cluster().to_owned();
        let store = CertStore::new(certificate_pem, key_pem, &ca)
            .map_err(|error| tls_error(&name, error))?;
        let trust = Trust::Ca(ca.clone());
        let config = tls::client_config(Some(&store), trust, Role::Member, &[ALPN_H2])
            .map_err(|error| tls_error(&name, error))?;

        let context = Context {
            endpoint: members.first().cloned().unwrap_or_default(),
            ca_file: PathBuf::new(),
            cert_file: PathBuf::new(),
            key_file: PathBuf::new(),
            cluster_id: name.clone(),
        };
        let channels =
            Channels::new(Members::new(&context.endpoint, members), config, Router::default())?;
        Ok(Self {
            name,
            context,
            ca,
            store,
            channels,
            shared: Mutex::default(),
            prefetched: Prefetched::default(),
            budget: RetryBudget::default(),
            announced: AtomicU64::new(0),
            is_stored: false,
        })
    }

    /// Returns the name of the context.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the context.
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// Returns the client certificate and key.
    pub fn store(&self) -> &CertStore {
        &self.store
    }

    /// Returns the cluster's CA certificate.
    pub fn ca(&self) -> &CaCertificate {
        &self.ca
    }

    /// Makes a call without retrying. If the failure is specific to the member, the next call goes
    /// to another member.
    pub async fn call_once<T, F, Fut>(&self, call: F) -> Result<T, RpcError>
    where
        F: FnOnce(RpcClient) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.finish(self.begin(call)).await
    }

    fn begin<Fut>(&self, call: impl FnOnce(RpcClient) -> Fut) -> Result<(Route, Fut), RpcError> {
        let current = self.channels.current();
        let (endpoint, channel) = current.map_err(|e| RpcError::Unreachable(e.to_string()))?;
        Ok((Route::Member(endpoint), call(grpc::control_plane(channel))))
    }

    async fn finish<T>(
        &self,
        begun: Result<(Route, impl Future<Output = Result<Response<T>, Status>>), RpcError>,
    ) -> Result<T, RpcError> {
        let (route, answer) = begun?;
        // Pin it once. Otherwise each branch would contain its own copy of the call's large future.
        let answer = std::pin::pin!(answer);
        let answer = match route {
            Route::Shared => self.finish_shared(answer).await?,
            Route::Member(endpoint) => {
                let answer = answer.await.map_err(RpcError::from);
                answer.inspect_err(|error| self.note_failure(&endpoint, error))?
            }
        };

        let announced = answer.metadata().get(grpc::KEY_GENERATION_HEADER);
        let announced: Option<u64> = announced.and_then(|it| it.to_str().ok()?.parse().ok());
        if let Some(generation) = announced.filter(|it| *it > self.ca.generation()) {
            self.follow_rotation(generation).await;
        }
        Ok(answer.into_inner())
    }

    fn note_failure(&self, endpoint: &str, error: &RpcError) {
        self.channels.failed(endpoint, error);
        // The keys may have been rotated while this session was idle and others were not.
        if matches!(error, RpcError::Unreachable(_))
            && self.stored_ca().is_ok_and(|ca| ca.generation() > self.ca.generation())
        {
            let _ = self.reload();
        }
    }

    /// Renews the certificate and the CAs. After a failure, the next response repeats it.
    async fn follow_rotation(&self, generation: u64) {
        self.announced.fetch_max(generation, Ordering::Relaxed);
        if let Ok(Err(error)) = tokio::time::timeout(RENEWAL_TIMEOUT, self.renew_if_due()).await {
            tracing::warn!(%error, context = self.name, "certificate not renewed");
        }
    }

    fn is_renewal_due(&self) -> bool {
        let has_new_keys = self.announced.load(Ordering::Relaxed) > self.ca.generation();
        self.is_stored && (self.store.wants_renewal(SystemTime::now()) || has_new_keys)
    }

    /// Streams the current state of a sandbox and every later change. Does not reconnect.
    pub async fn watch(
        &self,
        which: v1::GetSandboxRequest,
    ) -> Result<Streaming<v1::Sandbox>, RpcError> {
        if let Some(answer) =
            self.begin_shared(|client| Box::pin(begin_watch(client, which.clone())))
            && let Ok(changes) = self.finish_shared(answer).await
        {
            return Ok(changes.into_inner());
        }
        self.stream(|client| begin_watch(client, which.clone())).await
    }

    /// Streams the caller's resources and every change after revision `after`. Does not reconnect.
    pub async fn watch_all(&self, after: u64) -> Result<Streaming<v1::WatchEvent>, RpcError> {
        self.stream(|mut client: RpcClient| async move {
            client.watch(v1::WatchRequest { after_revision: after }).await
        })
        .await
    }

    /// Starts a streaming call. Only the leader serves streams, so one redirect from a follower is
    /// followed.
    async fn stream<T, F, Fut>(&self, mut begin: F) -> Result<Streaming<T>, RpcError>
    where
        F: FnMut(RpcClient) -> Fut,
        Fut: Future<Output = Result<Response<Streaming<T>>, Status>>,
    {
        match self.call_once(&mut begin).await {
            Err(RpcError::Elsewhere { ask: Some(_), .. }) => self.call_once(begin).await,
            begun => begun,
        }
    }

    /// Makes a call, retrying transient failures with the default [`RetryPolicy`].
    pub async fn call<T, F, Fut>(&self, call: F) -> Result<T, RpcError>
    where
        F: FnMut(RpcClient) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_within(RetryPolicy::default(), call).await
    }

    /// Like [`Self::call`], but with the given retry policy.
    pub async fn call_within<T, F, Fut>(
        &self,
        policy: RetryPolicy,
        mut call: F,
    ) -> Result<T, RpcError>
    where
        F: FnMut(RpcClient) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        retry(policy, &self.budget, || {
            self.finish(match self.begin_shared(&mut call) {
                Some(answer) => Ok((Route::Shared, answer)),
                None => self.begin(&mut call),
            })
        })
        .await
    }

    /// Renews the certificate if half of its lifetime has passed, or the keys have changed.
    ///
    /// Returns at once if another process is renewing it, and reloads it from disk if another
    /// process has renewed it already.
    pub async fn renew_if_due(&self) -> Result<(), SessionError> {
        if !self.is_renewal_due() {
            return Ok(());
        }

        let lock_path = self.context.cert_file.with_extension("lock");
        let lock = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(&lock_path)
            .map_err(|e| self.file("lock", &lock_path, e))?;
        if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
            return Ok(()); // another process is renewing it
        }

        // Another process may have finished a renewal before this one got the lock.
        self.reload()?;
        if !self.is_renewal_due() {
            return Ok(());
        }

        let key = read(&self.name, &self.context.key_file)?;
        let mut rotated = None;
        let (certificate, members) = if self.store.info().not_after <= SystemTime::now() {
            renew_expired(&self.name, &self.context, RENEWAL_TIMEOUT).await?
        } else {
            let (_, channel) = self.channels.current()?;
            let (answer, newer) = enroll::renew_with_ca(channel, &key, &self.ca)
                .await
                .map_err(|error| self.renewal_error(error))?;
            rotated = newer.map(|ca| (ca, answer.ca_pem));
            (answer.certificate_pem, answer.members)
        };

        // Write the CAs last. `reload` reads them first, so it never gets new CAs with an old
        // certificate.
        self.store
            .replace(&certificate, &key, &self.ca)
            .map_err(|error| self.renewal_error(EnrollError::Tls(error)))?;
        let path = &self.context.cert_file;
        config::write_private(path, certificate.as_bytes())
            .map_err(|e| self.file("write", path, e))?;
        if let Some((ca, pem)) = rotated {
            let path = &self.context.ca_file;
            config::write_private(path, pem.as_bytes()).map_err(|e| self.file("write", path, e))?;
            self.ca.update(&ca);
        }

        tracing::info!(context = self.name, "certificate renewed");
        self.store_members(members)
    }

    /// Refreshes the member list, so that failover can use members that joined recently.
    async fn refresh_members(&self) -> Result<(), BoxError> {
        let response = self
            .call(|mut client: RpcClient| async move {
                client.list_members(v1::ListMembersRequest {}).await
            })
            .await?;
        let members = response.members.into_iter().filter_map(|member| member.record);
        self.store_members(members.map(|record| record.address).collect())?;
        Ok(())
    }

    fn store_members(&self, members: Vec<String>) -> Result<(), SessionError> {
        let path = self.context.members_file();
        config::write_private(&path, members.join("\n").as_bytes())
            .map_err(|e| self.file("write", &path, e))?;
        self.channels.learn(members);
        Ok(())
    }

    /// Reloads the certificate and the CAs if another process has written newer ones.
    fn reload(&self) -> Result<(), SessionError> {
        // Read the CAs first, because they are written last.
        let ca = self.stored_ca()?;
        let certificate = read(&self.name, &self.context.cert_file)?;
        let info = CertificateInfo::from_pem(&certificate)
            .map_err(|error| tls_error(&self.name, error))?;
        if self.ca.update(&ca) || info.not_after > self.store.info().not_after {
            let key = read(&self.name, &self.context.key_file)?;
            self.store
                .replace(&certificate, &key, &self.ca)
                .map_err(|error| tls_error(&self.name, error))?;
        }
        Ok(())
    }

    fn stored_ca(&self) -> Result<CaCertificate, SessionError> {
        CaCertificate::from_pem(&read(&self.name, &self.context.ca_file)?)
            .map_err(|error| tls_error(&self.name, error))
    }

    fn renewal_error(&self, source: EnrollError) -> SessionError {
        SessionError::Renew { context: self.name.clone(), source }
    }

    fn file(&self, what: &'static str, path: &Path, source: io::Error) -> SessionError {
        SessionError::File { what, context: self.name.clone(), path: path.into(), source }
    }

    /// Returns whether the two sessions differ at most in their certificates.
    fn has_same_identity(&self, other: &Self) -> bool {
        self.name == other.name
            && self.context == other.context
            && self.ca.cluster() == other.ca.cluster()
            && self.store.info().spki_sha256 == other.store.info().spki_sha256
    }

    /// Starts renewing the certificate in the background, if renewal is due.
    pub(crate) fn renew_in_background(self: &Arc<Self>) {
        if self.store.wants_renewal(SystemTime::now()) {
            let session = Arc::clone(self);
            tokio::spawn(async move {
                if let Err(error) = session.renew_if_due().await {
                    tracing::warn!(%error, context = session.name, "certificate not renewed");
                }
            });
        }
    }

    /// Starts renewing the certificate and refreshing the member list, if either is due.
    fn refresh_in_background(self: &Arc<Self>) {
        self.renew_in_background();
        if self.channels.claim_refresh() {
            let session = Arc::clone(self);
            tokio::spawn(async move {
                if let Err(error) = session.refresh_members().await {
                    tracing::debug!(%error, context = session.name, "member list not refreshed");
                }
            });
        }
    }
}

async fn begin_watch(
    mut client: RpcClient,
    which: v1::GetSandboxRequest,
) -> Result<Response<Streaming<v1::Sandbox>>, Status> {
    client.watch_sandbox(which).await
}

fn tls_error(context: &str, source: impl Into<TlsError>) -> SessionError {
    SessionError::Tls { context: context.into(), source: source.into() }
}

fn read(context: &str, path: &Path) -> Result<String, SessionError> {
    crate::small_file::read_config(path).map_err(|source| file_error("read", context, path, source))
}

fn file_error(what: &'static str, context: &str, path: &Path, source: io::Error) -> SessionError {
    SessionError::File { what, context: context.into(), path: path.into(), source }
}

/// Returns a new idempotency key of 16 random bytes.
pub fn new_key() -> Vec<u8> {
    crate::ids::random::<16>().to_vec()
}

/// Writes the credentials from an enrolment to `dir` and returns a context that refers to them.
///
/// The files are `ca.pem`, `cert.pem`, `key.pem` and `members`, each with mode 0600. The caller
/// adds the context to the configuration.
pub fn store_enrolled(dir: &Path, endpoint: &str, enrolled: &Enrolled) -> io::Result<Context> {
    let context = Context {
        endpoint: endpoint.into(),
        ca_file: dir.join("ca.pem"),
        cert_file: dir.join("cert.pem"),
        key_file: dir.join("key.pem"),
        cluster_id: enrolled.identity.cluster().into(),
    };
    config::write_private(&context.key_file, enrolled.key_pem.as_bytes())?;
    config::write_private(&context.ca_file, enrolled.ca_pem.as_bytes())?;
    config::write_private(&context.members_file(), enrolled.members.join("\n").as_bytes())?;
    config::write_private(&context.cert_file, enrolled.certificate_pem.as_bytes())?;
    Ok(context)
}

#[cfg(test)]
mod tests;
