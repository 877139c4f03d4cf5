//! The `[http]` table of a member's configuration.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::Deserialize;
use url::{Host, Url};

/// The settings of the HTTP API and the console.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The listen address. Without TLS, it must be a loopback address.
    pub listen: SocketAddr,
    /// The URL at which browsers reach the API, if it differs from `listen`.
    #[serde(default)]
    pub url: Option<String>,
    /// The server's certificate chain (PEM).
    #[serde(default)]
    pub cert_file: Option<PathBuf>,
    /// The private key of the certificate (PEM).
    #[serde(default)]
    pub key_file: Option<PathBuf>,
}

/// A mistake in the `[http]` table.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// Only one of the TLS files is set.
    #[error("http.cert_file and http.key_file go together: set both or neither")]
    HalfTls,
    /// Tokens would cross the network in the clear.
    #[error(
        "http.listen = \"{0}\" is not a loopback address: set http.cert_file and http.key_file, or \
         listen on 127.0.0.1 behind a proxy that terminates TLS"
    )]
    Plain(SocketAddr),
    /// No link can be built from the listen address.
    #[error(
        "http.listen = \"{0}\" is a wildcard address: set http.url to the URL that browsers use"
    )]
    Wildcard(SocketAddr),
    /// The URL is not an origin.
    #[error(
        "http.url must have the form \"https://HOST[:PORT]\", without a path; \"http://\" is only \
         for a loopback address"
    )]
    Url,
}

impl Config {
    /// Checks the settings, without reading any file.
    pub fn check(&self) -> Result<(), ConfigError> {
        if self.cert_file.is_some() != self.key_file.is_some() {
            return Err(ConfigError::HalfTls);
        }
        if self.cert_file.is_none() && !self.listen.ip().is_loopback() {
            return Err(ConfigError::Plain(self.listen));
        }
        if self.listen.ip().is_unspecified() && self.url.is_none() {
            return Err(ConfigError::Wildcard(self.listen));
        }
        self.base_url(self.listen).map(drop)
    }

    /// Returns the origin of a server that listens on `address`.
    pub(crate) fn base_url(&self, address: SocketAddr) -> Result<String, ConfigError> {
        let scheme = if self.cert_file.is_some() { "https" } else { "http" };
        let text = self.url.clone().unwrap_or_else(|| format!("{scheme}://{address}"));
        let url = Url::parse(&text).map_err(|_| ConfigError::Url)?;

        let origin = url.origin().ascii_serialization();
        let is_private = url.scheme() == "https" || url.scheme() == "http" && is_loopback(&url);
        if !is_private || url.as_str().strip_suffix('/') != Some(origin.as_str()) {
            return Err(ConfigError::Url);
        }
        Ok(origin)
    }
}

/// Returns whether a URL names this machine, whatever DNS answers.
pub(crate) fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(listen: &str, url: Option<&str>, tls: bool) -> Config {
        let file = tls.then_some("/tls.pem");
        let table =
            serde_json::json!({"listen": listen, "url": url, "cert_file": file, "key_file": file});
        serde_json::from_value(table).unwrap()
    }

    #[test]
    fn only_loopback_is_served_without_tls() {
        assert_eq!(config("127.0.0.1:0", None, false).check(), Ok(()));
        assert_eq!(config("[::1]:80", Some("https://a.example/"), false).check(), Ok(()));
        assert_eq!(config("192.0.2.1:443", None, true).check(), Ok(()));
        assert!(matches!(config("0.0.0.0:80", None, false).check(), Err(ConfigError::Plain(_))));
        assert!(matches!(config("0.0.0.0:1", None, true).check(), Err(ConfigError::Wildcard(_))));
    }

    #[test]
    fn the_url_is_a_private_origin() {
        let wrong = [
            "a.example",
            "http://a.example",
            "https://a.example/console",
            "https://user@a.example",
            "https://a.example/#x",
            "file:///",
        ];
        for url in wrong {
            assert_eq!(config("127.0.0.1:0", Some(url), false).check(), Err(ConfigError::Url));
        }
    }
}
