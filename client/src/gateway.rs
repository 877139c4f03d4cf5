//! Connects the MCP gateway to `tow`: its services, its log, and its address in a sandbox.

use std::time::Duration;

use towline_mcp::catalog::{CatalogFile, Entry};
use towline_mcp::gateway::{self, Caller, GatewayHost, Settings};
use towline_mcp::host::{Host, HostError};
use towline_mcp::{CancellationToken, transport};
use towline_proto::v1;
use towline_sdk::Client;

use crate::env::Env;
use crate::mcp::{TowHost, host_error};
use crate::output::events;
use crate::service::{self, ServiceConfig};
use crate::tunnel::guest::Guest;
use crate::{forward, sandbox};

/// The gateway's address in a sandbox.
const SANDBOX_URL: &str = "http://127.0.0.1:7411/mcp";
const SANDBOX_PORT: u16 = 7411;

/// The gateway's access to sandboxes and services.
pub(crate) struct Hosting<'a> {
    host: TowHost<'a>,
    env: &'a Env,
    /// Print each call to stderr.
    logs: bool,
}

impl<'a> Hosting<'a> {
    pub(crate) fn new(env: &'a Env, logs: bool) -> Self {
        Self { host: TowHost::new(env), env, logs }
    }
}

impl<'a> Host for Hosting<'a> {
    type Transport = <TowHost<'a> as Host>::Transport;

    async fn client(&self) -> Result<Client, HostError> {
        self.host.client().await
    }

    async fn connect(&self, sandbox: &v1::Sandbox) -> Result<Self::Transport, HostError> {
        self.host.connect(sandbox).await
    }

    async fn create(&self, spec: v1::SandboxSpec) -> Result<v1::Sandbox, HostError> {
        Box::pin(self.host.create(spec)).await
    }

    async fn start(&self, sandbox: v1::Sandbox) -> Result<v1::Sandbox, HostError> {
        Box::pin(self.host.start(sandbox)).await
    }
}

impl GatewayHost for Hosting<'_> {
    async fn add_service(
        &self,
        owner: &v1::Sandbox,
        name: &str,
        entry: &Entry,
    ) -> Result<String, HostError> {
        let config = ServiceConfig {
            kind: entry.service.clone(),
            image: Some(entry.image.clone()).filter(|image| !image.is_empty()),
            env: entry.env.clone(),
            command: entry.command.clone(),
            memory: entry.memory_mib.map(|mib| format!("{mib}m")),
            ..ServiceConfig::default()
        };
        let adding = async {
            let cluster = self.host.cluster().await?;
            Box::pin(service::add(&cluster, owner, name, &config, self.env)).await
        };
        Box::pin(adding).await.map_err(host_error)
    }

    async fn remove_service(&self, owner: &v1::Sandbox, name: &str) -> Result<bool, HostError> {
        let removing = async {
            let cluster = self.host.cluster().await?;
            let now = cluster.sandbox_by_id(&owner.id).await?;
            if now.is_none_or(|now| now.services.iter().all(|service| service.name != name)) {
                return Ok(false);
            }
            service::remove(&cluster, owner, name, self.env).await.map(|()| true)
        };
        Box::pin(removing).await.map_err(host_error)
    }

    fn on_call(&self, call: &v1::McpCall) {
        if self.logs {
            self.env.printer.note(events::mcp_line(call));
        }
    }
}

/// Returns the settings of a gateway that acts for a sandbox. Its servers run like that sandbox.
pub(crate) fn for_sandbox(sandbox: &v1::Sandbox, idle: Duration) -> anyhow::Result<Settings> {
    let spec = sandbox.spec.clone().unwrap_or_default();
    Ok(Settings {
        catalog: CatalogFile::of_user()?,
        caller: Caller::Sandbox(Box::new(sandbox.clone())),
        isolation: spec.isolation(),
        pool: spec.pool,
        idle,
    })
}

/// Returns the variable that tells a command the gateway's address.
pub(crate) fn variable() -> Vec<u8> {
    format!("TOWLINE_MCP_URL={SANDBOX_URL}").into_bytes()
}

/// Runs `command`. If `enabled`, serves the gateway at [`SANDBOX_URL`] in the sandbox meanwhile, and
/// removes its servers afterwards. Fails only before `command` has begun.
pub(crate) async fn during<T>(
    enabled: bool,
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    env: &Env,
    command: impl Future<Output = T>,
) -> anyhow::Result<T> {
    if !enabled {
        return Ok(command.await);
    }
    let settings = for_sandbox(sandbox, gateway::IDLE_TIMEOUT)?;
    settings.catalog.entries()?;
    let (listener, connections) = gateway::connections();
    let forwarding = forward::expose(guest, SANDBOX_PORT, connections, &env.printer).await;
    env.printer.hint(format!("the MCP gateway is at {SANDBOX_URL} in {}", sandbox::name(sandbox)));
    // The command owns the terminal, so the gateway shows no progress or hints.
    let silent = Env { printer: env.printer.without_progress(), context: env.context.clone() };
    let host = Hosting::new(&silent, false);
    let (handler, work) = gateway::run(&host, settings);
    let stop = CancellationToken::new();
    let serving = transport::http(listener, handler, None, stop.clone());
    let running = async {
        let _stop = stop.drop_guard();
        forwarding.during(command).await
    };
    Ok(tokio::join!(Box::pin(running), Box::pin(serving), Box::pin(work)).0)
}
