//! The way to nodes that nobody can dial, as behind a translator of addresses: they keep connections waiting at
//! a relay, which is another node, and laptops ask for them there by name.
//!
//! What a relay copies are a link's packets, carried as `around` carries them. The two ends of that link prove
//! to each other who they are, so a relay reads nothing and passes for nobody. It leads to who waits at it and
//! nowhere else, and speaks only with those who hold a certificate of the cluster.

mod server;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::tcp_fallback;
pub(crate) use server::Relay;
use towline_rpc::authority::CaCertificate;
use towline_rpc::identity::Role;
use towline_rpc::retry::{RetryPolicy, RetrySchedule};
use towline_rpc::tls::{self, ALPN_RELAY, CertStore, ClientConfig, TlsError, Trust};

/// Relays that one node may wait at.
pub const RELAYS_MAX: usize = 3;
/// Connections that a node keeps waiting at each: laptops that come at once.
const WAITING: usize = 4;
/// Laptops that come by one of them, one after the other, and are there at once.
const LAPTOPS_MAX: usize = 64;
/// The next relay is asked, too, when one has not answered by then.
const HEAD_START: Duration = Duration::from_secs(1);
/// Bound on a relay's answer: longer than it looks for a node.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// Pauses before a relay that is gone is tried again. There is no deadline: it comes back some time.
const PAUSES: RetryPolicy = RetryPolicy {
    first: Duration::from_millis(100),
    longest: Duration::from_secs(10),
    deadline: Duration::from_secs(10 * 365 * 24 * 3600),
};
/// How often, and how many times without an answer, the kernel asks whether a quiet connection's other end is
/// there: often enough for whatever translates its addresses.
const PROBE_AFTER: Duration = Duration::from_secs(30);
const PROBE_AGAIN: Duration = Duration::from_secs(10);
const PROBES_MAX: u32 = 3;

/// What a relay answers, and a node that is asked for, each in one byte.
const YES: u8 = 0;
/// No such node waits here.
const ABSENT: u8 = 1;
/// Too many laptops come by here.
const FULL: u8 = 2;

/// The address of a node that waits at relays: `NAME@HOST:PORT`, with more relays behind commas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Relayed {
    /// The node's name, as its certificate has it.
    pub node: String,
    /// The relays' `host:port`.
    pub relays: Vec<String>,
}

impl Relayed {
    /// Reads an address that a node announced; `None` for one that is dialled itself.
    pub fn read(endpoint: &str) -> Option<Self> {
        let (node, relays) = endpoint.split_once('@')?;
        let relays = relays.split(',').take(RELAYS_MAX).map(str::to_owned).collect();
        Some(Self { node: node.to_owned(), relays })
    }
}

impl fmt::Display for Relayed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.node, self.relays.join(","))
    }
}

/// How nodes and laptops speak with a relay, which must be a node itself.
pub(crate) fn client_config(
    store: &CertStore,
    ca: &CaCertificate,
) -> Result<Arc<ClientConfig>, TlsError> {
    tls::client_config(Some(store), Trust::Ca(ca.clone()), Role::Node, &[ALPN_RELAY])
}

/// The laptop's end: a connection that leads to the node, by whichever relay is there first.
pub(crate) async fn ask(node: &Relayed, tls: &TlsConnector) -> io::Result<TlsStream<TcpStream>> {
    let mut tries = JoinSet::new();
    for (before, relay) in (0u32..).zip(node.relays.iter().cloned()) {
        let (name, tls) = (node.node.clone(), tls.clone());
        tries.spawn(async move {
            sleep(HEAD_START * before).await;
            let came = come(&relay, &tls, &name).await;
            came.map_err(|error| io::Error::new(error.kind(), format!("relay {relay}: {error}")))
        });
    }
    let mut last = io::Error::other("no relay was asked");
    while let Some(tried) = tries.join_next().await {
        match tried {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => last = error,
            Err(error) => last = error.into(),
        }
    }
    Err(last)
}

/// The node's end: keeps connections waiting at a relay, for ever, and carries what comes by them to the
/// `link`, which listens on this machine.
pub(crate) async fn wait_at(relay: String, tls: TlsConnector, link: SocketAddr) {
    let is_lost = AtomicBool::new(false);
    join_all((0..WAITING).map(|_| keep_waiting(&relay, &tls, link, &is_lost))).await;
}

/// Keeps one connection waiting: when a laptop takes it, another follows at once.
async fn keep_waiting(relay: &str, tls: &TlsConnector, link: SocketAddr, is_lost: &AtomicBool) {
    let (mut backoff, mut laptops) = (RetrySchedule::new(PAUSES), JoinSet::new());
    loop {
        while laptops.try_join_next().is_some() {}
        if laptops.len() >= LAPTOPS_MAX {
            laptops.join_next().await;
        }
        match come(relay, tls, "").await {
            Ok(stream) => {
                if is_lost.swap(false, Ordering::Relaxed) {
                    tracing::info!(relay, "the relay is back, and leads laptops here");
                }
                let since = Instant::now();
                if let Ok(stream) = until_asked(stream).await {
                    backoff = RetrySchedule::new(PAUSES);
                    laptops.spawn(async move {
                        let Err(error) = tcp_fallback::carry_to(link, stream).await;
                        tracing::debug!(%error, "link by a relay ended");
                    });
                    continue;
                }
                // A relay that was well until now has been restarted, or lets nobody wait for ever.
                if since.elapsed() > PAUSES.longest {
                    backoff = RetrySchedule::new(PAUSES);
                }
            }
            Err(error) => {
                if !is_lost.swap(true, Ordering::Relaxed) {
                    let hint = "is it up, with `relay = true` in its node-agent.toml?";
                    tracing::warn!(relay, %error, hint, "the relay leads no laptops here");
                }
            }
        }
        sleep(backoff.next(Duration::ZERO).unwrap_or(PAUSES.longest)).await;
    }
}

/// Waits until a laptop asks for this node, and says that it is still there.
async fn until_asked(mut stream: TlsStream<TcpStream>) -> io::Result<TlsStream<TcpStream>> {
    stream.read_u8().await?;
    stream.write_u8(YES).await?;
    stream.flush().await?;
    Ok(stream)
}

/// Comes to a relay: a laptop with the name of the node that it wants, a node with none, to wait.
async fn come(relay: &str, tls: &TlsConnector, wanted: &str) -> io::Result<TlsStream<TcpStream>> {
    let mut stream = tcp_fallback::connect(relay, tls).await?;
    keep_alive(stream.get_ref().0)?;
    let mut request = vec![u8::try_from(wanted.len()).map_err(io::Error::other)?];
    request.extend_from_slice(wanted.as_bytes());
    stream.write_all(&request).await?;
    stream.flush().await?;
    let answer = timeout(ANSWER_MAX, stream.read_u8()).await??;
    match answer {
        YES => Ok(stream),
        ABSENT => Err(io::Error::other(format!("node `{wanted}` does not wait there"))),
        FULL => Err(io::Error::other("too many laptops come by it; try again later")),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Has a connection that is quiet for long remembered on its way, and ended when its other end is gone.
fn keep_alive(stream: &TcpStream) -> io::Result<()> {
    let probes = TcpKeepalive::new()
        .with_time(PROBE_AFTER)
        .with_interval(PROBE_AGAIN)
        .with_retries(PROBES_MAX);
    SockRef::from(stream).set_tcp_keepalive(&probes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_address_with_a_name_is_a_relays() {
        for dialled in ["10.0.0.1:7443", "[fe80::1%2]:7443", "gpu1.corp:7443"] {
            assert_eq!(Relayed::read(dialled), None);
        }
        let both = Relayed::read("n1@gpu1.corp:7443,[::1]:443").unwrap();
        assert_eq!((both.node.as_str(), both.relays.len()), ("n1", 2));
        assert_eq!(both.to_string(), "n1@gpu1.corp:7443,[::1]:443");
        assert_eq!(Relayed::read("n1@a:1,b:1,c:1,d:1").unwrap().relays.len(), RELAYS_MAX);
    }
}
