//! Sends single HTTP requests, subject to the address policy. It neither follows redirects nor adds
//! credentials.
//!
//! Each pull or push has its own clients, so users never share a connection. A custom resolver
//! ensures that only allowed addresses are dialled. A proxy resolves names itself, so a proxied
//! name is checked beforehand, as far as this machine can resolve it.

use std::collections::BTreeSet;
use std::error::Error as StdError;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, Request, Response, StatusCode, Url};
use tokio::time::timeout;
use towline_proxy::{Proxies, Proxy, ProxyError};

use super::address_policy::{self, Class, PrivateRegistries};
use super::error::PullError;
use super::reference::Reference;
use super::retry::{MIN_BYTES_PER_WINDOW, RetryPolicy};
use super::trust;

/// Timeout of a DNS lookup.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout of a lookup of a proxied name. A machine behind a proxy often has no DNS for it.
const PROXIED_RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of headers in a response.
const HEADERS_MAX: usize = 100;

/// Sends the requests of one pull or push.
#[derive(Debug)]
pub(crate) struct Transport {
    client: Client,
    /// Client without a read timeout, because the response starts only after the whole body is
    /// sent.
    uploads: Client,
    /// The most private class of address that may be dialled: that of the registry itself.
    class_max: Class,
    proxies: Proxies,
    private: PrivateRegistries,
    /// Names that `check_name` has allowed.
    checked: Mutex<BTreeSet<String>>,
}

impl Transport {
    /// Classifies the registry's address and builds clients that refuse any more private address.
    pub(crate) async fn to(
        reference: &Reference,
        insecure: bool,
        private: &PrivateRegistries,
        retry: &RetryPolicy,
    ) -> Result<Transport, PullError> {
        let host = reference.host.as_str();
        let port = reference.port.unwrap_or(443);
        let proxies = Proxies::from_env();

        let class_max = class_of(host, port, &proxies, insecure, private).await?;
        if class_max > Class::Public && !private.allows(host, port) {
            let hint = "; the node's operator can list it in `private_registries`";
            let what = format!("{class_max}");
            return Err(PullError::Blocked { host: host.to_owned(), what, hint });
        }

        // A proxy cannot reach this machine's loopback interface.
        let proxies = if class_max == Class::Loopback { Proxies::default() } else { proxies };

        let registry = reference.registry.clone();
        let tls = tokio::task::spawn_blocking(move || trust::client_config(&registry, insecure));
        let tls = tls.await.map_err(|_| PullError::Interrupted)??;

        let resolver = Resolver { class_max, private: private.clone(), proxies: proxies.clone() };
        let client = client_builder(&resolver, &tls, retry).read_timeout(retry.read).build();
        let client = client.map_err(|error| unreachable(host, error))?;
        let uploads = client_builder(&resolver, &tls, retry).build();
        let uploads = uploads.map_err(|error| unreachable(host, error))?;

        Ok(Transport {
            private: private.clone(),
            client,
            uploads,
            class_max,
            proxies,
            checked: Mutex::default(),
        })
    }

    /// Returns whether the registry runs on this machine.
    pub(crate) fn is_loopback(&self) -> bool {
        self.class_max == Class::Loopback
    }

    /// Sends a request and waits for the response headers.
    pub(crate) async fn send(&self, request: Request) -> Result<Response, PullError> {
        let url = request.url().clone();
        self.check(&url).await?;
        self.explain(&url, self.client.execute(request).await).await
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
        let url = request.url().clone();
        self.check(&url).await?;

        // Look at the progress after each period. Once the body is sent, the registry gets one longer
        // period to respond.
        let mut sending = std::pin::pin!(self.uploads.execute(request));
        let mut sent_before = 0;
        let mut period = retry.window;
        loop {
            if let Ok(answer) = timeout(period, &mut sending).await {
                return self.explain(&url, answer).await;
            }

            let sent = bytes_sent.load(Ordering::Relaxed);
            if sent < length && sent - sent_before < MIN_BYTES_PER_WINDOW {
                return Err(PullError::Slow { host, what: "transfer stalled" });
            }
            if sent == length && sent_before == length {
                return Err(PullError::Slow { host, what: "no response to the upload" });
            }

            period = if sent == length { retry.settle } else { retry.window };
            sent_before = sent;
        }
    }

    /// Classifies the failure of a request to `url`, and blames the proxy if it is the cause.
    async fn explain(
        &self,
        url: &Url,
        result: reqwest::Result<Response>,
    ) -> Result<Response, PullError> {
        let host = display_host(url);
        match (result, proxy_for(&self.proxies, url)) {
            (Ok(response), Ok(Some(proxy)))
                if response.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED =>
            {
                Err(unreachable(&host, proxy.unauthorized()))
            }
            (Ok(response), _) => Ok(response),
            (Err(error), Ok(Some(proxy)))
                if error.is_connect()
                    && find::<rustls::Error>(&error).is_none()
                    && proxy.check_tunnels().is_ok() =>
            {
                // reqwest hides the proxy's response, so ask the proxy again.
                let (name, port) = destination(url);
                match proxy.tunnel(name, port).await {
                    Ok(_) => Err(failed(&host, error)),
                    Err(cause) => Err(unreachable(&host, cause)),
                }
            }
            // A malformed variable is ignored for as long as the direct route works.
            (Err(error), Err(invalid)) => Err(match failed(&host, error) {
                PullError::Unreachable { .. } | PullError::Slow { .. } => {
                    unreachable(&host, invalid)
                }
                other => other,
            }),
            (Err(error), Ok(_)) => Err(failed(&host, error)),
        }
    }

    /// Applies the address policy to a name that the resolver will not check: one that goes to the
    /// proxy, or the proxy's own.
    async fn check_name(&self, name: &str, url: &Url) -> Result<(), PullError> {
        let is_proxy = self.proxies.is_proxy_host(name);
        let is_proxied = matches!(proxy_for(&self.proxies, url), Ok(Some(_)));
        if !(is_proxy || is_proxied) || self.checked().contains(name) {
            return Ok(());
        }

        let limit = if is_proxy { RESOLVE_TIMEOUT } else { PROXIED_RESOLVE_TIMEOUT };
        for address in resolve(name, limit).await.unwrap_or_default() {
            let class = self.private.class(address.ip());
            if class.is_none_or(|class| class > self.class_max) {
                return Err(PullError::blocked(&display_host(url), class, ""));
            }
        }
        self.checked().insert(name.to_owned());
        Ok(())
    }

    fn checked(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.checked.lock()
    }

    /// Applies the address policy to a URL that bypasses the resolver.
    async fn check(&self, url: &Url) -> Result<(), PullError> {
        let address: IpAddr = match url.host() {
            Some(url::Host::Ipv4(address)) => address.into(),
            Some(url::Host::Ipv6(address)) => address.into(),
            Some(url::Host::Domain(name)) => return self.check_name(name, url).await,
            None => {
                let why = "URL has no host".into();
                return Err(PullError::Protocol { host: display_host(url), why });
            }
        };
        match self.private.class(address) {
            Some(class) if class <= self.class_max => Ok(()),
            class => Err(PullError::blocked(&display_host(url), class, "")),
        }
    }
}

/// Returns the settings that both clients share. The session handles redirects and retries itself.
fn client_builder(
    resolver: &Resolver,
    tls: &rustls::ClientConfig,
    retry: &RetryPolicy,
) -> ClientBuilder {
    let proxies = resolver.proxies.clone();
    let proxy = reqwest::Proxy::custom(move |url| {
        Some(proxy_for(&proxies, url).ok()??.url_with_credentials().to_owned())
    });

    Client::builder()
        .proxy(proxy)
        .user_agent(concat!("towline/", env!("CARGO_PKG_VERSION")))
        .tls_backend_preconfigured(tls.clone())
        .dns_resolver(Arc::new(resolver.clone()))
        .redirect(Policy::none())
        .referer(false)
        .retry(reqwest::retry::never())
        .http1_only()
        .http1_max_headers(HEADERS_MAX)
        .connect_timeout(retry.connect)
}

/// Formats a URL's `host` or `host:port` for messages.
pub(crate) fn display_host(url: &Url) -> String {
    let host = url.host_str().unwrap_or("no host");
    url.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"))
}

/// Returns the class of the registry that the user named: that of its most public address.
async fn class_of(
    host: &str,
    port: u16,
    proxies: &Proxies,
    insecure: bool,
    private: &PrivateRegistries,
) -> Result<Class, PullError> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return private.class(address).ok_or_else(|| PullError::blocked(host, None, ""));
    }
    if address_policy::is_local_name(host) {
        return Ok(Class::Loopback);
    }

    // A malformed proxy variable also counts as a proxy.
    let is_proxied = !matches!(proxies.for_https(host, port), Ok(None))
        || (insecure && !matches!(proxies.for_http(host, port), Ok(None)));
    let limit = if is_proxied { PROXIED_RESOLVE_TIMEOUT } else { RESOLVE_TIMEOUT };
    match resolve(host, limit).await {
        Ok(addresses) => {
            let class = addresses.iter().filter_map(|address| private.class(address.ip())).min();
            class.ok_or_else(|| PullError::blocked(host, None, ""))
        }
        // A machine behind a proxy often has no DNS. The proxy then enforces access.
        Err(_) if is_proxied => Ok(Class::Public),
        Err(source) => Err(PullError::UnknownHost { host: host.to_owned(), source }),
    }
}

async fn resolve(host: &str, limit: Duration) -> std::io::Result<Vec<SocketAddr>> {
    let lookup = timeout(limit, tokio::net::lookup_host((host, 0))).await;
    lookup.map_err(|_| std::io::Error::from(std::io::ErrorKind::TimedOut))?.map(Iterator::collect)
}

fn destination(url: &Url) -> (&str, u16) {
    (url.host_str().unwrap_or_default(), url.port_or_known_default().unwrap_or_default())
}

fn proxy_for<'p>(proxies: &'p Proxies, url: &Url) -> Result<Option<&'p Proxy>, ProxyError> {
    let (host, port) = destination(url);
    if url.scheme() == "https" {
        proxies.for_https(host, port)
    } else {
        proxies.for_http(host, port)
    }
}

/// DNS resolver that returns only allowed addresses, and those of the proxies.
#[derive(Clone)]
struct Resolver {
    class_max: Class,
    private: PrivateRegistries,
    proxies: Proxies,
}

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let class_max = self.class_max;
        let private = self.private.clone();
        let is_proxy = self.proxies.is_proxy_host(name.as_str());
        Box::pin(async move {
            let mut addresses = resolve(name.as_str(), RESOLVE_TIMEOUT).await?;
            if !is_proxy {
                // The first address explains the refusal if none remains.
                let first = addresses.first().and_then(|address| private.class(address.ip()));
                addresses.retain(|address| {
                    private.class(address.ip()).is_some_and(|class| class <= class_max)
                });
                if addresses.is_empty() {
                    return Err(PullError::blocked(name.as_str(), first, "").into());
                }
            }
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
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

    let is_untrusted = find::<rustls::Error>(&error).is_some_and(|error| {
        matches!(
            error,
            rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented
        )
    });
    if is_untrusted {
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
        if let Some(cause) = error.downcast_ref::<E>() {
            return Some(cause);
        }
        let inner = error.downcast_ref::<std::io::Error>().and_then(|error| error.get_ref());
        if let Some(cause) = inner.and_then(|inner| find::<E>(inner)) {
            return Some(cause);
        }
        next = error.source();
    }
    None
}

/// Reads a whole response body of at most `bytes_max` bytes within `time`.
pub(crate) async fn read(
    mut response: Response,
    bytes_max: u64,
    time: Duration,
    what: &'static str,
) -> Result<Vec<u8>, PullError> {
    let host = display_host(response.url());
    let reading = async {
        let mut bytes = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|e| failed(&host, e))? {
            if (bytes.len() + chunk.len()) as u64 > bytes_max {
                let why = format!("{what} exceeds {bytes_max} bytes");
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
