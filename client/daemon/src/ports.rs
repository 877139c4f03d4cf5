//! Published ports: local listeners whose traffic is forwarded to a port of a sandbox.
//!
//! A port is either *persistent* (until it is unpublished or its sandbox is removed) or *leased*
//! (while a client stays connected). Persistent ports are saved with the host port that they were
//! bound to, so that the next daemon restores them at the same address. While `tow down` has stopped
//! the embedded cluster, its ports are remembered but not bound.
//!
//! `listen` binds and accepts, `datagrams` forwards UDP, `dial` opens streams, `watch` tracks the
//! sandbox's state, and `state` reads and writes the file.

mod datagrams;
mod dial;
mod listen;
mod state;
mod watch;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};

use tokio::sync::{Mutex, Semaphore};
use towline_proto::ids::SandboxId;
use towline_proto::v1::{PortMapping, PublishedPort, StreamErrorCode};
use towline_sdk::config::is_down;
use towline_sdk::transport::TransportError;
use towline_streams::MemoryBudget;

use super::clusters::Clusters;
use listen::Listening;
use watch::Watch;

/// Maximum number of published ports, over all sandboxes.
const PORTS_MAX: usize = 256;
/// Maximum number of concurrent forwarded connections. Further ones wait in the listen backlog.
const CONNECTIONS_MAX: u32 = 2048;
/// Total bytes buffered for all connections, above which each one gets a small window.
const BUFFERED_BYTES_MAX: usize = 256 << 20;

/// A sandbox, qualified by its context and configuration file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Scope {
    pub(super) config: PathBuf,
    pub(super) context: String,
    pub(super) sandbox: SandboxId,
}

/// A requested mapping from a host address to a port of a sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Mapping {
    /// The address to bind. `None` means both loopback addresses.
    pub(super) host: Option<IpAddr>,
    /// The port to bind. 0 means any free port.
    pub(super) host_port: u16,
    pub(super) port: u16,
    /// Whether the protocol is UDP instead of TCP.
    pub(super) udp: bool,
}

impl Mapping {
    /// Validates a mapping from a request.
    pub(super) fn parse(wire: &PortMapping) -> Result<Self, TransportError> {
        let host = match wire.host.len() {
            0 => None,
            4 => <[u8; 4]>::try_from(&wire.host[..]).ok().map(IpAddr::from),
            16 => <[u8; 16]>::try_from(&wire.host[..]).ok().map(IpAddr::from),
            _ => return Err(TransportError::invalid("the request has an invalid address")),
        };
        let (Ok(host_port), Ok(port)) = (wire.host_port.try_into(), wire.port.try_into()) else {
            return Err(TransportError::invalid("the request has an invalid port"));
        };
        Ok(Self { host, host_port, port, udp: wire.udp })
    }

    fn to_wire(self) -> PortMapping {
        let host = match self.host {
            None => Vec::new(),
            Some(IpAddr::V4(ip)) => ip.octets().to_vec(),
            Some(IpAddr::V6(ip)) => ip.octets().to_vec(),
        };
        let host_port = self.host_port.into();
        let port = self.port.into();
        PortMapping { host, host_port, port, udp: self.udp }
    }

    /// Returns whether this mapping selects `other` for unpublishing. An unset host or host port is
    /// a wildcard.
    fn selects(self, other: Self) -> bool {
        self.port == other.port
            && self.udp == other.udp
            && (self.host_port == 0 || self.host_port == other.host_port)
            && (self.host.is_none() || self.host == other.host)
    }
}

/// One published port.
#[derive(Debug)]
struct Entry {
    scope: Scope,
    name: String,
    requested: Mapping,
    persistent: bool,
    leases: u32,
    connections: Arc<AtomicU32>,
    listening: Listening,
}

/// The published ports of all sandboxes.
#[derive(Debug)]
pub(super) struct Ports {
    clusters: Arc<Clusters>,
    file: PathBuf,
    table: Mutex<Table>,
    slots: Arc<Semaphore>,
    memory: Arc<MemoryBudget>,
    me: Weak<Self>,
}

#[derive(Debug, Default)]
struct Table {
    entries: Vec<Entry>,
    watches: Vec<Watch>,
}

impl Ports {
    /// Creates an empty table whose persistent ports are saved in `file`.
    pub(super) fn new(clusters: Arc<Clusters>, file: PathBuf) -> Arc<Self> {
        Arc::new_cyclic(|me| Self {
            clusters,
            file,
            table: Mutex::default(),
            slots: Arc::new(Semaphore::new(CONNECTIONS_MAX as usize)),
            memory: MemoryBudget::new(BUFFERED_BYTES_MAX),
            me: me.clone(),
        })
    }

    /// Republishes the persistent ports from the file.
    pub(super) async fn restore(&self) {
        let records = match state::load(&self.file) {
            Ok(records) => records,
            Err(error) => return tracing::warn!(%error, "could not restore published ports"),
        };

        let mut table = self.table.lock().await;
        for record in records.into_iter().take(PORTS_MAX) {
            let state::Record { scope, name, requested, host_port } = record;
            let entry = Entry::new(scope, name, requested, host_port);
            self.add(&mut table, Entry { persistent: true, ..entry });
        }
        drop(table);
        self.follow_clusters().await;
    }

    /// Closes the ports of a cluster that is down, and binds the closed ports of the others.
    async fn follow_clusters(&self) {
        let mut table = self.table.lock().await;
        for entry in &mut table.entries {
            if is_down(&entry.scope.context) {
                entry.listening.close().await;
            } else if entry.listening.is_closed()
                && let Err(error) = self.listen(entry)
            {
                tracing::warn!(%error, port = entry.requested.port, "could not restore a port");
            }
        }

        // Forget the ports that could not be bound again.
        table.retain(|entry| !entry.listening.is_closed() || is_down(&entry.scope.context));
    }

    /// Publishes ports of a sandbox, reusing the listeners of those that are already published.
    pub(super) async fn publish(
        &self,
        scope: &Scope,
        name: &str,
        wanted: &[Mapping],
        leased: bool,
    ) -> Result<Vec<PublishedPort>, TransportError> {
        if let Some(mapping) = wanted.iter().find(|mapping| mapping.udp) {
            datagrams::check(&self.clusters, scope, mapping.port).await?;
        }

        self.follow_clusters().await;
        let mut table = self.table.lock().await;

        // New entries start out unwanted. They are marked only if all ports could be bound.
        let added = self.add_missing(&mut table, scope, name, wanted);
        if added.is_ok() {
            for entry in &mut table.entries {
                if wanted.iter().any(|mapping| entry.satisfies(scope, *mapping)) {
                    entry.persistent |= !leased;
                    entry.leases += u32::from(leased);
                }
            }
        }

        // If any port failed, roll back the ones that this call added.
        table.retain(Entry::is_wanted);
        added?;
        self.store(&table)?;
        Ok(table.list(|entry| entry.scope == *scope))
    }

    fn add_missing(
        &self,
        table: &mut Table,
        scope: &Scope,
        name: &str,
        wanted: &[Mapping],
    ) -> Result<(), TransportError> {
        for mapping in wanted {
            if mapping.port == 0 {
                return Err(TransportError::invalid("invalid sandbox port 0"));
            }
            if table.entries.iter().any(|entry| entry.satisfies(scope, *mapping)) {
                continue;
            }

            if table.entries.len() >= PORTS_MAX {
                let text = format!("{PORTS_MAX} ports are published already");
                return Err(TransportError::new(StreamErrorCode::Limit, text)
                    .hint("tow ports --unpublish PORT"));
            }

            let mut entry = Entry::new(scope.clone(), name.to_owned(), *mapping, mapping.host_port);
            self.listen(&mut entry)?;
            self.add(table, entry);
        }
        Ok(())
    }

    /// Releases one lease on each of the given ports.
    pub(super) async fn release(&self, scope: &Scope, leased: &[Mapping]) {
        let mut table = self.table.lock().await;
        for mapping in leased {
            if let Some(entry) = table.entries.iter_mut().find(|e| e.satisfies(scope, *mapping)) {
                entry.leases = entry.leases.saturating_sub(1);
            }
        }
        table.retain(Entry::is_wanted);
    }

    /// Unpublishes the given ports, or all ports of the sandbox if `which` is empty. Open
    /// connections are unaffected. Returns the sandbox's remaining ports.
    pub(super) async fn unpublish(
        &self,
        scope: &Scope,
        which: &[Mapping],
    ) -> Result<Vec<PublishedPort>, TransportError> {
        let mut table = self.table.lock().await;

        // Check all ports first, so that a mistake unpublishes none.
        let unknown = which.iter().find(|wanted| {
            !table
                .entries
                .iter()
                .any(|entry| entry.scope == *scope && wanted.selects(entry.bound_mapping()))
        });
        if let Some(unknown) = unknown {
            let port = crate::port_label(unknown.port.into(), unknown.udp);
            let text = format!("port {port} of the sandbox is not published there");
            return Err(TransportError::new(StreamErrorCode::NotFound, text).hint("tow ports"));
        }

        table.retain(|entry| {
            let is_named = which.is_empty()
                || which.iter().any(|wanted| wanted.selects(entry.bound_mapping()));
            !(entry.scope == *scope && is_named)
        });
        self.store(&table)?;
        Ok(table.list(|entry| entry.scope == *scope))
    }

    /// Lists the published ports of one sandbox, or of all sandboxes in a context.
    pub(super) async fn list(
        &self,
        config: &std::path::Path,
        context: &str,
        sandbox: Option<SandboxId>,
    ) -> Vec<PublishedPort> {
        self.follow_clusters().await;
        self.table.lock().await.list(|entry| {
            let scope = &entry.scope;
            scope.config == config
                && scope.context == context
                && sandbox.is_none_or(|sandbox| scope.sandbox == sandbox)
        })
    }

    /// Unpublishes all ports of a removed sandbox.
    async fn forget(&self, scope: &Scope) {
        let mut table = self.table.lock().await;
        table.retain(|entry| entry.scope != *scope);
        if let Err(error) = self.store(&table) {
            tracing::warn!(%error, "could not save the published ports");
        }
        tracing::info!(sandbox = %scope.sandbox, "unpublished the ports of a removed sandbox");
    }

    /// Returns the number of published ports.
    pub(super) async fn count(&self) -> usize {
        self.table.lock().await.entries.len()
    }

    /// Returns whether a running or sleeping sandbox has published ports, or any connection is open.
    pub(super) async fn is_in_use(&self) -> bool {
        self.slots.available_permits() < CONNECTIONS_MAX as usize
            || self.table.lock().await.watches.iter().any(Watch::is_running)
    }

    /// Closes the listeners of persistent ports, so that the next daemon can bind them. Open
    /// connections are unaffected.
    pub(super) async fn shutdown(&self) {
        let mut table = self.table.lock().await;
        table.retain(|entry| !entry.persistent);
    }

    /// Waits until no connection is open.
    pub(super) async fn drained(&self) {
        let _ = self.slots.acquire_many(CONNECTIONS_MAX).await;
    }

    /// Binds a closed port, at its former address if that is free.
    fn listen(&self, entry: &mut Entry) -> Result<(), TransportError> {
        let bound = listen::bind(entry.requested, entry.listening.port)?;
        let forwarder = dial::Forwarder {
            clusters: Arc::clone(&self.clusters),
            scope: entry.scope.clone(),
            port: entry.requested.port,
            memory: Arc::clone(&self.memory),
            connections: Arc::clone(&entry.connections),
        };
        entry.listening = Listening::start(bound, &forwarder, &self.slots);
        Ok(())
    }

    fn add(&self, table: &mut Table, entry: Entry) {
        if !table.watches.iter().any(|watch| watch.scope == entry.scope) {
            let scope = entry.scope.clone();
            table.watches.push(Watch::start(self.me.clone(), Arc::clone(&self.clusters), scope));
        }
        table.entries.push(entry);
    }

    fn store(&self, table: &Table) -> Result<(), TransportError> {
        let persistent =
            table.entries.iter().filter(|entry| entry.persistent).map(|entry| state::Record {
                scope: entry.scope.clone(),
                name: entry.name.clone(),
                requested: entry.requested,
                host_port: entry.listening.port,
            });
        state::store(&self.file, persistent.collect()).map_err(|error| {
            let text = format!("could not save the published ports: {error}");
            TransportError::new(StreamErrorCode::Internal, text)
        })
    }
}

impl Table {
    fn list(&self, wanted: impl Fn(&Entry) -> bool) -> Vec<PublishedPort> {
        self.entries.iter().filter(|entry| wanted(entry)).map(Entry::to_wire).collect()
    }

    /// Drops the entries that fail the predicate, and the watches that only they needed.
    fn retain(&mut self, wanted: impl Fn(&Entry) -> bool) {
        self.entries.retain(wanted);
        let entries = &self.entries;
        self.watches.retain(|watch| entries.iter().any(|entry| entry.scope == watch.scope));
    }
}

impl Entry {
    /// Creates an entry that is closed, and that nothing wants yet.
    fn new(scope: Scope, name: String, requested: Mapping, host_port: u16) -> Self {
        Self {
            scope,
            name,
            requested,
            persistent: false,
            leases: 0,
            connections: Arc::default(),
            listening: Listening::closed(host_port),
        }
    }

    /// Returns whether this entry satisfies the mapping, as requested or as bound.
    fn satisfies(&self, scope: &Scope, requested: Mapping) -> bool {
        self.scope == *scope && (self.requested == requested || self.bound_mapping() == requested)
    }

    fn is_wanted(&self) -> bool {
        self.persistent || self.leases > 0
    }

    fn bound_mapping(&self) -> Mapping {
        Mapping { host_port: self.listening.port, ..self.requested }
    }

    fn to_wire(&self) -> PublishedPort {
        PublishedPort {
            sandbox_id: self.scope.sandbox.to_vec(),
            sandbox_name: self.name.clone(),
            asked: Some(self.requested.to_wire()),
            addresses: self.listening.addresses.iter().map(ToString::to_string).collect(),
            host_port: self.listening.port.into(),
            connections: self.connections.load(Ordering::Relaxed),
            problem: self.listening.problem.clone(),
            leased: !self.persistent,
        }
    }
}
