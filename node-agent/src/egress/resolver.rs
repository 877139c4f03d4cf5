//! Name resolution. Addresses come from the system resolver (`getaddrinfo`), so /etc/hosts, split
//! DNS and the rest of the host's setup apply. Other record types come from DNS.
//!
//! The policy is applied elsewhere. Each lookup has a timeout, and their number is limited because
//! `getaddrinfo` cannot be cancelled.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use dns_lookup::{AddrInfoHints, LookupErrorKind, SockType, getaddrinfo};
use futures_util::future::BoxFuture;
use hickory_resolver::TokioResolver;
use hickory_resolver::proto::rr::RecordType;
use hickory_resolver::proto::serialize::binary::BinEncodable as _;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use towline_proto::v1::DnsRecord;

use super::name::TargetName;

const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Maximum concurrent `getaddrinfo` calls, each on its own thread.
const SYSTEM_LOOKUPS_MAX: usize = 128;
/// Timeout of a lookup: twice that of a default stub resolver.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum addresses of one name that are considered.
pub const ADDRESSES_MAX: usize = 32;
/// Maximum records per answer, and bytes per record, that are forwarded.
const RECORDS_MAX: usize = 64;
const RECORD_BYTES_MAX: usize = 4096;

/// An error in resolving a name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ResolveError {
    /// The name does not exist (NXDOMAIN).
    #[error("there is no such name")]
    NoSuchName,
    /// The name has no records of this type.
    #[error("the name has no such records")]
    NoData,
    /// The lookup timed out.
    #[error("no answer within {} s", LOOKUP_TIMEOUT.as_secs())]
    TimedOut,
    /// Any other failure.
    #[error("the lookup failed on the node: {0}")]
    Failed(String),
}

/// A name resolver.
pub trait Resolve: fmt::Debug + Send + Sync {
    /// Returns the addresses of a name, in the order in which to try them.
    fn addresses(&self, name: TargetName) -> BoxFuture<'_, Result<Vec<IpAddr>, ResolveError>>;

    /// Returns the name's records of a type other than A and AAAA.
    fn records(
        &self,
        name: TargetName,
        record_type: u16,
    ) -> BoxFuture<'_, Result<Vec<DnsRecord>, ResolveError>>;
}

/// A resolver that uses the host's configuration.
pub struct SystemResolver {
    running: Arc<Semaphore>,
    /// The DNS client, and the content of [`RESOLV_CONF`] from which it was built.
    dns: Mutex<Option<(Vec<u8>, TokioResolver)>>,
}

impl fmt::Debug for SystemResolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SystemResolver").finish_non_exhaustive()
    }
}

impl Default for SystemResolver {
    fn default() -> Self {
        Self { running: Arc::new(Semaphore::new(SYSTEM_LOOKUPS_MAX)), dns: Mutex::default() }
    }
}

impl SystemResolver {
    /// Returns a DNS client for the host's current name servers, which change with its network.
    async fn dns(&self) -> Result<TokioResolver, ResolveError> {
        let now = tokio::fs::read(RESOLV_CONF).await.unwrap_or_default();
        let mut known = self.dns.lock();
        if let Some((_, resolver)) = known.as_ref().filter(|(then, _)| *then == now) {
            return Ok(resolver.clone());
        }
        Ok(known.insert((now, system_dns()?)).1.clone())
    }
}

impl Resolve for SystemResolver {
    fn addresses(&self, name: TargetName) -> BoxFuture<'_, Result<Vec<IpAddr>, ResolveError>> {
        Box::pin(async move {
            let work = async {
                let permit = Arc::clone(&self.running).acquire_owned().await;
                let looked_up = tokio::task::spawn_blocking(move || {
                    // The blocking call holds the permit: an abandoned lookup still occupies a
                    // thread.
                    let _permit = permit;
                    system_addresses(&name)
                });
                looked_up.await.unwrap_or_else(|e| Err(ResolveError::Failed(e.to_string())))
            };
            timeout(LOOKUP_TIMEOUT, work).await.unwrap_or(Err(ResolveError::TimedOut))
        })
    }

    fn records(
        &self,
        name: TargetName,
        record_type: u16,
    ) -> BoxFuture<'_, Result<Vec<DnsRecord>, ResolveError>> {
        Box::pin(async move {
            let work = async { dns_records(&self.dns().await?, &name, record_type).await };
            timeout(LOOKUP_TIMEOUT, work).await.unwrap_or(Err(ResolveError::TimedOut))
        })
    }
}

fn system_addresses(name: &TargetName) -> Result<Vec<IpAddr>, ResolveError> {
    let hints = AddrInfoHints { socktype: SockType::Stream.into(), ..AddrInfoHints::default() };
    let infos = getaddrinfo(Some(name.as_str()), None, Some(hints));
    let infos = infos.map_err(|error| match error.kind() {
        LookupErrorKind::NoName => ResolveError::NoSuchName,
        LookupErrorKind::NoData => ResolveError::NoData,
        _ => {
            let error: std::io::Error = error.into();
            ResolveError::Failed(error.to_string())
        }
    })?;

    let mut addresses = Vec::new();
    for info in infos.flatten() {
        let address = info.sockaddr.ip();
        if !addresses.contains(&address) && addresses.len() < ADDRESSES_MAX {
            addresses.push(address);
        }
    }
    if addresses.is_empty() { Err(ResolveError::NoData) } else { Ok(addresses) }
}

fn system_dns() -> Result<TokioResolver, ResolveError> {
    let builder =
        TokioResolver::builder_tokio().map_err(|error| ResolveError::Failed(error.to_string()))?;
    builder.build().map_err(|error| ResolveError::Failed(error.to_string()))
}

async fn dns_records(
    resolver: &TokioResolver,
    name: &TargetName,
    record_type: u16,
) -> Result<Vec<DnsRecord>, ResolveError> {
    let wanted = RecordType::from(record_type);
    // The trailing dot bypasses the search list.
    let answer = resolver.lookup(format!("{name}."), wanted).await.map_err(|error| {
        if error.is_nx_domain() {
            ResolveError::NoSuchName
        } else if error.is_no_records_found() {
            ResolveError::NoData
        } else {
            ResolveError::Failed(error.to_string())
        }
    })?;

    let records = answer.answers().iter().filter(|record| record.record_type() == wanted);
    let records = records.take(RECORDS_MAX).filter_map(|record| {
        let data = record.data.to_bytes().ok()?;
        let fits = data.len() <= RECORD_BYTES_MAX;
        fits.then_some(DnsRecord { record_type: record_type.into(), ttl_s: record.ttl, data })
    });
    Ok(records.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn hosts_file_and_numeric_forms_resolve() {
        let resolver = SystemResolver::default();
        for name in ["localhost", "127.1", "2130706433", "0x7f.1", "0177.0.0.1"] {
            let name = TargetName::parse(name).unwrap();
            let addresses = resolver.addresses(name.clone()).await.unwrap();
            assert!(addresses.iter().all(IpAddr::is_loopback), "{name}: {addresses:?}");
        }
        let missing = TargetName::parse("no-such-name.invalid").unwrap();
        let error = resolver.addresses(missing).await.unwrap_err();
        assert!(matches!(error, ResolveError::NoSuchName | ResolveError::Failed(_)), "{error}");
    }
}
