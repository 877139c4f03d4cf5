//! Talking to one cluster's control plane: which context, who we are there, a connection that
//! mends itself, and calls that are tried again where that is safe.
//!
//! Used by `tow` directly and by the daemon. Every mutation carries an idempotency key made once by
//! [`new_key`], so trying again never does anything twice. Certificates are renewed at half their
//! life by whoever notices first; the key stays, because tickets are bound to it.

mod members;
mod renewal;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use rustix::fs::{FlockOperation, flock};
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};
use towline_proto::v1;
use towline_rpc::authority::CaCertificate;
use towline_rpc::enroll::{self, EnrollError, Enrolled};
use towline_rpc::grpc::{self, ControlPlaneClient, RpcTransportError};
use towline_rpc::identity::{CertificateInfo, IdentityError, Role};
use towline_rpc::members::Members;
use towline_rpc::retry::{RetryBudget, RetryPolicy, retry};
use towline_rpc::status::RpcError;
use towline_rpc::tls::{self, ALPN_H2, CertStore, TlsError, Trust};

use crate::BoxError;
use crate::config::{self, Config, ConfigError, Context};
use members::Channels;
use renewal::come_back;

pub use renewal::RenewalError;

/// How long one member is asked to renew a certificate that is over.
const COME_BACK_MAX: Duration = Duration::from_secs(10);

/// A client of the control plane.
pub type RpcClient = ControlPlaneClient<Channel>;

/// Says why there is no session.
#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    /// The configuration cannot be used.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A file of the context could not be used.
    #[error("could not {what} `{path}` of context `{context}`")]
    File {
        /// `read`, `write` or `lock`.
        what: &'static str,
        /// The context.
        context: String,
        /// The file.
        path: PathBuf,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// A certificate or key is bad.
    #[error("the certificates of context `{context}` cannot be used: {source}")]
    Tls {
        /// The context.
        context: String,
        /// Why.
        source: TlsError,
    },
    /// It is over by this machine's clock.
    #[error("our certificate for context `{context}` has expired by the clock of this machine")]
    Expired {
        /// The context.
        context: String,
    },
    /// The same, and it was not renewed.
    #[error(transparent)]
    NotTakenBack(#[from] RenewalError),
    /// The endpoint is not one.
    #[error(transparent)]
    Transport(#[from] RpcTransportError),
    /// Renewal failed.
    #[error("could not renew our certificate for context `{context}`: {source}")]
    Renew {
        /// The context.
        context: String,
        /// Why.
        source: EnrollError,
    },
}

/// One cluster, and us in it.
#[derive(Debug)]
pub struct Session {
    name: String,
    context: Context,
    ca: CaCertificate,
    store: CertStore,
    channels: Channels,
    budget: RetryBudget,
}

impl Session {
    /// Opens the context that is selected: `wanted`, else `TOWLINE_CONTEXT`, else the current one.
    /// `None` when nothing is configured.
    pub async fn selected(wanted: Option<&str>) -> Result<Option<Self>, SessionError> {
        let config = Config::load()?;
        let Some((name, context)) = config.selected(wanted)? else { return Ok(None) };
        Self::open(&name, context).await.map(Some)
    }

    /// Opens a context. Nothing is dialled before the first call, unless the certificate is due
    /// for renewal.
    pub async fn open(name: &str, context: &Context) -> Result<Self, SessionError> {
        let session = Self::load_renewed(name, context).await?;
        if let Err(error) = session.renew_if_due().await {
            // There is half a life left to succeed in.
            tracing::warn!(%error, context = name, "certificate not renewed");
        }
        Ok(session)
    }

    /// As [`Self::load`]; a certificate that is over is renewed before.
    async fn load_renewed(name: &str, context: &Context) -> Result<Self, SessionError> {
        match Self::load(name, context) {
            Err(SessionError::Expired { .. }) => {
                let (certificate, _) = come_back(name, context, COME_BACK_MAX).await?;
                config::write_private(&context.cert_file, certificate.as_bytes())
                    .map_err(|source| cannot("write", name, &context.cert_file, source))?;
                Self::load(name, context)
            }
            loaded => loaded,
        }
    }

    fn load(name: &str, context: &Context) -> Result<Self, SessionError> {
        let tls = |source: TlsError| SessionError::Tls { context: name.into(), source };
        let identity = |source: IdentityError| tls(source.into());
        let read = |path: &Path| read(name, path);
        let ca = CaCertificate::from_pem(&read(&context.ca_file)?).map_err(identity)?;
        let certificate = read(&context.cert_file)?;
        let store = CertStore::new(&certificate, &read(&context.key_file)?, &ca).map_err(tls)?;
        if store.info().not_after <= SystemTime::now() {
            return Err(SessionError::Expired { context: name.into() });
        }
        let trust = Trust::Ca(ca.clone());
        let config =
            tls::client_config(Some(&store), trust, Role::Member, &[ALPN_H2]).map_err(tls)?;
        let others = read(&context.members_file()).unwrap_or_default();
        let others = others.lines().map(str::to_owned);
        let channels = Channels::new(Members::new(&context.endpoint, others), config)?;
        Ok(Self {
            name: name.into(),
            context: context.clone(),
            ca,
            store,
            channels,
            budget: RetryBudget::default(),
        })
    }

    /// The context's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The context.
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// Our certificate and key.
    pub fn store(&self) -> &CertStore {
        &self.store
    }

    /// The cluster's CA.
    pub fn ca(&self) -> &CaCertificate {
        &self.ca
    }

    /// Makes a call once; where the member is to blame for its failure, the next call goes to
    /// another.
    pub async fn call_once<T, F, Fut>(&self, call: F) -> Result<T, RpcError>
    where
        F: FnOnce(RpcClient) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.finish(self.begin(call)).await
    }

    fn begin<Fut>(&self, call: impl FnOnce(RpcClient) -> Fut) -> Result<(String, Fut), RpcError> {
        let current = self.channels.current();
        let (endpoint, channel) = current.map_err(|e| RpcError::Unreachable(e.to_string()))?;
        Ok((endpoint, call(grpc::control_plane(channel))))
    }

    async fn finish<T>(
        &self,
        begun: Result<(String, impl Future<Output = Result<Response<T>, Status>>), RpcError>,
    ) -> Result<T, RpcError> {
        let (endpoint, answer) = begun?;
        let answer = answer.await.map(Response::into_inner).map_err(RpcError::from);
        answer.inspect_err(|error| self.channels.failed(&endpoint, error))
    }

    /// A sandbox as it is and each change of it, until the stream is cut.
    pub async fn watch(
        &self,
        which: v1::GetSandboxRequest,
    ) -> Result<Streaming<v1::Sandbox>, RpcError> {
        let begin = |mut client: RpcClient| {
            let which = which.clone();
            async move { client.watch_sandbox(which).await }
        };
        self.stream(begin).await
    }

    /// All that is mine and each change after a revision, until the stream is cut.
    pub async fn watch_all(&self, after: u64) -> Result<Streaming<v1::WatchEvent>, RpcError> {
        let begin = |mut client: RpcClient| async move {
            client.watch(v1::WatchRequest { after_revision: after }).await
        };
        self.stream(begin).await
    }

    /// Begins a stream, which only the member that leads gives. The one that answered last may follow; it
    /// says who leads.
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

    /// Makes a call, again where that may help, for as long as the default policy says.
    pub async fn call<T, F, Fut>(&self, call: F) -> Result<T, RpcError>
    where
        F: FnMut(RpcClient) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_within(RetryPolicy::default(), call).await
    }

    /// As [`Self::call`], with a policy.
    pub async fn call_within<T, F, Fut>(
        &self,
        policy: RetryPolicy,
        mut call: F,
    ) -> Result<T, RpcError>
    where
        F: FnMut(RpcClient) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        retry(policy, &self.budget, || self.finish(self.begin(&mut call))).await
    }

    /// Renews the certificate when half of its life is over. Another process that is at it, or was
    /// faster, is made use of.
    pub async fn renew_if_due(&self) -> Result<(), SessionError> {
        if !self.store.wants_renewal(SystemTime::now()) {
            return Ok(());
        }
        let lock_path = self.context.cert_file.with_extension("lock");
        let lock = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(&lock_path)
            .map_err(|e| self.file("lock", &lock_path, e))?;
        if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
            return Ok(()); // somebody is at it; ours is good for the other half of its life
        }
        self.reload()?;
        if !self.store.wants_renewal(SystemTime::now()) {
            return Ok(());
        }
        let key = read(&self.name, &self.context.key_file)?;
        let renew = |source| SessionError::Renew { context: self.name.clone(), source };
        let (certificate, members) = if self.store.info().not_after <= SystemTime::now() {
            come_back(&self.name, &self.context, COME_BACK_MAX).await?
        } else {
            let (_, channel) = self.channels.current()?;
            enroll::renew(channel, &key).await.map_err(renew)?
        };
        let tls = |source| renew(EnrollError::Tls(source));
        self.store.replace(&certificate, &key, &self.ca).map_err(tls)?;
        let path = &self.context.cert_file;
        config::write_private(path, certificate.as_bytes())
            .map_err(|e| self.file("write", path, e))?;
        tracing::info!(context = self.name, "certificate renewed");
        self.keep_members(members)
    }

    /// Asks where the members are now: those that joined since are known when this one dies.
    async fn learn_members(&self) -> Result<(), BoxError> {
        let ask = |mut client: RpcClient| async move {
            client.list_members(v1::ListMembersRequest {}).await
        };
        let members = self.call(ask).await?.members.into_iter().filter_map(|member| member.record);
        self.keep_members(members.map(|record| record.address).collect())?;
        Ok(())
    }

    fn keep_members(&self, members: Vec<String>) -> Result<(), SessionError> {
        let path = self.context.members_file();
        config::write_private(&path, members.join("\n").as_bytes())
            .map_err(|e| self.file("write", &path, e))?;
        self.channels.learn(members);
        Ok(())
    }

    /// Takes a certificate that another process has written since.
    fn reload(&self) -> Result<(), SessionError> {
        let tls = |source| SessionError::Tls { context: self.name.clone(), source };
        let certificate = read(&self.name, &self.context.cert_file)?;
        let info = CertificateInfo::from_pem(&certificate).map_err(|e| tls(e.into()))?;
        if info.not_after > self.store.info().not_after {
            let key = read(&self.name, &self.context.key_file)?;
            self.store.replace(&certificate, &key, &self.ca).map_err(tls)?;
        }
        Ok(())
    }

    fn file(&self, what: &'static str, path: &Path, source: io::Error) -> SessionError {
        SessionError::File { what, context: self.name.clone(), path: path.into(), source }
    }
}

fn read(context: &str, path: &Path) -> Result<String, SessionError> {
    crate::small_file::read_config(path).map_err(|source| cannot("read", context, path, source))
}

fn cannot(what: &'static str, context: &str, path: &Path, source: io::Error) -> SessionError {
    SessionError::File { what, context: context.into(), path: path.into(), source }
}

/// A new idempotency key, exec id and the like: 16 random bytes.
pub fn new_key() -> Vec<u8> {
    crate::ids::random::<16>().to_vec()
}

/// Writes what enrolment gave into `dir` (`ca.pem`, `cert.pem`, `key.pem`, `members`, 0600) and
/// returns the context for it; the caller stores that in the configuration.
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

/// Sessions by context, for a process that lives long: opened once, and again when the files of
/// the context are other ones. Who waits for a control plane holds up nobody who wants another.
#[derive(Debug, Default)]
pub struct Sessions {
    places: Mutex<Vec<Arc<Place>>>,
}

/// Contexts that are kept open at once; the oldest goes first.
const OPEN_MAX: usize = 32;

/// One context of one configuration file. Who has its lock may wait for its control plane.
#[derive(Debug)]
struct Place {
    config: PathBuf,
    name: String,
    kept: tokio::sync::Mutex<Kept>,
}

#[derive(Debug, Default)]
struct Kept {
    open: Option<Open>,
    failed: Option<Failed>,
}

#[derive(Debug)]
struct Open {
    stamp: Vec<Option<Stamp>>,
    session: Arc<Session>,
}

/// The last renewal that came to nothing.
#[derive(Debug)]
struct Failed {
    at: Instant,
    stamp: Vec<Option<Stamp>>,
    why: RenewalError,
}

/// Enough of a file's metadata to see that it was replaced.
type Stamp = (u64, u64, i64, i64);

impl Sessions {
    /// The session of context `name` (empty: the current one) in the configuration file `config`.
    pub async fn get(&self, config: &Path, name: &str) -> Result<Arc<Session>, SessionError> {
        let asked = Instant::now();
        let place = self.place(config, name);
        let mut kept = place.kept.lock().await;
        if let Some(open) = &kept.open
            && open.stamp == stamps(config, open.session.context())
        {
            open.session.refresh_in_background();
            return Ok(Arc::clone(&open.session));
        }
        let (context_name, context) = find(config, name)?;
        let stamp = stamps(config, &context);
        // What failed while we waited for our turn would fail again, and keep the next one waiting.
        if let Some(failed) = &kept.failed
            && failed.at > asked
            && failed.stamp == stamp
        {
            return Err(failed.why.clone().into());
        }
        let fresh = Session::load_renewed(&context_name, &context).await;
        if let Err(SessionError::NotTakenBack(why)) = &fresh {
            let (at, why) = (Instant::now(), why.clone());
            kept.failed = Some(Failed { at, stamp: stamp.clone(), why });
        }
        let fresh = fresh?;
        let session = match &kept.open {
            Some(open) if open.session.is_same(&fresh) => {
                open.session.reload()?;
                Arc::clone(&open.session)
            }
            _ => Arc::new(fresh),
        };
        session.refresh_in_background();
        kept.open = Some(Open { stamp, session: Arc::clone(&session) });
        Ok(session)
    }

    fn place(&self, config: &Path, name: &str) -> Arc<Place> {
        let mut places = self.places.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(place) = places.iter().find(|p| p.config == config && p.name == name) {
            return Arc::clone(place);
        }
        if places.len() == OPEN_MAX {
            places.remove(0);
        }
        let kept = tokio::sync::Mutex::default();
        let place = Arc::new(Place { config: config.into(), name: name.into(), kept });
        places.push(Arc::clone(&place));
        place
    }
}

impl Session {
    /// Whether the other one differs in its certificate at most.
    fn is_same(&self, other: &Self) -> bool {
        self.name == other.name
            && self.context == other.context
            && self.ca == other.ca
            && self.store.info().spki_sha256 == other.store.info().spki_sha256
    }

    /// Starts renewing the certificate if that is due. Callers never wait for the control plane.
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
        if self.channels.wants_to_learn() {
            let session = Arc::clone(self);
            tokio::spawn(async move {
                if let Err(error) = session.learn_members().await {
                    tracing::debug!(%error, context = session.name, "member list not refreshed");
                }
            });
        }
    }
}

fn find(config: &Path, name: &str) -> Result<(String, Context), SessionError> {
    let invalid = |message: String| ConfigError::Invalid { path: config.into(), message };
    let text = crate::small_file::read_config(config).map_err(|source| ConfigError::Io {
        what: "read",
        path: config.into(),
        source,
    })?;
    let mut parsed: Config =
        toml::from_str(&text).map_err(|e| invalid(crate::suggest::explain_toml(&e)))?;
    let name = match name {
        "" => parsed.current.take().ok_or_else(|| invalid("it has no current context".into()))?,
        name => name.to_owned(),
    };
    match parsed.context.remove(&name) {
        Some(context) => Ok((name, context)),
        None => {
            Err(invalid(format!("it has no context `{}`", crate::human::excerpt(&name))).into())
        }
    }
}

fn stamps(config: &Path, context: &Context) -> Vec<Option<Stamp>> {
    use std::os::unix::fs::MetadataExt;
    [config, &context.ca_file, &context.cert_file, &context.key_file]
        .iter()
        .map(|path| {
            let meta = fs::metadata(path).ok()?;
            Some((meta.ino(), meta.size(), meta.mtime(), meta.mtime_nsec()))
        })
        .collect()
}

#[cfg(test)]
mod tests;
