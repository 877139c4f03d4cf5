//! Cluster CAs and leaf certificates for tests.
#![allow(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::time::{Duration, SystemTime};

use towline_rpc::authority::CertificateAuthority;
use towline_rpc::identity::{Identity, LeafKey, Role};
use towline_rpc::tls::CertStore;

/// The lifetime of valid test certificates.
pub const HOUR: Duration = Duration::from_secs(3600);

/// Creates the CA of a new cluster.
pub fn authority(cluster: &str) -> CertificateAuthority {
    CertificateAuthority::create(cluster, SystemTime::now()).unwrap()
}

/// Issues a certificate that claims to belong to `cluster`, valid for `life` starting at `from`.
pub fn leaf(
    ca: &CertificateAuthority,
    cluster: &str,
    role: Role,
    from: SystemTime,
    life: Duration,
) -> CertStore {
    issue(ca, &Identity::new(cluster, role, "ada").unwrap(), from, life)
}

/// Issues a valid certificate for `name`.
pub fn named(ca: &CertificateAuthority, role: Role, name: &str) -> CertStore {
    let identity = Identity::new(ca.certificate().cluster(), role, name).unwrap();
    issue(ca, &identity, SystemTime::now(), HOUR)
}

fn issue(
    ca: &CertificateAuthority,
    identity: &Identity,
    from: SystemTime,
    life: Duration,
) -> CertStore {
    let key = LeafKey::generate().unwrap();
    let pem = ca.issue(&key.csr_pem().unwrap(), identity, from, life).unwrap();
    CertStore::new(&pem, &key.to_pem(), ca.certificate()).unwrap()
}

/// Issues a valid certificate for the name `ada`.
pub fn good(ca: &CertificateAuthority, role: Role) -> CertStore {
    leaf(ca, ca.certificate().cluster(), role, SystemTime::now(), HOUR)
}
