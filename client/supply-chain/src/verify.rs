//! Decides whether an image is verified, from a node's verdicts on its attestations.

use towline_attest::predicate;
use towline_proto::v1::{AttestationVerdict, CheckedAttestation};
use towline_sdk::human;

/// A kind of attestation that an image must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Requirement {
    /// An SBOM in either format.
    Sbom,
    /// SLSA provenance.
    Provenance,
}

impl Requirement {
    fn is_met_by(self, checked: &CheckedAttestation) -> bool {
        match self {
            Self::Sbom => predicate::is_sbom(&checked.predicate_type),
            Self::Provenance => checked.predicate_type == predicate::PROVENANCE,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Sbom => "SBOM",
            Self::Provenance => "provenance",
        }
    }
}

/// The reason why an image is not verified.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unverified {
    /// An attestation is forged or damaged.
    #[error("its {} is invalid: {}", kind(.0), human::printable(&.0.problem))]
    Invalid(CheckedAttestation),
    /// The image has no attestation.
    #[error("it has no signature")]
    Unsigned,
    /// The only known key that signed it was retired.
    #[error("its key was retired")]
    RetiredKey,
    /// Only unknown keys signed it.
    #[error("no trusted key has signed it")]
    UnknownKey,
    /// A required attestation is not among the valid ones.
    #[error("it has no valid {}", .0.name())]
    Missing(Requirement),
}

/// Succeeds if no attestation is invalid, at least one is valid, and the valid ones meet `required`.
pub fn check(all: &[CheckedAttestation], required: &[Requirement]) -> Result<(), Unverified> {
    if all.is_empty() {
        return Err(Unverified::Unsigned);
    }
    if let Some(invalid) = with_verdict(all, AttestationVerdict::Invalid).next() {
        return Err(Unverified::Invalid(invalid.clone()));
    }
    if with_verdict(all, AttestationVerdict::Valid).next().is_none() {
        let is_retired = with_verdict(all, AttestationVerdict::RetiredKey).next().is_some();
        return Err(if is_retired { Unverified::RetiredKey } else { Unverified::UnknownKey });
    }

    for &requirement in required {
        if !with_verdict(all, AttestationVerdict::Valid)
            .any(|checked| requirement.is_met_by(checked))
        {
            return Err(Unverified::Missing(requirement));
        }
    }
    Ok(())
}

fn with_verdict(
    all: &[CheckedAttestation],
    verdict: AttestationVerdict,
) -> impl Iterator<Item = &CheckedAttestation> {
    all.iter().filter(move |checked| checked.verdict() == verdict)
}

/// Returns the printable name of an attestation's kind.
pub fn kind(checked: &CheckedAttestation) -> String {
    match checked.predicate_type.as_str() {
        "" => "attestation".to_owned(),
        predicate_type => human::printable(predicate::name(predicate_type)),
    }
}

#[cfg(test)]
mod tests {
    use AttestationVerdict::{Invalid, RetiredKey, UnknownKey, Valid};

    use super::*;

    fn passes(all: &[(&str, AttestationVerdict)], required: &[Requirement]) -> bool {
        let checked = all.iter().map(|&(predicate_type, verdict)| CheckedAttestation {
            predicate_type: predicate_type.into(),
            verdict: verdict.into(),
            ..Default::default()
        });
        check(&checked.collect::<Vec<_>>(), required).is_ok()
    }

    #[test]
    fn an_image_needs_one_valid_attestation_and_no_invalid_one() {
        let signed = (predicate::SIGNATURE, Valid);
        assert!(passes(&[signed, (predicate::SPDX, UnknownKey)], &[]));
        assert!(!passes(&[signed, (predicate::SPDX, UnknownKey)], &[Requirement::Sbom]));
        assert!(passes(&[(predicate::SPDX, Valid)], &[Requirement::Sbom]));
        assert!(!passes(&[signed], &[Requirement::Provenance]));
        assert!(!passes(&[signed, ("", Invalid)], &[]));
        assert!(!passes(&[(predicate::SIGNATURE, RetiredKey)], &[]));
        assert!(!passes(&[], &[]));
    }
}
