//! A cluster's certificates for tests.
#![allow(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::time::{Duration, SystemTime};

use towline_rpc::authority::CertificateAuthority;
use towline_rpc::identity::{Identity, LeafKey, Role};
use towline_rpc::tls::CertStore;

pub const HOUR: Duration = Duration::from_secs(3600);

pub fn authority(cluster: &str) -> CertificateAuthority {
    CertificateAuthority::create(cluster, SystemTime::now()).unwrap()
}

/// A leaf of `ca` that says it is of `cluster`, valid for `life` from `from` on.
pub fn leaf(
    ca: &CertificateAuthority,
    cluster: &str,
    role: Role,
    from: SystemTime,
    life: Duration,
) -> CertStore {
    issue(ca, &Identity::new(cluster, role, "ada").unwrap(), from, life)
}

/// A good leaf with this name.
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

pub fn good(ca: &CertificateAuthority, role: Role) -> CertStore {
    leaf(ca, ca.certificate().cluster(), role, SystemTime::now(), HOUR)
}
