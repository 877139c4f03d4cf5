//! The cluster that a command talks to: which one, started where it is ours to start.
//!
//! Leaves connecting, renewal and leaders to `session.rs`. An embedded cluster whose supervisor
//! died is started again by whoever needs it; one that was taken down by `tow down` is started
//! only by verbs that create.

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

/// A cluster in reach.
#[derive(Debug, Clone)]
pub struct Cluster {
    client: Client,
}

/// When an embedded cluster may be started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    /// Whenever it does not run: the verb makes something new.
    Always,
    /// Only when it should run: it was not taken down.
    UnlessDown,
}

/// Makes sure that the cluster that is meant can be asked, and returns its context's name.
pub async fn ensure(env: &Env, start: Start) -> anyhow::Result<String> {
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
    // Whoever holds the lock restarts what fails: calls only have to be patient. Without a
    // context it is still on its way up for the first time.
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

/// Whether the cluster that is meant is this machine's own and was taken down, with all that ran.
pub fn was_taken_down(env: &Env) -> bool {
    let Ok(config) = Config::load() else { return false };
    let selected = config.selected(env.context.as_deref());
    matches!(selected, Ok(Some((name, _))) if is_down(&name))
}

impl Cluster {
    /// Opens the cluster that is meant, starting the embedded one where that is right.
    pub async fn open(env: &Env, start: Start) -> anyhow::Result<Self> {
        let name = ensure(env, start).await?;
        Ok(Self { client: Client::open(Some(&name)).await? })
    }

    /// Returns the name of the context.
    pub fn context(&self) -> &str {
        self.client.context()
    }

    /// Makes a call, again where that may help.
    pub async fn call<T, F, Fut>(&self, call: F) -> anyhow::Result<T>
    where
        F: FnMut(RpcClient) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        Ok(self.client.call(call).await?)
    }

    /// As [`Self::call`], with the error as it came.
    pub async fn try_call<T, F, Fut>(&self, call: F) -> Result<T, RpcError>
    where
        F: FnMut(RpcClient) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.session().call(call).await
    }

    /// The sandbox as it is and each change of it, until the stream is cut.
    pub async fn watch(
        &self,
        which: v1::GetSandboxRequest,
    ) -> Result<Streaming<v1::Sandbox>, RpcError> {
        self.session().watch(which).await
    }

    /// All sandboxes and each change after a revision, until the stream is cut.
    pub async fn watch_all(&self, after: u64) -> Result<Streaming<v1::WatchEvent>, RpcError> {
        self.session().watch_all(after).await
    }

    /// Turns a call's failure into ours, with the other side's own words.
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
