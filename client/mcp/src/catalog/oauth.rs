//! The settings with which a user signs in to a remote server.

use serde::{Deserialize, Serialize};
use url::Url;

use super::EntryError;

/// Maximum number of scopes.
const SCOPES_MAX: usize = 256;
/// Maximum length in bytes of each text.
const TEXT_MAX: usize = 2048;

/// The OAuth settings of an entry. Most servers need none, because their metadata has the rest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct OAuth {
    /// A client that is registered already. Without it, each sign-in registers a new one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_id: Option<String>,
    /// The password of that client. Only the user's machine reads it, so it is not a secret's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<String>,
    /// The scopes to ask for, instead of those that the server suggests.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub scopes: Vec<String>,
    /// The loopback address to which the browser returns, if the client's registration fixes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redirect_uri: Option<String>,
}

impl OAuth {
    pub(super) fn check(&self) -> Result<(), EntryError> {
        if self.scopes.len() > SCOPES_MAX {
            return Err(EntryError::TooMany("oauth.scopes", SCOPES_MAX));
        }
        let texts = [&self.client_id, &self.client_secret, &self.redirect_uri];
        if texts.into_iter().flatten().chain(&self.scopes).any(|text| text.len() > TEXT_MAX) {
            return Err(EntryError::TooLong("oauth", TEXT_MAX));
        }

        if self.client_secret.is_some() && self.client_id.is_none() {
            return Err(EntryError::Shape("`oauth.client_secret`", "given with a `client_id`"));
        }
        if self.scopes.iter().any(|scope| scope.is_empty() || scope.contains(char::is_whitespace)) {
            return Err(EntryError::Shape("each of `oauth.scopes`", "one word"));
        }
        if self.redirect_uri.as_deref().is_some_and(|uri| !is_loopback_uri(uri)) {
            let example = "a loopback address such as `http://localhost:8080/callback`";
            return Err(EntryError::Shape("`oauth.redirect_uri`", example));
        }
        Ok(())
    }
}

/// Returns whether a browser that opens this address reaches a listener on its own machine.
fn is_loopback_uri(text: &str) -> bool {
    let Ok(url) = Url::parse(text) else { return false };
    let is_loopback = matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]"));
    url.scheme() == "http" && is_loopback && url.port() != Some(0)
}

#[cfg(test)]
mod tests {
    use crate::catalog::parse;

    fn entry(settings: &str) -> String {
        format!("[servers.a]\nurl = 'https://a.example/mcp'\n{settings}")
    }

    #[test]
    fn empty_settings_survive_being_written() {
        let entry = &parse(&entry("oauth = {}")).unwrap()["a"];
        assert!(entry.oauth.is_some());
        assert_eq!(toml::from_str(&toml::to_string(entry).unwrap()).as_ref(), Ok(entry));
    }

    #[test]
    fn a_client_can_come_from_configuration_values() {
        let settings = "oauth = { client_id = '{{id}}', client_secret = '{{password}}' }\n\
                        config = { id = { value = 'me' }, password = {} }";
        let oauth = parse(&entry(settings)).unwrap()["a"].resolved().oauth.unwrap();
        assert_eq!((oauth.client_id.as_deref(), oauth.client_secret), (Some("me"), None));
    }

    #[test]
    fn unusable_settings_are_refused() {
        assert!(parse(&entry("oauth.redirect_uri = 'http://localhost:8787/callback'")).is_ok());
        for settings in [
            "oauth.redirect_uri = 'http://a.example/callback'",
            "oauth.redirect_uri = 'cursor://localhost/callback'",
            "oauth.client_secret = 'a'",
            "oauth.scopes = ['read write']",
        ] {
            assert!(parse(&entry(settings)).is_err(), "{settings}");
        }
        assert!(parse("[servers.a]\nimage = 'a:1'\noauth = {}").is_err());
        assert!(parse("[servers.a]\nurl = 'http://a.example'\noauth = {}").is_err());
    }
}
