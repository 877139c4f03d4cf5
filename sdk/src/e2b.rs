//! The names and keys that E2B's SDKs use for a cluster.

use std::collections::BTreeMap;

use towline_proto::v1;
use towline_rpc::enroll::JoinToken;

use crate::scoped::ScopedToken;

/// The template of a sandbox whose creator names none.
pub const DEFAULT_TEMPLATE: &str = "base";
/// Older SDKs accept only keys that have this prefix, followed by hexadecimal digits.
const KEY_PREFIX: &str = "e2b_";

/// Returns the SDKs' environment variables. One without a value must not be set.
pub fn variables(
    token: &ScopedToken,
    ingress: &v1::Ingress,
) -> BTreeMap<&'static str, Option<String>> {
    let text = token.to_string();
    let credential = text.split('@').next().unwrap_or_default();
    // The SDKs derive their URLs from the domain only with TLS.
    let is_derived = ingress.api_url == format!("https://api.{}", ingress.domain);
    let url = if is_derived { None } else { Some(ingress.api_url.clone()) };

    BTreeMap::from([
        ("E2B_API_KEY", Some(format!("{KEY_PREFIX}{}", hex::encode(credential)))),
        ("E2B_API_URL", url.clone()),
        ("E2B_DOMAIN", Some(ingress.domain.clone())),
        ("E2B_SANDBOX_URL", url),
    ])
}

/// Returns the token in an API key, without its addresses. The key may also be the token itself.
pub fn token_in_key(key: &str) -> Option<String> {
    let text = match key.strip_prefix(KEY_PREFIX) {
        Some(digits) => String::from_utf8(hex::decode(digits).ok()?).ok()?,
        None => key.to_owned(),
    };
    let credential = text.split('@').next()?;
    credential.parse::<JoinToken>().ok()?;
    Some(credential.to_owned())
}

/// Returns the name of a template's image or checkpoint. E2B's tag `default` stands for no tag.
pub fn without_default_tag(template: &str) -> &str {
    template.strip_suffix(":default").unwrap_or(template)
}

#[cfg(test)]
mod tests {
    use towline_proto::ids::TokenId;

    use super::*;

    #[test]
    fn a_key_holds_a_token_and_urls_are_set_only_without_tls() {
        let credential =
            format!("tow1.{}.secret.{}", TokenId::from_bytes([7; 16]), "ab".repeat(32));
        let token: ScopedToken = format!("{credential}@a.example:1").parse().unwrap();
        let with_url = |api_url: &str| {
            let api_url = api_url.to_owned();
            let domain = "a.example:8443".to_owned();
            variables(&token, &v1::Ingress { api_url, domain, ..Default::default() })
        };
        let secure = with_url("https://api.a.example:8443");
        assert_eq!(secure["E2B_API_URL"], None);
        assert!(with_url("http://127.0.0.1:8443")["E2B_SANDBOX_URL"].is_some());
        for key in [secure["E2B_API_KEY"].clone().unwrap(), token.to_string()] {
            assert_eq!(token_in_key(&key).as_ref(), Some(&credential));
        }
        for key in ["", "e2b_", "e2b_0", "e2b_ff", &format!("e2b_{}", "0".repeat(40))] {
            assert_eq!(token_in_key(key), None, "{key}");
        }
    }
}
