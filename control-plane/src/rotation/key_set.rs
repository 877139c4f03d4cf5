//! One generation of keys: which key signs what in each phase, and their encrypted form.

use std::time::SystemTime;

use anyhow::{Context, Result, anyhow, bail};
use prost::Message as _;
use ring::aead::{Aad, NONCE_LEN, Nonce};
use towline_proto::v1::{self, KeyPhase};
use towline_rpc::authority::{CertificateAuthority, bundle};
use towline_rpc::identity::{Role, hex};
use towline_rpc::ticket::TicketSigner;

use crate::keys::{Keys, random, unix_ms};

/// A CA and a ticket key. They are rotated together.
#[derive(Debug)]
struct Signers {
    authority: CertificateAuthority,
    tickets: TicketSigner,
}

/// The decrypted keys of one generation.
#[derive(Debug)]
pub(crate) struct KeySet {
    pub(crate) ring: v1::KeyRing,
    /// The keys that are being replaced, during a rotation.
    old: Option<Signers>,
    new: Signers,
}

impl KeySet {
    /// Loads the saved key ring, or else the keys that the cluster was founded with.
    pub(crate) fn load(keys: &Keys) -> Result<Self> {
        let mut shared = keys.for_member()?;
        match shared.key_ring.take() {
            Some(ring) => Self::open(ring, keys),
            None => {
                Ok(Self { ring: v1::KeyRing::default(), old: None, new: Signers::of(&shared)? })
            }
        }
    }

    /// Decrypts a key ring.
    pub(crate) fn open(ring: v1::KeyRing, keys: &Keys) -> Result<Self> {
        let (nonce, sealed) = ring.sealed.split_first_chunk::<NONCE_LEN>().ok_or_else(damaged)?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let mut buffer = sealed.to_vec();
        let plain = keys.ring_key()?.open_in_place(nonce, associated(&ring), &mut buffer);
        let plain = v1::RingKeys::decode(&*plain.map_err(|_| damaged())?)?;

        let (old, new) = match plain.keys.as_slice() {
            [only] => (None, only),
            [old, new] => (Some(Signers::of(old)?), new),
            _ => bail!(damaged()),
        };
        Ok(Self { ring, old, new: Signers::of(new)? })
    }

    /// Returns the encrypted ring of the next generation. Staging creates the new keys.
    pub(crate) fn successor(&self, phase: KeyPhase, keys: &Keys) -> Result<v1::KeyRing> {
        let exported = match phase {
            KeyPhase::Staged => {
                let cluster = &keys.member.cluster_id;
                let authority = CertificateAuthority::create(cluster, SystemTime::now())?;
                let created = Signers { authority, tickets: TicketSigner::generate()? };
                vec![self.new.export(), created.export()]
            }
            KeyPhase::Rotated | KeyPhase::Retiring => self.all().map(Signers::export).collect(),
            KeyPhase::Stable => vec![self.new.export()],
        };

        let generation = self.ring.generation + 1;
        let phase = phase.into();
        let ring = v1::KeyRing { generation, phase, since_ms: unix_ms(), sealed: Vec::new() };

        let nonce = random()?;
        let mut buffer = v1::RingKeys { keys: exported }.encode_to_vec();
        let unique = Nonce::assume_unique_for_key(nonce);
        let sealed =
            keys.ring_key()?.seal_in_place_append_tag(unique, associated(&ring), &mut buffer);
        sealed.context("encrypting the keys")?;
        Ok(v1::KeyRing { sealed: [nonce.as_slice(), &buffer].concat(), ..ring })
    }

    /// Returns the CA that signs certificates for this role. Members and nodes switch last, because
    /// clients learn the new CA from them.
    pub(crate) fn authority(&self, role: Role) -> &CertificateAuthority {
        let first = match role {
            Role::User | Role::Operator => KeyPhase::Rotated,
            Role::Node | Role::Member => KeyPhase::Retiring,
        };
        &self.new_from(first).authority
    }

    /// Returns the key that signs tickets.
    pub(crate) fn tickets(&self) -> &TicketSigner {
        &self.new_from(KeyPhase::Rotated).tickets
    }

    /// Returns the trusted CAs as a PEM bundle.
    pub(crate) fn ca_pem(&self) -> String {
        let servers = self.authority(Role::Member).certificate_pem();
        let mut all: Vec<&str> = self.all().map(|it| it.authority.certificate_pem()).collect();
        all.sort_by_key(|pem| *pem != servers);
        bundle(self.ring.generation, &all)
    }

    /// Returns the trusted ticket keys.
    pub(crate) fn ticket_keys(&self) -> Vec<v1::TicketKey> {
        self.all().map(|signers| signers.tickets.public_key()).collect()
    }

    /// Returns the status, without the pending members and nodes.
    pub(crate) fn status(&self) -> v1::KeyStatus {
        v1::KeyStatus {
            generation: self.ring.generation,
            phase: self.ring.phase,
            since_ms: self.ring.since_ms,
            ca_sha256: self.all().map(|signers| signers.authority.pin()).collect(),
            ticket_key_ids: self.ticket_keys().iter().map(|key| hex(&key.key_id)).collect(),
            ..Default::default()
        }
    }

    /// Returns the old keys before the phase `first`, and the new ones from then on.
    fn new_from(&self, first: KeyPhase) -> &Signers {
        match &self.old {
            Some(old) if self.ring.phase() < first => old,
            _ => &self.new,
        }
    }

    fn all(&self) -> impl Iterator<Item = &Signers> {
        self.old.iter().chain([&self.new])
    }
}

impl Signers {
    fn of(keys: &v1::MemberKeys) -> Result<Self> {
        Ok(Self {
            authority: CertificateAuthority::shared(&keys.ca_pem, &keys.ca_key_pem)?,
            tickets: TicketSigner::from_pkcs8(&keys.ticket_pkcs8)?,
        })
    }

    fn export(&self) -> v1::MemberKeys {
        v1::MemberKeys {
            ca_pem: self.authority.certificate_pem().to_owned(),
            ca_key_pem: self.authority.key_pem(),
            ticket_pkcs8: self.tickets.pkcs8().to_vec(),
            ..Default::default()
        }
    }
}

fn damaged() -> anyhow::Error {
    anyhow!("the key ring is damaged, or `token.key` is of another cluster")
}

/// Returns the plain fields that the encryption authenticates.
fn associated(ring: &v1::KeyRing) -> Aad<String> {
    Aad::from(format!("{} {}", ring.generation, ring.phase))
}

#[cfg(test)]
mod tests {
    use towline_rpc::authority::CaCertificate;

    use super::*;

    /// The files are those of a throwaway cluster, and never change.
    #[test]
    fn a_golden_key_ring_opens() {
        let dir = tempfile::tempdir().unwrap();
        Keys::load_or_create(dir.path()).unwrap();
        for (name, text) in [
            ("ring.key", include_str!("../../tests/golden/ring.hex")),
            ("token.key", include_str!("../../tests/golden/token.hex")),
        ] {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        let status = KeySet::load(&Keys::load_or_create(dir.path()).unwrap()).unwrap().status();
        assert_eq!((status.generation, status.phase()), (2, KeyPhase::Rotated));
        assert_eq!(status.ticket_key_ids, ["eed7286d4e0cd978", "0641508174372bb4"]);
    }

    #[test]
    fn each_phase_signs_only_with_keys_that_its_neighbours_trust() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [keys, foreign] = dirs.each_ref().map(|dir| Keys::load_or_create(dir.path()).unwrap());
        let trusts = |verifier: &KeySet, signer: &KeySet| {
            let has = |role| verifier.ca_pem().contains(signer.authority(role).certificate_pem());
            [Role::User, Role::Operator, Role::Node, Role::Member].into_iter().all(has)
                && verifier.ticket_keys().contains(&signer.tickets().public_key())
        };
        let mut set = KeySet::load(&keys).unwrap();
        for phase in [KeyPhase::Staged, KeyPhase::Rotated, KeyPhase::Retiring, KeyPhase::Stable] {
            let ring = set.successor(phase, &keys).unwrap();
            assert!(!String::from_utf8_lossy(&ring.sealed).contains("PRIVATE KEY"));
            KeySet::open(ring.clone(), &foreign).expect_err("another cluster's key");
            let replayed = v1::KeyRing { generation: 9, ..ring.clone() };
            KeySet::open(replayed, &keys).expect_err("another generation");
            let next = KeySet::open(ring, &keys).unwrap();
            assert!(trusts(&set, &next) && trusts(&next, &set), "{phase:?}");
            let ca = CaCertificate::from_pem(&next.ca_pem()).unwrap();
            assert_eq!(ca.pin(), next.authority(Role::Member).pin());
            assert_eq!(ca.generation(), set.ring.generation + 1);
            set = next;
        }
        assert!(!set.ca_pem().contains(keys.authority.certificate_pem()));
        assert!(!set.ticket_keys().contains(&keys.tickets.public_key()));
    }
}
