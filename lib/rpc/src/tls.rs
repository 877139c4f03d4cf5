//! All TLS configuration: TLS 1.3 only, the ring provider, and mutual authentication against the
//! cluster's CA.
//!
//! A server is verified by its role, not its host name, so trust never depends on DNS. A client
//! with only a join token trusts the CA whose digest the token carries; servers always send the CA
//! in their chain. There is no trust on first use and no session resumption, so an expired
//! certificate cannot start a new connection.

use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::RwLock;
pub use rustls::ClientConfig;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{
    ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCert,
    WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError,
    PeerIncompatible, RootCertStore, ServerConfig, SignatureScheme,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};

use crate::authority::CaCertificate;
use crate::identity::{
    CertificateInfo, Identity, IdentityError, Role, certificate_der, csr_spki_sha256, sha256,
};

/// ALPN of gRPC.
pub const ALPN_H2: &[u8] = b"h2";
/// ALPN of the link.
pub const ALPN_LINK: &[u8] = b"towline/1";
/// ALPN of the relay protocol.
pub const ALPN_RELAY: &[u8] = b"towline-relay/1";

/// The server name (SNI) that clients send. It is a placeholder, since servers are verified by
/// role.
pub const SERVER_NAME: &str = "towline";

/// A failure to build a TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A certificate or key is invalid.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// rustls rejected the certificate or key.
    #[error("the certificate and key cannot be used together: {0}")]
    Rustls(#[from] Error),
    /// A pin is not 64 hexadecimal digits.
    #[error("`{0}` is not a pin of a CA: 64 hexadecimal digits are expected")]
    Pin(String),
}

/// A process's own certificate and key, shared by all configurations built from it. They can be
/// replaced at run time; new handshakes use the replacement.
#[derive(Debug, Clone)]
pub struct CertStore {
    current: Arc<RwLock<Current>>,
}

#[derive(Debug, Clone)]
struct Current {
    key: Arc<CertifiedKey>,
    info: CertificateInfo,
}

impl CertStore {
    /// Creates a store from a PEM leaf certificate, its PEM key and the issuing CA.
    pub fn new(certificate_pem: &str, key_pem: &str, ca: &CaCertificate) -> Result<Self, TlsError> {
        let current = Current::load(certificate_pem, key_pem, ca)?;
        Ok(Self { current: Arc::new(RwLock::new(current)) })
    }

    /// Replaces the certificate and key.
    pub fn replace(
        &self,
        certificate_pem: &str,
        key_pem: &str,
        ca: &CaCertificate,
    ) -> Result<(), TlsError> {
        let new = Current::load(certificate_pem, key_pem, ca)?;
        *self.current.write() = new;
        Ok(())
    }

    /// Returns the fields of the current certificate.
    pub fn info(&self) -> CertificateInfo {
        self.read().info
    }

    /// Returns whether the certificate is due for renewal.
    pub fn wants_renewal(&self, now: SystemTime) -> bool {
        now >= self.info().half_life()
    }

    fn read(&self) -> Current {
        self.current.read().clone()
    }
}

impl Current {
    fn load(certificate_pem: &str, key_pem: &str, ca: &CaCertificate) -> Result<Self, TlsError> {
        let info = CertificateInfo::from_pem(certificate_pem)?;
        let leaf = certificate_der(certificate_pem)?;
        let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes())
            .map_err(|e| IdentityError::Parse { what: "private key", reason: e.to_string() })?;
        let chain = vec![leaf, ca.der().clone()];
        let key = CertifiedKey::from_der(chain, key, &provider())?;
        Ok(Self { key: Arc::new(key), info })
    }
}

impl ResolvesServerCert for CertStore {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.read().key)
    }
}

impl ResolvesClientCert for CertStore {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.read().key)
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// The CA that a client trusts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Trust {
    /// A known CA certificate.
    Ca(CaCertificate),
    /// The CA certificate with this SHA-256, taken from a join token.
    Pin([u8; 32]),
}

impl Trust {
    /// Parses a join token's hexadecimal pin.
    pub fn from_pin(hex: &str) -> Result<Self, TlsError> {
        let mut pin = [0u8; 32];
        match hex::decode_to_slice(hex, &mut pin) {
            Ok(()) => Ok(Self::Pin(pin)),
            Err(_) => Err(TlsError::Pin(hex.chars().take(80).collect())),
        }
    }
}

/// A server's requirement for client certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientAuth {
    /// Every client must present a certificate.
    Required,
    /// A client may connect without a certificate, to enroll. A presented certificate must still be
    /// valid.
    Optional,
}

/// Builds a server configuration.
pub fn server_config(
    store: &CertStore,
    ca: &CaCertificate,
    client_auth: ClientAuth,
    alpn: &[&[u8]],
) -> Result<Arc<ServerConfig>, TlsError> {
    let provider = provider();
    let verifier = Arc::new(ClientVerifier {
        ca: ca.clone(),
        auth: client_auth,
        provider: Arc::clone(&provider),
    });

    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(store.clone()));

    // Without resumption, every connection has to present a certificate that is valid now.
    config.alpn_protocols = alpn.iter().map(|p| p.to_vec()).collect();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Builds a client configuration. The server must chain to `trust` and have the role `server`.
/// Without a store the client presents no certificate, which only `Enroll` accepts.
pub fn client_config(
    store: Option<&CertStore>,
    trust: Trust,
    server: Role,
    alpn: &[&[u8]],
) -> Result<Arc<ClientConfig>, TlsError> {
    build_client_config(store, Some((trust, server)), alpn)
}

/// Builds a gRPC client configuration that accepts any server. The caller must authenticate each
/// response by other means, and send nothing secret.
pub(crate) fn unverified_client_config() -> Result<Arc<ClientConfig>, TlsError> {
    build_client_config(None, None, &[ALPN_H2])
}

fn build_client_config(
    store: Option<&CertStore>,
    expected: Option<(Trust, Role)>,
    alpn: &[&[u8]],
) -> Result<Arc<ClientConfig>, TlsError> {
    let provider = provider();
    let algorithms = provider.signature_verification_algorithms;
    let verifier = Arc::new(ServerVerifier { expected, algorithms });

    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match store {
        Some(store) => builder.with_client_cert_resolver(Arc::new(store.clone())),
        None => builder.with_no_client_auth(),
    };

    config.alpn_protocols = alpn.iter().map(|p| p.to_vec()).collect();
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Returns the ring provider with AES-128-GCM preferred: with AES-NI it is 1.5 times as fast as
/// ChaCha20.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    #[expect(deprecated, reason = "ring is the only provider; deny.toml says why")]
    let mut provider = rustls::crypto::ring::default_provider();
    provider
        .cipher_suites
        .sort_by_key(|suite| suite.suite() != rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

fn refuse(reason: impl Into<String>) -> Error {
    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Reason(String);
    CertificateError::Other(OtherError(Arc::new(Reason(reason.into())))).into()
}

/// Returns the identity in a verified certificate, after checking that it belongs to the CA's
/// cluster.
fn identity_of(der: &CertificateDer<'_>, ca: &CaCertificate) -> Result<Identity, Error> {
    let info = CertificateInfo::from_der(der).map_err(|e| refuse(e.to_string()))?;
    if info.identity.cluster() != ca.cluster() {
        return Err(refuse(format!("{} does not belong to {}", info.identity, ca.cluster())));
    }
    Ok(info.identity)
}

/// Verifies a possibly expired certificate of this cluster, and that the signing request is for the
/// same key. Certificates are public, so only possession of the key proves the identity.
pub fn verify_expired(
    certificate_pem: &str,
    csr_pem: &str,
    ca: &CaCertificate,
) -> Result<CertificateInfo, TlsError> {
    let der = certificate_der(certificate_pem)?;
    let info = CertificateInfo::from_der(&der)?;

    // Verify the chain as of the certificate's last valid moment.
    let end = info.not_after.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let verifier =
        ClientVerifier { ca: ca.clone(), auth: ClientAuth::Required, provider: provider() };
    verifier.verify_client_cert(&der, &[], UnixTime::since_unix_epoch(end))?;

    if csr_spki_sha256(csr_pem)? != info.spki_sha256 {
        return Err(refuse("the request is for another key").into());
    }
    Ok(info)
}

#[derive(Debug)]
struct ServerVerifier {
    /// The server's CA and role. `None` accepts any server.
    expected: Option<(Trust, Role)>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Trust {
    fn ca(&self, chain: &[CertificateDer<'_>]) -> Result<CaCertificate, Error> {
        match self {
            Self::Ca(ca) => Ok(ca.clone()),
            Self::Pin(pin) => {
                let der = chain.iter().find(|der| sha256(der) == *pin).ok_or_else(|| {
                    refuse("the server is not of the cluster that the token is for")
                })?;
                CaCertificate::from_der(der.clone().into_owned()).map_err(|e| refuse(e.to_string()))
            }
        }
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some((trust, role)) = &self.expected else {
            return Ok(ServerCertVerified::assertion());
        };

        let ca = trust.ca(intermediates)?;
        let roots = root_store(&ca)?;
        let parsed = ParsedCertificate::try_from(end_entity)?;
        verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], now, self.algorithms.all)?;

        let identity = identity_of(end_entity, &ca)?;
        if identity.role() != *role {
            return Err(refuse(format!("{identity} is not a {role}")));
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn root_store(ca: &CaCertificate) -> Result<RootCertStore, Error> {
    let mut roots = RootCertStore::empty();
    ca.roots().into_iter().try_for_each(|root| roots.add(root))?;
    Ok(roots)
}

/// webpki's verifier for the CAs that are trusted at the time of the handshake, plus a check that
/// the identity belongs to this cluster.
#[derive(Debug)]
struct ClientVerifier {
    ca: CaCertificate,
    auth: ClientAuth,
    provider: Arc<CryptoProvider>,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.auth == ClientAuth::Required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let roots = Arc::new(root_store(&self.ca)?);
        let provider = Arc::clone(&self.provider);
        let chain = WebPkiClientVerifier::builder_with_provider(roots, provider).build();
        let chain = chain.map_err(|e| Error::General(e.to_string()))?;
        let verified = chain.verify_client_cert(end_entity, &[], now)?;
        identity_of(end_entity, &self.ca)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
