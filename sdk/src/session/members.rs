//! Lazy connections to the members of a control plane, with failover.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tonic::transport::Channel;
use towline_rpc::grpc::{self, RpcTransportError};
use towline_rpc::members::Members;
use towline_rpc::route::Router;
use towline_rpc::status::RpcError;
use towline_rpc::tls::ClientConfig;

/// The known members of one control plane, and a channel to each member used so far.
#[derive(Debug)]
pub(super) struct Channels {
    tls: Arc<ClientConfig>,
    router: Router,
    known: Mutex<State>,
    /// The time of the last refresh of the member list.
    refreshed_at: Mutex<Option<Instant>>,
}

/// Interval at which long-running processes refresh the member list.
const REFRESH_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Debug)]
struct State {
    members: Members,
    channels: BTreeMap<String, Channel>,
}

impl Channels {
    /// Creates the set without connecting. Fails if the first endpoint is invalid.
    pub(super) fn new(
        members: Members,
        tls: Arc<ClientConfig>,
        router: Router,
    ) -> Result<Self, RpcTransportError> {
        let known = Mutex::new(State { members, channels: BTreeMap::new() });
        let channels = Self { tls, router, known, refreshed_at: Mutex::default() };
        channels.current()?;
        Ok(channels)
    }

    /// Returns whether the member list is due for a refresh, which the caller must then start.
    /// Returns `true` at most once per [`REFRESH_INTERVAL`].
    pub(super) fn claim_refresh(&self) -> bool {
        let mut refreshed_at = self.refreshed_at.lock();
        let due = refreshed_at.is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL);
        if due {
            *refreshed_at = Some(Instant::now());
        }
        due
    }

    /// Adds endpoints to the known members.
    pub(super) fn learn(&self, endpoints: Vec<String>) {
        self.lock().members.learn(endpoints);
    }

    /// Returns the endpoint of the current member and a channel to it that reconnects
    /// automatically.
    pub(super) fn current(&self) -> Result<(String, Channel), RpcTransportError> {
        let mut known = self.lock();
        let endpoint = known.members.current().to_owned();
        if let Some(channel) = known.channels.get(&endpoint) {
            return Ok((endpoint, channel.clone()));
        }
        let channel = grpc::connect_lazy_via(&endpoint, Arc::clone(&self.tls), &self.router)?;
        known.channels.insert(endpoint.clone(), channel.clone());
        Ok((endpoint, channel))
    }

    /// Records a failed call. Concurrent failures on the same member cause only one failover.
    pub(super) fn failed(&self, endpoint: &str, error: &RpcError) {
        let mut known = self.lock();
        if known.members.current() == endpoint {
            known.members.failed(error);
        }
        // The member behind a load balancer may be cut off from the others. Drop the connection, so
        // that the next call can reach another member.
        if known.members.is_front(endpoint) && matches!(error, RpcError::Elsewhere { .. }) {
            known.channels.remove(endpoint);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.known.lock()
    }
}
