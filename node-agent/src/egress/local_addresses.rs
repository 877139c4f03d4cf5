//! The addresses of the node itself and of its control plane.
//!
//! Interfaces are listed on demand, at most once per `INTERFACES_TTL`, so an idle node does no
//! work. If the listing fails, the request fails.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::policy::OwnAddresses;

/// Cache lifetime of the interface addresses. A new address is noticed that much later, but the
/// kernel's routes are also checked on every request.
const INTERFACES_TTL: Duration = Duration::from_secs(1);
/// Cache lifetime of the control plane's addresses.
const CLUSTER_TTL: Duration = Duration::from_secs(60);
/// Timeout for resolving the control plane's names. On expiry the previous addresses are used.
const CLUSTER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// A cached source of the node's and the cluster's addresses.
#[derive(Debug)]
pub struct LocalAddresses {
    cluster: Mutex<BTreeSet<String>>,
    fixed: Option<OwnAddresses>,
    cache: Mutex<AddressCache>,
}

#[derive(Debug, Default)]
struct AddressCache {
    node: Option<(Instant, Vec<IpAddr>)>,
    cluster: Vec<IpAddr>,
    /// Time of the last lookup; `None` forces a new one.
    cluster_at: Option<Instant>,
}

impl LocalAddresses {
    /// Creates the source for this host. `control_plane` lists `host:port` endpoints. `advertised`
    /// is the node's public `host` or `host:port`, which NAT may route back to it.
    pub fn for_host(control_plane: Vec<String>, advertised: Option<&str>) -> Self {
        let mut cluster = BTreeSet::from_iter(control_plane);
        if let Some(host) = advertised {
            cluster.insert(if host.contains(':') { host.to_owned() } else { format!("{host}:0") });
        }
        Self { cluster: Mutex::new(cluster), fixed: None, cache: Mutex::default() }
    }

    /// Adds control plane endpoints, each `host:port`.
    pub(super) fn add_cluster(&self, endpoints: &[String]) {
        let mut cluster = self.cluster.lock();
        let before = cluster.len();
        cluster.extend(endpoints.iter().cloned());
        if cluster.len() > before {
            self.cache.lock().cluster_at = None;
        }
    }

    /// Returns whether `name` is the host of a control plane endpoint or the advertised address.
    pub(super) fn is_cluster_name(&self, name: &str) -> bool {
        let cluster = self.cluster.lock();
        let mut hosts = cluster.iter().filter_map(|endpoint| endpoint.rsplit_once(':'));
        hosts.any(|(host, _)| host.trim_end_matches('.').eq_ignore_ascii_case(name))
    }

    /// Creates a source with fixed addresses, for tests.
    pub fn fixed(own: OwnAddresses) -> Self {
        Self { cluster: Mutex::default(), fixed: Some(own), cache: Mutex::default() }
    }

    /// Returns the current addresses, including `about` if the kernel routes it to this host.
    pub(crate) async fn addresses(&self, about: IpAddr) -> io::Result<OwnAddresses> {
        if let Some(fixed) = &self.fixed {
            return Ok(fixed.clone());
        }
        let mut own = OwnAddresses { node: self.node()?, cluster: self.cluster().await };
        if !own.node.contains(&about) && routes_to_itself(about) {
            own.node.push(about);
        }
        Ok(own)
    }

    fn node(&self) -> io::Result<Vec<IpAddr>> {
        let mut cache = self.cache.lock();
        if let Some((at, addresses)) = &cache.node
            && at.elapsed() < INTERFACES_TTL
        {
            return Ok(addresses.clone());
        }
        let addresses: Vec<IpAddr> =
            if_addrs::get_if_addrs()?.iter().map(if_addrs::Interface::ip).collect();
        cache.node = Some((Instant::now(), addresses.clone()));
        Ok(addresses)
    }

    async fn cluster(&self) -> Vec<IpAddr> {
        let old = {
            let cache = self.cache.lock();
            if cache.cluster_at.is_some_and(|at| at.elapsed() < CLUSTER_TTL) {
                return cache.cluster.clone();
            }
            cache.cluster.clone()
        };

        let endpoints = self.cluster.lock().clone();
        let looked_up = tokio::task::spawn_blocking(move || {
            let addresses = endpoints.iter().filter_map(|endpoint| endpoint.to_socket_addrs().ok());
            addresses.flatten().map(|address| address.ip()).collect::<Vec<_>>()
        });
        let looked_up = tokio::time::timeout(CLUSTER_LOOKUP_TIMEOUT, looked_up).await;
        let mut addresses = looked_up.ok().and_then(Result::ok).unwrap_or_default();

        // A failed lookup must not make the control plane reachable, so keep the old addresses.
        if addresses.is_empty() {
            addresses = old;
        }

        let mut cache = self.cache.lock();
        cache.cluster.clone_from(&addresses);
        cache.cluster_at = Some(Instant::now());
        addresses
    }
}

/// Returns whether the kernel routes this address to the host itself, as a local route without an
/// interface address does. Such an address is also the chosen source address. Sends no packet.
fn routes_to_itself(address: IpAddr) -> bool {
    // An address without a route is unreachable anyway.
    source_address(address).is_ok_and(|source| source == address)
}

/// Returns the source address that the kernel chooses for packets to `address`.
fn source_address(address: IpAddr) -> io::Result<IpAddr> {
    let any: SocketAddr = match address {
        IpAddr::V4(_) => ([0, 0, 0, 0], 0).into(),
        IpAddr::V6(_) => ([0u16; 8], 0).into(),
    };
    let socket = UdpSocket::bind(any)?;
    socket.connect((address, 9))?;
    Ok(socket.local_addr()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn loopback_and_cluster_addresses_are_found() {
        let own = LocalAddresses::for_host(vec!["127.0.0.9:1".into()], Some("127.0.0.8"));
        let loopback: IpAddr = "127.0.0.1".parse().unwrap();
        let addresses = own.addresses("8.8.8.8".parse().unwrap()).await.unwrap();
        assert!(addresses.node.contains(&loopback), "{addresses:?}");
        assert!(routes_to_itself(loopback));
        assert_eq!(
            addresses.cluster,
            ["127.0.0.8", "127.0.0.9"].map(|a| a.parse::<IpAddr>().unwrap())
        );
        assert!(!routes_to_itself("8.8.8.8".parse().unwrap()));
    }
}
