//! ECDSA keys on the curve P-256, the kind that cosign creates.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_ASN1, ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _,
    UnparsedPublicKey,
};
use sha2::{Digest as _, Sha256};

use crate::statement::signed_bytes;

/// The DER bytes of a P-256 SubjectPublicKeyInfo that precede the point.
const SPKI_PREFIX: [u8; 26] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a,
    0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];
/// Length of an uncompressed point.
const POINT_LEN: usize = 65;
const PEM_BEGIN: &str = "-----BEGIN PUBLIC KEY-----";
const PEM_END: &str = "-----END PUBLIC KEY-----";

/// An unusable key, or a failure to use one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The text contains a private key.
    #[error("this is a private key: give the public key, such as cosign.pub")]
    Private,
    /// The text contains no PEM block of a public key.
    #[error("not a public key in PEM format: expected `{PEM_BEGIN}`, base64 and `{PEM_END}`")]
    NotPem,
    /// The key is of another algorithm or curve, or is damaged.
    #[error("not an ECDSA P-256 key, which is the only supported kind")]
    Unsupported,
    /// The operating system provided no random bytes.
    #[error("the system's random number generator failed")]
    Random,
}

/// A private key. Its `Debug` output shows only the public key's id.
pub struct SigningKey(EcdsaKeyPair);

impl SigningKey {
    /// Returns a new private key in PKCS #8 format.
    pub fn generate() -> Result<Vec<u8>, KeyError> {
        EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &SystemRandom::new())
            .map(|document| document.as_ref().to_vec())
            .map_err(|_| KeyError::Random)
    }

    /// Parses a private key in PKCS #8 format.
    pub fn from_pkcs8(pkcs8: &[u8]) -> Result<Self, KeyError> {
        EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, pkcs8, &SystemRandom::new())
            .map(Self)
            .map_err(|_| KeyError::Unsupported)
    }

    /// Returns the public key.
    pub fn public_key(&self) -> PublicKey {
        PublicKey { point: self.0.public_key().as_ref().to_vec() }
    }

    /// Returns the DSSE signature of an encoded statement, in DER format.
    pub fn sign_statement(&self, statement: &[u8]) -> Result<Vec<u8>, KeyError> {
        let signature = self.0.sign(&SystemRandom::new(), &signed_bytes(statement));
        signature.map(|signature| signature.as_ref().to_vec()).map_err(|_| KeyError::Random)
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SigningKey").field(&self.public_key().id()).finish()
    }
}

/// A public key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicKey {
    point: Vec<u8>,
}

impl PublicKey {
    /// Parses a SubjectPublicKeyInfo in DER format.
    pub fn from_der(der: &[u8]) -> Result<Self, KeyError> {
        match der.strip_prefix(&SPKI_PREFIX[..]) {
            Some(point @ [4, ..]) if point.len() == POINT_LEN => Ok(Self { point: point.to_vec() }),
            _ => Err(KeyError::Unsupported),
        }
    }

    /// Parses the first public key of a PEM file.
    pub fn from_pem(text: &str) -> Result<Self, KeyError> {
        Self::all_from_pem(text)?.into_iter().next().ok_or(KeyError::NotPem)
    }

    /// Parses all public keys of a PEM file, which must contain at least one.
    pub fn all_from_pem(text: &str) -> Result<Vec<Self>, KeyError> {
        if !text.contains(PEM_BEGIN) {
            let is_private = text.contains("PRIVATE KEY-----");
            return Err(if is_private { KeyError::Private } else { KeyError::NotPem });
        }

        let mut keys = Vec::new();
        for block in text.split(PEM_BEGIN).skip(1) {
            let (body, _) = block.split_once(PEM_END).ok_or(KeyError::NotPem)?;
            let body: String = body.split_whitespace().collect();
            keys.push(Self::from_der(&STANDARD.decode(body).map_err(|_| KeyError::NotPem)?)?);
        }
        Ok(keys)
    }

    /// Returns the SubjectPublicKeyInfo in DER format.
    pub fn to_der(&self) -> Vec<u8> {
        [&SPKI_PREFIX[..], &self.point[..]].concat()
    }

    /// Returns the key in PEM format, with a final line break.
    pub fn to_pem(&self) -> String {
        let body = STANDARD.encode(self.to_der());
        let (first, second) = body.split_at(64);
        format!("{PEM_BEGIN}\n{first}\n{second}\n{PEM_END}\n")
    }

    /// Returns the key's id: `sha256:` and the digest of its DER format.
    pub fn id(&self) -> String {
        id_of(&Sha256::digest(self.to_der()))
    }

    /// Returns the id in the form that a bundle uses.
    pub(crate) fn hint(&self) -> String {
        STANDARD.encode(Sha256::digest(self.to_der()))
    }

    pub(crate) fn verifies(&self, message: &[u8], signature: &[u8]) -> bool {
        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, &self.point);
        key.verify(message, signature).is_ok()
    }
}

/// Formats a key's SHA-256 digest as its id.
pub(crate) fn id_of(digest: &[u8]) -> String {
    let hex = hex::encode(digest);
    format!("sha256:{hex}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> PublicKey {
        SigningKey::from_pkcs8(&SigningKey::generate().unwrap()).unwrap().public_key()
    }

    #[test]
    fn keys_survive_pem_with_any_line_ending_and_indentation() {
        let first = key();
        let second = key();
        let text = format!("# old\n{}{}", first.to_pem(), second.to_pem()).replace('\n', "\r\n  ");
        assert_eq!(PublicKey::from_pem(&text).as_ref(), Ok(&first));
        assert_eq!(PublicKey::all_from_pem(&text), Ok(vec![first, second]));
    }

    #[test]
    fn other_files_are_explained() {
        let private = "-----BEGIN ENCRYPTED SIGSTORE PRIVATE KEY-----";
        assert_eq!(PublicKey::from_pem(private), Err(KeyError::Private));
        assert_eq!(PublicKey::from_pem(""), Err(KeyError::NotPem));
        assert_eq!(PublicKey::from_pem(&key().to_pem()[..90]), Err(KeyError::NotPem));
        let other = format!("{PEM_BEGIN}\n{}\n{PEM_END}", STANDARD.encode([0x30; 44]));
        assert_eq!(PublicKey::from_pem(&other), Err(KeyError::Unsupported));
    }
}
