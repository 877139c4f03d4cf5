//! Carries raft's messages to the other members: one connection and one bounded queue for each.
//!
//! What does not fit, or cannot be sent, is dropped: raft says it again. Snapshots go by themselves,
//! one at a time for each member, and raft is told how that ended. Decides nothing.

mod snapshots;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;
use towline_link::authority::CaCertificate;
use towline_link::identity::Role;
use towline_link::members::Members;
use towline_link::retry::{Backoff, RetryPolicy};
use towline_link::rpc::{self, RpcTransportError};
use towline_link::status::RpcError;
use towline_link::tls::{ALPN_H2, CertStore, ClientConfig, TlsError, Trust, client_config};
use towline_proto::v1::carry_request::Cargo;
use towline_proto::v1::{CarryHello, CarryRequest, MemberRecord, RaftMessage};
use tracing::{debug, info, warn};

use crate::driver::Handle;
use crate::join;
use snapshots::{SNAPSHOT_TIMEOUT, Snapshots};

/// Messages that wait for one member's connection.
const QUEUE_MAX: usize = 1024;
/// The pauses between connections: a member that is back is missed by no election.
const PAUSES: RetryPolicy = RetryPolicy {
    first: Duration::from_millis(50),
    longest: Duration::from_millis(500),
    deadline: Duration::from_secs(10 * 365 * 24 * 3600),
};

/// Says why a member did not get something.
#[derive(Debug, thiserror::Error)]
enum CarryError {
    #[error(transparent)]
    Transport(#[from] RpcTransportError),
    #[error("{0}")]
    Status(#[from] tonic::Status),
    #[error("no end within {} s", SNAPSHOT_TIMEOUT.as_secs())]
    TooLong(#[from] tokio::time::error::Elapsed),
}

/// This member, as others must know it.
#[derive(Debug, Clone)]
pub struct Own {
    /// Raft id.
    pub id: u64,
    /// `host:port` where it is reached.
    pub address: String,
    /// Its certificate.
    pub store: CertStore,
    /// Whom it trusts.
    pub ca: CaCertificate,
}

/// The other members.
#[derive(Debug)]
pub struct Peers {
    own: Own,
    tls: Arc<ClientConfig>,
    core: Handle,
    known: BTreeMap<u64, Peer>,
    /// Tells the leader where this member is, if the others know it elsewhere.
    announcing: JoinSet<()>,
}

/// One of them. Its tasks end with it.
#[derive(Debug)]
struct Peer {
    /// The address that the log gave last.
    recorded: String,
    addresses: Arc<std::sync::Mutex<Members>>,
    queue: mpsc::Sender<RaftMessage>,
    waiting: Waiting,
    carrying: JoinSet<()>,
    snapshots: Snapshots,
}

impl Peers {
    /// Nobody yet.
    pub fn new(own: Own, core: Handle) -> Result<Self, TlsError> {
        let trust = Trust::Ca(own.ca.clone());
        let tls = client_config(Some(&own.store), trust, Role::Member, &[ALPN_H2])?;
        Ok(Self { own, tls, core, known: BTreeMap::new(), announcing: JoinSet::new() })
    }

    /// Who there is now, and where the log says that they are.
    pub fn set(&mut self, members: &[MemberRecord]) {
        let others = members.iter().filter(|member| member.id != self.own.id);
        let mut known = std::mem::take(&mut self.known);
        for member in others {
            let mut peer = known.remove(&member.id).unwrap_or_else(|| Peer::new(&member.address));
            if peer.recorded != member.address || peer.carrying.is_empty() {
                info!(member = member.name, address = member.address, "another member");
                peer.recorded.clone_from(&member.address);
                peer.is_at(&member.address, &self.own, &self.tls);
            }
            self.known.insert(member.id, peer);
        }
        let own = members.iter().find(|member| member.id == self.own.id);
        if own.is_some_and(|own| own.address != self.own.address) {
            self.announce();
        }
    }

    /// A member said itself where it is, which may be newer than what the log says here: this member
    /// may lack just the entry that says it, and cannot ask for it at the old address.
    pub fn heard(&mut self, member: u64, address: &str) {
        if let Some(peer) = self.known.get_mut(&member) {
            peer.is_at(address, &self.own, &self.tls);
        }
    }

    fn announce(&mut self) {
        self.announcing.abort_all();
        let own = self.own.clone();
        let others = self.known.values().map(|peer| lock(&peer.addresses).current().to_owned());
        let others: Vec<String> = others.collect();
        self.announcing.spawn(async move {
            if let Err(error) = join::announce(&own, &others).await {
                warn!(error = format!("{error:#}"), "the others do not know where this member is");
            }
        });
    }

    /// Hands messages to the members that they are for.
    pub fn send(&mut self, messages: Vec<RaftMessage>) {
        for message in messages {
            let to = message.to;
            let Some(peer) = self.known.get_mut(&to) else {
                debug!(to, "a message for a member that is not known");
                continue;
            };
            if message.snapshot.is_some() {
                let (addresses, tls) = (Arc::clone(&peer.addresses), Arc::clone(&self.tls));
                peer.snapshots.carry(message, addresses, tls, self.core.clone());
            } else {
                let _ = peer.queue.try_send(message);
            }
        }
    }
}

impl Peer {
    fn new(address: &str) -> Self {
        let (queue, waiting) = mpsc::channel(QUEUE_MAX);
        Self {
            recorded: address.to_owned(),
            addresses: Arc::new(std::sync::Mutex::new(Members::new(address, []))),
            queue,
            waiting: Arc::new(Mutex::new(waiting)),
            carrying: JoinSet::new(),
            snapshots: Snapshots::default(),
        }
    }

    /// Goes on there, if it is not there already.
    fn is_at(&mut self, address: &str, own: &Own, tls: &Arc<ClientConfig>) {
        if !lock(&self.addresses).prefer(address) && !self.carrying.is_empty() {
            return;
        }
        self.carrying.abort_all();
        let carrier = Carrier {
            own: (own.id, own.address.clone()),
            addresses: Arc::clone(&self.addresses),
            tls: Arc::clone(tls),
            waiting: Arc::clone(&self.waiting),
        };
        self.carrying.spawn(carrier.keep_carrying());
    }
}

type Waiting = Arc<Mutex<mpsc::Receiver<RaftMessage>>>;

fn lock(addresses: &std::sync::Mutex<Members>) -> std::sync::MutexGuard<'_, Members> {
    addresses.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Carries what waits for one member.
struct Carrier {
    own: (u64, String),
    addresses: Arc<std::sync::Mutex<Members>>,
    tls: Arc<ClientConfig>,
    waiting: Waiting,
}

impl Carrier {
    async fn keep_carrying(self) {
        let mut backoff = Backoff::new(PAUSES);
        loop {
            let address = lock(&self.addresses).current().to_owned();
            match self.carry(&address).await {
                Ok(()) => backoff = Backoff::new(PAUSES),
                Err(error) => {
                    debug!(address, %error, "another member is not reached");
                    lock(&self.addresses).failed(&RpcError::Unreachable(error.to_string()));
                }
            }
            let pause = backoff.next(Duration::ZERO).unwrap_or(PAUSES.longest);
            tokio::time::sleep(pause).await;
        }
    }

    /// Sends what comes until the other end has enough.
    async fn carry(&self, address: &str) -> Result<(), CarryError> {
        let channel = rpc::connect_closely(address, Arc::clone(&self.tls)).await?;
        let mut queue = Arc::clone(&self.waiting).lock_owned().await;
        while queue.try_recv().is_ok() {} // what waited for the connection is old by now
        let (member, address) = self.own.clone();
        let hello = Cargo::Hello(CarryHello { member, address });
        let messages = stream::unfold(queue, |mut queue| async move {
            queue.recv().await.map(|message| (Cargo::Message(message), queue))
        });
        let cargo = stream::iter([hello]).chain(messages);
        let cargo = cargo.map(|cargo| CarryRequest { cargo: Some(cargo) });
        rpc::replication(channel).carry(cargo).await?;
        Ok(())
    }
}
