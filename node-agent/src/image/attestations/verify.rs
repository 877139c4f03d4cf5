//! Judges an image's attestations against keys. Sans-IO.

use towline_attest::{Bundle, BundleError, PublicKey, TrustedKey, Verdict, check, predicate};
use towline_images::Digest;
use towline_images::referrers::Signed;
use towline_proto::v1::{
    AttestationVerdict, CheckedAttestation, ImageVerified, SigningKey, StreamErrorCode,
};

use super::parse;
use crate::gates::Refused;

/// Maximum number of keys that a client may give.
const KEYS_MAX: usize = 32;

/// Converts the control plane's keys.
pub(super) fn trusted(keys: &[SigningKey]) -> Vec<TrustedKey> {
    let trusted = keys.iter().filter_map(|key| {
        let public = PublicKey::from_der(&key.public_der).ok()?;
        Some(TrustedKey { key: public, retired: key.retired_ms != 0 })
    });
    trusted.collect()
}

/// Parses a client's keys. One that the project has retired counts as current: the client chose it.
pub(super) fn given(keys: &[Vec<u8>]) -> Result<Vec<TrustedKey>, Refused> {
    if keys.len() > KEYS_MAX {
        return Err(Refused::new(StreamErrorCode::Limit, format!("more than {KEYS_MAX} keys")));
    }

    let parsed = keys.iter().map(|der| match PublicKey::from_der(der) {
        Ok(key) => Ok(TrustedKey { key, retired: false }),
        Err(error) => Err(Refused::new(StreamErrorCode::Invalid, error.to_string())),
    });
    parsed.collect()
}

/// Returns a verdict for each attestation.
pub(super) fn all(image: Digest, signed: &[Signed], keys: &[TrustedKey]) -> ImageVerified {
    let digest = image.to_string();
    let attestations = signed.iter().map(|signed| judge(&parse(signed), &digest, keys)).collect();
    ImageVerified { digest, attestations }
}

/// Returns the most trustworthy attestation of a type, and of those the last.
pub(super) fn best(
    image: Digest,
    signed: &[Signed],
    keys: &[TrustedKey],
    wanted: &str,
) -> Option<(CheckedAttestation, Bundle)> {
    let bundles = signed.iter().map(parse).filter(|parsed| {
        parsed.as_ref().is_ok_and(|bundle| predicate::is(bundle.predicate_type(), wanted))
    });
    let judged = bundles.filter_map(|it| Some((judge(&it, &image.to_string(), keys), it.ok()?)));
    judged.max_by_key(|(checked, _)| match checked.verdict() {
        AttestationVerdict::Valid => 3,
        AttestationVerdict::RetiredKey => 2,
        AttestationVerdict::UnknownKey => 1,
        AttestationVerdict::Invalid | AttestationVerdict::Unspecified => 0,
    })
}

fn judge(
    bundle: &Result<Bundle, BundleError>,
    image: &str,
    keys: &[TrustedKey],
) -> CheckedAttestation {
    let claimed = bundle.as_ref().ok().and_then(Bundle::claimed_key).unwrap_or_default().to_owned();
    let (verdict, key_id, problem) = match bundle.as_ref().map(|it| check(it, image, keys)) {
        Ok(Verdict::Valid(id)) => (AttestationVerdict::Valid, id, String::new()),
        Ok(Verdict::Retired(id)) => (AttestationVerdict::RetiredKey, id, String::new()),
        Ok(Verdict::UnknownKey) | Err(BundleError::NoStatement) => {
            (AttestationVerdict::UnknownKey, claimed, String::new())
        }
        Ok(Verdict::Invalid(why)) => (AttestationVerdict::Invalid, claimed, why.to_owned()),
        Err(error) => (AttestationVerdict::Invalid, claimed, error.to_string()),
    };
    let predicate_type = bundle.as_ref().map_or("", Bundle::predicate_type).to_owned();
    CheckedAttestation { predicate_type, verdict: verdict.into(), key_id, problem }
}
