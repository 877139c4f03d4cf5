//! The one place that configures TLS: 1.3 only, ring, mutual, chains to the cluster's own CA.
//!
//! A server is known by its role, not by a host name: nobody asks a DNS about trust. A client that
//! holds only a join token trusts the one CA whose digest the token carries (servers always send
//! their CA with their chain). There is no trust on first use and no session resumption, so an
//! expired certificate ends with its connections' lives.

use std::sync::{Arc, PoisonError, RwLock};
use std::time::SystemTime;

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
/// ALPN of what a relay is asked.
pub const ALPN_RELAY: &[u8] = b"towline-relay/1";

/// The server name that clients send; servers are known by role, so it only has to be a name.
pub const SERVER_NAME: &str = "towline";

/// Says why a configuration could not be made.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A certificate or key is bad.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// rustls refused.
    #[error("the certificate and key cannot be used together: {0}")]
    Rustls(#[from] Error),
    /// A pin is not 64 hexadecimal digits.
    #[error("`{0}` is not a pin of a CA: 64 hexadecimal digits are expected")]
    Pin(String),
}

/// A process's own certificate and key, shared by every configuration made from it and replaced
/// without a restart: new handshakes use the new one.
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
    /// Takes a leaf certificate, its key and the CA that issued it, each as PEM.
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
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = new;
        Ok(())
    }

    /// What the certificate in use says.
    pub fn info(&self) -> CertificateInfo {
        self.read().info
    }

    /// Whether it is time to renew.
    pub fn wants_renewal(&self, now: SystemTime) -> bool {
        now >= self.info().half_life()
    }

    fn read(&self) -> Current {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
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

/// Which CA a client trusts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Trust {
    /// This one.
    Ca(CaCertificate),
    /// The one with this SHA-256, which a join token carried.
    Pin([u8; 32]),
}

impl Trust {
    /// Reads a token's pin.
    pub fn from_pin(hex: &str) -> Result<Self, TlsError> {
        let wrong = || TlsError::Pin(hex.chars().take(80).collect());
        if hex.len() != 64 || !hex.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Err(wrong());
        }
        let mut pin = [0u8; 32];
        for (place, byte) in pin.iter_mut().enumerate() {
            let digits = &hex[2 * place..2 * place + 2];
            *byte = u8::from_str_radix(digits, 16).map_err(|_| wrong())?;
        }
        Ok(Self::Pin(pin))
    }
}

/// Whether a client must show a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientAuth {
    /// Every client must.
    Required,
    /// A client may come without one (to enrol); one that is shown must be good all the same.
    Optional,
}

/// A server's configuration.
pub fn server_config(
    store: &CertStore,
    ca: &CaCertificate,
    client_auth: ClientAuth,
    alpn: &[&[u8]],
) -> Result<Arc<ServerConfig>, TlsError> {
    let provider = provider();
    let verifier = Arc::new(ClientVerifier::new(ca, client_auth, &provider)?);
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(store.clone()));
    config.alpn_protocols = alpn.iter().map(|p| p.to_vec()).collect();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// A client's configuration: the server must chain to `trust` and have the role `server`. Without
/// a store the client shows no certificate, which only `Enroll` accepts.
pub fn client_config(
    store: Option<&CertStore>,
    trust: Trust,
    server: Role,
    alpn: &[&[u8]],
) -> Result<Arc<ClientConfig>, TlsError> {
    let provider = provider();
    let algorithms = provider.signature_verification_algorithms;
    let verifier = Arc::new(ServerVerifier { trust, role: server, algorithms });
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

/// ring, with AES-128-GCM first: 1.5 times as fast as ChaCha20 where there is AES-NI.
pub(crate) fn provider() -> Arc<CryptoProvider> {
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

/// Reads the identity of a certificate whose chain has been checked, and checks its cluster.
fn identity_of(der: &CertificateDer<'_>, ca: &CaCertificate) -> Result<Identity, Error> {
    let info = CertificateInfo::from_der(der).map_err(|e| refuse(e.to_string()))?;
    if info.identity.cluster() != ca.cluster() {
        return Err(refuse(format!("{} is not of {}", info.identity, ca.cluster())));
    }
    Ok(info.identity)
}

/// What a certificate of this cluster says that may be over by now, if the request is for the same key.
/// Certificates are shown to everybody: only their key proves something.
pub fn former(
    certificate_pem: &str,
    csr_pem: &str,
    ca: &CaCertificate,
) -> Result<CertificateInfo, TlsError> {
    let der = certificate_der(certificate_pem)?;
    let info = CertificateInfo::from_der(&der)?;
    let end = info.not_after.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let verifier = ClientVerifier::new(ca, ClientAuth::Required, &provider())?;
    verifier.verify_client_cert(&der, &[], UnixTime::since_unix_epoch(end))?;
    if csr_spki_sha256(csr_pem)? != info.spki_sha256 {
        return Err(refuse("the request is for another key").into());
    }
    Ok(info)
}

#[derive(Debug)]
struct ServerVerifier {
    trust: Trust,
    role: Role,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerVerifier {
    fn ca(&self, chain: &[CertificateDer<'_>]) -> Result<CaCertificate, Error> {
        match &self.trust {
            Trust::Ca(ca) => Ok(ca.clone()),
            Trust::Pin(pin) => {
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
        let ca = self.ca(intermediates)?;
        let mut roots = RootCertStore::empty();
        roots.add(ca.der().clone())?;
        let parsed = ParsedCertificate::try_from(end_entity)?;
        verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], now, self.algorithms.all)?;
        let identity = identity_of(end_entity, &ca)?;
        if identity.role() != self.role {
            return Err(refuse(format!("{identity} is not a {}", self.role)));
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

/// webpki's verifier, and an identity of this cluster besides.
#[derive(Debug)]
struct ClientVerifier {
    chain: Arc<dyn ClientCertVerifier>,
    ca: CaCertificate,
}

impl ClientVerifier {
    fn new(
        ca: &CaCertificate,
        auth: ClientAuth,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, TlsError> {
        let mut roots = RootCertStore::empty();
        roots.add(ca.der().clone())?;
        let builder =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider));
        let builder = match auth {
            ClientAuth::Required => builder,
            ClientAuth::Optional => builder.allow_unauthenticated(),
        };
        let chain = builder.build().map_err(|e| Error::General(e.to_string()))?;
        Ok(Self { chain, ca: ca.clone() })
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn offer_client_auth(&self) -> bool {
        self.chain.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.chain.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.chain.verify_client_cert(end_entity, &[], now)?;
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
        self.chain.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}
