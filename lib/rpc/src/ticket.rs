//! Tickets: short-lived, signed grants that let one client reach one sandbox, or the image store,
//! on one node. The control plane signs them and the node verifies them offline.
//!
//! The node must compare [`CheckedTicket::epoch`] with the current epoch itself.
//! [`TicketVerifier::verify`] checks everything else.

use std::collections::BTreeMap;
use std::fmt;

use prost::Message;
use ring::rand::SystemRandom;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::limits::TICKET_LIFE_MAX;
use towline_proto::v1::{SignedTicket, Ticket, TicketKey};

use crate::identity::{Identity, sha256};

/// Tolerated lead of the control plane's clock over the node's, in seconds.
const CLOCK_SKEW_S: u64 = 60;

/// Size limit of an encoded ticket, which is sent at the start of every stream.
pub const TICKET_BYTES_MAX: usize = 4096;

/// Length of a key id in bytes.
const KEY_ID_LEN: usize = 8;

/// The reason why a ticket was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TicketError {
    /// No ticket was sent.
    #[error("the stream carries no ticket")]
    Missing,
    /// The ticket cannot be decoded.
    #[error("the ticket cannot be read: {0}")]
    Malformed(&'static str),
    /// The signing key is unknown to this node.
    #[error("the ticket is signed by an unknown key: the node may not have received a new key yet")]
    UnknownKey,
    /// The signature is invalid.
    #[error("the ticket's signature is wrong")]
    Signature,
    /// The ticket belongs to another cluster.
    #[error("the ticket is for another cluster")]
    Cluster,
    /// The ticket is for another node.
    #[error("the ticket is for another node: the sandbox has moved")]
    Node,
    /// The ticket is bound to another client's key.
    #[error("the ticket was issued for another client certificate")]
    Client,
    /// The ticket expired this many seconds ago.
    #[error("the ticket expired {0} s ago")]
    Expired(u64),
    /// The ticket's lifetime exceeds the limit.
    #[error("the ticket's lifetime exceeds the limit")]
    TooLong,
}

/// A ticket signing key.
pub struct TicketSigner {
    key: Ed25519KeyPair,
    pkcs8: Vec<u8>,
}

impl fmt::Debug for TicketSigner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TicketSigner").field("key", &self.public_key()).finish_non_exhaustive()
    }
}

impl TicketSigner {
    /// Generates a key from the system random number generator.
    pub fn generate() -> Result<Self, TicketError> {
        let document = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new())
            .map_err(|_| TicketError::Malformed("the system random number generator failed"))?;
        Self::from_pkcs8(document.as_ref())
    }

    /// Loads a key returned by [`Self::pkcs8`].
    pub fn from_pkcs8(pkcs8: &[u8]) -> Result<Self, TicketError> {
        let key = Ed25519KeyPair::from_pkcs8(pkcs8)
            .map_err(|_| TicketError::Malformed("the signing key is not an Ed25519 PKCS #8 key"))?;
        Ok(Self { key, pkcs8: pkcs8.to_vec() })
    }

    /// Returns the private key. Store it with mode 0600.
    pub fn pkcs8(&self) -> &[u8] {
        &self.pkcs8
    }

    /// Returns the public key with which nodes verify tickets.
    pub fn public_key(&self) -> TicketKey {
        let public = self.key.public_key().as_ref().to_vec();
        TicketKey { key_id: key_id(&public), ed25519_public: public }
    }

    /// Signs a ticket and returns the encoded `SignedTicket`.
    pub fn sign(&self, ticket: &Ticket) -> Vec<u8> {
        let ticket = ticket.encode_to_vec();
        let signature = self.key.sign(&ticket).as_ref().to_vec();
        SignedTicket { ticket, signature, key_id: self.public_key().key_id }.encode_to_vec()
    }
}

/// The resource to which a ticket grants access.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TicketTarget {
    /// Streams of one sandbox.
    Sandbox(SandboxId),
    /// The node's image store.
    Images,
}

/// A ticket that passed every check but the epoch's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckedTicket {
    /// The resource to which the ticket grants access.
    pub target: TicketTarget,
    /// The epoch of the sandbox's placement. The node must reject any but the current one.
    pub epoch: u64,
    /// The holder's identity.
    pub identity: Identity,
    /// The expiry time.
    pub not_after_unix_s: u64,
    /// For image garbage collection, the [`keep_digest`] of the images to retain. Otherwise empty.
    pub keep_sha256: Vec<u8>,
    /// The only [purpose](towline_proto::purpose) of streams that the ticket opens. Empty: any.
    pub purpose: String,
    /// The user as whose sandbox the target is opened. Empty: the ticket depends on no owner.
    pub owner: String,
    /// The revision up to which records with the holder's name belong to an earlier user.
    pub identity_revision: u64,
}

impl CheckedTicket {
    /// Returns whether the ticket's purpose covers a stream of this kind.
    pub fn permits(&self, kind: Option<&towline_proto::v1::stream_open::Kind>) -> bool {
        self.purpose.is_empty() || self.purpose == towline_proto::purpose::of(kind)
    }
}

/// Returns the digest by which a ticket refers to a list of images to retain.
pub fn keep_digest(keep: &[String]) -> Vec<u8> {
    sha256(keep.join("\n").as_bytes()).to_vec()
}

/// The node, connection and time against which a ticket is verified.
#[derive(Debug, Clone, Copy)]
pub struct TicketContext<'a> {
    /// The cluster id.
    pub cluster_id: &'a str,
    /// The verifying node.
    pub node_id: NodeId,
    /// SHA-256 of the public key in the connection's client certificate.
    pub client_spki_sha256: &'a [u8; 32],
    /// The current time.
    pub now_unix_s: u64,
}

/// A verifier for tickets signed with the keys that the control plane announced.
#[derive(Debug, Clone, Default)]
pub struct TicketVerifier {
    keys: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl TicketVerifier {
    /// Creates a verifier from the keys in `NodeRegistered`. Skips keys whose id does not match
    /// their digest.
    pub fn new(keys: &[TicketKey]) -> Self {
        let keys = keys
            .iter()
            .filter(|key| key.key_id == key_id(&key.ed25519_public))
            .map(|key| (key.key_id.clone(), key.ed25519_public.clone()))
            .collect();
        Self { keys }
    }

    /// Verifies an encoded `SignedTicket`.
    pub fn verify(
        &self,
        signed: &[u8],
        context: &TicketContext<'_>,
    ) -> Result<CheckedTicket, TicketError> {
        let ticket = self.verify_signature(signed)?;

        // The ticket is genuine. Check that it is meant for this node, this client and this time.
        if ticket.cluster_id != context.cluster_id {
            return Err(TicketError::Cluster);
        }
        if ticket.node_id != context.node_id.as_bytes() {
            return Err(TicketError::Node);
        }
        if ticket.client_key_sha256 != context.client_spki_sha256 {
            return Err(TicketError::Client);
        }
        check_expiry(ticket.not_after_unix_s, context.now_unix_s)?;

        let target = if ticket.sandbox_id.is_empty() {
            TicketTarget::Images
        } else {
            let id = SandboxId::try_from(ticket.sandbox_id.as_slice())
                .map_err(|_| TicketError::Malformed("the sandbox id is not 16 bytes long"))?;
            TicketTarget::Sandbox(id)
        };
        let identity =
            ticket.identity.parse().map_err(|_| TicketError::Malformed("invalid identity"))?;
        Ok(CheckedTicket {
            target,
            epoch: ticket.epoch,
            identity,
            not_after_unix_s: ticket.not_after_unix_s,
            keep_sha256: ticket.keep_sha256,
            purpose: ticket.purpose,
            owner: ticket.owner,
            identity_revision: ticket.identity_revision,
        })
    }

    fn verify_signature(&self, signed: &[u8]) -> Result<Ticket, TicketError> {
        if signed.is_empty() {
            return Err(TicketError::Missing);
        }
        if signed.len() > TICKET_BYTES_MAX {
            return Err(TicketError::Malformed("too long"));
        }

        let signed = SignedTicket::decode(signed)
            .map_err(|_| TicketError::Malformed("not a SignedTicket"))?;
        let key = self.keys.get(&signed.key_id).ok_or(TicketError::UnknownKey)?;
        UnparsedPublicKey::new(&ED25519, key)
            .verify(&signed.ticket, &signed.signature)
            .map_err(|_| TicketError::Signature)?;

        Ticket::decode(signed.ticket.as_slice())
            .map_err(|_| TicketError::Malformed("the payload is not a Ticket"))
    }
}

fn check_expiry(not_after: u64, now: u64) -> Result<(), TicketError> {
    if not_after <= now {
        return Err(TicketError::Expired(now - not_after));
    }
    if not_after - now > TICKET_LIFE_MAX.as_secs() + CLOCK_SKEW_S {
        return Err(TicketError::TooLong);
    }
    Ok(())
}

fn key_id(public: &[u8]) -> Vec<u8> {
    sha256(public)[..KEY_ID_LEN].to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000;
    const CLIENT: [u8; 32] = [7; 32];

    fn node() -> NodeId {
        NodeId::from_bytes([1; 16])
    }

    fn ticket() -> Ticket {
        Ticket {
            cluster_id: "cluster_a".into(),
            ticket_id: vec![9; 16],
            sandbox_id: vec![2; 16],
            epoch: 3,
            node_id: node().to_vec(),
            client_key_sha256: CLIENT.to_vec(),
            not_after_unix_s: NOW + 600,
            identity: "spiffe://cluster_a/user/ada".into(),
            ..Ticket::default()
        }
    }

    fn verify(signer: &TicketSigner, signed: &[u8]) -> Result<CheckedTicket, TicketError> {
        let context = TicketContext {
            cluster_id: "cluster_a",
            node_id: node(),
            client_spki_sha256: &CLIENT,
            now_unix_s: NOW,
        };
        TicketVerifier::new(&[signer.public_key()]).verify(signed, &context)
    }

    #[test]
    fn a_valid_ticket_grants_its_target() {
        let signer = TicketSigner::generate().unwrap();
        let again = TicketSigner::from_pkcs8(signer.pkcs8()).unwrap();
        let checked = verify(&again, &signer.sign(&ticket())).unwrap();
        assert_eq!(checked.target, TicketTarget::Sandbox(SandboxId::from_bytes([2; 16])));
        assert_eq!((checked.epoch, checked.identity.name()), (3, "ada"));
        let images = Ticket { sandbox_id: vec![], ..ticket() };
        let checked = verify(&signer, &signer.sign(&images)).unwrap();
        assert_eq!(checked.target, TicketTarget::Images);
    }

    #[test]
    fn each_field_is_checked_even_when_well_signed() {
        let signer = TicketSigner::generate().unwrap();
        let check = |ticket: Ticket, error: TicketError| {
            assert_eq!(verify(&signer, &signer.sign(&ticket)), Err(error));
        };
        check(Ticket { cluster_id: "cluster_b".into(), ..ticket() }, TicketError::Cluster);
        check(Ticket { node_id: vec![8; 16], ..ticket() }, TicketError::Node);
        check(Ticket { node_id: vec![], ..ticket() }, TicketError::Node);
        check(Ticket { client_key_sha256: vec![8; 32], ..ticket() }, TicketError::Client);
        check(Ticket { client_key_sha256: vec![], ..ticket() }, TicketError::Client);
        check(Ticket { not_after_unix_s: NOW, ..ticket() }, TicketError::Expired(0));
        check(Ticket { not_after_unix_s: NOW - 5, ..ticket() }, TicketError::Expired(5));
        check(Ticket { not_after_unix_s: NOW + 700, ..ticket() }, TicketError::TooLong);
        check(Ticket { not_after_unix_s: u64::MAX, ..ticket() }, TicketError::TooLong);
        let malformed = |ticket: Ticket| {
            let error = verify(&signer, &signer.sign(&ticket)).unwrap_err();
            assert!(matches!(error, TicketError::Malformed(_)), "{error}");
        };
        malformed(Ticket { sandbox_id: vec![2; 15], ..ticket() });
        malformed(Ticket { identity: "ada".into(), ..ticket() });
    }

    #[test]
    fn a_changed_byte_anywhere_is_refused() {
        let signer = TicketSigner::generate().unwrap();
        let signed = signer.sign(&ticket());
        for index in 0..signed.len() {
            for flip in [1, 0x80] {
                let mut changed = signed.clone();
                changed[index] ^= flip;
                assert!(verify(&signer, &changed).is_err(), "byte {index} ^ {flip}");
            }
        }
        for len in 0..signed.len() {
            assert!(verify(&signer, &signed[..len]).is_err(), "cut to {len}");
        }
    }

    #[test]
    fn another_signers_ticket_is_refused() {
        let signer = TicketSigner::generate().unwrap();
        let other = TicketSigner::generate().unwrap();
        assert_eq!(verify(&signer, &other.sign(&ticket())), Err(TicketError::UnknownKey));
        let mut forged = SignedTicket::decode(other.sign(&ticket()).as_slice()).unwrap();
        forged.key_id = signer.public_key().key_id;
        assert_eq!(verify(&signer, &forged.encode_to_vec()), Err(TicketError::Signature));
        assert_eq!(verify(&signer, &[]), Err(TicketError::Missing));
    }
}
