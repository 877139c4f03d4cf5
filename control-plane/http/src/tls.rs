//! The server's certificate, which is read again periodically so that a renewal needs no restart.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;
use towline_rpc::config_file;

use crate::server::ServerError;

const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// A TLS configuration and the files that it comes from.
#[derive(Debug)]
pub(crate) struct Tls {
    cert_file: PathBuf,
    key_file: PathBuf,
    config: Arc<ServerConfig>,
    loaded: Instant,
}

impl Tls {
    pub(crate) fn open(cert_file: PathBuf, key_file: PathBuf) -> Result<Self, ServerError> {
        let config = load(&cert_file, &key_file)?;
        Ok(Self { cert_file, key_file, config, loaded: Instant::now() })
    }

    /// Returns an acceptor with the latest certificate that was usable.
    pub(crate) fn acceptor(&mut self) -> TlsAcceptor {
        if self.loaded.elapsed() >= RELOAD_INTERVAL {
            self.loaded = Instant::now();
            match load(&self.cert_file, &self.key_file) {
                Ok(config) => self.config = config,
                Err(error) => tracing::warn!(%error, "keeping the previous HTTP certificate"),
            }
        }
        TlsAcceptor::from(Arc::clone(&self.config))
    }
}

fn unusable(path: &Path, reason: String) -> ServerError {
    ServerError::Tls { path: path.into(), reason }
}

fn read(path: &Path) -> Result<String, ServerError> {
    config_file::read(path, config_file::CONFIG_BYTES_MAX)
        .map_err(|error| unusable(path, error.to_string()))
}

fn load(cert_file: &Path, key_file: &Path) -> Result<Arc<ServerConfig>, ServerError> {
    let certificates = read(cert_file)?;
    let chain: Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(certificates.as_bytes()).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty());
    let chain = chain.ok_or_else(|| unusable(cert_file, "expected PEM certificates".into()))?;

    // The parser's message could quote the key.
    let key = PrivateKeyDer::from_pem_slice(read(key_file)?.as_bytes())
        .map_err(|_| unusable(key_file, "expected a PEM private key without a password".into()))?;

    #[expect(deprecated, reason = "ring is the only provider; deny.toml says why")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
        .map_err(|error| unusable(key_file, format!("it does not fit the certificate: {error}")))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}
