//! The transport for Raft messages, with one connection and one bounded queue per member.
//!
//! Messages that overflow the queue or cannot be sent are dropped, and Raft retransmits them.
//! Snapshots use a separate connection, one at a time per member, and their outcome is reported to
//! Raft.

mod snapshots;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;
use towline_control_core::Input;
use towline_proto::v1::carry_request::Cargo;
use towline_proto::v1::{CarryHello, CarryRequest, MemberRecord, RaftMessage};
use towline_rpc::authority::CaCertificate;
use towline_rpc::grpc::{self, RpcTransportError};
use towline_rpc::identity::Role;
use towline_rpc::members::Members;
use towline_rpc::retry::{RetryPolicy, RetrySchedule};
use towline_rpc::status::RpcError;
use towline_rpc::tls::{ALPN_H2, CertStore, ClientConfig, TlsError, Trust, client_config};
use tracing::{debug, info, warn};

use crate::driver::Handle;
use crate::join;
use snapshots::{SNAPSHOT_TIMEOUT, Snapshots};

#[doc(hidden)]
pub use crate::compat::Own;

/// Capacity of one member's send queue.
const QUEUE_MAX: usize = 1024;
/// Reconnection backoff. It is short, so that a restarted member is reached within an election
/// timeout.
const RECONNECT: RetryPolicy = RetryPolicy {
    first: Duration::from_millis(50),
    longest: Duration::from_millis(500),
    deadline: Duration::from_secs(10 * 365 * 24 * 3600),
};

/// Number of attempts to connect to a member that has closed its connection, and their interval.
const PROBES: usize = 5;
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// Time within which such an attempt must fail. Silence is left to the election timeout.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// A failure to send to a member.
#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error(transparent)]
    Transport(#[from] RpcTransportError),
    #[error("{0}")]
    Status(#[from] tonic::Status),
    #[error("timed out after {} s", SNAPSHOT_TIMEOUT.as_secs())]
    TooLong(#[from] tokio::time::error::Elapsed),
}

/// This member's identity, address and credentials.
#[derive(Debug, Clone)]
pub struct LocalMember {
    /// The Raft id.
    pub id: u64,
    /// The advertised `host:port`.
    pub address: String,
    /// This member's certificate and key.
    pub store: CertStore,
    /// The cluster's CA.
    pub ca: CaCertificate,
}

/// The connections to the other members.
#[derive(Debug)]
pub struct Peers {
    own: LocalMember,
    tls: Arc<ClientConfig>,
    core: Handle,
    known: BTreeMap<u64, Peer>,
    /// The task that announces this member's address, if the log has a different one.
    announcing: JoinSet<()>,
}

/// One other member. Dropping it aborts its tasks.
#[derive(Debug)]
struct Peer {
    id: u64,
    /// The latest address in the log.
    recorded: String,
    addresses: Arc<parking_lot::Mutex<Members>>,
    queue: mpsc::Sender<RaftMessage>,
    waiting: SharedQueue,
    tasks: JoinSet<()>,
    snapshots: Snapshots,
}

impl Peers {
    /// Creates an empty set of peers.
    pub fn new(own: LocalMember, core: Handle) -> Result<Self, TlsError> {
        let trust = Trust::Ca(own.ca.clone());
        let tls = client_config(Some(&own.store), trust, Role::Member, &[ALPN_H2])?;
        Ok(Self { own, tls, core, known: BTreeMap::new(), announcing: JoinSet::new() })
    }

    /// Updates the set of members and their addresses from the log.
    pub fn set(&mut self, members: &[MemberRecord]) {
        // Peers that are no longer members stay in `previous`, and dropping it aborts their tasks.
        let others = members.iter().filter(|member| member.id != self.own.id);
        let mut previous = std::mem::take(&mut self.known);
        for member in others {
            let mut peer = previous
                .remove(&member.id)
                .unwrap_or_else(|| Peer::new(member.id, &member.address));
            if peer.recorded != member.address || peer.tasks.is_empty() {
                info!(member = member.name, address = member.address, "connecting to member");
                peer.recorded.clone_from(&member.address);
                peer.connect_to(&member.address, &self.own, &self.tls, &self.core);
            }
            self.known.insert(member.id, peer);
        }

        let own = members.iter().find(|member| member.id == self.own.id);
        if own.is_some_and(|own| own.address != self.own.address) {
            self.announce();
        }
    }

    /// Switches to the address that a member announced. It may be newer than the local log, and the
    /// entry that updates it cannot be fetched from the old address.
    pub fn update_address(&mut self, member: u64, address: &str) {
        if let Some(peer) = self.known.get_mut(&member) {
            peer.connect_to(address, &self.own, &self.tls, &self.core);
        }
    }

    fn announce(&mut self) {
        self.announcing.abort_all();
        let own = self.own.clone();
        let others = self.known.values().map(|peer| peer.addresses.lock().current().to_owned());
        let others: Vec<String> = others.collect();
        self.announcing.spawn(async move {
            if let Err(error) = join::announce(&own, &others).await {
                warn!(error = format!("{error:#}"), "cannot announce this member's address");
            }
        });
    }

    /// Queues messages for their recipients.
    pub fn send(&mut self, messages: Vec<RaftMessage>) {
        for message in messages {
            let to = message.to;
            let Some(peer) = self.known.get_mut(&to) else {
                debug!(to, "dropping a message for an unknown member");
                continue;
            };
            if message.snapshot.is_some() {
                let addresses = Arc::clone(&peer.addresses);
                let tls = Arc::clone(&self.tls);
                peer.snapshots.carry(message, addresses, tls, self.core.clone());
            } else {
                let _ = peer.queue.try_send(message);
            }
        }
    }
}

impl Peer {
    fn new(id: u64, address: &str) -> Self {
        let (queue, waiting) = mpsc::channel(QUEUE_MAX);
        Self {
            id,
            recorded: address.to_owned(),
            addresses: Arc::new(parking_lot::Mutex::new(Members::new(address, []))),
            queue,
            waiting: Arc::new(Mutex::new(waiting)),
            tasks: JoinSet::new(),
            snapshots: Snapshots::default(),
        }
    }

    /// Connects to `address`, unless it is already in use.
    fn connect_to(
        &mut self,
        address: &str,
        own: &LocalMember,
        tls: &Arc<ClientConfig>,
        core: &Handle,
    ) {
        if !self.addresses.lock().prefer(address) && !self.tasks.is_empty() {
            return;
        }
        self.tasks.abort_all();
        let sender = PeerSender {
            to: self.id,
            core: core.clone(),
            own: (own.id, own.address.clone()),
            addresses: Arc::clone(&self.addresses),
            tls: Arc::clone(tls),
            waiting: Arc::clone(&self.waiting),
        };
        self.tasks.spawn(sender.run());
    }
}

type SharedQueue = Arc<Mutex<mpsc::Receiver<RaftMessage>>>;

/// The task that sends one member's queued messages.
struct PeerSender {
    to: u64,
    core: Handle,
    own: (u64, String),
    addresses: Arc<parking_lot::Mutex<Members>>,
    tls: Arc<ClientConfig>,
    waiting: SharedQueue,
}

impl PeerSender {
    async fn run(self) {
        let mut backoff = RetrySchedule::new(RECONNECT);
        loop {
            let address = self.addresses.lock().current().to_owned();
            match self.carry(&address).await {
                Ok(()) => backoff = RetrySchedule::new(RECONNECT),
                Err(error) => {
                    debug!(address, %error, "cannot reach member");
                    self.addresses.lock().failed(&RpcError::Unreachable(error.to_string()));
                }
            }
            let pause = backoff.next(Duration::ZERO).unwrap_or(RECONNECT.longest);
            tokio::time::sleep(pause).await;
        }
    }

    /// Streams queued messages until the peer closes the call.
    async fn carry(&self, address: &str) -> Result<(), SendError> {
        let channel = grpc::connect_with_fast_keepalive(address, Arc::clone(&self.tls)).await?;
        let mut queue = Arc::clone(&self.waiting).lock_owned().await;
        while queue.try_recv().is_ok() {} // Messages queued before connecting are stale.

        let hello = Cargo::Hello(CarryHello { member: self.own.0, address: self.own.1.clone() });
        let messages = stream::unfold(queue, |mut queue| async move {
            queue.recv().await.map(|message| (Cargo::Message(message), queue))
        });
        let cargo = stream::iter([hello]).chain(messages);
        let cargo = cargo.map(|cargo| CarryRequest { cargo: Some(cargo) });

        let ended = grpc::replication(channel).carry(cargo).await;
        self.report_if_down(address).await;
        ended?;
        Ok(())
    }

    /// Tells the core if the member refuses a new connection, as after its process has ended. The
    /// report is repeated, because the member's last messages may arrive after it.
    async fn report_if_down(&self, address: &str) {
        for _ in 0..PROBES {
            let probe = grpc::connect_with_fast_keepalive(address, Arc::clone(&self.tls));
            let Ok(Err(_)) = tokio::time::timeout(PROBE_TIMEOUT, probe).await else { return };
            let _ = self.core.report(Input::MemberDown(self.to)).await;
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }
}
