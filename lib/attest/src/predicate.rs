//! The predicate types of statements.

/// A plain signature of the image, as `cosign sign` writes it. Its predicate is empty.
pub const SIGNATURE: &str = "https://sigstore.dev/cosign/sign/v1";
/// SLSA provenance, version 1.
pub const PROVENANCE: &str = "https://slsa.dev/provenance/v1";
/// An SBOM in CycloneDX's format.
pub const CYCLONEDX: &str = "https://cyclonedx.org/bom";
/// An SBOM in SPDX's format.
pub const SPDX: &str = "https://spdx.dev/Document";
/// The result of a vulnerability scan.
pub const VULNERABILITIES: &str = "https://in-toto.io/attestation/vulns/v0.1";
/// The result of hardening an image, as the client reported it.
pub const HARDENING: &str = "urn:towline:attestation:hardening:v1";
/// The result of rebasing an image, as the client reported it.
pub const REBASE: &str = "urn:towline:attestation:rebase:v1";

/// Returns whether a predicate type is `wanted`, or a version of it such as
/// `https://cyclonedx.org/bom/v1.6`.
pub fn is(predicate_type: &str, wanted: &str) -> bool {
    predicate_type.strip_prefix(wanted).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns whether a predicate type is that of an SBOM.
pub fn is_sbom(predicate_type: &str) -> bool {
    is(predicate_type, CYCLONEDX) || is(predicate_type, SPDX)
}

/// Returns a short name for a known predicate type, and any other type unchanged.
pub fn name(predicate_type: &str) -> &str {
    let names = [
        (SIGNATURE, "signature"),
        (PROVENANCE, "provenance"),
        (CYCLONEDX, "CycloneDX SBOM"),
        (SPDX, "SPDX SBOM"),
        (VULNERABILITIES, "scan"),
        (HARDENING, "hardening result"),
        (REBASE, "rebase result"),
    ];
    let known = names.into_iter().find(|(known, _)| is(predicate_type, known));
    known.map_or(predicate_type, |(_, name)| name)
}
