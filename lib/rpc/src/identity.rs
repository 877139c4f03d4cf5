//! Identities and their keys. An identity is the URI `spiffe://<cluster>/<role>/<name>` in a
//! certificate.
//!
//! `authority` issues certificates and `tls` verifies them. Names are validated on construction, so
//! an [`Identity`] is safe to print and to use in paths and URIs.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use rcgen::PublicKeyData as _;
use ring::digest;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use towline_proto::limits::LEAF_LIFE;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// Longest name in an identity.
pub const NAME_MAX: usize = 64;

/// The role of an identity in a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// A user of sandboxes.
    User,
    /// A machine that runs sandboxes.
    Node,
    /// A member of the control plane.
    Member,
    /// An administrator of the cluster.
    Operator,
}

impl Role {
    /// Returns the role's URI segment.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::Node => "node",
            Self::Member => "member",
            Self::Operator => "operator",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An invalid identity, certificate or key.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The URI is not `spiffe://<cluster>/<role>/<name>`.
    #[error(
        "`{0}` is not an identity: spiffe://<cluster>/<user|node|member|operator>/<name> is expected"
    )]
    Uri(String),
    /// The name is not allowed in a certificate.
    #[error(
        "`{0}` is not a name: 1 to {NAME_MAX} characters of a-z A-Z 0-9 . _ - are allowed, beginning with a letter or digit"
    )]
    Name(String),
    /// The PEM or DER encoding is invalid.
    #[error("the {what} cannot be read: {reason}")]
    Parse {
        /// The kind of object being parsed.
        what: &'static str,
        /// The parser's error message.
        reason: String,
    },
    /// The certificate does not have exactly one URI name.
    #[error("the certificate names {0} identities instead of one")]
    NotOne(usize),
    /// Generating a key, signing request or certificate failed.
    #[error("could not generate the {what}: {reason}")]
    Make {
        /// The kind of object being generated.
        what: &'static str,
        /// The library's error message.
        reason: String,
    },
}

/// The identity of a certificate's holder.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Identity {
    cluster: String,
    role: Role,
    name: String,
}

impl Identity {
    /// Creates an identity, validating its parts.
    pub fn new(cluster: &str, role: Role, name: &str) -> Result<Self, IdentityError> {
        check_name(cluster)?;
        check_name(name)?;
        Ok(Self { cluster: cluster.into(), role, name: name.into() })
    }

    /// Returns the cluster id.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Returns the role.
    pub fn role(&self) -> Role {
        self.role
    }

    /// Returns the name, the URI's last segment.
    pub fn name(&self) -> &str {
        &self.name
    }
}

/// Checks that `name` is safe as a file name and URI segment.
pub fn check_name(name: &str) -> Result<(), IdentityError> {
    let starts_well = name.bytes().next().is_some_and(|b| b.is_ascii_alphanumeric());
    let is_plain =
        name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-'));
    if !starts_well || name.len() > NAME_MAX || !is_plain {
        return Err(IdentityError::Name(name.chars().take(NAME_MAX).collect()));
    }
    Ok(())
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "spiffe://{}/{}/{}", self.cluster, self.role, self.name)
    }
}

impl FromStr for Identity {
    type Err = IdentityError;

    fn from_str(uri: &str) -> Result<Self, IdentityError> {
        let rest = uri.strip_prefix("spiffe://").ok_or_else(|| invalid_uri(uri))?;
        let mut parts = rest.split('/');
        let (Some(cluster), Some(role), Some(name), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(invalid_uri(uri));
        };

        let role = match role {
            "user" => Role::User,
            "node" => Role::Node,
            "member" => Role::Member,
            "operator" => Role::Operator,
            _ => return Err(invalid_uri(uri)),
        };
        Self::new(cluster, role, name)
    }
}

fn invalid_uri(uri: &str) -> IdentityError {
    IdentityError::Uri(uri.chars().take(200).collect())
}

/// The relevant fields of a leaf certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateInfo {
    /// The holder's identity.
    pub identity: Identity,
    /// SHA-256 of the SubjectPublicKeyInfo, to which tickets are bound.
    pub spki_sha256: [u8; 32],
    /// Start of the validity period.
    pub not_before: SystemTime,
    /// End of the validity period.
    pub not_after: SystemTime,
}

impl CertificateInfo {
    /// Parses a certificate without verifying its signature; `tls` does that.
    pub fn from_der(der: &[u8]) -> Result<Self, IdentityError> {
        let (_, certificate) = X509Certificate::from_der(der)
            .map_err(|e| IdentityError::Parse { what: "certificate", reason: e.to_string() })?;
        let uris = uri_names(&certificate);
        let [uri] = uris[..] else { return Err(IdentityError::NotOne(uris.len())) };
        let validity = certificate.validity();
        Ok(Self {
            identity: uri.parse()?,
            spki_sha256: sha256(certificate.public_key().raw),
            not_before: from_unix(validity.not_before.timestamp()),
            not_after: from_unix(validity.not_after.timestamp()),
        })
    }

    /// Parses the first certificate in a PEM text.
    pub fn from_pem(pem: &str) -> Result<Self, IdentityError> {
        Self::from_der(&certificate_der(pem)?)
    }

    /// Returns the time to renew: halfway through the lifetime. The lifetime is capped, because a
    /// certificate can be backdated by more than it lasts.
    pub fn half_life(&self) -> SystemTime {
        let life = self.not_after.duration_since(self.not_before).unwrap_or_default();
        self.not_after - life.min(LEAF_LIFE) / 2
    }
}

/// Returns the validity period of the first certificate in a PEM text, whoever issued it.
pub fn validity(pem: &str) -> Result<std::ops::Range<SystemTime>, IdentityError> {
    let der = certificate_der(pem)?;
    let (_, certificate) = X509Certificate::from_der(&der)
        .map_err(|error| IdentityError::Parse { what: "certificate", reason: error.to_string() })?;
    let validity = certificate.validity();
    Ok(from_unix(validity.not_before.timestamp())..from_unix(validity.not_after.timestamp()))
}

/// Returns the SHA-256 of a PEM certificate's SubjectPublicKeyInfo.
pub fn spki_sha256(certificate_pem: &str) -> Result<[u8; 32], IdentityError> {
    Ok(CertificateInfo::from_pem(certificate_pem)?.spki_sha256)
}

/// Verifies a PEM signing request's signature and returns the SHA-256 of its SubjectPublicKeyInfo.
pub fn csr_spki_sha256(csr_pem: &str) -> Result<[u8; 32], IdentityError> {
    let request = rcgen::CertificateSigningRequestParams::from_pem(csr_pem).map_err(|e| {
        IdentityError::Parse { what: "certificate signing request", reason: e.to_string() }
    })?;
    Ok(sha256(&request.public_key.subject_public_key_info()))
}

pub(crate) fn uri_names<'a>(certificate: &'a X509Certificate<'_>) -> Vec<&'a str> {
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return Vec::new() };
    let uris = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) => Some(*uri),
        _ => None,
    });
    uris.collect()
}

pub(crate) fn certificate_der(pem: &str) -> Result<CertificateDer<'static>, IdentityError> {
    CertificateDer::from_pem_slice(pem.as_bytes())
        .map_err(|e| IdentityError::Parse { what: "certificate", reason: e.to_string() })
}

pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    let digest = digest::digest(&digest::SHA256, bytes);
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Encodes bytes as lower-case hexadecimal, the format of pins.
pub fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

fn from_unix(seconds: i64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

/// A leaf's private key (ECDSA P-256).
pub struct LeafKey(rcgen::KeyPair);

impl fmt::Debug for LeafKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LeafKey(..)")
    }
}

impl LeafKey {
    /// Generates a key from the system random number generator.
    pub fn generate() -> Result<Self, IdentityError> {
        rcgen::KeyPair::generate().map(Self).map_err(|e| generation_error("key", &e))
    }

    /// Parses a key from PKCS #8 PEM.
    pub fn from_pem(pem: &str) -> Result<Self, IdentityError> {
        rcgen::KeyPair::from_pem(pem)
            .map(Self)
            .map_err(|e| IdentityError::Parse { what: "private key", reason: e.to_string() })
    }

    /// Returns the key as PKCS #8 PEM. Store it with mode 0600.
    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// Returns a certificate signing request. The issuer uses only its public key and chooses the
    /// identity.
    pub fn csr_pem(&self) -> Result<String, IdentityError> {
        let mut parameters = rcgen::CertificateParams::default();
        parameters.distinguished_name = rcgen::DistinguishedName::new();
        let request =
            parameters.serialize_request(&self.0).map_err(|e| generation_error("request", &e))?;
        request.pem().map_err(|e| generation_error("request", &e))
    }
}

pub(crate) fn generation_error(what: &'static str, error: &rcgen::Error) -> IdentityError {
    IdentityError::Make { what, reason: error.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identities_round_trip() {
        for role in [Role::User, Role::Node, Role::Member, Role::Operator] {
            let identity = Identity::new("cluster_1", role, "ada-l.99").unwrap();
            assert_eq!(identity.to_string().parse::<Identity>().unwrap(), identity);
        }
    }

    #[test]
    fn malformed_identities_are_rejected() {
        for uri in [
            "",
            "spiffe://",
            "https://c/user/a",
            "spiffe://c/user",
            "spiffe://c/user/",
            "spiffe://c/user/a/b",
            "spiffe://c/root/a",
            "spiffe://c/user/..",
            "spiffe://c/user/a b",
            "spiffe://c/user/a%2f",
            "spiffe:///user/a",
        ] {
            assert!(uri.parse::<Identity>().is_err(), "{uri}");
        }
        assert!(Identity::new("c", Role::User, &"x".repeat(NAME_MAX + 1)).is_err());
    }
}
