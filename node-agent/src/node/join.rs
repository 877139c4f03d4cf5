//! Joins the cluster: enrols the node, listens for clients and registers with the control plane.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context;
use tokio::sync::{mpsc, watch};
use towline_link::endpoint::LinkServer;
use towline_link::relay::Relayed;
use towline_proto::v1::{Capacity, Driver as DriverInfo, Isolation, NodeRegistered, RegisterNode};
use towline_proto::v1::{NodeFeature, NodeHealth};
use towline_rpc::members::Members;
use towline_rpc::revoked::Revoked;

use crate::cluster::drain::DrainClient;
use crate::cluster::membership::Membership;
use crate::cluster::spot;
use crate::cluster::uplink::{Outgoing, Uplink};
use crate::config::{Config, RelayChoice};
use crate::error::chain;
use crate::host;
use crate::image::attestations;
use crate::image::scans::{refresh_forever, rescan_forever};
use crate::sandbox::executor::EffectExecutor;
use crate::store::Store;
use crate::tunnel::Tunnel;
use crate::vm::Hypervisor;

/// The node's state and channels for its session with the control plane.
pub(super) struct Join<'a> {
    pub(super) config: &'a Config,
    pub(super) capacity: Capacity,
    pub(super) executor: &'a EffectExecutor,
    pub(super) tunnel: &'a Arc<Tunnel>,
    /// The last registration stored on disk.
    pub(super) known: Option<NodeRegistered>,
    /// Reports from the driver.
    pub(super) outgoing: mpsc::Receiver<Outgoing>,
    /// Publishes each new registration to the driver.
    pub(super) registered: watch::Sender<Option<NodeRegistered>>,
    /// The health that the node reports.
    pub(super) health: watch::Sender<NodeHealth>,
}

impl Join<'_> {
    /// Enrols the node, then serves the control plane and clients until the node agent stops.
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let Self { config, capacity, executor, tunnel, known, outgoing, registered, health } = self;
        let membership = Membership::obtain(config).await?;
        let server = Arc::new(bind(config, &executor.store, &membership, &tunnel.revoked())?);
        let endpoint = advertised(config, server.local_addr()?);
        tracing::info!(endpoint, "link listens");

        // A change of the GPUs changes the registration, upon which the uplink registers again.
        let register = watch::Sender::new(registration(config, capacity, endpoint, executor)?);
        let mut inventory = executor.gpus.inventory();
        let report_gpus = async {
            loop {
                let gpus = inventory.borrow_and_update().gpus.clone();
                register.send_if_modified(|it| std::mem::replace(&mut it.gpus, gpus) != it.gpus);
                if inventory.changed().await.is_err() {
                    break;
                }
            }
        };

        let renewal = membership.clone().renew_forever(config.control_plane.clone());

        // Members from the last registration help if all configured ones have been replaced.
        let (first, others) = config.control_plane.split_first().context("no control_plane")?;
        let known = known.map(|known| known.members).unwrap_or_default();
        let members = Members::new(first, others.iter().cloned().chain(known));
        executor.neighbours.joined(membership.clone(), members.clone());
        let drain = DrainClient { membership: membership.clone(), members: members.clone() };

        let uplink = Uplink {
            membership,
            members,
            register: register.subscribe(),
            inputs: executor.inputs.clone(),
            held_images: executor.neighbours.replicated_images.clone(),
            image_names: executor.neighbours.names.clone(),
            session: executor.neighbours.session.clone(),
            health,
            image_duties: executor.neighbours.duties.clone(),
            checkpoint_duties: executor.checkpoints.duties.clone(),
            feeds: Arc::clone(&executor.feeds),
            registered,
            revoked: tunnel.revoked(),
            traces: Arc::clone(&executor.traces),
            access: Arc::clone(&executor.access),
            rights: Arc::clone(&executor.rights),
            usage: executor.guests.usage.reports(),
        };

        tokio::select! {
            () = uplink.run(outgoing) => {}
            () = Arc::clone(tunnel).serve(Arc::clone(&server)) => {}
            () = renewal => {}
            () = report_gpus => {}
            never = rescan_forever(&executor.images, &executor.neighbours) => never,
            never = refresh_forever(&executor.images, &executor.neighbours) => never,
            never = spot::watch(config.spot_notice.as_ref(), drain) => never,
            () = attestations::replicate(&executor.neighbours, executor.images.store()) => {}
            () = replicate_images(executor) => {}
        }
        Ok(())
    }
}

/// Fetches the node's assigned images, except under disk pressure, when other nodes stand in.
async fn replicate_images(executor: &EffectExecutor) {
    let peers = &executor.neighbours;
    let mut pressure = executor.store.room().pressure.subscribe();
    while pressure.wait_for(|has_pressure| !has_pressure).await.is_ok() {
        tokio::select! {
            () = peers.replicate(executor.images.store(), peers.replicated_images.subscribe()) => return,
            _ = pressure.changed() => {}
        }
    }
}

fn registration(
    config: &Config,
    capacity: Capacity,
    endpoint: String,
    executor: &EffectExecutor,
) -> std::io::Result<RegisterNode> {
    Ok(RegisterNode {
        name: config.name.clone(),
        boot_id: host::boot_id(),
        capacity: Some(capacity),
        link_endpoint: endpoint,
        drivers: executor
            .hypervisors
            .iter()
            .map(|driver| driver_info(driver.as_ref(), executor.gpus.isolation()))
            .collect(),
        embedded: config.embedded,
        version: env!("CARGO_PKG_VERSION").into(),
        machine_cpus: super::capacity::usable_cpus(config)?,
        pool: config.pool.clone(),
        labels: config.labels.clone(),
        directories: config.directories.registration(),
        architecture: towline_proto::architecture::of_this_machine().into(),
        keeps_leases: true,
        enforces_policies: true,
        features: [
            NodeFeature::Docker,
            NodeFeature::Services,
            NodeFeature::Jobs,
            NodeFeature::EventRules,
            NodeFeature::ImageAdmission,
            NodeFeature::Checkpoints,
            NodeFeature::Sleep,
            NodeFeature::ProjectSelection,
            NodeFeature::ForeignCheckpoints,
            NodeFeature::Inventory,
            NodeFeature::Restrictions,
            NodeFeature::RemovedDisks,
            NodeFeature::Rights,
            NodeFeature::Changes,
            NodeFeature::ReadOnlyDisks,
            NodeFeature::AwsKeys,
            NodeFeature::SubmittedJobs,
            NodeFeature::ImageTickets,
            NodeFeature::DatabaseRefresh,
            NodeFeature::AdvisoryDetails,
        ]
        .into_iter()
        .chain(config.checkpoint_bucket.as_ref().map(|_| NodeFeature::Bucket))
        .map(Into::into)
        .collect(),
        gpus: executor.gpus.inventory().borrow().gpus.clone(),
    })
}

/// Binds the link server, on the previous port if possible since clients may have cached it, and
/// connects to the configured relays.
fn bind(
    config: &Config,
    store: &Store,
    membership: &Membership,
    revoked: &watch::Sender<Revoked>,
) -> anyhow::Result<LinkServer> {
    let mut address = config.link_listen;
    let wants_any = address.port() == 0;
    if wants_any && let Some(port) = store.link_port() {
        address.set_port(port);
    }

    // Another program may have taken the previous port.
    let mut server = match bind_at(address, config, membership, revoked) {
        Err(_) if wants_any && address.port() != 0 => {
            bind_at(config.link_listen, config, membership, revoked)
        }
        result => result,
    }?;

    if wants_any && let Err(error) = store.set_link_port(server.local_addr()?.port()) {
        tracing::warn!(reason = chain(&error), "could not store the link port");
    }
    if let RelayChoice::Behind(relays) = &config.relay {
        server.wait_at(relays, &membership.store, &membership.ca)?;
    }
    Ok(server)
}

fn bind_at(
    address: SocketAddr,
    config: &Config,
    membership: &Membership,
    revoked: &watch::Sender<Revoked>,
) -> anyhow::Result<LinkServer> {
    let Membership { store, ca, .. } = membership;
    let server = match config.relay {
        RelayChoice::Relay => LinkServer::bind_relay(address, store, ca, revoked.subscribe())?,
        RelayChoice::Direct | RelayChoice::Behind(_) => LinkServer::bind(address, store, ca)?,
    };
    Ok(server)
}

fn advertised(config: &Config, listening: SocketAddr) -> String {
    if let RelayChoice::Behind(relays) = &config.relay {
        return Relayed { node: config.name.clone(), relays: relays.clone() }.to_string();
    }
    let port = listening.port();
    match &config.link_advertise {
        Some(endpoint) if endpoint.contains(':') => endpoint.clone(),
        Some(host) => format!("{host}:{port}"),
        None if listening.ip().is_unspecified() => {
            let name = rustix::system::uname();
            format!("{}:{port}", name.nodename().to_string_lossy())
        }
        None => listening.to_string(),
    }
}

fn driver_info(hypervisor: &dyn Hypervisor, gpu_isolation: Option<Isolation>) -> DriverInfo {
    let capabilities = hypervisor.capabilities();
    DriverInfo {
        name: capabilities.driver.into(),
        isolation: capabilities.isolation.into(),
        snapshot: capabilities.snapshot,
        hotplug: capabilities.hotplug,
        gpu: capabilities.gpu && gpu_isolation == Some(capabilities.isolation),
        fork: hypervisor.snapshot_compat_key().is_some(),
        accel: capabilities.accel.as_str().into(),
        accel_reason: capabilities.accel_reason.clone(),
    }
}
