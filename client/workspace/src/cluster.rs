//! Selects the cluster for a command, and starts it if it is the embedded one.
//!
//! The SDK's session handles connections, certificate renewal and leader changes. Any command
//! restarts an embedded cluster whose supervisor died. After `tow down`, only commands that create
//! something start it.

use std::ops::Deref;

use towline_daemon::client::DaemonClient;
use towline_daemon::runtime_dir::RuntimeDir;
use towline_rpc::status::RpcError;
use towline_sdk::config::{Config, EMBEDDED, is_down};
use towline_sdk::{Admin, Client, ErrorKind, Reason};

use crate::error::{Failure, Result};
use crate::frontend::Frontend;
pub use crate::frontend::Start;

/// A client of the selected cluster.
#[derive(Debug, Clone)]
pub struct Cluster {
    client: Client,
}

/// Starts the embedded cluster if it is selected and `start` allows it. Returns the name of the
/// selected context.
pub async fn ensure(frontend: &dyn Frontend, start: Start) -> Result<String> {
    towline_sdk::scoped::log_in_from_env(frontend.context()).await?;
    let config = Config::load()?;
    let selected = config.selected(frontend.context())?.map(|(name, _)| name);
    match selected {
        Some(name) if name != EMBEDDED => Ok(name),
        known => {
            frontend.ensure_embedded(start, known.is_some()).await?;
            Ok(EMBEDDED.to_owned())
        }
    }
}

/// Whether the selected cluster is the embedded one and was stopped by `tow down`.
pub fn was_taken_down(frontend: &dyn Frontend) -> bool {
    let Ok(config) = Config::load() else { return false };
    let selected = config.selected(frontend.context());
    matches!(selected, Ok(Some((name, _))) if is_down(&name))
}

impl Cluster {
    /// Connects to the selected cluster and project, starting the embedded one if `start` allows it.
    pub async fn open(frontend: &dyn Frontend, start: Start) -> Result<Self> {
        let name = ensure(frontend, start).await?;
        let client = Client::open(Some(&name)).await?;
        let Some(project) = frontend.project() else { return Ok(Self { client }) };
        let user = client.user();
        match client.in_project(project).await {
            Err(error)
                if name == EMBEDDED && error.kind() == ErrorKind::Refused(Reason::Forbidden) =>
            {
                let hint = format!("`tow access set-role {user} operator` gives you that role");
                Err(Failure::new(error.to_string()).hint(hint))
            }
            selected => Ok(Self { client: selected? }),
        }
    }

    /// Like [`Self::open`], for the cluster of another context than the selected one.
    pub(crate) async fn named(
        frontend: &dyn Frontend,
        context: &str,
        start: Start,
    ) -> Result<Self> {
        let config = Config::load()?;
        if context == EMBEDDED {
            frontend.ensure_embedded(start, config.context.contains_key(EMBEDDED)).await?;
        } else {
            config.selected(Some(context))?;
        }
        Ok(Self { client: Client::open(Some(context)).await? })
    }

    /// Makes later calls on the daemon's connection if a daemon runs, which saves two round trips. Meant
    /// for commands that need the daemon anyway.
    #[doc(hidden)] // internal
    pub async fn through_daemon(self) -> Self {
        if self.context() != EMBEDDED
            && let Ok(runtime_dir) = RuntimeDir::discover()
            && let Ok(daemon) = DaemonClient::new(runtime_dir, self.context())
            && let Some(socket) = daemon.shared_connection().await
        {
            self.session().use_shared_connection(socket);
        }
        self
    }

    /// Returns the name of the context.
    pub fn context(&self) -> &str {
        self.client.context()
    }

    /// Converts an RPC error into a user-facing error that keeps the server's message.
    pub fn explain(&self, error: RpcError) -> towline_sdk::Error {
        towline_sdk::Error::from_rpc(&self.session().context().endpoint, error, None)
    }
}

impl Deref for Cluster {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

/// Returns the API for the policies, secrets and other records of the selected project, or else of the
/// caller's. The owner of an embedded cluster may select any.
pub async fn project_admin(frontend: &dyn Frontend, start: Start) -> Result<Admin> {
    let name = ensure(frontend, start).await?;
    let cluster = Cluster { client: Client::open(Some(&name)).await? };
    let Some(project) = frontend.project() else { return Ok(cluster.admin()) };
    Ok(operator_admin(&cluster, frontend).await?.in_project(project).await?)
}

/// Returns the cluster's administration API.
///
/// The owner of an embedded cluster has a user certificate, and is an operator only on its admin
/// socket.
pub async fn operator_admin(cluster: &Cluster, frontend: &dyn Frontend) -> Result<Admin> {
    match cluster.context() {
        EMBEDDED => Ok(Admin::connect_unix(&frontend.embedded_admin_socket()?).await?),
        _ => Ok(cluster.admin()),
    }
}
