//! Decides which certificates of a registry are trusted: those issued by the system's CAs, or by a
//! CA that Docker or Podman is configured to trust for that registry.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

use super::error::PullError;

/// Directories with one subdirectory of `*.crt` files for each registry, named `HOST[:PORT]`. The
/// user's are relative to `$XDG_CONFIG_HOME`.
const SYSTEM_DIRS: [&str; 2] = ["/etc/docker/certs.d", "/etc/containers/certs.d"];
const USER_DIRS: [&str; 2] = ["docker/certs.d", "containers/certs.d"];
/// The same for Docker on macOS, relative to the home directory.
const DOCKER_DESKTOP_DIR: &str = ".docker/certs.d";

/// Returns the CAs that the system trusts, and the errors in reading them. Blocks meanwhile.
pub fn system_roots() -> (RootCertStore, Vec<String>) {
    let loaded = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(loaded.certs);
    (roots, loaded.errors.iter().map(ToString::to_string).collect())
}

/// Builds the TLS configuration for `registry`, a validated `HOST[:PORT]`. With `insecure`, any
/// certificate is accepted. Blocks while it reads the certificates.
pub(crate) fn client_config(registry: &str, insecure: bool) -> Result<ClientConfig, PullError> {
    let mut trusted = rustls_native_certs::load_native_certs().certs;
    trusted.extend(registry_certificates(registry));
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(trusted.iter().cloned());

    #[expect(deprecated, reason = "ring is the only provider; deny.toml says why")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let chains =
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider));
    let chains = chains.build().map_err(|_| PullError::NoRoots)?;

    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| PullError::Unreachable { host: registry.into(), source: error.into() })?;
    let verifier = Arc::new(Verifier { chains, trusted, insecure });
    Ok(config.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}

/// Returns the path in an environment variable, if it is absolute.
fn dir_from_env(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).map(PathBuf::from).filter(|dir| dir.is_absolute())
}

/// Reads the certificates that Docker or Podman trusts for one registry.
fn registry_certificates(registry: &str) -> Vec<CertificateDer<'static>> {
    let mut dirs = Vec::from(SYSTEM_DIRS.map(PathBuf::from));
    let config =
        dir_from_env("XDG_CONFIG_HOME").or_else(|| Some(dir_from_env("HOME")?.join(".config")));
    if let Some(config) = config {
        dirs.extend(USER_DIRS.map(|dir| config.join(dir)));
    }
    if cfg!(target_os = "macos")
        && let Some(home) = dir_from_env("HOME")
    {
        dirs.push(home.join(DOCKER_DESKTOP_DIR));
    }

    let entries =
        dirs.iter().filter_map(|dir| dir.join(registry).read_dir().ok()).flatten().flatten();
    let mut certificates = Vec::new();
    for path in entries.map(|entry| entry.path()) {
        if path.extension().is_none_or(|extension| extension != "crt") {
            continue;
        }
        match CertificateDer::pem_file_iter(&path).and_then(Iterator::collect::<Result<Vec<_>, _>>)
        {
            Ok(parsed) => certificates.extend(parsed),
            Err(error) => tracing::warn!(?path, %error, "could not read a registry's certificate"),
        }
    }
    certificates
}

/// The standard verifier, which also accepts a trusted CA certificate as the server's own.
/// `openssl req -x509` makes such certificates, and Docker accepts them.
#[derive(Debug)]
struct Verifier {
    chains: Arc<WebPkiServerVerifier>,
    trusted: Vec<CertificateDer<'static>>,
    insecure: bool,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.insecure {
            return Ok(ServerCertVerified::assertion());
        }
        match self.chains.verify_server_cert(end_entity, intermediates, name, ocsp, now) {
            // webpki reports this only for a certificate within its validity period.
            Err(error) if is_ca_as_end_entity(&error) => {
                if !self.trusted.iter().any(|trusted| trusted[..] == end_entity[..]) {
                    return Err(CertificateError::UnknownIssuer.into());
                }
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

fn is_ca_as_end_entity(error: &Error) -> bool {
    let Error::InvalidCertificate(CertificateError::Other(other)) = error else { return false };
    matches!(other.0.downcast_ref::<webpki::Error>(), Some(webpki::Error::CaUsedAsEndEntity))
}
