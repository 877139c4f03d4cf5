//! Verifies a bundle against an image and a set of keys.

use crate::{Bundle, PublicKey};

/// A key to verify with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrustedKey {
    /// The key.
    pub key: PublicKey,
    /// Whether a rotation has replaced it.
    pub retired: bool,
}

/// The result of verifying one bundle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// The key with this id signed it for the image.
    Valid(String),
    /// The retired key with this id signed it for the image.
    Retired(String),
    /// None of the keys signed it, and it does not claim so.
    UnknownKey,
    /// It was altered or belongs to another image, for the given reason.
    Invalid(&'static str),
}

/// Verifies that one of `keys` signed a bundle for the image with this digest (`sha256:…`).
pub fn check(bundle: &Bundle, image: &str, keys: &[TrustedKey]) -> Verdict {
    if !bundle.statement.subjects.iter().any(|subject| subject == image) {
        return Verdict::Invalid("it is about another image");
    }

    let message = bundle.signed_bytes();
    let signers = keys.iter().filter(|trusted| {
        bundle.signatures.iter().any(|signature| trusted.key.verifies(&message, signature))
    });
    // A key that is listed both as current and as retired counts as current.
    let signer = signers.min_by_key(|trusted| trusted.retired);

    let claimed = bundle.claimed_key();
    match signer.map(|trusted| (trusted.key.id(), trusted.retired)) {
        Some((id, _)) if claimed.is_some_and(|claimed| claimed != id) => {
            Verdict::Invalid("it names another key than the one that signed it")
        }
        Some((id, false)) => Verdict::Valid(id),
        Some((id, true)) => Verdict::Retired(id),
        // The bundle claims a trusted key, but that key has not signed this content.
        None if keys.iter().any(|trusted| Some(trusted.key.id().as_str()) == claimed) => {
            Verdict::Invalid("its signature does not match its content")
        }
        None => Verdict::UnknownKey,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{SigningKey, Statement, predicate};

    const IMAGE: &str = "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

    fn signed() -> (Vec<u8>, PublicKey) {
        let key = SigningKey::from_pkcs8(&SigningKey::generate().unwrap()).unwrap();
        let statement = Statement::encode("app:1", IMAGE, predicate::SPDX, &json!({ "a": 1 }));
        let signature = key.sign_statement(&statement).unwrap();
        (Bundle::encode(&statement, &signature, &key.public_key()), key.public_key())
    }

    fn trusted(key: &PublicKey, retired: bool) -> TrustedKey {
        TrustedKey { key: key.clone(), retired }
    }

    #[test]
    fn a_bundle_is_valid_only_for_its_image_and_a_current_key() {
        let (bytes, key) = signed();
        let (_, other) = signed();
        let bundle = Bundle::parse(&bytes).unwrap();
        assert_eq!(bundle.predicate_type(), predicate::SPDX);
        assert_eq!(bundle.predicate(), json!({ "a": 1 }));
        let both = [trusted(&other, false), trusted(&key, false)];
        assert_eq!(check(&bundle, IMAGE, &both), Verdict::Valid(key.id()));
        assert_eq!(check(&bundle, IMAGE, &[trusted(&key, true)]), Verdict::Retired(key.id()));
        assert_eq!(check(&bundle, IMAGE, &both[..1]), Verdict::UnknownKey);
        assert!(matches!(check(&bundle, &IMAGE.replace('0', "1"), &both), Verdict::Invalid(_)));
    }

    #[test]
    fn every_changed_byte_is_detected() {
        let (bytes, key) = signed();
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            let Ok(bundle) = Bundle::parse(&changed) else { continue };
            let verdict = check(&bundle, IMAGE, &[trusted(&key, false)]);
            assert!(matches!(verdict, Verdict::Invalid(_)), "byte {at}: {verdict:?}");
        }
    }
}
