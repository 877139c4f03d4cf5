//! Access to sandboxes, which the server and the gateway share.

use tokio::sync::OnceCell;
use towline_proto::v1;
use towline_sdk::Client;
use towline_workspace::cluster::{self, Cluster, Start};
use towline_workspace::error::{self, Failure, Result};
use towline_workspace::frontend::Frontend;
use towline_workspace::guest::Guest;
use towline_workspace::images::pull;
use towline_workspace::{access, sandbox};

use crate::host::{Host, HostError};

/// Reaches sandboxes as `tow`'s commands do.
#[derive(Debug)]
pub(crate) struct LocalHost<'a> {
    frontend: &'a dyn Frontend,
    cluster: OnceCell<Cluster>,
}

impl<'a> LocalHost<'a> {
    /// Creates a host that connects on first use.
    pub(crate) fn new(frontend: &'a dyn Frontend) -> Self {
        Self { frontend, cluster: OnceCell::new() }
    }

    /// Returns the cluster. The first call starts an embedded one, so a handshake never waits for it.
    pub(crate) async fn cluster(&self) -> Result<Cluster> {
        if self.cluster.initialized() {
            // Restarts a supervisor that died, and reports a later `tow down` at once.
            cluster::ensure(self.frontend, Start::UnlessDown).await?;
        }
        self.cluster
            .get_or_try_init(|| Box::pin(Cluster::open(self.frontend, Start::Always)))
            .await
            .cloned()
    }
}

impl<'a> Host for LocalHost<'a> {
    type Transport = Guest<'a>;

    async fn client(&self) -> Result<Client, HostError> {
        Ok(Client::clone(&*self.cluster().await.map_err(host_error)?))
    }

    async fn connect(&self, sandbox: &v1::Sandbox) -> Result<Guest<'a>, HostError> {
        let cluster = match self.cluster.get() {
            Some(cluster) => cluster.clone(),
            None => self.cluster().await.map_err(host_error)?,
        };
        Guest::of(self.frontend, cluster, sandbox).map_err(host_error)
    }

    async fn create(&self, spec: v1::SandboxSpec) -> Result<v1::Sandbox, HostError> {
        let create = Box::pin(async {
            let cluster = self.cluster().await?;
            pull::ensure(&cluster, &spec, self.frontend).await?;
            let created = sandbox::create(&cluster, spec, self.frontend.reporter()).await?;
            access::review(&cluster, &created, self.frontend.reporter()).await;
            Ok::<_, Failure>(created)
        });
        create.await.map_err(host_error)
    }

    async fn start(&self, sandbox: v1::Sandbox) -> Result<v1::Sandbox, HostError> {
        let cluster = self.cluster().await.map_err(host_error)?;
        let start = sandbox::ensure_running(&cluster, sandbox, self.frontend.reporter());
        start.await.map_err(host_error)
    }
}

/// Converts an error to one message with its causes and its hint.
pub(crate) fn host_error(error: Failure) -> HostError {
    error::describe(&error).into()
}
