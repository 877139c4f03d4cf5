//! The HTTP client for metadata, registration and tokens.
//!
//! A remote server names the addresses of these requests, and they leave from the user's machine. So
//! the client speaks only HTTPS, follows no redirect, and dials only addresses that it has checked.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use oauth2::{AsyncHttpClient, HttpRequest, HttpResponse};
use rmcp::transport::auth::{
    OAuthAddressPolicy, OAuthHttpClient, OAuthHttpClientFuture, OAuthHttpRequest,
};
use rustls::ClientConfig;
use tokio::time::timeout;
use towline_proxy::{Proxies, Proxy, ProxyError};
use towline_sdk::human;
use url::{Host, Url};

/// Timeout of a whole request.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout of a lookup of a proxied name. A machine behind a proxy often has no DNS for it.
const PROXIED_RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum size of a response.
const BODY_MAX: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub(super) enum HttpError {
    #[error("the server names `{}`, which is not an HTTPS address", human::excerpt(.0))]
    NotHttps(String),
    #[error("`{0}` is at {1}, and a remote server may not direct this machine to such an address")]
    Forbidden(String, IpAddr),
    #[error("could not resolve `{0}`: {1}")]
    Resolve(String, io::Error),
    #[error("a response is larger than {}", human::bytes(BODY_MAX as u64))]
    TooLarge,
    #[error(transparent)]
    Proxy(#[from] ProxyError),
    #[error(transparent)]
    Request(#[from] reqwest::Error),
}

/// Returns a TLS configuration that trusts what this machine trusts.
pub(crate) async fn tls_config() -> io::Result<ClientConfig> {
    let (roots, _) = tokio::task::spawn_blocking(towline_images::registry::system_roots).await?;
    #[expect(deprecated, reason = "ring is the only provider; deny.toml says why")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    Ok(builder.map_err(io::Error::other)?.with_root_certificates(roots).with_no_client_auth())
}

/// A client for the requests that one remote server causes.
#[derive(Debug)]
pub(super) struct Http {
    tls: ClientConfig,
    proxies: Proxies,
    policy: OAuthAddressPolicy,
    /// The name of a server in a private network, and the addresses that showed it to be there.
    private_server: Option<(String, Vec<SocketAddr>)>,
}

impl Http {
    /// Returns a client that reaches public addresses, and with `is_private` also private ones.
    pub(super) async fn new(server: &Url, is_private: bool) -> io::Result<Self> {
        let policy = OAuthAddressPolicy::new(server);
        Ok(Self {
            tls: tls_config().await?,
            proxies: Proxies::from_env(),
            policy: if is_private { policy.allowing_private_addresses() } else { policy },
            private_server: None,
        })
    }

    /// Allows private addresses if the server has only such addresses itself. Returns whether it has.
    ///
    /// A hostile server could resolve to a private address now, and to its real one for the requests.
    /// Its addresses are therefore kept, and only a server that has its certificate there can go on.
    pub(super) async fn locate(&mut self, server: &Url) -> Result<bool, HttpError> {
        if self.proxy(server)?.is_some() {
            return Ok(false);
        }

        let addresses = self.resolve(server).await?;
        if addresses.iter().any(|address| self.policy.allows_resolved_ip(address.ip())) {
            return Ok(false);
        }

        self.policy = self.policy.allowing_private_addresses();
        self.private_server = Some((host(server).to_owned(), addresses));
        Ok(true)
    }

    /// Fails unless this machine may open an address. Returns where its host is.
    pub(super) async fn check(&self, url: &Url) -> Result<Vec<SocketAddr>, HttpError> {
        if url.scheme() != "https" {
            return Err(HttpError::NotHttps(url.to_string()));
        }

        let addresses = self.resolve(url).await?;
        match addresses.iter().find(|address| !self.policy.allows_resolved_ip(address.ip())) {
            Some(address) => Err(HttpError::Forbidden(human::excerpt(host(url)), address.ip())),
            None => Ok(addresses),
        }
    }

    fn proxy(&self, url: &Url) -> Result<Option<&Proxy>, ProxyError> {
        self.proxies.for_https(host(url), url.port_or_known_default().unwrap_or_default())
    }

    /// Returns the addresses of a URL's host, or none if only the proxy can resolve it.
    async fn resolve(&self, url: &Url) -> Result<Vec<SocketAddr>, HttpError> {
        let name = match url.host() {
            Some(Host::Ipv4(address)) => return Ok(vec![(address, 0).into()]),
            Some(Host::Ipv6(address)) => return Ok(vec![(address, 0).into()]),
            Some(Host::Domain(_)) | None => host(url),
        };
        if let Some((server, addresses)) = &self.private_server
            && server == name
        {
            return Ok(addresses.clone());
        }

        let is_proxied = self.proxy(url)?.is_some();
        let limit = if is_proxied { PROXIED_RESOLVE_TIMEOUT } else { RESOLVE_TIMEOUT };
        let lookup = timeout(limit, tokio::net::lookup_host((name, 0))).await;
        match lookup.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(addresses) => Ok(addresses.collect()),
            Err(_) if is_proxied => Ok(Vec::new()),
            Err(error) => Err(HttpError::Resolve(human::excerpt(name), error)),
        }
    }

    /// Sends a request, and waits for the head of its response.
    pub(super) async fn send(
        &self,
        request: reqwest::Request,
    ) -> Result<reqwest::Response, HttpError> {
        let url = request.url();
        let addresses = self.check(url).await?;

        let builder = reqwest::Client::builder()
            .tls_backend_preconfigured(self.tls.clone())
            .user_agent(concat!("towline/", env!("CARGO_PKG_VERSION")))
            .redirect(reqwest::redirect::Policy::none())
            .retry(reqwest::retry::never())
            .timeout(REQUEST_TIMEOUT);
        let builder = match self.proxy(url)? {
            Some(proxy) => builder.proxy(reqwest::Proxy::all(proxy.url_with_credentials())?),
            None => builder.no_proxy().resolve_to_addrs(host(url), &addresses),
        };
        Ok(builder.build()?.execute(request).await?)
    }

    async fn fetch(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let mut received = self.send(request.try_into()?).await?;

        let mut response = HttpResponse::default();
        *response.status_mut() = received.status();
        response.headers_mut().clone_from(received.headers());
        while let Some(chunk) = received.chunk().await? {
            if response.body().len() + chunk.len() > BODY_MAX {
                return Err(HttpError::TooLarge);
            }
            response.body_mut().extend_from_slice(&chunk);
        }
        Ok(response)
    }
}

fn host(url: &Url) -> &str {
    url.host_str().unwrap_or_default()
}

impl OAuthHttpClient for Http {
    fn execute(&self, request: OAuthHttpRequest) -> OAuthHttpClientFuture<'_> {
        Box::pin(async { Ok(self.fetch(request.request).await?) })
    }
}

impl<'c> AsyncHttpClient<'c> for Http {
    type Error = HttpError;
    type Future = BoxFuture<'c, Result<HttpResponse, HttpError>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(self.fetch(request))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a server may name an address. Both are literals, so nothing is sent.
    async fn allows(server: &str, named: &str) -> bool {
        let server = server.parse().unwrap();
        let mut http = Http::new(&server, false).await.unwrap();
        http.locate(&server).await.unwrap();
        http.check(&named.parse().unwrap()).await.is_ok()
    }

    #[tokio::test]
    async fn no_address_is_more_private_than_the_server() {
        let public = "https://11.77.0.1/mcp";
        assert!(allows(public, "https://11.77.0.3/token").await);
        for named in [
            "http://11.77.0.3/token",
            "file:///token",
            "https://10.77.0.1",
            "https://127.0.0.1",
            "https://2130706433",
            "https://[::1]",
            "https://[::ffff:10.77.0.1]",
        ] {
            assert!(!allows(public, named).await, "{named}");
        }

        let private = "https://10.77.0.1/mcp";
        assert!(allows(private, "https://10.77.0.2").await);
        assert!(!allows(private, "https://127.0.0.1").await);
    }
}
