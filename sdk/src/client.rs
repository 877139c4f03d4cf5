//! The entry point of the SDK: an authenticated handle to one cluster.

use std::path::Path;
use std::sync::Arc;

use tokio::sync::OnceCell;
use tonic::{Response, Status};
use towline_proto::v1;
use towline_rpc::identity::Role;
use towline_streams::MemoryBudget;

use crate::projects::Selection;
use crate::rpc::ControlPlane;
use crate::session::{RpcClient, Session, Sessions};
use crate::transport::{Connector, DirectTransport};
use crate::{Error, ErrorKind, Result};

/// Buffered bytes of all of a client's tunnels above which their windows shrink.
const TUNNEL_BYTES_MAX: usize = 32 << 20;

/// A handle to one cluster. Clones share connections.
///
/// Calls follow the leader and are retried. Each write carries an idempotency key, so a retry never
/// applies it twice.
#[derive(Debug, Clone)]
pub struct Client {
    session: Arc<Session>,
    /// Created on first use: most calls never connect to a node.
    connector: Arc<OnceCell<Arc<Connector>>>,
    pub(crate) tunnel_memory: Arc<MemoryBudget>,
    pub(crate) selection: Selection,
}

impl Client {
    /// Opens a context of the user's configuration: `context`, else that of the scoped token in
    /// `TOWLINE_TOKEN`, else the one that `TOWLINE_CONTEXT` names, else the current one.
    pub async fn open(context: Option<&str>) -> Result<Self> {
        crate::scoped::log_in_from_env(context).await?;
        let session = Session::selected(context).await?;
        let session =
            session.ok_or_else(|| Error::new(ErrorKind::Context, "no cluster is configured"))?;
        Ok(Self::from_session(Arc::new(session)))
    }

    /// Opens a context, by default the current one, of the configuration file at `config`.
    pub async fn from_config(config: &Path, context: Option<&str>) -> Result<Self> {
        let session = Sessions::default().get(config, context.unwrap_or_default()).await?;
        Ok(Self::from_session(session))
    }

    /// Wraps an open session.
    pub fn from_session(session: Arc<Session>) -> Self {
        let tunnel_memory = MemoryBudget::new(TUNNEL_BYTES_MAX);
        Self { session, connector: Arc::default(), tunnel_memory, selection: Selection::default() }
    }

    /// Returns the underlying session.
    pub fn session(&self) -> &Arc<Session> {
        &self.session
    }

    /// Returns the name of the context.
    pub fn context(&self) -> &str {
        self.session.name()
    }

    /// Returns the user name in the caller's certificate.
    pub fn user(&self) -> String {
        self.session.store().info().identity.name().to_owned()
    }

    /// Returns whether the caller's certificate has the operator role.
    pub fn is_operator(&self) -> bool {
        self.session.store().info().identity.role() == Role::Operator
    }

    /// Makes any call of the gRPC API, with retries. `call` runs once per attempt.
    pub async fn call<T, F, Fut>(&self, call: F) -> Result<T>
    where
        F: FnMut(RpcClient) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.control_plane().call(call).await
    }

    /// Returns a transport to a sandbox, for [`exec`](crate::exec), [`files`](crate::files),
    /// [`diff`](crate::diff) and [`feed`](crate::feed). It connects from this process.
    pub async fn connect(&self, sandbox: &v1::Sandbox) -> Result<DirectTransport> {
        let sandbox_id = sandbox.id.clone();
        self.transport(v1::OpenSandboxStream { sandbox_id, ..Default::default() }).await
    }

    /// Returns a transport to the image store of `node_id`, or of any ready node, for
    /// [`images`](crate::images).
    pub async fn connect_image_store(&self, node_id: Option<&[u8]>) -> Result<DirectTransport> {
        let node_id = node_id.unwrap_or_default().to_vec();
        self.transport(v1::OpenSandboxStream { node_id, ..Default::default() }).await
    }

    async fn transport(&self, target: v1::OpenSandboxStream) -> Result<DirectTransport> {
        Ok(DirectTransport::new(Arc::clone(self.connector().await?), self.admin(), target))
    }

    pub(crate) async fn connector(&self) -> Result<&Arc<Connector>> {
        let connector = self
            .connector
            .get_or_try_init(|| async { Connector::new(Arc::clone(&self.session)).map(Arc::new) });
        Ok(connector.await?)
    }

    /// Returns the connection for a call. A long-running program renews its certificate this way.
    pub(crate) fn control_plane(&self) -> ControlPlane {
        self.session.renew_in_background();
        ControlPlane::Session(Arc::clone(&self.session))
    }
}
