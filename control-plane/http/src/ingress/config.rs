//! The `[ingress]` table of a member's configuration.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::Deserialize;
use towline_proto::v1;
use url::Url;

use crate::config::Config;

/// Maximum length of the domain: that of a host name, less the longest `PORT-ID.`.
const DOMAIN_MAX: usize = 253 - 33;

/// The settings of the ingress, which serves previews and the E2B API.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct IngressConfig {
    /// The listen address. Without TLS, it must be a loopback address.
    pub listen: SocketAddr,
    /// The parent of the host names, with `:PORT` if clients use another port than 443. A name
    /// under `localhost` has the port of `listen` by default.
    pub domain: String,
    /// The certificate chain for `*.DOMAIN` (PEM).
    #[serde(default)]
    pub cert_file: Option<PathBuf>,
    /// The private key of the certificate (PEM).
    #[serde(default)]
    pub key_file: Option<PathBuf>,
    /// Whether public shares open their ports without a token.
    #[serde(default)]
    pub public_previews: bool,
    /// The isolation of sandboxes that the E2B API creates.
    #[serde(default)]
    pub isolation: Option<String>,
    /// Their default number of CPUs.
    #[serde(default)]
    pub cpus: Option<u32>,
    /// Their default memory.
    #[serde(default, deserialize_with = "towline_settings::field::mebibytes")]
    pub memory_mib: Option<u64>,
    /// Their default disk size.
    #[serde(default, deserialize_with = "towline_settings::field::mebibytes")]
    pub disk_mib: Option<u64>,
}

/// A mistake in the `[ingress]` table.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IngressConfigError {
    /// Only one of the TLS files is set.
    #[error("ingress.cert_file and ingress.key_file go together: set both or neither")]
    HalfTls,
    /// Tokens would cross the network in the clear.
    #[error(
        "ingress.listen = \"{0}\" is not a loopback address: set ingress.cert_file and \
         ingress.key_file, or listen on 127.0.0.1 behind a proxy that terminates TLS"
    )]
    Plain(SocketAddr),
    /// The domain is not a DNS name.
    #[error(
        "ingress.domain must be a DNS name in lower case with an optional port, such as \
         \"sandboxes.example.net\" or \"tow.localhost:8443\", without a scheme or `*.`"
    )]
    Domain,
    /// A sandbox's content could be served under the console's name.
    #[error(
        "the console's host name `{0}` is ingress.domain or lies under it, where sandboxes serve \
         their own content: give the ingress a separate domain"
    )]
    Console(String),
    /// The isolation is unknown.
    #[error("ingress.isolation must be \"vm\" or \"process\"")]
    Isolation,
}

impl IngressConfig {
    /// Checks the settings, and that they keep apart from the console's. Reads no file.
    pub fn check(&self, console: Option<&Config>) -> Result<(), IngressConfigError> {
        if self.cert_file.is_some() != self.key_file.is_some() {
            return Err(IngressConfigError::HalfTls);
        }
        if self.cert_file.is_none() && !self.listen.ip().is_loopback() {
            return Err(IngressConfigError::Plain(self.listen));
        }
        if !matches!(self.isolation.as_deref(), None | Some("vm" | "process")) {
            return Err(IngressConfigError::Isolation);
        }
        let has_bad_port = self.domain.contains(':') && self.port().is_none();
        if has_bad_port || !is_domain(self.name()) {
            return Err(IngressConfigError::Domain);
        }

        let url = console.and_then(|console| Url::parse(console.url.as_deref()?).ok());
        let host = url.as_ref().and_then(Url::host_str).unwrap_or_default().trim_end_matches('.');
        if host == self.name() || host.ends_with(&format!(".{}", self.name())) {
            return Err(IngressConfigError::Console(host.to_owned()));
        }
        Ok(())
    }

    /// Returns the domain without its port.
    pub(super) fn name(&self) -> &str {
        self.domain.split(':').next().unwrap_or_default()
    }

    fn port(&self) -> Option<u16> {
        self.domain.split_once(':')?.1.parse().ok().filter(|port| *port != 0)
    }

    /// Returns the address that clients use for an ingress that listens on `local`.
    pub(super) fn address(&self, local: SocketAddr) -> v1::Ingress {
        let is_local = self.name().ends_with(".localhost");
        // Any other domain without a certificate is behind a proxy that has one.
        let is_plain = is_local && self.cert_file.is_none();
        let (scheme, default_port) = if is_plain { ("http", 80) } else { ("https", 443) };

        let port = if is_local { self.port().or(Some(local.port())) } else { self.port() };
        let domain = match port {
            Some(port) if port != default_port => format!("{}:{port}", self.name()),
            _ => self.name().to_owned(),
        };

        // Not every program resolves names under `localhost`.
        let api_url =
            if is_plain { format!("http://{local}") } else { format!("https://api.{domain}") };
        v1::Ingress { api_url, scheme: scheme.into(), domain, allows_public: self.public_previews }
    }
}

fn is_label(label: &str) -> bool {
    (1..=63).contains(&label.len())
        && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        && label.trim_matches('-') == label
}

fn is_domain(name: &str) -> bool {
    let top = name.rsplit_once('.').map(|(_, top)| top);
    name.len() <= DOMAIN_MAX
        && name.split('.').all(is_label)
        && top.is_some_and(|top| top.starts_with(char::is_alphabetic))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn config(listen: &str, domain: &str, tls: bool) -> IngressConfig {
        let file = tls.then_some("/tls.pem");
        let table =
            json!({"listen": listen, "domain": domain, "cert_file": file, "key_file": file});
        from_value(table).unwrap()
    }

    #[test]
    fn only_loopback_is_served_without_tls() {
        assert_eq!(config("0.0.0.0:443", "a.example", true).check(None), Ok(()));
        let plain = config("0.0.0.0:80", "a.example", false).check(None);
        assert!(matches!(plain, Err(IngressConfigError::Plain(_))));
    }

    #[test]
    fn the_domain_is_a_dns_name() {
        let long = format!("{}example", "a.".repeat(110));
        let wrong = [
            "",
            "localhost",
            "*.a.example",
            "A.example",
            "https://a.example",
            "a.example.",
            "a.example/",
            "a.example:",
            "a.example:0",
            "-a.example",
            "127.0.0.1",
            &long,
        ];
        for domain in wrong {
            let checked = config("127.0.0.1:0", domain, false).check(None);
            assert_eq!(checked, Err(IngressConfigError::Domain), "{domain}");
        }
    }

    #[test]
    fn the_console_is_outside_the_domain() {
        let accepts = |url: &str| {
            let console = from_value(json!({"listen": "127.0.0.1:0", "url": url})).unwrap();
            config("127.0.0.1:0", "s.example:8443", false).check(Some(&console)).is_ok()
        };
        assert!(accepts("https://console.example") && accepts("https://xs.example"));
        for url in ["https://s.example", "https://API.s.example:8443", "https://a.b.s.example."] {
            assert!(!accepts(url), "{url}");
        }
    }

    #[test]
    fn the_address_is_the_one_that_clients_use() {
        let cases = [
            ("tow.localhost", false, "http tow.localhost:7 http://127.0.0.1:7"),
            ("tow.localhost", true, "https tow.localhost:7 https://api.tow.localhost:7"),
            ("a.example", false, "https a.example https://api.a.example"),
            ("a.example:443", true, "https a.example https://api.a.example"),
            ("a.example:8443", true, "https a.example:8443 https://api.a.example:8443"),
        ];
        for (domain, tls, expected) in cases {
            let address = config("127.0.0.1:0", domain, tls).address(([127, 0, 0, 1], 7).into());
            assert_eq!([address.scheme, address.domain, address.api_url].join(" "), expected);
        }
    }
}
