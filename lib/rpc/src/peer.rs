//! The remote end of a connection, as authenticated by the transport.

use std::net::SocketAddr;
use std::time::SystemTime;

use rustls_pki_types::CertificateDer;

use crate::authority::CLOCK_SKEW;
use crate::identity::{CertificateInfo, Identity, IdentityError};

/// An authenticated peer. Services get it with `request.extensions().get::<Peer>()`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Peer {
    /// The certificate's identity. `None` on a Unix socket and for a client that is enrolling.
    pub identity: Option<Identity>,
    /// SHA-256 of the certificate's SubjectPublicKeyInfo.
    pub spki_sha256: Option<[u8; 32]>,
    /// Start of the certificate's validity, some minutes before it was issued.
    pub not_before: Option<SystemTime>,
    /// End of the certificate's validity. A session must not outlive it.
    pub not_after: Option<SystemTime>,
    /// The peer's uid on a Unix socket.
    pub uid: Option<u32>,
    /// The remote address. `None` on a Unix socket.
    pub address: Option<SocketAddr>,
}

impl Peer {
    /// Reads a certificate chain, which a TLS handshake must already have verified. Without a
    /// chain, the peer has no identity.
    pub fn from_chain(
        chain: Option<&[CertificateDer<'_>]>,
        address: SocketAddr,
    ) -> Result<Self, IdentityError> {
        let mut peer = Self { address: Some(address), ..Self::default() };
        if let Some(leaf) = chain.and_then(<[_]>::first) {
            let info = CertificateInfo::from_der(leaf)?;
            peer.identity = Some(info.identity);
            peer.spki_sha256 = Some(info.spki_sha256);
            peer.not_before = Some(info.not_before);
            peer.not_after = Some(info.not_after);
        }
        Ok(peer)
    }

    /// Returns the holder of a certificate with this issue time, for checking revocations.
    pub fn issued_to(identity: Identity, issued: SystemTime) -> Self {
        let not_before = issued.checked_sub(CLOCK_SKEW);
        Self { identity: Some(identity), not_before, ..Self::default() }
    }

    /// Returns the time at which the certificate was issued.
    pub fn issued_at(&self) -> Option<SystemTime> {
        self.not_before.map(|not_before| not_before + CLOCK_SKEW)
    }
}
