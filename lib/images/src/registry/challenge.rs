//! Parser for a registry's `WWW-Authenticate` header.

use http_auth::ChallengeRef;
use http_auth::parser::ChallengeParser;

/// Maximum length of a header that is parsed.
const HEADER_MAX: usize = 8 << 10;
/// Maximum number of challenges parsed from one header.
const CHALLENGES_MAX: usize = 8;

/// A supported authentication scheme that a registry offers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Challenge {
    /// Username and password with each request.
    Basic,
    /// A token from a token service.
    Bearer {
        /// The token service's URL.
        realm: String,
        /// The `service` parameter for the token request.
        service: Option<String>,
        /// The required scope.
        scope: Option<String>,
    },
}

/// Returns the supported challenges in a header, Bearer first. Malformed ones are ignored.
pub(crate) fn challenges(header: &str) -> Vec<Challenge> {
    if header.len() > HEADER_MAX {
        return Vec::new();
    }
    let parsed = ChallengeParser::new(header).map_while(Result::ok).take(CHALLENGES_MAX);
    let mut known: Vec<_> = parsed.filter_map(|challenge| known(&challenge)).collect();
    known.sort_by_key(|challenge| *challenge == Challenge::Basic);
    known
}

fn known(challenge: &ChallengeRef<'_>) -> Option<Challenge> {
    if challenge.scheme.eq_ignore_ascii_case("basic") {
        return Some(Challenge::Basic);
    }
    if !challenge.scheme.eq_ignore_ascii_case("bearer") {
        return None;
    }
    let service = parameter(challenge, "service");
    let scope = parameter(challenge, "scope");
    Some(Challenge::Bearer { realm: parameter(challenge, "realm")?, service, scope })
}

/// Returns a challenge's parameter, unless it is missing or empty.
fn parameter(challenge: &ChallengeRef<'_>, name: &str) -> Option<String> {
    let (_, value) = challenge.params.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?;
    Some(value.to_unescaped()).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bearer_is_preferred_over_basic() {
        let header = r#"Basic realm="x", Bearer realm="https://auth/token",service="r",scope="repository:a/b:pull,push""#;
        let found = challenges(header);
        let bearer = Challenge::Bearer {
            realm: "https://auth/token".into(),
            service: Some("r".into()),
            scope: Some("repository:a/b:pull,push".into()),
        };
        assert_eq!(found, [bearer, Challenge::Basic]);
    }

    #[test]
    fn unknown_and_malformed_challenges_are_ignored() {
        assert_eq!(challenges("Basic realm=\"Registry Realm\""), [Challenge::Basic]);
        for header in ["", "Digest realm=\"x\"", "Bearer service=\"x\"", "Bearer realm=", "\u{0}"] {
            assert_eq!(challenges(header), [], "{header:?}");
        }
        assert_eq!(challenges(&format!("Basic realm=\"{}\"", "x".repeat(9000))), []);
    }
}
