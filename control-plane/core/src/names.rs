//! Sandbox names: validation, and generation from the sandbox id.

use towline_proto::ids::SandboxId;

use crate::random::fingerprint;
use crate::refusal::{Refusal, excerpt};

const ADJECTIVES: [&str; 32] = [
    "able", "amber", "brave", "brisk", "calm", "clear", "coral", "crisp", "dapper", "eager",
    "early", "fair", "fleet", "fond", "gentle", "glad", "keen", "kind", "light", "lively", "lucky",
    "mellow", "merry", "neat", "noble", "plain", "quick", "quiet", "sunny", "swift", "vivid",
    "warm",
];
const NOUNS: [&str; 32] = [
    "anchor", "barge", "bay", "beacon", "bridge", "buoy", "cape", "cove", "current", "dinghy",
    "dock", "ferry", "fjord", "harbor", "helm", "island", "jetty", "keel", "lagoon", "mast", "oar",
    "otter", "pier", "pilot", "reef", "rudder", "sail", "shore", "skiff", "tide", "tug", "wharf",
];

/// An alphabet without easily confused letters.
const LETTERS: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";
const SUFFIX_LEN: usize = 5;

/// Maximum length of a name.
const NAME_MAX: usize = 63;

/// Validates a requested name.
pub(crate) fn check(name: &str) -> Result<(), Refusal> {
    let starts_well = name.bytes().next().is_some_and(|b| b.is_ascii_alphanumeric());
    let is_plain = name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
    if name.len() > NAME_MAX || !starts_well || !is_plain {
        return Err(Refusal::invalid(format!(
            "invalid sandbox name `{}`: use 1 to {NAME_MAX} letters, digits, `-`, `_` or `.`, \
             starting with a letter or digit",
            excerpt(name)
        )));
    }
    if name.starts_with(SandboxId::PREFIX) {
        return Err(Refusal::invalid(format!(
            "invalid sandbox name `{name}`: the prefix `{}` is reserved for ids",
            SandboxId::PREFIX
        )));
    }
    Ok(())
}

/// Generates a name from an id. A nonzero `attempt` adds a suffix, to resolve collisions.
pub(crate) fn from_id(id: SandboxId, attempt: u32) -> String {
    let hash = fingerprint(id.as_bytes());
    let adjective = ADJECTIVES[(hash % 32) as usize];
    let noun = NOUNS[(hash >> 8) as usize % 32];
    match attempt {
        0 => format!("{adjective}-{noun}"),
        n => format!("{adjective}-{noun}-{}", n + 1),
    }
}

/// Generates a name that is unlikely to collide. In a large cluster most short names are taken.
pub(crate) fn long_from_id(id: SandboxId) -> String {
    let mut rest = fingerprint(id.as_bytes()) >> 16;
    let mut name = from_id(id, 0) + "-";
    for _ in 0..SUFFIX_LEN {
        name.push(char::from(LETTERS[(rest % 32) as usize]));
        rest /= 32;
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_names_are_valid_and_deterministic() {
        for n in 0..100 {
            let id = SandboxId::from_parts(n, [7; 10]);
            check(&from_id(id, 0)).unwrap();
            check(&from_id(id, 7)).unwrap();
            check(&long_from_id(id)).unwrap();
            assert_eq!(from_id(id, 0), from_id(id, 0));
        }
    }

    #[test]
    fn invalid_names_are_refused() {
        for bad in ["", "-a", "a b", "a/b", "ü", &"x".repeat(64), "sbx_1", "a\u{1b}[0m"] {
            assert!(check(bad).is_err(), "{bad}");
        }
    }
}
