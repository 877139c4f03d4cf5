//! Encryption of the values of secrets, for the log and snapshots, and of the rights that nodes store.
//!
//! A sealed value is a format byte, a nonce and the ChaCha20-Poly1305 ciphertext. It opens only with
//! the project, name, header and hosts that it was sealed with. The nonce is a keyed digest of the
//! whole request, so a retry has the same bytes, and equal values of different requests do not.

use prost::Message as _;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::error::Unspecified;
use ring::hmac;
use towline_proto::v1::{RightsRecord, SecretSpec};

const FORMAT: u8 = 1;
/// The associated data of an encrypted record of rights. That of a secret always has several fields, so
/// neither can be decrypted as the other.
const RIGHTS_BINDING: &[u8] = b"rights";

#[derive(Debug)]
pub(crate) struct Sealer {
    cipher: LessSafeKey,
    nonces: hmac::Key,
}

impl Sealer {
    pub(crate) fn new(cipher_key: &[u8], nonce_key: &[u8]) -> Result<Self, Unspecified> {
        let cipher = LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, cipher_key)?);
        Ok(Self { cipher, nonces: hmac::Key::new(hmac::HMAC_SHA256, nonce_key) })
    }

    /// Replaces the value with its sealed form.
    pub(crate) fn seal(
        &self,
        (project, name): (&str, &str),
        spec: &mut SecretSpec,
        idempotency_key: &[u8],
    ) -> Result<(), Unspecified> {
        let bound = binding(project, name, spec);
        spec.sealed = self.seal_bytes(std::mem::take(&mut spec.value), &bound, idempotency_key)?;
        Ok(())
    }

    /// Replaces the sealed form with the value. After an error, the spec has neither.
    pub(crate) fn open(
        &self,
        (project, name): (&str, &str),
        spec: &mut SecretSpec,
    ) -> Result<(), Unspecified> {
        let sealed = std::mem::take(&mut spec.sealed);
        spec.value = self.open_bytes(sealed, &binding(project, name, spec))?;
        Ok(())
    }

    /// Encrypts an encoded record of rights, so that a node can store it but neither read nor forge it.
    pub(crate) fn seal_rights(&self, record: Vec<u8>) -> Result<Vec<u8>, Unspecified> {
        self.seal_bytes(record, &framed([RIGHTS_BINDING]), &[])
    }

    /// Decrypts a record of rights that a node returns.
    pub(crate) fn open_rights(&self, sealed: Vec<u8>) -> Result<RightsRecord, Unspecified> {
        let record = self.open_bytes(sealed, &framed([RIGHTS_BINDING]))?;
        RightsRecord::decode(record.as_slice()).map_err(|_| Unspecified)
    }

    fn seal_bytes(
        &self,
        mut buffer: Vec<u8>,
        bound: &[u8],
        idempotency_key: &[u8],
    ) -> Result<Vec<u8>, Unspecified> {
        let digest = hmac::sign(&self.nonces, &framed([idempotency_key, bound, &buffer]));
        let nonce = *digest.as_ref().first_chunk::<NONCE_LEN>().ok_or(Unspecified)?;

        let unique = Nonce::assume_unique_for_key(nonce);
        self.cipher.seal_in_place_append_tag(unique, Aad::from(bound), &mut buffer)?;
        Ok([[FORMAT].as_slice(), &nonce, &buffer].concat())
    }

    fn open_bytes(&self, mut sealed: Vec<u8>, bound: &[u8]) -> Result<Vec<u8>, Unspecified> {
        let Some((&mut FORMAT, rest)) = sealed.split_first_mut() else { return Err(Unspecified) };
        let (nonce, buffer) = rest.split_first_chunk_mut::<NONCE_LEN>().ok_or(Unspecified)?;

        let nonce = Nonce::assume_unique_for_key(*nonce);
        Ok(self.cipher.open_in_place(nonce, Aad::from(bound), buffer)?.to_vec())
    }
}

/// Returns the plain fields that the encryption authenticates.
fn binding(project: &str, name: &str, spec: &SecretSpec) -> Vec<u8> {
    let hosts = spec.hosts.iter().map(String::as_str);
    framed([project, name, spec.header.as_str()].into_iter().chain(hosts).map(str::as_bytes))
}

/// Concatenates fields unambiguously: each follows its length.
fn framed<'a>(fields: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for field in fields {
        bytes.extend((field.len() as u64).to_be_bytes());
        bytes.extend(field);
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::Keys;

    const ID: (&str, &str) = ("web", "TOKEN");

    fn spec() -> SecretSpec {
        let hosts = vec!["api.example".into()];
        let header = "X-Key: {}".into();
        SecretSpec { hosts, header, value: b"correct horse".to_vec(), sealed: Vec::new() }
    }

    fn sealed(sealer: &Sealer, idempotency_key: &[u8]) -> SecretSpec {
        let mut spec = spec();
        sealer.seal(ID, &mut spec, idempotency_key).unwrap();
        spec
    }

    /// The files are those of a throwaway cluster, and never change.
    #[test]
    fn a_golden_secret_opens() {
        let dir = tempfile::tempdir().unwrap();
        Keys::load_or_create(dir.path()).unwrap();
        let token_key = include_str!("../tests/golden/token.hex");
        std::fs::write(dir.path().join("token.key"), token_key).unwrap();
        let sealer = Keys::load_or_create(dir.path()).unwrap().sealer().unwrap();
        let sealed = include_bytes!("../tests/golden/secret.bin").to_vec();
        let mut stored = SecretSpec { value: Vec::new(), sealed, ..spec() };
        sealer.open(ID, &mut stored).unwrap();
        assert_eq!(stored, spec());
    }

    #[test]
    fn a_node_can_neither_read_nor_change_a_record_of_rights() {
        let sealer = Sealer::new(&[1; 32], &[2; 32]).unwrap();
        let record =
            RightsRecord { revision: 7, owners: vec!["alice".into()], ..Default::default() };
        let stored = sealer.seal_rights(record.encode_to_vec()).unwrap();
        assert_eq!(sealer.open_rights(stored.clone()), Ok(record.clone()));
        assert!(!stored.windows(5).any(|bytes| bytes == b"alice"));

        for position in 0..stored.len() {
            let mut changed = stored.clone();
            changed[position] ^= 1;
            assert!(sealer.open_rights(changed).is_err(), "{position}");
        }

        // A user chooses the value of a secret, and must not get a record of rights in that way.
        let mut secret = SecretSpec { value: record.encode_to_vec(), ..Default::default() };
        sealer.seal(("rights", ""), &mut secret, b"").unwrap();
        assert!(sealer.open_rights(secret.sealed).is_err());
    }

    #[test]
    fn only_a_retry_seals_to_the_same_bytes() {
        let sealer = Sealer::new(&[1; 32], &[2; 32]).unwrap();
        assert!(sealed(&sealer, b"a").value.is_empty());
        assert_eq!(sealed(&sealer, b"a"), sealed(&sealer, b"a"));
        assert_ne!(sealed(&sealer, b"a"), sealed(&sealer, b"b"));
        let mut other = SecretSpec { value: b"another value".to_vec(), ..spec() };
        sealer.seal(ID, &mut other, b"a").unwrap();
        assert_ne!(other.sealed[..=NONCE_LEN], sealed(&sealer, b"a").sealed[..=NONCE_LEN]);
    }

    #[test]
    fn a_value_opens_only_with_its_key_and_its_fields() {
        let sealer = Sealer::new(&[1; 32], &[2; 32]).unwrap();
        let stored = || sealed(&sealer, b"a");
        let opens = |id, mut spec: SecretSpec| sealer.open(id, &mut spec).is_ok();
        assert!(opens(ID, stored()));
        assert!(!opens(("data", "TOKEN"), stored()));
        assert!(!opens(("webT", "OKEN"), stored()));
        assert!(!opens(ID, SecretSpec { hosts: vec!["other.example".into()], ..stored() }));
        assert!(!opens(ID, SecretSpec { header: String::new(), ..stored() }));
        assert!(!opens(ID, SecretSpec { sealed: vec![FORMAT], ..stored() }));
        assert!(!opens(ID, sealed(&Sealer::new(&[3; 32], &[2; 32]).unwrap(), b"a")));
    }
}
