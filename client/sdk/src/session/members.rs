//! One connection to each member of the control plane that was asked.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tonic::transport::Channel;
use towline_rpc::grpc::{self, RpcTransportError};
use towline_rpc::members::Members;
use towline_rpc::status::RpcError;
use towline_rpc::tls::ClientConfig;

/// The members of one control plane, and connections to them.
#[derive(Debug)]
pub(super) struct Channels {
    tls: Arc<ClientConfig>,
    known: Mutex<Known>,
    /// When it was last asked who the members are.
    asked: Mutex<Option<Instant>>,
}

/// How often that is asked by who lives long.
const ASK_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Debug)]
struct Known {
    members: Members,
    channels: BTreeMap<String, Channel>,
}

impl Channels {
    /// Dials nobody yet.
    pub(super) fn new(members: Members, tls: Arc<ClientConfig>) -> Result<Self, RpcTransportError> {
        let known = Mutex::new(Known { members, channels: BTreeMap::new() });
        let channels = Self { tls, known, asked: Mutex::default() };
        channels.current()?;
        Ok(channels)
    }

    /// Whether to ask who the members are; whoever is told so asks.
    pub(super) fn wants_to_learn(&self) -> bool {
        let mut asked = self.asked.lock().unwrap_or_else(PoisonError::into_inner);
        let due = asked.is_none_or(|at| at.elapsed() >= ASK_INTERVAL);
        if due {
            *asked = Some(Instant::now());
        }
        due
    }

    /// Keeps more members in mind.
    pub(super) fn learn(&self, endpoints: Vec<String>) {
        self.lock().members.learn(endpoints);
    }

    /// The member to ask, and a connection to it that mends itself.
    pub(super) fn current(&self) -> Result<(String, Channel), RpcTransportError> {
        let mut known = self.lock();
        let endpoint = known.members.current().to_owned();
        if let Some(channel) = known.channels.get(&endpoint) {
            return Ok((endpoint, channel.clone()));
        }
        let channel = grpc::connect_lazy(&endpoint, Arc::clone(&self.tls))?;
        known.channels.insert(endpoint.clone(), channel.clone());
        Ok((endpoint, channel))
    }

    /// A call to a member failed. Those whose calls failed at the same time move on once.
    pub(super) fn failed(&self, endpoint: &str, error: &RpcError) {
        let mut known = self.lock();
        if known.members.current() == endpoint {
            known.members.failed(error);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
