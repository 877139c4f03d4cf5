//! Assembles a node agent from its configuration and runs it.

pub mod capacity;
pub(crate) mod drivers;
mod gc;
mod join;
mod lease;
pub mod metrics;
mod otlp;
#[doc(hidden)] // internal
pub mod store_dir;

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context;
use futures_util::FutureExt as _;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;
use towline_images::registry::PrivateRegistries;
use towline_node_core::bounds::PING_INTERVAL;
use towline_node_core::{Input, NodeAgent};
use towline_node_helper::client::Helper;
use towline_proto::v1::Isolation;

use crate::access::Accesses;
use crate::checkpoint::{self, Checkpoints};
use crate::cluster::rights::StoredRights;
use crate::cluster::uplink;
use crate::config::Config;
use crate::egress::Egress;
use crate::egress::local_addresses::LocalAddresses;
use crate::egress::proxy::EgressProxy;
use crate::egress::resolver::{Resolve, SystemResolver};
use crate::error::chain;
use crate::feed::Feeds;
use crate::gpu::Gpus;
use crate::guest::hot_layers::HotLayers;
use crate::image::Images;
use crate::sandbox::cleanup;
use crate::sandbox::driver::{Driver, INPUTS_MAX, Parts};
use crate::sandbox::executor::EffectExecutor;
use crate::sandbox::forks::Forks;
use crate::sandbox::hibernation::Hibernations;
use crate::sandbox::ready::{self, ReadyGuests};
use crate::sandbox::start_snapshots::StartSnapshots;
use crate::store::Store;
use crate::tunnel::Tunnel;
use crate::tunnel::chunks::Chunks;
use crate::vm::Hypervisors;
use crate::vm::template_queue::{self, TemplateQueue};
use crate::{crashes, host};
use join::Join;
use metrics::MetricsSource;

pub use drivers::prepare;

/// Time allowed at shutdown for ready guests to exit. It expires only if one cannot be killed.
const READY_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Time allowed at shutdown for resuming VMs that were paused for a checkpoint.
const RESUME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// The host's network, as egress needs it.
#[derive(Debug)]
pub struct HostNetwork {
    /// The addresses that belong to the node itself.
    pub own: LocalAddresses,
    /// The name resolver.
    pub resolver: Arc<dyn Resolve>,
}

/// The fate of the sandboxes when the node agent exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[doc(hidden)] // internal
pub enum Exit {
    /// They keep running, and the next node agent adopts them.
    KeepRunning,
    /// They hibernate or stop, and the next node agent continues them.
    Suspend,
}

/// Runs a node agent with this host's drivers until `stop` completes. VMs keep running afterwards.
pub async fn start(config: Config, stop: impl Future<Output = ()>) -> anyhow::Result<()> {
    start_until(config, stop.map(|()| Exit::KeepRunning)).await
}

/// Like [`start`], and `stop` decides what becomes of the sandboxes.
#[doc(hidden)] // internal
pub async fn start_until(config: Config, stop: impl Future<Output = Exit>) -> anyhow::Result<()> {
    // Lock the data directory first: only its owner may renew the helper's lease.
    let store = Arc::new(Store::open(&config.data_dir)?);
    let journal = store.crash_journal();
    crashes::install(&journal).with_context(|| format!("opening `{}`", journal.display()))?;

    let helper = config.helper.as_ref().map(|socket| Arc::new(Helper::new(socket)));
    if let Some(helper) = &helper {
        lease::renew(helper, config.lease).await.context("`helper` is configured")?;
    }

    // Renew during start-up too: the previous node agent's VMs run while the kernel is downloaded
    // or a VMM is probed.
    let lease = config.lease;
    let running = Box::pin(start_on(store, config, stop));
    match (&helper, lease) {
        (Some(helper), Some(lease)) => tokio::select! {
            result = running => result,
            never = lease::renew_forever(helper, lease) => never,
        },
        _ => running.await,
    }
}

async fn start_on(
    store: Arc<Store>,
    config: Config,
    stop: impl Future<Output = Exit>,
) -> anyhow::Result<()> {
    // Copying the images can take minutes, during which the helper's lease must be renewed.
    let sandboxes = Arc::clone(&store);
    let config = tokio::task::spawn_blocking(move || {
        let cache_dir = store_dir::prepare(&config, &sandboxes);
        Config { cache_dir, ..config }
    })
    .await?;

    // A node must start even with a full disk.
    if let Err(error) = gc::sharing::register(&config.data_dir, &config.cache_dir) {
        tracing::warn!(reason = chain(&error), "could not mark the cache as used by this node");
    }

    let hypervisors = drivers::load(&store, &config).await?;
    let network = HostNetwork {
        own: LocalAddresses::for_host(
            config.control_plane.clone(),
            config.link_advertise.as_deref(),
        ),
        resolver: Arc::new(SystemResolver::default()),
    };
    run_until(config, store, hypervisors, network, Path::new("/"), stop).await
}

/// Runs a node agent on the given store and drivers. Local images are built from `root`.
pub async fn run(
    config: Config,
    store: Arc<Store>,
    hypervisors: Hypervisors,
    network: HostNetwork,
    root: &Path,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    run_until(config, store, hypervisors, network, root, stop.map(|()| Exit::KeepRunning)).await
}

async fn run_until(
    config: Config,
    store: Arc<Store>,
    hypervisors: Hypervisors,
    network: HostNetwork,
    root: &Path,
    stop: impl Future<Output = Exit>,
) -> anyhow::Result<()> {
    let capacity = capacity::capacity(&config).context("measuring this machine")?;
    let (inputs, waiting) = mpsc::channel(INPUTS_MAX);
    let (templates, wanted) = template_queue::channel();
    let executor = executor(&config, store, hypervisors, network, root, inputs, templates)?;

    let gpus = Arc::clone(&executor.gpus);
    // Running sandboxes must be adopted even if the GPUs cannot be listed.
    if let Err(error) = tokio::task::spawn_blocking(move || gpus.refresh()).await? {
        tracing::error!(reason = chain(&error), "could not list the gpus");
    }

    let tunnel = tunnel(&executor);
    let (reports, outgoing) = uplink::channel();
    let (registered, on_registered) = watch::channel(None);
    let (stats, askers) = mpsc::channel(1);

    let exporter = otlp::start(&executor.feeds);
    let collector = gc::Collector::new(&config, &executor).context("measuring the disk space")?;
    let source = MetricsSource {
        space: collector.published.clone(),
        exporter: exporter.clone(),
        core: stats,
        tunnel: Arc::clone(&tunnel),
        starts: executor.starts.clone(),
        sleeps: executor.hibernations.sleeps.clone(),
        wakes: executor.hibernations.wakes.clone(),
        gpus: executor.gpus.inventory(),
        feeds: Arc::clone(&executor.feeds),
        usage: Arc::clone(&executor.guests.usage),
        checkpoints: Arc::clone(&executor.checkpoints),
    };

    let driver = Driver::new(Parts {
        core: NodeAgent::new(capacity)
            .with_quiet_starts()
            .with_ping_interval(config.guest_ping.unwrap_or(PING_INTERVAL)),
        machine: Arc::clone(&executor),
        gates: Arc::clone(&executor.gates),
        tunnel: Arc::clone(&tunnel),
        reports,
        registered: on_registered,
        askers,
    });

    // This must precede the new pool of ready guests, which would count as leftovers.
    clean_up(&config, &executor.store, &executor.hypervisors).await?;

    let known = executor.store.registered();
    // Running VMs are adopted at once, without waiting for the control plane.
    let join = Join {
        config: &config,
        capacity,
        executor: &executor,
        tunnel: &tunnel,
        known,
        outgoing,
        health: collector.published.health.clone(),
        registered,
    };

    // A warm node boots guests and builds templates ahead of the sandboxes that need them.
    let vms = if config.warm { executor.hypervisors.get(Isolation::Vm) } else { None };
    let (stop_ready, stopped) = oneshot::channel::<!>();
    let ready_pool = vms.map(|vms| {
        let stop = async { drop(stopped.await) };
        tokio::spawn(Arc::clone(&executor.ready).keep(Arc::clone(vms), stop))
    });

    // Templates are built in the background. The node agent continues if that ever ends.
    let templates = async {
        if let Some(vms) = vms {
            template_queue::run(vms.as_ref(), wanted).await;
        }
        std::future::pending::<!>().await
    };

    let stop = async {
        if stop.await == Exit::Suspend && executor.inputs.send(Input::Shutdown).await.is_ok() {
            // The driver returns by itself when the last VM has ended.
            std::future::pending::<()>().await;
        }
    };

    // Everything runs until the first of the driver, the metrics server and the session ends.
    let result = tokio::select! {
        result = driver.run(waiting, stop) => result,
        result = serve_metrics(&config, source) => result,
        result = join.run() => result.context("joining the cluster"),
        never = collector.run() => never,
        never = executor.rights.store_changes() => never,
        never = executor.guests.follow_clock() => never,
        never = Arc::clone(&executor).watch_disk(config.data_dir.clone()) => never,
        never = templates => never,
        never = Arc::clone(&executor.guests.usage).monitor() => never,
        never = Arc::clone(&executor.gpus).monitor() => never,
        never = Arc::clone(&executor.feeds.removed).sweep() => never,
        never = Arc::clone(&executor.checkpoints).run() => never,
    };

    // The work on checkpoints has just been cancelled. Let it resume the VMs that it had paused.
    if timeout(RESUME_SHUTDOWN_TIMEOUT, executor.checkpoints.until_resumed()).await.is_err() {
        tracing::warn!("a vm is still paused for a checkpoint; the next node agent will resume it");
    }

    // Unclaimed ready guests must not outlive the node agent.
    drop(stop_ready);
    if let Some(pool) = ready_pool
        && timeout(READY_SHUTDOWN_TIMEOUT, pool).await.is_err()
    {
        tracing::warn!("ready guests did not exit in time; the next node agent will kill them");
    }

    if let Some(exporter) = exporter {
        tokio::task::spawn_blocking(move || exporter.shutdown()).await?;
    }
    result
}

/// Builds the executor and the services that it shares with the tunnel.
fn executor(
    config: &Config,
    store: Arc<Store>,
    hypervisors: Hypervisors,
    network: HostNetwork,
    root: &Path,
    inputs: mpsc::Sender<Input>,
    templates: TemplateQueue,
) -> anyhow::Result<Arc<EffectExecutor>> {
    let private = if config.embedded {
        PrivateRegistries::Any
    } else {
        PrivateRegistries::OnlyWithRanges {
            registries: config.private_registries.clone(),
            ranges: config.egress.private.clone(),
        }
    };
    let images = Images::open(&config.cache_dir, root, config.embedded, private)?;
    let mut images = images.with_scanner(&config.scanner, &config.data_dir).with_room(store.room());
    images.hot = config.warm.then(|| Arc::new(HotLayers::new(&config.data_dir)));

    let kernel = hypervisors.get(Isolation::Vm).and_then(|vms| vms.kernel_release());
    let kernel = kernel.unwrap_or_default().to_owned();
    let vms = hypervisors.get(Isolation::Vm);
    let vmm = vms.and_then(|vms| crate::vm::Vmm::of_driver(vms.capabilities().driver));
    let helper = config.helper.as_deref();
    let gpus = Gpus::new(config.gpus.clone(), helper, &config.data_dir, kernel, vmm);

    let services = checkpoint::Services {
        sandboxes: Arc::clone(&store),
        guests: Arc::default(),
        hypervisors: hypervisors.clone(),
        images: Arc::new(images),
        peers: Arc::default(),
    };
    let access = Accesses::new(Arc::clone(&store));
    let feeds = Feeds::with_retention(Arc::clone(&store), config.events_retention);
    feeds.follow_owners(Box::new(Arc::clone(&access)));

    Ok(Arc::new(EffectExecutor {
        gpus: Arc::new(gpus),
        images: Arc::clone(&services.images),
        neighbours: Arc::clone(&services.peers),
        hypervisors,
        guests: Arc::clone(&services.guests),
        checkpoints: Checkpoints::open(config, services).context("opening the checkpoints")?,
        egress: Egress::with_proxy(
            config.egress.clone(),
            network.own,
            network.resolver,
            host::sockets_max(),
            EgressProxy::new(config.egress_proxy.clone(), towline_proxy::Proxies::from_env()),
        ),
        access,
        rights: Arc::new(StoredRights::open(&config.data_dir)),
        directories: config.directories.clone(),
        feeds,
        forks: Arc::new(Forks::new(&config.data_dir)),
        start_snapshots: StartSnapshots::new(&config.data_dir),
        chunks: Chunks::open(&config.data_dir, config.chunk_store_mib),
        hibernations: Arc::new(Hibernations::new(&config.data_dir)),
        gates: Arc::default(),
        inputs,
        cache_dir: config.cache_dir.clone(),
        console: config.guest_console,
        warm: config.warm,
        templates,
        ready: Arc::new(ReadyGuests::of_node(config, &store)),
        starts: metrics::starts(),
        traces: Arc::default(),
        vms: Mutex::default(),
        store,
    }))
}

fn tunnel(executor: &Arc<EffectExecutor>) -> Arc<Tunnel> {
    let tunnel = Tunnel::new(
        Arc::clone(&executor.gates),
        Arc::clone(&executor.guests),
        Arc::clone(&executor.images),
        Arc::clone(&executor.feeds),
        Arc::clone(&executor.store),
        executor.chunks.clone(),
        Arc::clone(&executor.neighbours),
    );
    tunnel.follow_owners(Arc::clone(&executor.access));
    tunnel.serve_checkpoints(Arc::clone(&executor.checkpoints));
    tunnel.serve_stopped(Arc::<EffectExecutor>::clone(executor));
    tunnel
}

/// Removes the orphaned VMs, ready guests and temporary files of earlier node agents.
async fn clean_up(config: &Config, store: &Store, hypervisors: &Hypervisors) -> anyhow::Result<()> {
    let data = config.data_dir.clone();
    let cache = config.cache_dir.clone();
    for driver in hypervisors.iter() {
        for folder in [data.join("sandboxes"), store.ready()] {
            cleanup::kill_orphans(driver.as_ref(), &folder).await;
        }
    }
    let ended = ready::kill_leftovers(hypervisors, store).await;
    ended.context("ending the ready guests of an earlier node agent")?;
    tokio::task::spawn_blocking(move || cleanup::remove_temporary(&data, &cache)).await?;
    Ok(())
}

/// Serves metrics if `metrics_listen` is set; otherwise never completes.
async fn serve_metrics(config: &Config, source: MetricsSource) -> anyhow::Result<()> {
    match config.metrics_listen {
        Some(address) => metrics::serve(address, source).await,
        None => std::future::pending().await,
    }
}
