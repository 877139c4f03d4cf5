//! The gateway's access to sandboxes and services.

use std::time::Duration;

use towline_proto::v1;
use towline_sdk::Client;
use towline_workspace::error::Result;
use towline_workspace::events;
use towline_workspace::frontend::Frontend;
use towline_workspace::guest::Guest;
use towline_workspace::service::{self, ServiceConfig};
use towline_workspace::sync::granted::{self, Step};

use super::host::{LocalHost, host_error};
use crate::catalog::{CatalogFile, Entry};
use crate::gateway::{Caller, GatewayHost, Settings};
use crate::host::{Host, HostError};

/// The gateway's access to sandboxes and services.
#[derive(Debug)]
pub struct Hosting<'a> {
    host: LocalHost<'a>,
    frontend: &'a dyn Frontend,
    /// Whether each call is reported.
    logs: bool,
}

impl<'a> Hosting<'a> {
    /// Creates a host. With `logs`, it reports each call.
    pub fn new(frontend: &'a dyn Frontend, logs: bool) -> Self {
        Self { host: LocalHost::new(frontend), frontend, logs }
    }
}

impl<'a> Host for Hosting<'a> {
    type Transport = Guest<'a>;

    async fn client(&self) -> Result<Client, HostError> {
        self.host.client().await
    }

    async fn connect(&self, sandbox: &v1::Sandbox) -> Result<Self::Transport, HostError> {
        self.host.connect(sandbox).await
    }

    async fn create(&self, spec: v1::SandboxSpec) -> Result<v1::Sandbox, HostError> {
        self.host.create(spec).await
    }

    async fn start(&self, sandbox: v1::Sandbox) -> Result<v1::Sandbox, HostError> {
        self.host.start(sandbox).await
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
            service::add(&cluster, owner, name, &config, self.frontend).await
        };
        adding.await.map_err(host_error)
    }

    async fn remove_service(&self, owner: &v1::Sandbox, name: &str) -> Result<bool, HostError> {
        let removing = async {
            let cluster = self.host.cluster().await?;
            let now = cluster.sandbox_by_id(&owner.id).await?;
            if now.is_none_or(|now| now.services.iter().all(|service| service.name != name)) {
                return Ok(false);
            }
            service::remove(&cluster, owner, name, self.frontend).await.map(|()| true)
        };
        removing.await.map_err(host_error)
    }

    async fn sync_folders(
        &self,
        sandbox: &v1::Sandbox,
        volumes: &[String],
        step: Step,
    ) -> Result<Vec<String>, HostError> {
        let guest = self.host.connect(sandbox).await?;
        granted::sync(&guest, sandbox, volumes, step, self.frontend).await.map_err(host_error)
    }

    fn on_call(&self, call: &v1::McpCall) {
        if self.logs {
            self.frontend.reporter().note(events::mcp_line(call));
        }
    }
}

/// Returns the settings of a gateway that acts for a sandbox. Its servers run like that sandbox.
pub fn for_sandbox(sandbox: &v1::Sandbox, idle: Duration) -> Result<Settings> {
    let spec = sandbox.spec.clone().unwrap_or_default();
    Ok(Settings {
        catalog: CatalogFile::of_user()?,
        caller: Caller::Sandbox(Box::new(sandbox.clone())),
        isolation: spec.isolation(),
        pool: spec.pool,
        idle,
    })
}
