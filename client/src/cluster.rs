//! Selects the cluster for a command, and starts it if it is the embedded one.
//!
//! The SDK's session handles connections, certificate renewal and leader changes. Any command
//! restarts an embedded cluster whose supervisor died. After `tow down`, only commands that create
//! something start it.

use std::ops::Deref;

use tonic::{Response, Status, Streaming};
use towline_proto::v1;
use towline_rpc::status::RpcError;
use towline_sdk::Client;
use towline_sdk::config::{Config, EMBEDDED};
use towline_sdk::session::RpcClient;

use crate::embedded::{self, Holder, Layout};
use crate::env::Env;
use crate::error::Failure;

pub use towline_sdk::config::is_down;

/// A client of the selected cluster.
#[derive(Debug, Clone)]
pub struct Cluster {
    client: Client,
}

/// The condition under which a command starts the embedded cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    /// Whenever it is not running. Used by commands that create something.
    Always,
    /// Only if it exists and was not stopped by `tow down`.
    UnlessDown,
}

/// Starts the embedded cluster if it is selected and `start` allows it. Returns the name of the
/// selected context.
pub async fn ensure(env: &Env, start: Start) -> anyhow::Result<String> {
    towline_sdk::scoped::log_in_from_env(env.context.as_deref()).await?;
    let config = Config::load()?;
    let selected = config.selected(env.context.as_deref())?.map(|(name, _)| name);
    match selected {
        Some(name) if name != EMBEDDED => Ok(name),
        known => {
            ensure_embedded(env, start, known.is_some()).await?;
            Ok(EMBEDDED.to_owned())
        }
    }
}

async fn ensure_embedded(env: &Env, start: Start, known: bool) -> anyhow::Result<()> {
    let layout = Layout::new()?;
    // A running supervisor restarts failed children, so calls only need to retry. Without a
    // context, the cluster is still starting for the first time.
    if known && Holder::find(&layout.lock())?.is_some() {
        return Ok(());
    }
    if start == Start::UnlessDown {
        if !known {
            return Err(Failure::new("no cluster is configured")
                .hint("`tow up --detach` starts one on this machine")
                .into());
        }
        if layout.down_mark().exists() {
            return Err(Failure::new("the embedded cluster is down")
                .hint("`tow up --detach` starts it")
                .into());
        }
    }
    embedded::ensure_started(&layout, &env.printer).await.map(drop)
}

/// Whether the selected cluster is the embedded one and was stopped by `tow down`.
pub fn was_taken_down(env: &Env) -> bool {
    let Ok(config) = Config::load() else { return false };
    let selected = config.selected(env.context.as_deref());
    matches!(selected, Ok(Some((name, _))) if is_down(&name))
}

impl Cluster {
    /// Connects to the selected cluster, starting the embedded one if `start` allows it.
    pub async fn open(env: &Env, start: Start) -> anyhow::Result<Self> {
        let name = ensure(env, start).await?;
        Ok(Self { client: Client::open(Some(&name)).await? })
    }

    /// Returns the name of the context.
    pub fn context(&self) -> &str {
        self.client.context()
    }

    /// Makes an RPC, retrying transient failures.
    pub async fn call<T, F, Fut>(&self, call: F) -> anyhow::Result<T>
    where
        F: FnMut(RpcClient) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        Ok(self.client.call(call).await?)
    }

    /// Like [`Self::call`], but returns the unconverted RPC error.
    pub async fn try_call<T, F, Fut>(&self, call: F) -> Result<T, RpcError>
    where
        F: FnMut(RpcClient) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.session().call(call).await
    }

    /// Watches a sandbox: its current state, then each change until the stream ends.
    pub async fn watch(
        &self,
        which: v1::GetSandboxRequest,
    ) -> Result<Streaming<v1::Sandbox>, RpcError> {
        self.session().watch(which).await
    }

    /// Watches all sandboxes for changes after a revision, until the stream ends.
    pub async fn watch_all(&self, after: u64) -> Result<Streaming<v1::WatchEvent>, RpcError> {
        self.session().watch_all(after).await
    }

    /// Converts an RPC error into a user-facing error that keeps the server's message.
    pub fn explain(&self, error: RpcError) -> anyhow::Error {
        towline_sdk::Error::from_rpc(&self.session().context().endpoint, error, None).into()
    }
}

impl Deref for Cluster {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}
