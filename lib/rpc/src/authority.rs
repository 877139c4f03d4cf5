//! The cluster's certificate authority (CA). The control plane creates it on first start and stores
//! it in a 0700 directory. It issues short-lived certificates for public keys.
//!
//! The caller decides which identity to grant. Invariant: names, key usages and validity from a
//! signing request never reach the certificate.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::{RwLock, RwLockReadGuard};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType, SerialNumber,
};
use ring::rand::{SecureRandom, SystemRandom};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::identity::{
    Identity, IdentityError, Role, certificate_der, check_name, generation_error, hex, sha256,
    uri_names,
};

/// Lifetime of the CA certificate: ten years.
pub const CA_LIFE: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Amount by which certificates are backdated, to tolerate slow clocks.
pub(crate) const CLOCK_SKEW: Duration = Duration::from_secs(300);

const CERTIFICATE_FILE: &str = "ca.pem";
const KEY_FILE: &str = "ca.key";
/// The start of a bundle's first line. PEM parsers skip text between certificates.
const GENERATION_PREFIX: &str = "Key generation: ";

/// A failure to create, store or load the CA.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    /// The certificate, key or signing request is invalid.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// A file could not be read or written.
    #[error("could not access `{path}`")]
    File {
        /// The file's path.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The key file is accessible to other users.
    #[error("`{0}` can be read by others: make it private with chmod 600")]
    NotPrivate(PathBuf),
}

/// The cluster's trust anchor: the CA certificate without its key, and during a key rotation the
/// other CA too.
///
/// Clones share the trusted certificates, so [`Self::update`] reaches every TLS configuration that
/// was built from one of them.
#[derive(Debug, Clone)]
pub struct CaCertificate {
    der: CertificateDer<'static>,
    cluster: String,
    trusted: Arc<RwLock<Trusted>>,
}

#[derive(Debug, Clone)]
struct Trusted {
    generation: u64,
    roots: Vec<CertificateDer<'static>>,
    /// The number of updates that removed a root.
    retirements: u64,
}

impl PartialEq for CaCertificate {
    fn eq(&self, other: &Self) -> bool {
        self.roots() == other.roots()
    }
}

impl Eq for CaCertificate {}

/// Returns the PEM bundle for a generation of keys. The CA that signs servers must come first.
pub fn bundle(generation: u64, certificates_pem: &[&str]) -> String {
    match generation {
        0 => certificates_pem.concat(),
        _ => format!("{GENERATION_PREFIX}{generation}\n{}", certificates_pem.concat()),
    }
}

impl CaCertificate {
    /// Parses a PEM certificate, or a [`bundle`].
    pub fn from_pem(pem: &str) -> Result<Self, IdentityError> {
        let first = Self::from_der(certificate_der(pem)?)?;
        let roots = CertificateDer::pem_slice_iter(pem.as_bytes())
            .collect::<Result<_, _>>()
            .map_err(|e| IdentityError::Parse { what: "CA certificate", reason: e.to_string() })?;

        let generation = pem.lines().next().and_then(|line| line.strip_prefix(GENERATION_PREFIX));
        let generation = generation.and_then(|number| number.parse().ok()).unwrap_or(0);
        let trusted = Trusted { generation, roots, retirements: 0 };
        Ok(Self { trusted: Arc::new(RwLock::new(trusted)), ..first })
    }

    /// Returns the key generation of the trusted certificates. It is 0 until the first rotation.
    pub fn generation(&self) -> u64 {
        self.trusted().generation
    }

    /// Trusts the certificates of `newer` instead, if it is a later generation of the same cluster.
    /// Returns whether it is.
    pub fn update(&self, newer: &Self) -> bool {
        let Trusted { generation, roots, .. } = newer.trusted().clone();
        let mut trusted = self.trusted.write();
        if newer.cluster != self.cluster || generation <= trusted.generation {
            return false;
        }

        // Servers watch this count, and close the connections that a retired CA may have admitted.
        let retires = trusted.roots.iter().any(|root| !roots.contains(root));
        let retirements = trusted.retirements + u64::from(retires);
        *trusted = Trusted { generation, roots, retirements };
        true
    }

    pub(crate) fn roots(&self) -> Vec<CertificateDer<'static>> {
        self.trusted().roots.clone()
    }

    pub(crate) fn retirements(&self) -> u64 {
        self.trusted().retirements
    }

    fn trusted(&self) -> RwLockReadGuard<'_, Trusted> {
        self.trusted.read()
    }

    /// Parses a DER certificate, whose only URI name must be `spiffe://<cluster>`.
    pub fn from_der(der: CertificateDer<'static>) -> Result<Self, IdentityError> {
        let (_, parsed) = X509Certificate::from_der(&der)
            .map_err(|e| IdentityError::Parse { what: "CA certificate", reason: e.to_string() })?;
        let uris = uri_names(&parsed);
        let [uri] = uris[..] else { return Err(IdentityError::NotOne(uris.len())) };
        let cluster =
            uri.strip_prefix("spiffe://").ok_or_else(|| IdentityError::Uri(uri.into()))?.to_owned();
        check_name(&cluster)?;

        if !parsed.is_ca() {
            return Err(IdentityError::Parse {
                what: "CA certificate",
                reason: "not a CA certificate".into(),
            });
        }
        let trusted = Trusted { generation: 0, roots: vec![der.clone()], retirements: 0 };
        Ok(Self { der, cluster, trusted: Arc::new(RwLock::new(trusted)) })
    }

    /// Returns the first certificate that was parsed, as DER. Updates do not change it.
    pub fn der(&self) -> &CertificateDer<'static> {
        &self.der
    }

    /// Returns the cluster id.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Returns the certificate's hexadecimal SHA-256, as carried in join tokens.
    pub fn pin(&self) -> String {
        hex(&sha256(&self.der))
    }
}

/// The CA with its private key.
pub struct CertificateAuthority {
    certificate: CaCertificate,
    certificate_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl std::fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CertificateAuthority").field("pin", &self.pin()).finish_non_exhaustive()
    }
}

impl CertificateAuthority {
    /// Creates the CA of a new cluster. `cluster_id` has the form `cluster_…`.
    pub fn create(cluster_id: &str, now: SystemTime) -> Result<Self, AuthorityError> {
        check_name(cluster_id)?;
        let key = KeyPair::generate().map_err(|e| generation_error("CA key", &e))?;

        let mut parameters = parameters(&format!("spiffe://{cluster_id}"), now, CA_LIFE)?;
        parameters.distinguished_name.push(DnType::CommonName, format!("Towline {cluster_id}"));
        parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

        let certificate =
            parameters.self_signed(&key).map_err(|e| generation_error("CA certificate", &e))?;
        Self::from_pem(&certificate.pem(), key)
    }

    /// Loads a CA from the PEM certificate and key shared by another member.
    pub fn shared(certificate_pem: &str, key_pem: &str) -> Result<Self, AuthorityError> {
        let key = KeyPair::from_pem(key_pem)
            .map_err(|e| IdentityError::Parse { what: "CA key", reason: e.to_string() })?;
        Self::from_pem(certificate_pem, key)
    }

    /// Returns the private key as PEM. Share it only with other members.
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Loads a CA written by [`Self::save`].
    pub fn load(dir: &Path) -> Result<Self, AuthorityError> {
        let key_path = dir.join(KEY_FILE);
        let certificate_pem = read(&dir.join(CERTIFICATE_FILE))?;

        let mode = fs::metadata(&key_path).map_err(|e| file(&key_path, e))?.permissions().mode();
        if mode & 0o077 != 0 {
            return Err(AuthorityError::NotPrivate(key_path));
        }
        Self::shared(&certificate_pem, &read(&key_path)?)
    }

    /// Writes `ca.key` (0600) and then `ca.pem` into `dir`, durably. A directory with `ca.pem` is
    /// complete.
    pub fn save(&self, dir: &Path) -> Result<(), AuthorityError> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(|e| file(dir, e))?;
        write_private(&dir.join(KEY_FILE), &self.key_pem())?;
        write_private(&dir.join(CERTIFICATE_FILE), &self.certificate_pem)
    }

    /// Issues a certificate for the public key of a signing request. All other fields of the
    /// request are ignored.
    pub fn issue(
        &self,
        csr_pem: &str,
        identity: &Identity,
        now: SystemTime,
        life: Duration,
    ) -> Result<String, AuthorityError> {
        let request = CertificateSigningRequestParams::from_pem(csr_pem).map_err(|e| {
            IdentityError::Parse { what: "certificate signing request", reason: e.to_string() }
        })?;

        let mut parameters = parameters(&identity.to_string(), now, life)?;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = match identity.role() {
            Role::User | Role::Operator => vec![ExtendedKeyUsagePurpose::ClientAuth],
            Role::Node | Role::Member => {
                vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth]
            }
        };
        parameters.use_authority_key_identifier_extension = true;

        let certificate = parameters
            .signed_by(&request.public_key, &self.issuer)
            .map_err(|e| generation_error("certificate", &e))?;
        Ok(certificate.pem())
    }

    /// Returns the CA certificate.
    pub fn certificate(&self) -> &CaCertificate {
        &self.certificate
    }

    /// Returns the CA certificate as PEM.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Returns the CA certificate's hexadecimal SHA-256.
    pub fn pin(&self) -> String {
        self.certificate.pin()
    }

    fn from_pem(certificate_pem: &str, key: KeyPair) -> Result<Self, AuthorityError> {
        let certificate = CaCertificate::from_pem(certificate_pem)?;
        let issuer = Issuer::from_ca_cert_der(certificate.der(), key)
            .map_err(|e| IdentityError::Parse { what: "CA certificate", reason: e.to_string() })?;
        Ok(Self { certificate, certificate_pem: certificate_pem.to_owned(), issuer })
    }
}

fn parameters(
    uri: &str,
    now: SystemTime,
    life: Duration,
) -> Result<CertificateParams, IdentityError> {
    let mut serial = [0u8; 16];
    SystemRandom::new().fill(&mut serial).map_err(|_| IdentityError::Make {
        what: "serial number",
        reason: "the system random number generator failed".into(),
    })?;
    serial[0] &= 0x7f; // a positive number
    let uri = uri.try_into().map_err(|_| IdentityError::Uri(uri.into()))?;

    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = DistinguishedName::new();
    parameters.serial_number = Some(SerialNumber::from_slice(&serial));
    parameters.subject_alt_names = vec![SanType::URI(uri)];
    parameters.not_before = (now - CLOCK_SKEW).into();
    parameters.not_after = (now + life).into();
    Ok(parameters)
}

/// Atomically writes a file that only its owner can read.
pub fn write_private(path: &Path, text: &str) -> Result<(), AuthorityError> {
    let new = path.with_extension("new");
    replace_durably(path, &new, text).map_err(|e| file(path, e))
}

/// Writes `text` to `new` with mode 0600, and renames that to `path`.
fn replace_durably(path: &Path, new: &Path, text: &str) -> io::Result<()> {
    // The mode applies only to a file that is created, so a leftover one must not be reused.
    let _ = fs::remove_file(new);
    let mut out = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(new)?;
    out.write_all(text.as_bytes())?;
    out.sync_all()?;

    fs::rename(new, path)?;
    path.parent().map_or(Ok(()), |dir| fs::File::open(dir)?.sync_all())
}

fn read(path: &Path) -> Result<String, AuthorityError> {
    fs::read_to_string(path).map_err(|e| file(path, e))
}

fn file(path: &Path, source: io::Error) -> AuthorityError {
    AuthorityError::File { path: path.to_owned(), source }
}
