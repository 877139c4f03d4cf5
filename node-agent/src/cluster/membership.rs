//! The node's identity in the cluster: its certificate and key under `<data_dir>/identity`. The
//! node enrols with the join token if it has no valid certificate, and renews the certificate at
//! half of its lifetime.
//!
//! Nothing is sent to a control plane unless its CA matches the token or, later, the stored CA.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use towline_rpc::authority::{CaCertificate, write_private};
use towline_rpc::config_file::{self, TOKEN_BYTES_MAX};
use towline_rpc::enroll::{self, EnrollError, JoinToken};
use towline_rpc::grpc;
use towline_rpc::identity::{CertificateInfo, Identity, LeafKey, Role};
use towline_rpc::retry::{RetryPolicy, RetrySchedule};
use towline_rpc::tls::{self, ALPN_H2, CertStore, Trust};

use crate::config::Config;
use crate::error::chain;

/// Interval for checking the certificate's age.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between attempts to get rotated keys.
const ROTATION_RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Timeout of one attempt to enrol or renew.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
/// Total time for enrolment, enough for `tow up` to write a new token. The process then exits and
/// is restarted.
const ENROLL_TIMEOUT: Duration = Duration::from_secs(300);

/// An error in obtaining the node's certificate.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// The node has neither a valid certificate nor a token file.
    #[error("this node has no valid certificate, and `token_file` is not set in its configuration")]
    NoToken,
    /// The token cannot be read.
    #[error("could not read the join token `{path}`")]
    Token {
        /// The token file.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: std::io::Error,
    },
    /// No member issued a certificate.
    #[error("could not enrol this node")]
    Enroll(#[source] EnrollError),
    /// The member did not respond in time.
    #[error("no answer from `{endpoint}` within {} s", ATTEMPT_TIMEOUT.as_secs())]
    Silent {
        /// The member.
        endpoint: String,
    },
    /// The node secret leads to another cluster than the one that this node belongs to.
    #[error(
        "the control plane is a new cluster, which would destroy this node's sandboxes: restore the \
         old one from a backup, or remove `{0}` to join the new one"
    )]
    OtherCluster(PathBuf),
    /// The certificate could not be stored.
    #[error("could not store the certificate")]
    Keep(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// The node's certificate and the CA that it trusts.
#[derive(Debug, Clone)]
pub struct Membership {
    /// The certificate for all connections. A renewal replaces it in place.
    pub store: CertStore,
    /// The cluster's CA.
    pub ca: CaCertificate,
    key_pem: Arc<str>,
    /// Locked during a renewal, so that an older one cannot overwrite a newer one.
    renewing: Arc<tokio::sync::Mutex<()>>,
    dir: PathBuf,
}

impl Membership {
    /// Loads the stored certificate, or else renews it or enrols with the token. Retries for five
    /// minutes.
    pub async fn obtain(config: &Config) -> Result<Self, MembershipError> {
        let dir = config.data_dir.join("identity");
        if let Some(stored) = Self::load(&dir, &config.name) {
            return Ok(stored);
        }

        let deadline = ENROLL_TIMEOUT;
        let policy =
            RetryPolicy { longest: Duration::from_secs(3), deadline, ..RetryPolicy::default() };
        let mut backoff = RetrySchedule::new(policy);
        loop {
            for endpoint in &config.control_plane {
                // Renewal needs no token, so it is tried first. Its refusal is only worth
                // logging if the enrolment fails too.
                let refusal = match Self::renew_expired(config, endpoint, &dir).await {
                    Some(Ok(membership)) => return Ok(membership),
                    Some(Err(EnrollError::Refused(error))) if !error.may_retry() => Some(error),
                    Some(Err(error)) => {
                        tracing::debug!(
                            endpoint,
                            reason = chain(&error),
                            "could not renew the expired certificate"
                        );
                        None
                    }
                    None => None,
                };

                match Self::enroll(config, endpoint, &dir).await {
                    Ok(membership) => return Ok(membership),
                    // Without a token, an expired certificate can still be renewed once the control
                    // plane responds.
                    Err(error @ MembershipError::NoToken) if Self::former(&dir).is_none() => {
                        return Err(error);
                    }
                    Err(error @ (MembershipError::Keep(_) | MembershipError::OtherCluster(_))) => {
                        return Err(error);
                    }
                    Err(error) => {
                        if let Some(reason) = refusal {
                            tracing::error!(endpoint, %reason, "the control plane refused to renew this node's expired certificate");
                        }
                        let reason = chain(&error);
                        tracing::warn!(endpoint, reason, "enrolment failed, trying again");
                        let Some(wait) = backoff.next(Duration::ZERO) else { return Err(error) };
                        tokio::time::sleep(wait).await;
                    }
                }
            }
        }
    }

    /// Loads the stored certificate, if it is valid.
    pub(crate) fn stored(config: &Config) -> Option<Self> {
        Self::load(&config.data_dir.join("identity"), &config.name)
    }

    fn load(dir: &Path, name: &str) -> Option<Self> {
        let ca = CaCertificate::from_pem(&read_pem(dir, "ca.pem")?).ok()?;
        let key_pem = read_pem(dir, "node.key")?;
        let store = CertStore::new(&read_pem(dir, "node.pem")?, &key_pem, &ca).ok()?;

        let info = store.info();
        let wanted = Identity::new(ca.cluster(), Role::Node, name).ok()?;
        let valid = info.not_after > SystemTime::now() && info.identity == wanted;
        valid.then(|| Self {
            store,
            ca,
            key_pem: key_pem.into(),
            renewing: Arc::default(),
            dir: dir.into(),
        })
    }

    async fn enroll(config: &Config, endpoint: &str, dir: &Path) -> Result<Self, MembershipError> {
        let path = config.token_file.clone().ok_or(MembershipError::NoToken)?;
        let token = config_file::read(&path, TOKEN_BYTES_MAX)
            .map_err(|source| MembershipError::Token { path, source })?;
        let token: JoinToken = token.parse().map_err(MembershipError::Enroll)?;

        // A node that has enrolled before keeps its key, by which the control plane recognises it.
        let (key, former) = match Self::former(dir) {
            Some(former) => former,
            None => {
                let key = LeafKey::generate().map_err(|e| MembershipError::Enroll(e.into()))?;
                (key, String::new())
            }
        };

        let work = enroll::enroll_with(endpoint, &token, &config.name, &key, &former);
        let enrolled = tokio::time::timeout(ATTEMPT_TIMEOUT, work)
            .await
            .map_err(|_| MembershipError::Silent { endpoint: endpoint.into() })?
            .map_err(MembershipError::Enroll)?;

        // A join token names its cluster, but a node secret does not. It also admits the node to a
        // new cluster that has replaced a lost one, and that one would destroy the node's sandboxes.
        if token.is_secret()
            && CertificateInfo::from_pem(&former)
                .is_ok_and(|info| info.identity.cluster() != enrolled.ca.cluster())
        {
            return Err(MembershipError::OtherCluster(dir.into()));
        }

        let store = enrolled.store().map_err(|e| MembershipError::Keep(e.into()))?;
        crate::store::private_dir(dir).map_err(|e| MembershipError::Keep(e.into()))?;
        // Write the certificate last: its presence implies that of the other files.
        persist(dir, "ca.pem", &enrolled.ca_pem)?;
        persist(dir, "node.key", &enrolled.key_pem)?;
        persist(dir, "node.pem", &enrolled.certificate_pem)?;

        tracing::info!(identity = %enrolled.identity, "enrolled");
        let key_pem = enrolled.key_pem.into();
        Ok(Self { store, ca: enrolled.ca, key_pem, renewing: Arc::default(), dir: dir.into() })
    }

    /// Renews the node's expired certificate. Returns `None` if it has none.
    async fn renew_expired(
        config: &Config,
        endpoint: &str,
        dir: &Path,
    ) -> Option<Result<Self, EnrollError>> {
        let (key, former) = Self::former(dir)?;
        let ca = CaCertificate::from_pem(&read_pem(dir, "ca.pem")?).ok()?;
        let wanted = Identity::new(ca.cluster(), Role::Node, &config.name).ok()?;
        if CertificateInfo::from_pem(&former).ok()?.identity != wanted {
            return None;
        }

        let key_pem = key.to_pem();
        let work = enroll::renew_expired(endpoint, &ca, &key_pem, &former);
        match tokio::time::timeout(ATTEMPT_TIMEOUT, work).await.ok()? {
            Ok((certificate, _)) => persist(dir, "node.pem", &certificate).ok()?,
            Err(error) => return Some(Err(error)),
        }
        tracing::info!("expired certificate renewed");
        Self::load(dir, &config.name).map(Ok)
    }

    /// Returns the node's previous key and certificate. They identify the node to the control plane
    /// even after the certificate has expired.
    fn former(dir: &Path) -> Option<(LeafKey, String)> {
        Some((LeafKey::from_pem(&read_pem(dir, "node.key")?).ok()?, read_pem(dir, "node.pem")?))
    }

    /// Renews the certificate at half of its lifetime. Runs until dropped.
    pub async fn renew_forever(self, endpoints: Vec<String>) {
        loop {
            if self.store.wants_renewal(SystemTime::now()) {
                for endpoint in &endpoints {
                    match tokio::time::timeout(ATTEMPT_TIMEOUT, self.renew(endpoint)).await {
                        Ok(Ok(())) => {
                            tracing::info!("certificate renewed");
                            break;
                        }
                        Ok(Err(error)) => {
                            let reason = chain(&error);
                            tracing::warn!(endpoint, reason, "renewal failed, will be tried again");
                        }
                        Err(_) => tracing::warn!(endpoint, "renewal timed out"),
                    }
                }
            }
            tokio::time::sleep(RENEWAL_CHECK_INTERVAL).await;
        }
    }

    /// Renews the certificate at `endpoint` until the node has the keys of `generation`.
    pub(crate) async fn follow_rotation(&self, endpoint: &str, generation: u64) {
        while self.ca.generation() < generation {
            let renewed = tokio::time::timeout(ATTEMPT_TIMEOUT, self.renew(endpoint)).await;
            if let Ok(Err(error)) = renewed {
                tracing::warn!(endpoint, reason = chain(&error), "could not get the rotated keys");
            }
            if self.ca.generation() < generation {
                tokio::time::sleep(ROTATION_RETRY_INTERVAL).await;
            }
        }
    }

    async fn renew(&self, endpoint: &str) -> Result<(), MembershipError> {
        let _renewing = self.renewing.lock().await;

        // An expired certificate cannot open a connection, so it is renewed in another way.
        let enroll = MembershipError::Enroll;
        let mut rotated = None;
        let (certificate, _) = if self.store.info().not_after <= SystemTime::now() {
            let former = std::fs::read_to_string(self.dir.join("node.pem"));
            let former = former.map_err(|e| MembershipError::Keep(e.into()))?;
            enroll::renew_expired(endpoint, &self.ca, &self.key_pem, &former)
                .await
                .map_err(enroll)?
        } else {
            let trust = Trust::Ca(self.ca.clone());
            let tls = tls::client_config(Some(&self.store), trust, Role::Member, &[ALPN_H2])
                .map_err(|e| enroll(e.into()))?;
            let channel = grpc::connect(endpoint, tls).await.map_err(|e| enroll(e.into()))?;
            let renewed = enroll::renew_with_ca(channel, &self.key_pem, &self.ca).await;
            let (answer, newer) = renewed.map_err(enroll)?;
            rotated = newer.map(|ca| (ca, answer.ca_pem));
            (answer.certificate_pem, answer.members)
        };

        // Replacing the certificate validates it, so do that before it reaches the disk.
        let checked = self.store.replace(&certificate, &self.key_pem, &self.ca);
        checked.map_err(|e| MembershipError::Keep(e.into()))?;
        persist(&self.dir, "node.pem", &certificate)?;
        if let Some((ca, pem)) = rotated {
            persist(&self.dir, "ca.pem", &pem)?;
            self.ca.update(&ca);
            tracing::info!(generation = ca.generation(), "keys changed");
        }
        Ok(())
    }
}

fn read_pem(dir: &Path, name: &str) -> Option<String> {
    std::fs::read_to_string(dir.join(name)).ok()
}

fn persist(dir: &Path, name: &str, text: &str) -> Result<(), MembershipError> {
    write_private(&dir.join(name), text).map_err(|e| MembershipError::Keep(e.into()))
}
