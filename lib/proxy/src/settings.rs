//! Reads `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY`, and selects a destination's
//! proxy.

use std::fmt;
use std::net::IpAddr;

use http::{HeaderValue, Uri};
use hyper_util::client::proxy::matcher::Matcher;
use parking_lot::Mutex;

use crate::ProxyError;

/// The variables for each kind of destination. The first that is not empty applies.
const HTTPS_VARIABLES: [&str; 4] = ["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"];
const HTTP_VARIABLES: [&str; 4] = ["HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy"];
const NO_PROXY_VARIABLES: [&str; 2] = ["NO_PROXY", "no_proxy"];

/// Settings that replace those of the process's environment.
static INHERITED: Mutex<Option<Proxies>> = Mutex::new(None);

type Setting = Option<Result<Proxy, ProxyError>>;

/// The proxy settings of a process. The default has no proxy.
#[derive(Debug, Clone, Default)]
pub struct Proxies {
    https: Setting,
    http: Setting,
    no_proxy: Vec<String>,
}

impl Proxies {
    /// Reads the process's environment, or what [`Self::inherit`] has put in its place.
    pub fn from_env() -> Self {
        let inherited = INHERITED.lock().clone();
        inherited.unwrap_or_else(|| Self::from_variables(|name| std::env::var(name).ok()))
    }

    /// Returns the environment's variables for tunnels as `NAME=VALUE`, or nothing if it names no
    /// proxy. They must not be logged.
    pub fn variables() -> Vec<String> {
        let mut variables: Vec<String> =
            HTTPS_VARIABLES.into_iter().filter_map(variable_pair).collect();
        if !variables.is_empty() {
            variables.extend(NO_PROXY_VARIABLES.into_iter().filter_map(variable_pair));
        }
        variables
    }

    /// Replaces this process's settings with the [`Self::variables`] of another, if it has any. For
    /// a background process that outlives the shell that started it.
    pub fn inherit(variables: &[String]) {
        if variables.is_empty() {
            return;
        }
        let proxies = Self::from_variables(|name| {
            let mut pairs = variables.iter().filter_map(|pair| pair.split_once('='));
            pairs.find(|(key, _)| *key == name).map(|(_, value)| value.to_owned())
        });
        *INHERITED.lock() = Some(proxies);
    }

    /// Reads the variables that `get` returns by name.
    pub fn from_variables(get: impl Fn(&str) -> Option<String>) -> Self {
        let (_, no_proxy) = first_set(&NO_PROXY_VARIABLES, &get).unwrap_or_default();
        let no_proxy = no_proxy.split([',', ' ']).filter(|entry| !entry.is_empty());
        Self {
            https: read_setting(&HTTPS_VARIABLES, &get),
            http: read_setting(&HTTP_VARIABLES, &get),
            no_proxy: no_proxy.map(str::to_owned).collect(),
        }
    }

    /// Returns the proxy for HTTPS and for tunnels, whatever the destination.
    pub fn https(&self) -> Result<Option<&Proxy>, ProxyError> {
        selected(&self.https)
    }

    /// Returns the proxy for HTTPS or a tunnel to this destination.
    pub fn for_https(&self, host: &str, port: u16) -> Result<Option<&Proxy>, ProxyError> {
        if self.is_exempt(host, port) { Ok(None) } else { selected(&self.https) }
    }

    /// Returns the proxy for plain HTTP to this destination.
    pub fn for_http(&self, host: &str, port: u16) -> Result<Option<&Proxy>, ProxyError> {
        if self.is_exempt(host, port) { Ok(None) } else { selected(&self.http) }
    }

    /// Returns whether `host` is the host of a configured proxy.
    pub fn is_proxy_host(&self, host: &str) -> bool {
        let mut proxies = [&self.https, &self.http].into_iter().flatten().flatten();
        proxies.any(|proxy| proxy.host.eq_ignore_ascii_case(host))
    }

    /// Returns whether a destination is never proxied: it is this machine, or is in `NO_PROXY`.
    pub fn is_exempt(&self, host: &str, port: u16) -> bool {
        let host = without_brackets(host).trim_end_matches('.').to_ascii_lowercase();
        if is_local(&host) || self.no_proxy.iter().any(|entry| entry == "*") {
            return true;
        }

        // The matcher knows neither ports nor `*.example.com`, which Go programs accept.
        let entries = self.no_proxy.iter().filter_map(|entry| host_for_port(entry, port));
        let entries: Vec<&str> = entries.map(|entry| entry.trim_start_matches('*')).collect();
        let matcher = Matcher::builder().all("http://proxy").no(entries.join(",")).build_lossy();
        let uri = format!("https://{}", authority(&host, port)).parse::<Uri>();
        uri.is_ok_and(|uri| matcher.intercept(&uri).is_none())
    }
}

/// Returns a variable of this process as `NAME=VALUE`, unless it is unset or empty.
fn variable_pair(name: &str) -> Option<String> {
    let value = std::env::var(name).ok().filter(|value| !value.is_empty())?;
    Some(format!("{name}={value}"))
}

/// Returns the first of these variables that is not blank, with its value.
fn first_set(
    names: &[&'static str],
    get: impl Fn(&str) -> Option<String>,
) -> Option<(&'static str, String)> {
    let mut variables = names.iter().filter_map(|name| Some((*name, get(name)?)));
    variables.find(|(_, value)| !value.trim().is_empty())
}

/// Parses the proxy in the first of these variables that is not blank.
fn read_setting(names: &[&'static str], get: impl Fn(&str) -> Option<String>) -> Setting {
    let (variable, value) = first_set(names, get)?;
    Some(Proxy::parse(variable, value.trim()).ok_or(ProxyError::Invalid { variable }))
}

fn selected(setting: &Setting) -> Result<Option<&Proxy>, ProxyError> {
    setting.as_ref().map(|proxy| proxy.as_ref().map_err(Clone::clone)).transpose()
}

fn is_local(host: &str) -> bool {
    match host.parse::<IpAddr>().map(|address| address.to_canonical()) {
        Ok(address) => address.is_loopback() || address.is_unspecified(),
        Err(_) => host == "localhost" || host.ends_with(".localhost"),
    }
}

/// Returns a `NO_PROXY` entry without its port, or `None` if it is for another port.
fn host_for_port(entry: &str, port: u16) -> Option<&str> {
    match entry.rsplit_once(':') {
        Some((host, only)) if !host.contains(':') || host.ends_with(']') => {
            (only.parse::<u16>() == Ok(port)).then(|| without_brackets(host))
        }
        _ => Some(without_brackets(entry)),
    }
}

fn without_brackets(host: &str) -> &str {
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

/// Returns `host:port`, with an IPv6 address in brackets.
pub(crate) fn authority(host: &str, port: u16) -> String {
    let host = without_brackets(host);
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// A proxy server. It displays as `host:port`.
#[derive(Clone)]
pub struct Proxy {
    pub(crate) variable: &'static str,
    pub(crate) scheme: String,
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) authorization: Option<HeaderValue>,
    url: String,
}

impl Proxy {
    /// Parses `[SCHEME://][USER:PASSWORD@]HOST[:PORT][/]`.
    fn parse(variable: &'static str, text: &str) -> Option<Self> {
        let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));

        // Passwords are often written without escapes, and may contain an `@`. Split at the last one,
        // so that no part of a password ends up in the host, which error messages quote.
        let (user_info, address) = match rest.rsplit_once('@') {
            Some((user_info, address)) => (format!("{}@", escape(user_info)), address),
            None => (String::new(), rest),
        };
        let scheme = scheme.to_ascii_lowercase();
        let url = format!("{scheme}://{user_info}{address}");

        // hyper-util parses a proxy's URL only inside a matcher, so ask one for any destination.
        let matcher = Matcher::builder().all(&url).build_strict().ok()?;
        let parsed = matcher.intercept(&Uri::from_static("https://any"))?;
        let address = parsed.uri().authority()?;
        let port = match (address.port_u16(), scheme.as_str()) {
            (Some(port), _) => port,
            // The address has a port, but not a valid one.
            _ if address.as_str() != address.host() => return None,
            (None, "http") => 80,
            (None, "https") => 443,
            (None, _) => 1080,
        };

        let host = without_brackets(address.host()).to_owned();
        let authorization = parsed.basic_auth().cloned();
        if host.is_empty() {
            return None;
        }
        Some(Self { variable, scheme, host, port, authorization, url })
    }

    /// Returns the proxy's name or address.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the proxy's URL for an HTTP client. It must not be logged.
    pub fn url_with_credentials(&self) -> &str {
        &self.url
    }

    /// Returns the value of `Proxy-Authorization`, if there are credentials. It must not be logged.
    #[doc(hidden)] // internal
    pub fn authorization(&self) -> Option<&HeaderValue> {
        self.authorization.as_ref()
    }

    /// Returns the error for a response with status 407.
    pub fn unauthorized(&self) -> ProxyError {
        let with_credentials = self.authorization.is_some();
        ProxyError::Unauthorized {
            proxy: self.to_string(),
            variable: self.variable,
            with_credentials,
        }
    }
}

/// Percent-encodes the characters of `USER:PASSWORD` that a URL does not allow. Escapes stay.
fn escape(user_info: &str) -> String {
    let mut escaped = String::new();
    for byte in user_info.bytes() {
        if byte.is_ascii_alphanumeric() || b"%:-._~".contains(&byte) {
            escaped.push(char::from(byte));
        } else {
            escaped.push_str(&format!("%{byte:02X}"));
        }
    }
    escaped
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&authority(&self.host, self.port))
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proxy({}://{self})", self.scheme)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn proxies(variables: &[(&str, &str)]) -> Proxies {
        Proxies::from_variables(|name| {
            variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned())
        })
    }

    pub(crate) fn proxy(url: &str) -> Proxy {
        proxies(&[("HTTPS_PROXY", url)]).https().unwrap().unwrap().clone()
    }

    #[test]
    fn every_spelling_of_a_proxy_is_read() {
        for (url, address) in [
            ("http://proxy.corp:3128/", "proxy.corp:3128"),
            ("proxy.corp:3128", "proxy.corp:3128"),
            (" HTTP://localhost:3128\n", "localhost:3128"),
            ("alice:s3cret@10.0.0.1", "10.0.0.1:80"),
            ("http://[fd00::1]:8080", "[fd00::1]:8080"),
            ("https://proxy.corp", "proxy.corp:443"),
            ("socks5h://proxy.corp", "proxy.corp:1080"),
        ] {
            assert_eq!(proxy(url).to_string(), address);
        }
    }

    #[test]
    fn specific_and_upper_case_variables_win() {
        let host = |found: Result<Option<&Proxy>, _>| found.unwrap().map(Proxy::to_string);
        let set = proxies(&[("HTTPS_PROXY", ""), ("https_proxy", "a:1"), ("ALL_PROXY", "b:1")]);
        assert_eq!(host(set.for_https("x", 443)).as_deref(), Some("a:1"));
        assert_eq!(host(set.for_http("x", 80)).as_deref(), Some("b:1"));
        assert_eq!(host(proxies(&[("HTTP_PROXY", "a:1")]).for_https("x", 443)), None);
    }

    #[test]
    fn credentials_are_decoded_and_never_shown() {
        for url in ["http://alice:s3%40cr%23t%2F@proxy:1", "alice:s3@cr#t/@proxy:1"] {
            let proxy = proxy(url);
            // alice:s3@cr#t/
            assert_eq!(proxy.authorization.clone().unwrap(), "Basic YWxpY2U6czNAY3IjdC8=");
            let shown = format!("{proxy} {proxy:?} {}", proxy.unauthorized());
            assert!(!shown.contains("s3") && !shown.contains("alice"), "{shown}");
        }
        for url in ["http://alice:s3cret", "ftp://a:s3cret@b", "http://", "a b:1", "proxy:99999"] {
            let error = proxies(&[("https_proxy", url)]).https().unwrap_err();
            assert_eq!(error, ProxyError::Invalid { variable: "https_proxy" }, "{url}");
        }
    }

    #[test]
    fn loopback_and_no_proxy_entries_are_exempt() {
        let list =
            "a.example, .b.example *.c.example,d.example:5000,10.0.0.0/8,fd00::1,[fd00::2]:443";
        let set = proxies(&[("HTTPS_PROXY", "proxy:1"), ("no_proxy", list)]);
        let local = ["localhost", "x.LOCALHOST.", "127.0.0.9", "[::1]", "::ffff:127.0.0.1"];
        let names = ["A.example.", "x.a.example", "b.example", "x.b.example", "x.c.example"];
        for host in local.into_iter().chain(names).chain(["10.1.2.3", "[fd00::1]", "fd00::2"]) {
            assert!(set.for_https(host, 443).unwrap().is_none(), "{host}");
        }
        for host in ["xa.example", "d.example", "11.0.0.1", "fd00::3"] {
            assert!(set.for_https(host, 443).unwrap().is_some(), "{host}");
        }
        assert!(set.is_exempt("d.example", 5000));
        assert!(proxies(&[("NO_PROXY", "*")]).is_exempt("11.0.0.1", 443));
    }
}
