//! Finds a sandbox's feed. The control plane forgets a removed sandbox, so the nodes are asked.

use std::cmp::Reverse;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use serde::Serialize;
use towline_proto::ids::SandboxId;
use towline_proto::v1::{self, FeedEntry, RemovedSandbox, RemovedSandboxesOpen};
use towline_sdk::feed::{self, Filter};
use towline_sdk::{ErrorKind, human};
use towline_workspace::cluster::Cluster;
use towline_workspace::folder::ProjectFolder;
use towline_workspace::guest::Guest;
use towline_workspace::select::{self, folder_sandbox, named_or_current};

use crate::env::Env;
use crate::error::Failure;
use crate::output::{events, json};

/// Maximum number of nodes that are searched, and that are asked at once.
const NODES_MAX: usize = 256;
const AT_ONCE: usize = 16;
const NODE_TIMEOUT: Duration = Duration::from_secs(10);

/// A sandbox that has a feed.
pub(super) enum Source {
    Live(Box<v1::Sandbox>),
    Removed(Box<Removed>),
}

/// A removed sandbox, and the node that has its feed.
pub(super) struct Removed {
    sandbox: RemovedSandbox,
    node: v1::Node,
}

#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.removed-sandbox/1")]
struct RemovedView<'a> {
    id: String,
    name: &'a str,
    project: &'a str,
    owner: &'a str,
    node: &'a str,
    removed_ms: u64,
}

impl Source {
    /// Returns the named sandbox or the current folder's. If none exists, returns the one that was
    /// removed last.
    pub(super) async fn find(
        cluster: &Cluster,
        name: Option<&str>,
        node: Option<&str>,
        env: &Env,
    ) -> anyhow::Result<Self> {
        let mut which = RemovedSandboxesOpen::default();
        let live = match (name.filter(|name| *name != select::CURRENT), ProjectFolder::current()) {
            (Some(name), _) => {
                name.clone_into(&mut which.name);
                cluster.find_sandbox(name).await?
            }
            (None, Some(folder)) => {
                which.folder = folder.to_proto().path;
                folder_sandbox(cluster, &folder, None).await?
            }
            (None, None) => None,
        };
        if let Some(sandbox) = live {
            return Ok(Self::Live(Box::new(sandbox)));
        }

        if which != RemovedSandboxesOpen::default()
            && let Some(removed) = search(cluster, &which, node, env).await?.into_iter().next()
        {
            let name = human::printable(&removed.sandbox.name);
            let ago = events::ago(removed.sandbox.removed_ms);
            env.printer.hint(format!("sandbox {name} was removed {ago}"));
            return Ok(Self::Removed(Box::new(removed)));
        }

        // Nothing was found. Repeat the ordinary lookup, to fail with the same error as other commands.
        Ok(Self::Live(Box::new(named_or_current(cluster, name).await?)))
    }

    /// Returns the stored entries that a filter selects.
    pub(super) async fn read(
        &self,
        cluster: &Cluster,
        filter: &Filter,
        env: &Env,
    ) -> anyhow::Result<Vec<FeedEntry>> {
        Ok(match self {
            Self::Live(sandbox) => {
                feed::read_filtered(&Guest::of(env, cluster.clone(), sandbox)?, filter).await?
            }
            Self::Removed(removed) => {
                let node = Guest::image_store_of(env, cluster.context(), removed.node.id.clone())?;
                feed::read_removed(&node, &removed.sandbox.id, filter).await?
            }
        })
    }
}

/// Prints the removed sandboxes whose events the user may read.
pub(super) async fn print_removed(
    cluster: &Cluster,
    name: Option<&str>,
    node: Option<&str>,
    env: &Env,
) -> anyhow::Result<()> {
    let which = RemovedSandboxesOpen { name: name.unwrap_or_default().into(), folder: Vec::new() };
    let mut rows =
        vec![["NAME", "PROJECT", "OWNER", "NODE", "REMOVED", "ID"].map(String::from).to_vec()];
    for Removed { sandbox, node } in search(cluster, &which, node, env).await? {
        let RemovedSandbox { name, project, owner, removed_ms, .. } = &sandbox;
        let id = json::id_text::<SandboxId>(&sandbox.id);
        let node = &node.name;
        let removed_ms = *removed_ms;
        let cells = [name, project, owner, node, &events::ago(removed_ms), &id];
        rows.push(cells.map(|cell| human::printable(cell)).to_vec());
        if env.printer.json() {
            env.printer.view(&RemovedView { id, name, project, owner, node, removed_ms })?;
        }
    }

    if !env.printer.json() {
        env.printer.answer_lines(&human::table(&rows))?;
    }
    Ok(())
}

/// Asks one node, or all that are ready. Returns the most recently removed sandbox first.
async fn search(
    cluster: &Cluster,
    which: &RemovedSandboxesOpen,
    only: Option<&str>,
    env: &Env,
) -> anyhow::Result<Vec<Removed>> {
    let mut nodes = cluster.list_nodes().await?;
    nodes
        .retain(|node| only.map_or(node.state() == v1::NodeState::Ready, |name| node.name == name));
    if nodes.is_empty()
        && let Some(name) = only
    {
        let text = format!("there is no node `{}`", human::excerpt(name));
        return Err(Failure::new(text).hint("`tow node ls` lists nodes").into());
    }
    if nodes.len() > NODES_MAX {
        let text = format!("removed sandboxes are not searched on more than {NODES_MAX} nodes");
        return Err(Failure::new(text).hint("name the sandbox's node with `--node`").into());
    }

    let _progress = env.printer.progress("looking for removed sandboxes");
    let answers = stream::iter(nodes).map(|node| search_node(cluster, which, node, env));
    let mut all = answers.buffer_unordered(AT_ONCE).concat().await;
    all.sort_by_key(|removed| Reverse(removed.sandbox.removed_ms));
    Ok(all)
}

/// Asks one node. A failure is only a warning, because another node may have the sandbox.
async fn search_node(
    cluster: &Cluster,
    which: &RemovedSandboxesOpen,
    node: v1::Node,
    env: &Env,
) -> Vec<Removed> {
    let listing = async {
        let store = Guest::image_store_of(env, cluster.context(), node.id.clone())?;
        let request = feed::list_removed(&store, which.clone());
        match tokio::time::timeout(NODE_TIMEOUT, request).await? {
            // An older node keeps no feeds of removed sandboxes.
            Err(error) if error.kind() == ErrorKind::Stream(v1::StreamErrorCode::Unsupported) => {
                Ok(Vec::new())
            }
            result => anyhow::Ok(result?),
        }
    };

    let sandboxes = listing.await.unwrap_or_else(|error| {
        let node = human::printable(&node.name);
        env.printer.warning(format!("node {node} was not searched for removed sandboxes: {error}"));
        Vec::new()
    });
    sandboxes.into_iter().map(|sandbox| Removed { sandbox, node: node.clone() }).collect()
}
