//! The start of a member that has no data and a member secret: it asks its peers for their state
//! until [`Formation`] decides to found or join, and meanwhile answers their questions.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use futures_util::future::join_all;
use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use towline_proto::v1::MemberStatement;
use towline_rpc::authority::{CA_LIFE, CaCertificate, CertificateAuthority, write_private};
use towline_rpc::enroll::JoinToken;
use towline_rpc::grpc::{self, BootstrapServer, Listener, Routes};
use towline_rpc::identity::{Identity, LeafKey, Role};
use towline_rpc::secret::identify;
use towline_rpc::tls::{ALPN_H2, CertStore, ClientAuth, server_config};
use tracing::{info, warn};

use super::decision::{Formation, Seen, Step};
use crate::api::bootstrap::Identifier;
use crate::config::Config;
use crate::health::Health;
use crate::join::join_with_secret;
use crate::keys::{Keys, random};
use crate::secrets::Secrets;

/// Interval between rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for one peer's response.
const ASK_TIMEOUT: Duration = Duration::from_secs(5);
/// The file whose presence means that this member founded the cluster, and still waits for others.
const FORMING_FILE: &str = "forming";
/// The cluster id in the certificate of a member that has none. Nobody trusts it.
const NO_CLUSTER: &str = "none";

/// Founds or joins a cluster, however long that takes. `routes` are served in the meantime.
pub(crate) async fn form(
    config: &Config,
    address: &str,
    listener: TcpListener,
    routes: Routes,
    secrets: &Secrets,
    health: &Health,
) -> Result<()> {
    secrets.own()?;

    let statement = watch::Sender::new(MemberStatement {
        name: config.member_name.clone(),
        initial_members: config.sorted_initial_members(),
        ..MemberStatement::default()
    });
    let identifier = Identifier { secrets: secrets.clone(), statement: statement.subscribe() };
    let routes = routes.add_service(BootstrapServer::new(identifier));
    let (stop, stopped) = oneshot::channel::<()>();
    let mut server = JoinSet::new();
    server.spawn(grpc::serve(untrusted(listener)?, routes, async { drop(stopped.await) }));

    decide(config, address, &statement, secrets, health).await?;
    // Close open connections, so that their clients reach the started member.
    drop(stop);
    let _ = tokio::time::timeout(ROUND_INTERVAL, server.join_next()).await;
    Ok(())
}

async fn decide(
    config: &Config,
    address: &str,
    statement: &watch::Sender<MemberStatement>,
    secrets: &Secrets,
    health: &Health,
) -> Result<()> {
    let peers = config.initial_members.iter().chain(&config.join).filter(|peer| *peer != address);
    let peers: Vec<&String> = peers.collect();
    let forming = config.data_dir.join(FORMING_FILE);
    // An earlier start may have crashed while founding.
    let _ = std::fs::remove_file(&forming);

    let mut formation =
        Formation::new(&config.member_name, address, config.sorted_initial_members());
    publish_empty_period(statement, random::<16>()?.to_vec());

    loop {
        let secret = secrets.own()?;
        let round = join_all(peers.iter().map(|peer| ask(peer, &secret))).await;
        let reason = match formation.decide(round) {
            Step::Confirm => continue,
            Step::Wait(reason) => reason,
            Step::Found => {
                publish_empty_period(statement, Vec::new());
                write_private(&forming, "")?;
                let cluster = Keys::load_or_create(&config.data_dir)?.member.cluster_id;
                info!(cluster, "founded a new cluster: all initial members are empty");
                return Ok(());
            }
            Step::Join(members) => {
                // End the empty period first, so that no peer founds a cluster while this member
                // receives the data of another. A failed attempt starts a new period.
                publish_empty_period(statement, Vec::new());
                let joined = join_with_secret(config, address, &members, &secret).await;
                let Err(error) = joined else { return Ok(()) };
                publish_empty_period(statement, random::<16>()?.to_vec());
                format!(
                    "cannot join the cluster at {}: {error:#}. If most members have lost their \
                     data, run `recover` on one that has not",
                    members.join(", ")
                )
            }
        };

        if health.set_waiting(&reason) {
            warn!(reason, "this member has no cluster yet");
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
}

/// Sets the id of the period for which this member has had no data. An empty id tells the peers that it
/// is joining or founding a cluster.
fn publish_empty_period(statement: &watch::Sender<MemberStatement>, period: Vec<u8>) {
    statement.send_modify(|statement| statement.empty_period = period);
}

async fn ask(peer: &str, secret: &JoinToken) -> (String, Seen) {
    let ask = async {
        let MemberStatement { name, ca_pem, empty_period: period, initial_members } =
            identify(peer, secret).await?;
        anyhow::Ok(match (ca_pem.is_empty(), period.is_empty()) {
            (false, _) => Seen::Member(CaCertificate::from_pem(&ca_pem)?.cluster().to_owned()),
            (true, true) => Seen::Busy,
            (true, false) => Seen::Empty { period, name, initial_members },
        })
    };
    let peer_state = match tokio::time::timeout(ASK_TIMEOUT, ask).await {
        Ok(Ok(peer_state)) => peer_state,
        Ok(Err(error)) => Seen::Unknown(error.root_cause().to_string()),
        Err(_) => Seen::Unknown("no response".to_owned()),
    };
    (peer.to_owned(), peer_state)
}

/// Returns a listener with a throwaway certificate.
fn untrusted(listener: TcpListener) -> Result<Listener> {
    let now = SystemTime::now();
    let key = LeafKey::generate()?;
    let authority = CertificateAuthority::create(NO_CLUSTER, now)?;
    let identity = Identity::new(NO_CLUSTER, Role::Member, "empty")?;
    let certificate = authority.issue(&key.csr_pem()?, &identity, now, CA_LIFE)?;
    let store = CertStore::new(&certificate, &key.to_pem(), authority.certificate())?;
    let tls = server_config(&store, authority.certificate(), ClientAuth::Optional, &[ALPN_H2]);
    Ok(Listener::Tcp(listener, tls.context("configuring TLS")?))
}

/// The founder's wait for the other initial members. Until they all vote, it admits no node or
/// operator by secret: a cluster that anybody relies on is never on one disk only.
#[derive(Debug)]
pub(crate) struct Forming {
    file: PathBuf,
    voters: usize,
    is_complete: AtomicBool,
}

impl Forming {
    pub(crate) fn load(config: &Config) -> Self {
        let file = config.data_dir.join(FORMING_FILE);
        let is_complete = AtomicBool::new(!file.exists());
        Self { file, voters: config.initial_members.len(), is_complete }
    }

    /// Returns whether the cluster has ever had enough voters, given their current number.
    pub(crate) fn is_complete(&self, voters: usize) -> bool {
        if voters >= self.voters && !self.is_complete.swap(true, Ordering::Relaxed) {
            // If this fails, the next start counts the voters again.
            let _ = std::fs::remove_file(&self.file);
        }
        self.is_complete.load(Ordering::Relaxed)
    }
}
