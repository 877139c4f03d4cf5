//! The paths that release ff3057d6 added to `towline_attest`.

use towline_attest::predicate::{
    CYCLONEDX as _, HARDENING as _, PROVENANCE as _, REBASE as _, SIGNATURE as _, SPDX as _,
    VULNERABILITIES as _, is as _, is_sbom as _, name as _,
};
use towline_attest::{
    BUNDLE_MAX as _, Bundle as _, BundleError as _, KeyError as _, PublicKey as _,
    STATEMENT_MAX as _, SigningKey as _, Statement as _, TrustedKey as _, Verdict as _, check as _,
};

methods! {
    towline_attest::Bundle:
    claimed_key, encode, parse, parse_envelope, parse_simple_signing, predicate, predicate_type,
    statement
}
methods! { towline_attest::PublicKey: all_from_pem, from_der, from_pem, id, to_der, to_pem }
methods! { towline_attest::SigningKey: from_pkcs8, generate, public_key, sign_statement }
methods! { towline_attest::Statement: encode, parse }
