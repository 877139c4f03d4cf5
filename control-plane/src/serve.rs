//! Startup and shutdown: wires up the lock, keys, log, core, driver and listeners.

use std::fs::File;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tonic::service::interceptor::InterceptedService;
use towline_control_core::raft::wal::Wal;
use towline_control_core::{Config as CoreConfig, ControlPlane};
use towline_rpc::grpc::{self, Listener, Routes};
use towline_rpc::tls::{ALPN_H2, CertStore, ClientAuth, server_config};
use tracing::{info, warn};

use crate::api::Service;
use crate::api::revoked::RevocationInterceptor;
use crate::api::status::WithDetails;
use crate::config::Config;
use crate::disk::{FileDisk, lock};
use crate::driver::{Driver, Handle};
use crate::join::join;
use crate::keys::{Keys, random};
use crate::log_store::LogStore;
use crate::metrics::{self, Durations};
use crate::peers::{LocalMember, Peers};
use crate::snapshot_receiver::SnapshotReceiver;
use crate::{bootstrap, recovery};

/// The file in the data directory that holds the listen address of the latest start.
pub(crate) const ENDPOINT_FILE: &str = "endpoint";
/// Number of log entries between snapshots.
const SNAPSHOT_ENTRIES: u64 = 10_000;
/// Interval for checking whether this member's certificate needs renewal.
const RENEW_INTERVAL: Duration = Duration::from_secs(300);
/// Interval for dropping an abandoned partial snapshot.
const SNAPSHOT_CLEANUP_INTERVAL: Duration = Duration::from_secs(60);
/// Grace period for calls in progress at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// A running member.
#[derive(Debug)]
pub struct Running {
    /// The listen address.
    pub address: SocketAddr,
    stop: watch::Sender<bool>,
    tasks: JoinSet<Result<()>>,
    _lock: File,
}

/// Opens the data directory and serves.
pub async fn start(config: Config) -> Result<Running> {
    let lock = lock(&config.data_dir)?;
    recovery::finish(&config.data_dir)?;
    bootstrap::check_start(&config)?;
    let tcp = TcpListener::bind(config.listen)
        .await
        .with_context(|| format!("listening on {} (is it in use?)", config.listen))?;
    let address = tcp.local_addr()?;
    let advertise = config.advertise.clone().unwrap_or_else(|| address.to_string());
    join(&config, &advertise).await.context("joining the cluster")?;
    let keys = Keys::load_or_create(&config.data_dir)?;
    ensure!(
        keys.member.backup_ms.is_none(),
        "`{}` is a backup: turn it into a member with `recover` first",
        config.data_dir.display()
    );
    let (driver, handle) = open_core(&config, &keys, &advertise)?;
    let keys = Arc::new(keys);
    let store = keys.own_store(&config.member_name).context("issuing this member's certificate")?;
    let ca = keys.authority.certificate();
    let tls = server_config(&store, ca, ClientAuth::Optional, &[ALPN_H2])?;
    let own = LocalMember {
        id: keys.member.member,
        address: advertise,
        store: store.clone(),
        ca: ca.clone(),
    };
    let mut peers = Peers::new(own, handle.clone())?;
    peers.set(&keys.member.peers.iter().cloned().map(Into::into).collect::<Vec<_>>());
    // Write the endpoint before binding the admin socket, so that its clients never read a stale
    // one.
    towline_rpc::authority::write_private(
        &config.data_dir.join(ENDPOINT_FILE),
        &format!("{address}\n"),
    )?;
    let unix = bind_admin(&config.admin_socket())?;
    let (stop, stopped) = watch::channel(false);
    let mut tasks = JoinSet::new();
    tasks.spawn(driver.run(peers, until(stopped.clone())));
    let receiver = Arc::default();
    let service = Service { core: handle.clone(), keys: Arc::clone(&keys), receiver };
    for listener in [Listener::Tcp(tcp, tls), Listener::Unix(unix)] {
        tasks.spawn(serve(listener, routes(&service), stopped.clone()));
    }
    tasks.spawn(drop_idle(service.receiver, stopped.clone()));
    if let Some(address) = config.metrics_listen {
        let listener = TcpListener::bind(address)
            .await
            .with_context(|| format!("listening on {address} for metrics (is it in use?)"))?;
        info!(address = %listener.local_addr()?, "serving metrics");
        tasks.spawn(metrics::serve(listener, handle.clone(), until(stopped.clone())));
    }
    if !config.autoscale_hook.is_empty() {
        let hook = config.autoscale_hook.clone();
        tasks.spawn(crate::autoscale_hook::serve(hook, handle.clone(), until(stopped.clone())));
    }
    tasks.spawn(renew(store, Arc::clone(&keys), config.member_name.clone(), stopped));
    info!(%address, cluster = keys.member.cluster_id, "control plane started");
    Ok(Running { address, stop, tasks, _lock: lock })
}

impl Running {
    /// Waits until a task fails, after which the process must exit.
    pub async fn failed(&mut self) -> anyhow::Error {
        while let Some(ended) = self.tasks.join_next().await {
            match ended {
                Ok(Ok(())) => {}
                Ok(Err(error)) => return error,
                Err(error) => return error.into(),
            }
        }
        anyhow::anyhow!("every task of the control plane has ended")
    }

    /// Ends calls and sessions, and flushes the log.
    pub async fn shutdown(mut self) -> Result<()> {
        let _ = self.stop.send(true);
        while let Some(ended) = self.tasks.join_next().await {
            ended??;
        }
        Ok(())
    }
}

fn open_core(config: &Config, keys: &Keys, address: &str) -> Result<(Driver, Handle)> {
    let disk = FileDisk::open(&config.data_dir.join("log"))?;
    let (wal, recovered) = Wal::open(disk, keys.member.member).context("opening the log")?;
    info!(
        snapshot = recovered.snapshot.as_ref().map_or(0, |snapshot| snapshot.index),
        entries = recovered.entries.len(),
        "log opened"
    );
    let seed = random::<16>()?;
    let (low, high) = seed.split_at(8);
    let core_config = CoreConfig {
        member: keys.member.member,
        voters: keys.member.voters.clone(),
        cluster_id: keys.member.cluster_id.clone(),
        name: config.member_name.clone(),
        address: address.to_owned(),
        seed: [u64::from_le_bytes(low.try_into()?), u64::from_le_bytes(high.try_into()?)],
        snapshot_entries: SNAPSHOT_ENTRIES,
    };
    let core = ControlPlane::new(core_config, recovered)
        .map_err(|reason| anyhow::anyhow!("starting from the log: {reason}"))?;
    // Bounded by the writes in flight: the log thread reports at most once per write.
    let (report, written) = mpsc::unbounded_channel();
    let durations = Durations::default();
    let snapshots = FileDisk::open(&config.data_dir.join("log"))?;
    let log = LogStore::start(wal, snapshots, durations.syncs.clone(), move |done| {
        let _ = report.send(done);
    })?;
    Ok(Driver::new(core, log, written, vec![keys.tickets.public_key()], durations))
}

fn routes(service: &Service) -> Routes {
    let interceptor = RevocationInterceptor(service.core.clone());
    let (clients, nodes, members) = (
        grpc::control_plane_server(service.clone()),
        grpc::node_uplink_server(service.clone()),
        grpc::replication_server(service.clone()),
    );
    Routes::new(WithDetails(InterceptedService::new(clients, interceptor.clone())))
        .add_service(WithDetails(InterceptedService::new(nodes, interceptor.clone())))
        .add_service(WithDetails(InterceptedService::new(members, interceptor)))
}

/// Binds the admin socket. The directory lock guarantees that an existing socket file is stale.
fn bind_admin(path: &Path) -> Result<UnixListener> {
    let _ = std::fs::remove_file(path);
    let listener =
        UnixListener::bind(path).with_context(|| format!("listening on `{}`", path.display()))?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))
        .with_context(|| format!("making `{}` private", path.display()))?;
    Ok(listener)
}

async fn serve(listener: Listener, routes: Routes, stopped: watch::Receiver<bool>) -> Result<()> {
    let serving = grpc::serve(listener, routes, until(stopped.clone()));
    let too_long = async {
        until(stopped).await;
        tokio::time::sleep(DRAIN_TIMEOUT).await;
    };
    tokio::select! {
        served = serving => served.context("serving"),
        () = too_long => Ok(()),
    }
}

async fn until(mut stopped: watch::Receiver<bool>) {
    let _ = stopped.wait_for(|stopped| *stopped).await;
}

/// Periodically drops a partial snapshot that its sender has abandoned.
async fn drop_idle(receiver: Arc<SnapshotReceiver>, stopped: watch::Receiver<bool>) -> Result<()> {
    let mut interval = tokio::time::interval(SNAPSHOT_CLEANUP_INTERVAL);
    loop {
        tokio::select! {
            () = until(stopped.clone()) => return Ok(()),
            _ = interval.tick() => receiver.drop_idle(Instant::now()),
        }
    }
}

/// Renews this member's certificate at half its lifetime.
async fn renew(
    store: CertStore,
    keys: Arc<Keys>,
    name: String,
    stopped: watch::Receiver<bool>,
) -> Result<()> {
    let mut interval = tokio::time::interval(RENEW_INTERVAL);
    loop {
        tokio::select! {
            () = until(stopped.clone()) => return Ok(()),
            _ = interval.tick() => {}
        }
        if !store.wants_renewal(SystemTime::now()) {
            continue;
        }
        let renewed = keys.issue_own(&name).and_then(|(certificate, key)| {
            Ok(store.replace(&certificate, &key, keys.authority.certificate())?)
        });
        if let Err(error) = renewed {
            warn!(%error, "cannot renew this member's certificate; will retry");
        }
    }
}
