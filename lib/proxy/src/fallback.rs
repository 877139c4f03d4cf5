//! Connections to a cluster's servers, which use the proxy only if the direct route fails.
//!
//! `HTTPS_PROXY` is often set for the internet alone, without the cluster in `NO_PROXY`. Both
//! routes lead to the same mutually authenticated TLS, so the faster one can be taken.

use std::io;
use std::pin::pin;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};

use crate::{Proxies, Proxy, ProxyError};

/// Time that the proxy gets after a direct connection was refused. That usually means that the
/// server is down, and the caller should soon try another.
const AFTER_REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The route to one server through the proxy.
#[derive(Debug, Clone)]
pub struct Fallback {
    proxy: Result<Proxy, ProxyError>,
    host: String,
    port: u16,
}

impl Fallback {
    /// Returns the route to `host:port`, or `None` if no proxy applies to it.
    pub fn to(endpoint: &str, proxies: &Proxies) -> Option<Self> {
        let (host, port) = endpoint.rsplit_once(':')?;
        let port = port.parse().ok()?;
        let proxy = proxies.for_https(host, port).transpose()?.cloned();
        Some(Self { proxy, host: host.to_owned(), port })
    }

    /// Runs `direct`. If that fails or takes longer than `head_start`, also opens a tunnel and runs
    /// `handshake` on it. Returns the first success, or an error with both causes.
    ///
    /// If the proxy fails, `direct` has until `patience` after its start. That should be less than
    /// the caller's timeout, which would hide the proxy's error.
    pub async fn race<T, F: Future<Output = io::Result<T>>>(
        &self,
        head_start: Duration,
        patience: Duration,
        direct: impl Future<Output = io::Result<T>>,
        handshake: impl FnOnce(TcpStream) -> F,
    ) -> io::Result<T> {
        let proxied = async {
            let proxy = self.proxy.as_ref().map_err(Clone::clone)?;
            let stream = proxy.tunnel(&self.host, self.port).await?;
            handshake(stream)
                .await
                .map_err(|error| io::Error::other(format!("through the proxy {proxy}: {error}")))
        };
        race("the proxy", head_start, patience, direct, proxied).await
    }
}

/// Races the direct route against the one that errors call `other`.
pub(crate) async fn race<T>(
    other: &str,
    head_start: Duration,
    patience: Duration,
    direct: impl Future<Output = io::Result<T>>,
    proxied: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let deadline = Instant::now() + patience;
    let mut direct = pin!(direct);
    let mut proxied = pin!(proxied);

    // The other route starts only when it is first polled, that is, after the head start.
    let direct_result = match timeout(head_start, &mut direct).await {
        Ok(result) => result,
        Err(_) => tokio::select! {
            biased;
            result = &mut direct => result,
            result = &mut proxied => {
                let Err(proxy_error) = result else { return result };
                let result = timeout_at(deadline, direct).await.unwrap_or_else(|_| timed_out());
                return result.map_err(|error| both(&error, other, &proxy_error));
            }
        },
    };

    // The direct route has ended first. If it failed, the other one decides.
    let Err(direct_error) = direct_result else { return direct_result };
    let result = if direct_error.kind() == io::ErrorKind::ConnectionRefused {
        timeout(AFTER_REFUSAL_TIMEOUT, proxied).await.unwrap_or_else(|_| timed_out())
    } else {
        proxied.await
    };
    result.map_err(|error| both(&direct_error, other, &error))
}

fn timed_out<T>() -> io::Result<T> {
    Err(io::ErrorKind::TimedOut.into())
}

fn both(direct: &io::Error, other: &str, proxied: &io::Error) -> io::Error {
    let message = format!("both the direct route ({direct}) and {other} failed: {proxied}");
    io::Error::new(direct.kind(), message)
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;
    use crate::settings::tests::proxies;

    const LONG: Duration = Duration::from_secs(3600);
    const NONE: Duration = Duration::ZERO;

    async fn fail(message: &'static str) -> io::Result<&'static str> {
        Err(io::Error::other(message))
    }

    #[tokio::test]
    async fn the_proxy_is_used_only_if_the_direct_route_fails_or_stalls() {
        let unused = async { unreachable!("the proxy is dialled") };
        assert_eq!(race("proxy", LONG, LONG, ready(Ok("direct")), unused).await.unwrap(), "direct");
        assert_eq!(
            race("proxy", LONG, LONG, fail("no route"), ready(Ok("proxy"))).await.unwrap(),
            "proxy"
        );
        assert_eq!(
            race("proxy", NONE, LONG, pending(), ready(Ok("proxy"))).await.unwrap(),
            "proxy"
        );
    }

    #[tokio::test]
    async fn a_slow_direct_route_outlives_a_refusing_proxy() {
        let (refused, wait) = tokio::sync::oneshot::channel();
        let direct = async { wait.await.map_err(io::Error::other) };
        let proxied = async {
            refused.send("direct").unwrap();
            fail("refused").await
        };
        assert_eq!(race("proxy", NONE, LONG, direct, proxied).await.unwrap(), "direct");
    }

    #[tokio::test]
    async fn the_error_has_both_causes() {
        let error =
            race("proxy", LONG, LONG, fail("no route"), fail("403")).await.unwrap_err().to_string();
        assert!(error.contains("no route") && error.contains("403"), "{error}");
        let error = race("proxy", NONE, NONE, pending(), fail("403")).await.unwrap_err();
        assert!(error.kind() == io::ErrorKind::TimedOut && error.to_string().contains("403"));
    }

    #[test]
    fn loopback_has_no_fallback() {
        let set = proxies(&[("HTTPS_PROXY", "proxy:1")]);
        assert!(Fallback::to("[::1]:7420", &set).is_none());
        assert!(Fallback::to("cluster.example:7420", &set).is_some());
        assert!(Fallback::to("cluster.example:7420", &Proxies::default()).is_none());
    }
}
