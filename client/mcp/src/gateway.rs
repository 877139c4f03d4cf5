//! The MCP gateway: finds servers in the catalog and calls them, each in a sandbox of its own.
//!
//! `rights` decides what the caller may use and which network a server gets, `server` supervises one
//! server, `tools` answers the four tools, and `queries` the requests for resources and prompts.
//! Everything runs in the future of [`run`].

mod claims;
mod connections;
mod error;
mod queries;
mod results;
mod rights;
mod server;
mod tools;

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use towline_proto::v1;
use towline_sdk::feed;
use towline_workspace::sync::granted::Step;

use claims::Claims;
pub use connections::{Connections, connections};
use error::{Denial, GatewayError};
use rights::{Plan, Rights};
use server::Server;

use crate::CancellationToken;
use crate::catalog::{CatalogFile, Definition, Definitions, Entry, Index};
use crate::handler::relay::Relay;
use crate::handler::{self, Handler};
use crate::host::{Host, HostError};
use crate::oauth::SignIns;
use crate::output::Outputs;

/// The default time without calls after which a server is removed.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum number of servers that run at once.
const SERVERS_MAX: usize = 8;
/// Interval at which the caller's rules are read again while a server runs.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Age from which the caller's rules are read again before a call.
const RIGHTS_MAX_AGE: Duration = Duration::from_secs(3);
/// Number of events that may wait to be sent. Calls wait for room.
const EVENTS_MAX: usize = 64;
/// Timeout for sending one event.
const EVENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for sending the last events and removing the servers. Their timeouts end them otherwise.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The operations that the gateway needs in addition to those on sandboxes.
pub trait GatewayHost: Host {
    /// Starts a service of `owner` unless it has one of this name, and returns its URL.
    fn add_service(
        &self,
        owner: &v1::Sandbox,
        name: &str,
        entry: &Entry,
    ) -> impl Future<Output = Result<String, HostError>>;

    /// Removes a service of `owner`. Returns whether there was one.
    fn remove_service(
        &self,
        owner: &v1::Sandbox,
        name: &str,
    ) -> impl Future<Output = Result<bool, HostError>>;

    /// Syncs the folders of a server's sandbox, each as in `--volume`. Returns a message for each path
    /// that did not sync.
    #[doc(hidden)] // internal
    fn sync_folders(
        &self,
        _sandbox: &v1::Sandbox,
        _volumes: &[String],
        _step: Step,
    ) -> impl Future<Output = Result<Vec<String>, HostError>> {
        async { Err("this gateway cannot give a server a folder".into()) }
    }

    /// Receives the event of each call.
    fn on_call(&self, call: &v1::McpCall);
}

/// The party whose rules decide each call.
#[derive(Debug, Clone)]
pub enum Caller {
    /// The user, whom only the ceilings restrict.
    User,
    /// A client with the rights of a new sandbox under this policy.
    Policy(String),
    /// A sandbox, which also gets the events and owns the services.
    Sandbox(Box<v1::Sandbox>),
}

/// The configuration of a gateway.
#[derive(Debug, Clone)]
pub struct Settings {
    pub catalog: CatalogFile,
    pub caller: Caller,
    /// The isolation of the servers' sandboxes.
    pub isolation: v1::Isolation,
    /// The node pool of the servers' sandboxes.
    pub pool: String,
    /// The time without calls after which a server is removed.
    pub idle: Duration,
}

/// Returns a gateway's handler for a transport, and the future that answers its calls. The future
/// ends, after removing the servers, once the handler and its clones are dropped.
pub fn run<H: GatewayHost>(host: &H, settings: Settings) -> (Handler, impl Future<Output = ()>) {
    let outputs = Outputs::default();
    let (mut handler, calls) =
        handler::new("towline-gateway", tools::INSTRUCTIONS, tools::list(), outputs.clone());
    let changes = watch::Sender::new(());
    let (relay, queries) = Relay::new(changes.subscribe());
    handler.relay = Some(relay);
    let transport_closed = handler.closed.clone();

    let (started, new_servers) = mpsc::unbounded_channel();
    let (events, new_events) = mpsc::channel(EVENTS_MAX);
    let gateway = Gateway {
        host,
        settings,
        outputs,
        catalog: RefCell::default(),
        rights: RefCell::default(),
        servers: RefCell::default(),
        claims: RefCell::default(),
        changes,
        started,
        events,
        closed: CancellationToken::new(),
    };

    let work = async move {
        let answering = async {
            tokio::join!(
                calls.answer(async |call| gateway.answer(call).await),
                gateway.answer_queries(queries, &transport_closed),
            );
            // `closed` makes the background work stop the servers and end. This branch only ends the
            // gateway if that takes too long.
            gateway.closed.cancel();
            tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
        };
        let background =
            async { tokio::join!(gateway.supervise(new_servers), gateway.record(new_events)) };
        tokio::select! {
            () = answering => {}
            _ = background => {}
            () = gateway.enforce() => {}
        }
    };
    (handler, work)
}

/// The catalog as of one version of the user's file.
struct Catalog {
    stamp: Option<(SystemTime, u64)>,
    entries: Definitions,
    index: OnceCell<Index>,
}

/// A call, and the sandbox whose feed gets it.
type Event = (v1::Sandbox, v1::McpCall);

struct Gateway<'a, H> {
    host: &'a H,
    settings: Settings,
    outputs: Outputs,
    catalog: RefCell<Option<Rc<Catalog>>>,
    /// The caller's rules, and the time at which they were requested.
    rights: RefCell<Option<(Instant, Rc<Rights>)>>,
    servers: RefCell<BTreeMap<String, Rc<Server>>>,
    claims: RefCell<Claims>,
    /// Signals that the lists of resources and prompts may have changed.
    changes: watch::Sender<()>,
    started: mpsc::UnboundedSender<Rc<Server>>,
    events: mpsc::Sender<Event>,
    /// Cancelled once the last call has been answered.
    closed: CancellationToken,
}

impl<H: GatewayHost> Gateway<'_, H> {
    /// Returns the catalog, which is read again if its file has changed.
    fn catalog(&self) -> Result<Rc<Catalog>, GatewayError> {
        let stamp = self.settings.catalog.stamp();
        if let Some(known) = self.catalog.borrow().clone().filter(|known| known.stamp == stamp) {
            return Ok(known);
        }
        let entries = self.settings.catalog.all_definitions()?;
        let catalog = Rc::new(Catalog { stamp, entries, index: OnceCell::new() });
        self.catalog.replace(Some(Rc::clone(&catalog)));
        Ok(catalog)
    }

    /// Returns the caller's rules as they were at most `max_age` ago.
    async fn rights(&self, max_age: Duration) -> Result<Rc<Rights>, GatewayError> {
        let known = self.rights.borrow().clone().filter(|(at, _)| at.elapsed() < max_age);
        if let Some((_, rights)) = known {
            return Ok(rights);
        }
        let client = self.host.client().await?;
        let began = Instant::now();
        let rights = Rc::new(Rights::read(&client, &self.settings.caller).await?);
        self.rights.replace(Some((began, Rc::clone(&rights))));
        Ok(rights)
    }

    /// Decides on a server or one of its tools, with the user's sign-in to it if there is one.
    fn decide(
        &self,
        rights: &Rights,
        name: &str,
        entry: &Definition,
        tool: Option<&str>,
    ) -> Result<(String, Plan), Denial> {
        match SignIns::of(&self.settings.catalog).find(name, entry) {
            Some(signed_in_ms) => rights.admit_signed_in(name, entry, tool, signed_in_ms),
            None => rights.admit(name, entry, tool),
        }
    }

    /// Returns the server with this name if it is starting or running.
    fn live_server(&self, name: &str) -> Option<Rc<Server>> {
        self.servers.borrow().get(name).filter(|server| server.is_live()).cloned()
    }

    /// Returns the server for a plan, starting it if necessary.
    fn server(&self, name: &str, plan: Plan) -> Result<Rc<Server>, GatewayError> {
        match self.live_server(name) {
            Some(server) if server.plan == plan => return Ok(server),
            Some(outdated) => outdated.stop(server::Ended::RulesChanged),
            None => {}
        }

        let mut servers = self.servers.borrow_mut();
        servers.retain(|_, server| server.is_live());
        if servers.len() >= SERVERS_MAX {
            let names: Vec<&str> = servers.keys().map(String::as_str).collect();
            return Err(GatewayError::TooManyServers(names.join(", ")));
        }
        let server = Rc::new(Server::new(name, plan, self.changes.clone()));
        servers.insert(name.to_owned(), Rc::clone(&server));
        // The receiver lives as long as calls are answered.
        let _ = self.started.send(Rc::clone(&server));
        Ok(server)
    }

    /// Runs each started server until it ends, and ends all when the gateway closes.
    async fn supervise(&self, mut started: mpsc::UnboundedReceiver<Rc<Server>>) {
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(server) = started.recv() => running.push(Box::pin(async move {
                    server.run(self.host, &self.settings, &self.outputs).await;
                })),
                Some(()) = running.next() => {}
                () = self.closed.cancelled() => break,
            }
        }

        for server in self.servers.borrow().values() {
            server.stop(server::Ended::Released);
        }
        while running.next().await.is_some() {}
    }

    /// Stops the servers whose rights the caller has lost. Never returns.
    async fn enforce(&self) {
        loop {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            if !self.servers.borrow().values().any(|server| server.is_live()) {
                continue;
            }

            // A removed caller has no rights. Any other failure to read them stops nothing.
            let rights = match self.rights(Duration::ZERO).await {
                Ok(rights) => Some(rights),
                Err(GatewayError::CallerRemoved) => None,
                Err(_) => continue,
            };

            // While the file is invalid, its last valid version applies.
            let catalog = self.catalog().ok().or_else(|| self.catalog.borrow().clone());
            let Some(catalog) = catalog else { continue };
            for (name, server) in self.servers.borrow().iter() {
                let is_current = match (&rights, catalog.entries.get(name)) {
                    (Some(rights), Some(entry)) => self
                        .decide(rights, name, entry, None)
                        .is_ok_and(|(_, plan)| plan == server.plan),
                    _ => false,
                };
                if !is_current {
                    server.stop(server::Ended::RulesChanged);
                }
            }
        }
    }

    /// Sends events to their sandboxes' nodes, in order, until the gateway closes.
    async fn record(&self, mut events: mpsc::Receiver<Event>) {
        loop {
            let (sandbox, call) = tokio::select! {
                biased;
                Some(event) = events.recv() => event,
                () = self.closed.cancelled() => return,
            };
            let sending = async {
                feed::add_mcp_call(&self.host.connect(&sandbox).await?, call).await?;
                Ok::<(), HostError>(())
            };
            match timeout(EVENT_TIMEOUT, sending).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::debug!(%error, "could not record an MCP call"),
                Err(_) => tracing::debug!("timed out recording an MCP call"),
            }
        }
    }
}
