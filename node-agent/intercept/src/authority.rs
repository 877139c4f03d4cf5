//! A sandbox's certificate authority, and the server certificates that it issues.

use std::collections::HashMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use parking_lot::Mutex;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
};
use rustls::ServerConfig;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};

use crate::{Roots, tls};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const AUTHORITY_DAYS: u32 = 20 * 365;
const LEAF_DAYS: u32 = 30;
/// Maximum number of cached server certificates.
const MAX_LEAVES: usize = 256;
/// Maximum length of a common name in X.509.
const MAX_COMMON_NAME: usize = 64;

#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    #[error("cannot access the sandbox's CA in {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// The cause is left out, because it could quote the key.
    #[error("the sandbox's CA in {} is damaged: delete it and restart the sandbox", path.display())]
    Damaged { path: PathBuf },
    #[error("cannot create a certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    #[error("cannot use a certificate: {0}")]
    Tls(#[from] rustls::Error),
}

/// The certificate authority of one sandbox and its forks.
pub struct Authority {
    /// The key and the certificate, as they are stored.
    pem: String,
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
    leaves: Mutex<HashMap<String, Leaf>>,
}

struct Leaf {
    issued: SystemTime,
    config: Arc<ServerConfig>,
}

impl Leaf {
    /// Returns whether the cached certificate may still be used instead of a new one.
    fn is_fresh(&self) -> bool {
        self.issued.elapsed().is_ok_and(|age| age < DAY)
    }
}

impl Authority {
    /// Creates an authority with a new ECDSA P-256 key.
    pub fn create() -> Result<Self, AuthorityError> {
        let key = KeyPair::generate()?;
        // Clients look up an issuer by name, so two authorities must not share one.
        let id: String = key.der_bytes().iter().rev().take(8).map(|b| format!("{b:02x}")).collect();
        let mut params = params(&format!("Towline sandbox CA {id}"), AUTHORITY_DAYS);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

        let certificate = params.self_signed(&key)?;
        Ok(Self {
            pem: key.serialize_pem() + &certificate.pem(),
            certificate: certificate.der().clone(),
            issuer: Issuer::new(params, key),
            leaves: Mutex::default(),
        })
    }

    /// Reads a file that [`Authority::save`] wrote.
    pub fn load(path: &Path) -> Result<Self, AuthorityError> {
        let bytes = std::fs::read(path)
            .map_err(|source| AuthorityError::Io { path: path.into(), source })?;
        Self::parse(bytes).ok_or_else(|| AuthorityError::Damaged { path: path.into() })
    }

    fn parse(bytes: Vec<u8>) -> Option<Self> {
        let key: Result<_, pem::Error> = PrivatePkcs8KeyDer::from_pem_slice(&bytes);
        let key = KeyPair::try_from(&key.ok()?).ok()?;
        let certificate = CertificateDer::from_pem_slice(&bytes).ok()?;

        // The certificate must be this key's.
        memchr::memmem::find(&certificate, key.der_bytes())?;
        let issuer = Issuer::from_ca_cert_der(&certificate, key).ok()?;
        let pem = String::from_utf8(bytes).ok()?;
        Some(Self { pem, certificate, issuer, leaves: Mutex::default() })
    }

    /// Atomically writes the key and the certificate as PEM, for the owner only.
    pub fn save(&self, path: &Path) -> Result<(), AuthorityError> {
        self.write(path).map_err(|source| AuthorityError::Io { path: path.into(), source })
    }

    fn write(&self, path: &Path) -> io::Result<()> {
        let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
        let folder = folder.unwrap_or(Path::new("."));

        let mut file = tempfile::NamedTempFile::new_in(folder)?;
        file.write_all(self.pem.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        Ok(())
    }

    /// Returns the certificate in DER.
    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// Returns the certificate followed by the node's roots, as concatenated DER. The guest needs
    /// those roots if its image has none.
    pub fn guest_trust(&self, roots: &Roots) -> Vec<u8> {
        [&self.certificate[..], &roots.der[..]].concat()
    }

    /// Returns the configuration of a TLS server for a name or an address.
    pub(crate) fn server(&self, host: &str) -> Result<Arc<ServerConfig>, AuthorityError> {
        if let Some(leaf) = self.leaves.lock().get(host)
            && leaf.is_fresh()
        {
            return Ok(leaf.config.clone());
        }

        let config = Arc::new(self.issue(host)?);
        let mut leaves = self.leaves.lock();
        if leaves.len() >= MAX_LEAVES {
            leaves.clear();
        }
        leaves.insert(host.into(), Leaf { issued: SystemTime::now(), config: config.clone() });
        Ok(config)
    }

    /// Issues a certificate with the extensions that OpenSSL's strict mode requires.
    fn issue(&self, host: &str) -> Result<ServerConfig, AuthorityError> {
        let name = if host.len() <= MAX_COMMON_NAME { host } else { "Towline proxy" };
        let mut params = params(name, LEAF_DAYS);
        params.subject_alt_names = CertificateParams::new([host.to_owned()])?.subject_alt_names;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];

        // The serial number derives from the key, so each certificate needs its own.
        let key = KeyPair::generate()?;
        let leaf = params.signed_by(&key, &self.issuer)?;
        Ok(tls::server(leaf.der().clone(), PrivatePkcs8KeyDer::from(key.serialize_der()))?)
    }
}

impl fmt::Debug for Authority {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Authority").finish_non_exhaustive()
    }
}

/// Returns the parameters of a certificate that is already valid for a guest whose clock is behind.
fn params(common_name: &str, days: u32) -> CertificateParams {
    let now = rcgen::date_time_ymd(1970, 1, 1) + SystemTime::UNIX_EPOCH.elapsed().unwrap_or(DAY);
    let mut params = CertificateParams::default();
    params.not_before = now - DAY * 7;
    params.not_after = now + DAY * days;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
}
