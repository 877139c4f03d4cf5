//! Plain HTTP through a proxy that refuses `CONNECT` to the port, as Squid's stock rules do for
//! every port but 443. The requests are then sent as ordinary proxy requests.
//!
//! The proxy is asked for the same host as in the refused `CONNECT`: a checked address, or a name
//! that the operator has listed.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;
use towline_intercept::{Denial, Destination, ForwardProxy};
use towline_proxy::ProxyError;

use super::dial::{Dialer, set_up_tunnel};
use super::proxy::Route;
use super::screen::by_node;

pub(super) const HTTP_PORT: u16 = 80;
/// The first port that is not assigned to a well-known protocol, and so may have an HTTP server.
const FIRST_USER_PORT: u16 = 1024;
/// Timeout for connecting to the proxy.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);

/// A destination that only plain HTTP can reach.
#[derive(Debug, Clone)]
pub(super) struct Forwarding {
    server: Destination,
    /// The proxy's answer to `CONNECT`.
    refusal: ProxyError,
}

impl Forwarding {
    /// Returns the alternative to a tunnel that failed with `error`, if there is one.
    pub(super) fn after(error: &ProxyError, route: &Route, port: u16) -> Option<Self> {
        let may_be_http = port == HTTP_PORT || port >= FIRST_USER_PORT;
        if !may_be_http || !matches!(error, ProxyError::Refused { .. }) {
            return None;
        }

        let server = Destination { host: route.tunnels.first()?.clone(), port };
        Some(Self { server, refusal: error.clone() })
    }

    /// Connects to the proxy.
    pub(super) async fn connect(&self, dialer: &Dialer) -> io::Result<(TcpStream, ForwardProxy)> {
        let proxy = dialer.proxy.used().ok_or_else(|| self.refusal.clone())?;
        let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(proxy.to_string())).await??;
        set_up_tunnel(&stream, &self.server.host)?;

        Ok((stream, ForwardProxy::new(self.server.clone(), proxy.url_with_credentials())))
    }

    /// Returns the denial of a client that speaks another protocol.
    pub(super) fn denial(&self) -> Denial {
        by_node("proxy", self.refusal.to_string())
    }

    /// Explains a response for which the proxy may be to blame. `is_named` says that the sandbox
    /// has dialled a name.
    pub(super) fn explain(&self, status: u16, is_named: bool) -> Option<Denial> {
        // A proxy replaces `Host` with the host that it is asked for.
        let has_lost_name = is_named && self.server.host.parse::<IpAddr>().is_ok();
        let advice = match status {
            400.. if has_lost_name => {
                "; if the server hosts several sites, its name must be in the node's \
                 `egress.proxy_names`"
            }
            403 | 500.. => "",
            _ => return None,
        };

        let refusal = &self.refusal;
        let hint = format!("{refusal}; an ordinary proxy request got status {status}{advice}");
        Some(by_node("proxy", hint))
    }
}
