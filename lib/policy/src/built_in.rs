//! The built-in policies, and the names of all policies.

use std::sync::LazyLock;

use crate::lists::{self, HOST_LISTS};

/// The names of the built-in policies. The first is the default.
pub const BUILT_IN: [&str; 3] = ["public", "dev", "none"];
/// Maximum length of a policy's name.
const NAME_MAX: usize = 63;

/// The policy `dev`. It spells out the lists, so that programs of any release can read it.
static DEV: LazyLock<String> = LazyLock::new(|| {
    format!(
        "# Common package registries and git hosts: every host list. Several also accept uploads.\n\
         # A policy can name the lists that it needs, as in `include = [\"git\", \"go\"]`.\n{}",
        lists::document(HOST_LISTS)
    )
});

/// Returns the document of a built-in policy.
pub fn built_in(name: &str) -> Option<&'static str> {
    match name {
        "public" => Some("# The public internet.\n[egress]\nallow = [\"*\"]\n"),
        "dev" => Some(DEV.as_str()),
        "none" => Some("# No network access.\n[egress]\ndeny = [\"*\"]\n"),
        _ => None,
    }
}

/// The error for an invalid policy name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not a policy name: use 1 to {NAME_MAX} lower-case letters, digits, `-` and `_`, \
     starting with a letter or digit"
)]
pub struct NameError(String);

/// Checks the syntax of a policy's name.
pub fn check_policy_name(name: &str) -> Result<(), NameError> {
    let is_valid = (1..=NAME_MAX).contains(&name.len())
        && !name.starts_with(['-', '_'])
        && name.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'));
    if is_valid { Ok(()) } else { Err(NameError(crate::excerpt(name))) }
}
