//! Collects the control plane's view of the cluster. It includes no record of a sandbox, a token or a
//! secret.

use std::path::Path;

use anyhow::{Context as _, ensure};
use serde::Serialize;
use towline_sdk::config::{Config, EMBEDDED};
use towline_sdk::views::{ClusterHealthView, MemberView, NodeHealthView, NodeView, ProjectView};
use towline_sdk::{Admin, Client};

use super::{Content, Part, within_timeout};
use crate::embedded::{Holder, Layout};
use crate::output::json;

const TOO_OLD: &str = "this version of the control plane does not report its health";

/// Asks the selected cluster or, without a context, the member with this admin socket.
pub(crate) async fn collect(context: Option<&str>, admin_socket: Option<&Path>) -> Vec<Part> {
    let admin = match within_timeout(connect(context, admin_socket)).await {
        Ok(admin) => admin,
        Err(error) => return vec![Part::new("cluster", Err(error))],
    };

    let parts = tokio::join!(
        Part::collect("cluster/health.json", async {
            let health = admin.cluster_health().await?.context(TOO_OLD)?;
            Ok(Content::Object(json::value(ClusterHealthView::from(&health))))
        }),
        Part::collect("cluster/members.jsonl", async {
            Ok(objects(admin.list_members().await?.iter().map(MemberView::from)))
        }),
        Part::collect("cluster/nodes.jsonl", async {
            Ok(objects(admin.list_nodes().await?.iter().map(NodeView::from)))
        }),
        Part::collect("cluster/disk-space.jsonl", async {
            Ok(objects(admin.node_health(&[]).await?.iter().map(NodeHealthView::from)))
        }),
        Part::collect("cluster/projects.jsonl", async {
            Ok(objects(admin.list_projects().await?.iter().map(ProjectView::from)))
        }),
    );
    <[Part; 5]>::from(parts).into()
}

fn objects(views: impl Iterator<Item = impl Serialize>) -> Content {
    Content::Objects(views.map(json::value).collect())
}

/// Connects without `Cluster::open`, which would restart an embedded cluster.
async fn connect(context: Option<&str>, admin_socket: Option<&Path>) -> anyhow::Result<Admin> {
    towline_sdk::scoped::log_in_from_env(context).await?;
    match Config::load()?.selected(context)? {
        Some((name, _)) if name == EMBEDDED => {
            let layout = Layout::new()?;
            ensure!(Holder::find(&layout.lock())?.is_some(), "the embedded cluster is not running");
            Ok(Admin::connect_unix(&layout.admin_socket()).await?)
        }
        Some((name, _)) => Ok(Client::open(Some(&name)).await?.admin()),
        None => Ok(Admin::connect_unix(admin_socket.context("no cluster is configured")?).await?),
    }
}
