//! Errors of a proxy. Each message names the proxy, the cause and the next step.

/// A proxy is misconfigured, unreachable, or did not open a tunnel.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProxyError {
    /// An environment variable is malformed. Its value is not quoted, because it may contain a
    /// password.
    #[error("{variable} is not a proxy URL: expected http://[USER:PASSWORD@]HOST:PORT")]
    Invalid {
        /// The variable's name.
        variable: &'static str,
    },
    /// The proxy is of a kind that only registry requests can use.
    #[error("{scheme}:// proxies work only for registries: set HTTPS_PROXY to an http:// proxy")]
    Unsupported {
        /// The proxy's URL scheme.
        scheme: String,
    },
    /// The proxy accepted no connection.
    #[error("could not reach the proxy {proxy} ({reason}): check {variable}")]
    Unreachable {
        /// The proxy's `host:port`.
        proxy: String,
        /// The variable that names it.
        variable: &'static str,
        /// The cause.
        reason: String,
    },
    /// The proxy requires credentials, or rejected the given ones.
    #[error(
        "the proxy {proxy} {}: set {variable} to http://USER:PASSWORD@{proxy}",
        if *.with_credentials { "rejected the credentials" } else { "requires credentials" }
    )]
    Unauthorized {
        /// The proxy's `host:port`.
        proxy: String,
        /// The variable that names it.
        variable: &'static str,
        /// Whether credentials were sent.
        with_credentials: bool,
    },
    /// The proxy's rules forbid the destination.
    #[error(
        "the proxy {proxy} refused CONNECT to {target} (HTTP {status}): ask its administrator to \
         allow that host and port, or list the host in NO_PROXY"
    )]
    Refused {
        /// The proxy's `host:port`.
        proxy: String,
        /// The destination's `host:port`.
        target: String,
        /// The HTTP status.
        status: u16,
    },
    /// The proxy could not connect to the destination, or its response is invalid.
    #[error("the proxy {proxy} could not connect to {target}: {reason}")]
    Failed {
        /// The proxy's `host:port`.
        proxy: String,
        /// The destination's `host:port`.
        target: String,
        /// The cause.
        reason: String,
    },
}

impl ProxyError {
    /// Returns whether the same request may succeed later.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Failed { .. })
    }
}

impl From<ProxyError> for std::io::Error {
    fn from(error: ProxyError) -> Self {
        Self::other(error)
    }
}
