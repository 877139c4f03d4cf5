//! Startup and shutdown: wires up the lock, keys, log, core, driver and listeners.

use std::fs::File;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tonic::service::interceptor::InterceptedService;
use towline_control_core::raft::wal::Wal;
use towline_control_core::{Config as CoreConfig, ControlPlane};
use towline_rpc::authority::CaCertificate;
use towline_rpc::grpc::{self, BootstrapServer, Listener, Routes};
use towline_rpc::tls::{ALPN_H2, ClientAuth, server_config};
use tracing::{info, warn};

use crate::api::Service;
use crate::api::bootstrap::Identifier;
use crate::api::keys::WithKeyGeneration;
use crate::api::proxy::{FromFollowers, ToLeader};
use crate::api::revoked::RevocationInterceptor;
use crate::api::status::WithDetails;
use crate::bootstrap::unattended::{self, Forming};
use crate::config::Config;
use crate::disk::{FileDisk, lock};
use crate::driver::{Driver, Handle};
use crate::health::{self, Health};
use crate::join::join;
use crate::keys::{self, Keys, random};
use crate::log_store::LogStore;
use crate::metrics::{self, Durations};
use crate::peers::{LocalMember, Peers};
use crate::rotation::Rotation;
use crate::secrets::Secrets;
use crate::snapshot_receiver::SnapshotReceiver;
use crate::{backup, bootstrap, recovery};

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
    core: Handle,
    stop: watch::Sender<bool>,
    tasks: JoinSet<Result<()>>,
    _lock: File,
}

/// Opens the data directory and serves.
pub async fn start(config: Config) -> Result<Running> {
    let lock = lock(&config.data_dir)?;
    recovery::finish(&config.data_dir)?;
    bootstrap::check_start(&config)?;
    let secrets = Secrets::open(&config)?;

    // Bind the listeners first, so that an address in use is reported before a cluster is joined.
    let tcp = TcpListener::bind(config.listen)
        .await
        .with_context(|| format!("listening on {} (is it in use?)", config.listen))?;
    let address = tcp.local_addr()?;
    let advertise = config.advertise.clone().unwrap_or_else(|| address.to_string());
    let http = crate::http::bind(&config).await?;
    let ingress = crate::http::bind_ingress(&config).await?;

    // Serve the health checks from now on, because joining can take arbitrarily long.
    let (stop, stopped) = watch::channel(false);
    let mut tasks = JoinSet::new();
    let health = Arc::new(Health::default());
    let probes = serve_health(&config, &health, &mut tasks, &stopped).await?;

    // A member without data joins a cluster, or founds one when it creates its keys.
    if !config.is_unattended() {
        join(&config, &advertise).await.context("joining the cluster")?;
    } else if !keys::is_member(&config.data_dir) {
        let tcp = duplicate(&tcp)?;
        let probes = probes.clone();
        unattended::form(&config, &advertise, tcp, probes, &secrets, &health).await?;
    }
    let keys = Keys::load_or_create(&config.data_dir)?;
    ensure!(
        keys.member.backup_ms.is_none(),
        "`{}` is a backup: turn it into a member with `recover` first",
        config.data_dir.display()
    );

    let (driver, handle) = open_core(&config, &keys, &advertise)?;
    let keys = Arc::new(keys);
    let rotation = Rotation::load(&config.member_name, Arc::clone(&keys));
    let rotation = Arc::new(rotation.context("loading the keys and this member's certificate")?);
    let store = &rotation.store;
    let ca = &rotation.trust;
    let current = rotation.current();
    handle.set_ticket_keys(current.ring.generation, current.ticket_keys()).await?;
    let tls = server_config(store, ca, ClientAuth::Optional, &[ALPN_H2])?;

    // Start with the addresses from the time of joining. Those in the log replace them.
    let own = LocalMember {
        id: keys.member.member,
        address: advertise.clone(),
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

    tasks.spawn(driver.run(peers, until(stopped.clone())));
    health.set_started(handle.clone(), Forming::load(&config));
    let service = Service {
        core: handle.clone(),
        keys: Arc::clone(&keys),
        rotation: Arc::clone(&rotation),
        secrets,
        health,
        http_url: http.as_ref().map(|server| server.url().to_owned()),
        ingress: ingress.as_ref().map(|server| server.address().clone()),
        receiver: Arc::default(),
        usage: Arc::default(),
        registrations: Arc::default(),
    };

    let backups = backup::schedule::start(&config, &service, &mut tasks, until(stopped.clone()))?;
    tasks.spawn(health::monitor::start(&config, &service, backups, until(stopped.clone())));
    tasks.spawn(forward_audit(service.clone(), stopped.clone()));

    // Serve the gRPC API, the ingress and the HTTP API.
    for listener in [Listener::Tcp(tcp, tls), Listener::Unix(unix)] {
        let routes = routes(&service, &advertise, probes.clone());
        tasks.spawn(serve(listener, ca.clone(), routes, stopped.clone()));
    }
    if let Some(server) = ingress {
        let stop = until(stopped.clone());
        tasks.spawn(crate::http::serve_ingress(server, service.clone(), advertise.clone(), stop));
    }
    if let Some(server) = http {
        tasks.spawn(crate::http::serve(server, service.clone(), advertise, until(stopped.clone())));
    }

    tasks.spawn(drop_idle(service.receiver, stopped.clone()));
    if !config.autoscale_hook.is_empty() {
        let hook = config.autoscale_hook.clone();
        tasks.spawn(crate::autoscale_hook::serve(hook, handle.clone(), until(stopped.clone())));
    }
    tasks.spawn(renew(Arc::clone(&rotation), stopped));
    tasks.spawn(async move { rotation.follow(&handle).await });

    info!(%address, cluster = keys.member.cluster_id, "control plane started");
    Ok(Running { address, core: service.core, stop, tasks, _lock: lock })
}

/// Starts reporting this member's health, and returns the gRPC services for it.
async fn serve_health(
    config: &Config,
    health: &Arc<Health>,
    tasks: &mut JoinSet<Result<()>>,
    stopped: &watch::Receiver<bool>,
) -> Result<Routes> {
    if let Some(address) = config.metrics_listen {
        let listener = TcpListener::bind(address)
            .await
            .with_context(|| format!("listening on {address} for metrics (is it in use?)"))?;
        info!(address = %listener.local_addr()?, "serving metrics");
        tasks.spawn(metrics::serve(listener, Arc::clone(health), until(stopped.clone())));
    }

    let (routes, update) = health::services(Arc::clone(health)).await?;
    let stop = until(stopped.clone());
    tasks.spawn(async move {
        tokio::select! {
            () = update => Ok(()),
            () = stop => Ok(()),
        }
    });
    Ok(routes)
}

/// Returns a second handle to a listening socket.
fn duplicate(listener: &TcpListener) -> std::io::Result<TcpListener> {
    TcpListener::from_std(listener.as_fd().try_clone_to_owned()?.into())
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

    /// Transfers leadership, ends calls and sessions, and flushes the log.
    pub async fn shutdown(mut self) -> Result<()> {
        self.core.resign().await;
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
    let mut core = ControlPlane::new(core_config, recovered)
        .map_err(|reason| anyhow::anyhow!("starting from the log: {reason}"))?;
    core.audit_new_cluster();

    // Bounded by the writes in flight: the log thread reports at most once per write.
    let (report, written) = mpsc::unbounded_channel();
    let durations = Durations::default();
    let snapshots = FileDisk::open(&config.data_dir.join("log"))?;
    let log = LogStore::start(wal, snapshots, durations.syncs.clone(), move |done| {
        let _ = report.send(done);
    })?;
    Ok(Driver::new(core, log, written, Vec::new(), durations))
}

fn routes(service: &Service, advertise: &str, probes: Routes) -> Routes {
    let interceptor = RevocationInterceptor(service.core.clone());
    let clients = grpc::control_plane_server(service.clone());
    let nodes = grpc::node_uplink_server(service.clone());
    let members = grpc::replication_server(service.clone());
    let clients = WithKeyGeneration(clients, Arc::clone(&service.rotation));
    let clients = Routes::new(InterceptedService::new(clients, interceptor.clone()));
    let from_followers = FromFollowers(clients.clone());
    let secrets = service.secrets.clone();
    let statement = service.rotation.statement.subscribe();
    probes
        .add_service(WithDetails(BootstrapServer::new(Identifier { secrets, statement })))
        .add_service(WithDetails(ToLeader::new(clients, service, advertise)))
        .add_service(WithDetails(InterceptedService::new(from_followers, interceptor.clone())))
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

async fn serve(
    listener: Listener,
    ca: CaCertificate,
    routes: Routes,
    stopped: watch::Receiver<bool>,
) -> Result<()> {
    let serving = grpc::serve_trusting(listener, Some(ca), routes, until(stopped.clone()));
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

async fn forward_audit(service: Service, stopped: watch::Receiver<bool>) -> Result<()> {
    tokio::select! {
        () = until(stopped) => Ok(()),
        () = service.forward_audit() => Ok(()),
    }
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
async fn renew(rotation: Arc<Rotation>, stopped: watch::Receiver<bool>) -> Result<()> {
    let mut interval = tokio::time::interval(RENEW_INTERVAL);
    loop {
        tokio::select! {
            () = until(stopped.clone()) => return Ok(()),
            _ = interval.tick() => {}
        }
        if let Err(error) = rotation.renew_if_due().await {
            warn!(%error, "cannot renew this member's certificate; will retry");
        }
    }
}
