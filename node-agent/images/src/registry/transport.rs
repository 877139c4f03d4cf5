//! Sends single HTTP requests, subject to the address policy. It neither follows redirects nor adds
//! credentials.
//!
//! Each pull or push has its own clients, so users never share a connection. A custom resolver
//! ensures that only allowed addresses are dialled.

use std::error::Error as StdError;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, Request, Response, Url};
use rustls::{ClientConfig, RootCertStore};
use tokio::time::timeout;

use super::address_policy::{self, Class, PrivateRegistries};
use super::error::PullError;
use super::retry::{MIN_BYTES_PER_WINDOW, RetryPolicy};

/// Environment variables that configure proxies. Proxy hosts are exempt from the address policy.
const PROXY_VARIABLES: [&str; 6] =
    ["HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy"];

/// Timeout of a DNS lookup.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum number of headers in a response.
const HEADERS_MAX: usize = 100;

/// Sends the requests of one pull or push.
#[derive(Debug)]
pub(crate) struct Transport {
    client: Client,
    /// Client without a read timeout, because the response starts only after the whole body is
    /// sent.
    uploads: Client,
    most: Class,
}

impl Transport {
    /// Classifies the registry's address and builds clients that refuse any more private address.
    pub(crate) async fn to(
        host: &str,
        port: u16,
        private: &PrivateRegistries,
        retry: &RetryPolicy,
    ) -> Result<Transport, PullError> {
        let most = class_of(host, port).await?;
        if most > Class::Public && !private.allows(host, port) {
            let hint = "; the node's operator can list it in `private_registries`";
            let what = format!("{most}");
            return Err(PullError::Blocked { host: host.to_owned(), what, hint });
        }
        let tls = tokio::task::spawn_blocking(tls).await.map_err(|_| PullError::Interrupted)??;
        let builder = || {
            let builder = Client::builder()
                .user_agent(concat!("towline/", env!("CARGO_PKG_VERSION")))
                .tls_backend_preconfigured(tls.clone())
                .dns_resolver(Arc::new(Resolver { most, proxies: proxies() }))
                .redirect(Policy::none())
                .referer(false)
                .retry(reqwest::retry::never())
                .http1_only()
                .http1_max_headers(HEADERS_MAX)
                .connect_timeout(retry.connect);
            // A proxy cannot reach this machine's loopback interface.
            if most == Class::Loopback { builder.no_proxy() } else { builder }
        };
        let made =
            |builder: ClientBuilder| builder.build().map_err(|error| unreachable(host, error));
        let client = made(builder().read_timeout(retry.read))?;
        Ok(Transport { client, uploads: made(builder())?, most })
    }

    /// Returns whether the registry runs on this machine.
    pub(crate) fn is_loopback(&self) -> bool {
        self.most == Class::Loopback
    }

    /// Sends a request and waits for the response headers.
    pub(crate) async fn send(&self, request: Request) -> Result<Response, PullError> {
        let host = display_host(request.url());
        self.check(request.url())?;
        self.client.execute(request).await.map_err(|error| failed(&host, error))
    }

    /// Sends a request with a body of `length` bytes, of which `bytes_sent` counts those sent. The
    /// request times out if the body stalls, or if the registry takes too long to respond after the
    /// last byte.
    pub(crate) async fn upload(
        &self,
        request: Request,
        bytes_sent: &AtomicU64,
        length: u64,
        retry: &RetryPolicy,
    ) -> Result<Response, PullError> {
        let host = display_host(request.url());
        self.check(request.url())?;
        let mut sending = std::pin::pin!(self.uploads.execute(request));
        let mut before = 0;
        let mut bound = retry.window;
        loop {
            if let Ok(answer) = timeout(bound, &mut sending).await {
                return answer.map_err(|error| failed(&host, error));
            }
            let now = bytes_sent.load(Ordering::Relaxed);
            if now < length && now - before < MIN_BYTES_PER_WINDOW {
                return Err(PullError::Slow { host, what: "transfer stalled" });
            }
            if now == length && before == length {
                return Err(PullError::Slow { host, what: "no response to the upload" });
            }
            bound = if now == length { retry.settle } else { retry.window };
            before = now;
        }
    }

    /// Applies the address policy to an IP literal, which bypasses the resolver.
    fn check(&self, url: &Url) -> Result<(), PullError> {
        let address: IpAddr = match url.host() {
            Some(url::Host::Ipv4(address)) => address.into(),
            Some(url::Host::Ipv6(address)) => address.into(),
            Some(url::Host::Domain(_)) => return Ok(()),
            None => {
                let why = "URL has no host".into();
                return Err(PullError::Protocol { host: display_host(url), why });
            }
        };
        match address_policy::class(address) {
            Some(class) if class <= self.most => Ok(()),
            class => Err(PullError::blocked(&display_host(url), class, "")),
        }
    }
}

/// Formats a URL's `host` or `host:port` for messages.
pub(crate) fn display_host(url: &Url) -> String {
    let host = url.host_str().unwrap_or("no host");
    url.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"))
}

/// Returns the class of the registry that the user named: that of its most public address.
async fn class_of(host: &str, port: u16) -> Result<Class, PullError> {
    let blocked = || PullError::blocked(host, None, "");
    if let Ok(address) = host.parse::<IpAddr>() {
        return address_policy::class(address).ok_or_else(blocked);
    }
    if address_policy::is_local_name(host) {
        return Ok(Class::Loopback);
    }
    match resolve(host, port).await {
        Ok(addresses) => {
            addresses.iter().filter_map(|a| address_policy::class(a.ip())).min().ok_or_else(blocked)
        }
        // A machine behind a proxy often has no DNS. The proxy then enforces access.
        Err(_) if !proxies().is_empty() => Ok(Class::Public),
        Err(source) => Err(PullError::UnknownHost { host: host.to_owned(), source }),
    }
}

async fn resolve(host: &str, port: u16) -> std::io::Result<Vec<SocketAddr>> {
    let found = tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host((host, port))).await;
    found.map_err(|_| std::io::Error::from(std::io::ErrorKind::TimedOut))?.map(Iterator::collect)
}

/// Returns the hosts of the proxies configured in the environment.
fn proxies() -> Vec<String> {
    let set = PROXY_VARIABLES.iter().filter_map(|name| std::env::var(name).ok());
    set.filter(|text| !text.is_empty())
        .filter_map(|text| {
            let url = Url::parse(&text).or_else(|_| Url::parse(&format!("http://{text}"))).ok()?;
            url.host_str().map(str::to_owned)
        })
        .collect()
}

/// DNS resolver that returns only allowed addresses.
struct Resolver {
    most: Class,
    proxies: Vec<String>,
}

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let (most, is_proxy) = (self.most, self.proxies.iter().any(|host| host == name.as_str()));
        Box::pin(async move {
            let mut found = resolve(name.as_str(), 0).await?;
            if !is_proxy {
                let fits =
                    |a: &SocketAddr| address_policy::class(a.ip()).is_some_and(|c| c <= most);
                let first = found.first().and_then(|a| address_policy::class(a.ip()));
                found.retain(fits);
                if found.is_empty() {
                    return Err(PullError::blocked(name.as_str(), first, "").into());
                }
            }
            Ok(Box::new(found.into_iter()) as Addrs)
        })
    }
}

/// Builds a TLS configuration from the system's root certificates (or `SSL_CERT_FILE`,
/// `SSL_CERT_DIR`). They are reloaded for each pull.
fn tls() -> Result<ClientConfig, PullError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        return Err(PullError::NoRoots);
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| unreachable("", error))?;
    Ok(config.with_root_certificates(roots).with_no_client_auth())
}

fn unreachable(host: &str, error: impl StdError + Send + Sync + 'static) -> PullError {
    PullError::Unreachable { host: host.to_owned(), source: Box::new(error) }
}

/// Classifies the error of a failed request.
fn failed(host: &str, error: reqwest::Error) -> PullError {
    // The URL may contain a blob store's signature.
    let error = error.without_url();
    if let Some(blocked) = find::<PullError>(&error) {
        return PullError::Blocked {
            host: host.to_owned(),
            what: match blocked {
                PullError::Blocked { what, .. } => what.clone(),
                other => other.to_string(),
            },
            hint: "",
        };
    }
    if error.is_timeout() {
        return PullError::Slow { host: host.to_owned(), what: "request timed out" };
    }
    let certificate = find::<rustls::Error>(&error).is_some_and(|error| {
        matches!(
            error,
            rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented
        )
    });
    if certificate {
        return PullError::Certificate { host: host.to_owned(), source: Box::new(error) };
    }
    unreachable(host, error)
}

/// Returns whether the error shows that the server does not support TLS.
pub(crate) fn is_tls_unsupported(error: &PullError) -> bool {
    let PullError::Unreachable { source, .. } = error else { return false };
    find::<rustls::Error>(&**source).is_some_and(|error| {
        matches!(
            error,
            rustls::Error::InvalidMessage(_) | rustls::Error::InappropriateMessage { .. }
        )
    })
}

/// Finds an error of type `E` in the source chain, including inside `io::Error`s.
fn find<'e, E: StdError + 'static>(error: &'e (dyn StdError + 'static)) -> Option<&'e E> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(found) = error.downcast_ref::<E>() {
            return Some(found);
        }
        let inner = error.downcast_ref::<std::io::Error>().and_then(|error| error.get_ref());
        if let Some(found) = inner.and_then(|inner| find::<E>(inner)) {
            return Some(found);
        }
        next = error.source();
    }
    None
}

/// Reads a whole response body of at most `most` bytes within `time`.
pub(crate) async fn read(
    mut response: Response,
    most: u64,
    time: Duration,
    what: &'static str,
) -> Result<Vec<u8>, PullError> {
    let host = display_host(response.url());
    let reading = async {
        let mut bytes = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|e| failed(&host, e))? {
            if (bytes.len() + chunk.len()) as u64 > most {
                let why = format!("{what} exceeds {most} bytes");
                return Err(PullError::Protocol { host: host.clone(), why });
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes)
    };
    match tokio::time::timeout(time, reading).await {
        Ok(read) => read,
        Err(_) => Err(PullError::Slow { host, what }),
    }
}

/// Returns the next chunk of a response body, or `None` at its end.
pub(crate) async fn chunk(response: &mut Response) -> Result<Option<bytes::Bytes>, PullError> {
    let chunk = response.chunk().await;
    chunk.map_err(|error| failed(&display_host(response.url()), error))
}
