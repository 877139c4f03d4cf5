//! Finds a node that can do some work on an image.

use towline_proto::v1;
use towline_sdk::{ErrorKind, human};

use crate::cluster::Cluster;
use crate::error::{Failure, Result};
use crate::frontend::Frontend;
use crate::guest::Guest;

/// Runs `work` on the first ready node that has the image.
pub async fn on_node_with_image<T>(
    cluster: &Cluster,
    frontend: &dyn Frontend,
    work: impl AsyncFn(&Guest<'_>) -> Result<T>,
) -> Result<T> {
    let mut nodes = cluster.list_nodes().await?;
    nodes.retain(|node| node.state() == v1::NodeState::Ready);

    let mut missing = None;
    for node in nodes {
        let guest = Guest::image_store_of(frontend, cluster.context(), node.id)?;
        match work(&guest).await {
            Err(error) if is_missing_on_node(&error) => missing = Some(error),
            done => return done,
        }
    }
    Err(missing.unwrap_or_else(|| {
        Failure::new("no node is ready").hint("`tow node ls` shows their state")
    }))
}

/// Runs `work` on the first ready node that has the scanner, trying those in `preferred` first.
pub async fn on_scanning_node<T>(
    cluster: &Cluster,
    preferred: &[Vec<u8>],
    frontend: &dyn Frontend,
    work: impl AsyncFn(&Guest<'_>) -> Result<T>,
) -> Result<T> {
    on_first_with_scanner(cluster, cluster.list_nodes().await?, preferred, frontend, work).await
}

/// Like [`on_scanning_node`], for work whose result every project trusts. A sandbox may have become
/// root on a dedicated node, so none of those is used.
#[doc(hidden)] // internal
pub async fn on_shared_scanning_node<T>(
    cluster: &Cluster,
    frontend: &dyn Frontend,
    work: impl AsyncFn(&Guest<'_>) -> Result<T>,
) -> Result<T> {
    let nodes = cluster.list_nodes().await?.into_iter();
    let (shared, dedicated): (Vec<_>, Vec<_>) = nodes.partition(|node| node.dedication.is_none());
    if shared.is_empty() && !dedicated.is_empty() {
        let message = "every node has process isolation, so none is trusted by all projects";
        return Err(
            Failure::new(message).hint("add a node outside the pools with process isolation")
        );
    }
    on_first_with_scanner(cluster, shared, &[], frontend, work).await
}

async fn on_first_with_scanner<T>(
    cluster: &Cluster,
    mut nodes: Vec<v1::Node>,
    preferred: &[Vec<u8>],
    frontend: &dyn Frontend,
    work: impl AsyncFn(&Guest<'_>) -> Result<T>,
) -> Result<T> {
    nodes.retain(|node| node.state() == v1::NodeState::Ready);

    // `false` sorts first: nodes with free disk space, and among those the preferred ones.
    nodes.sort_by_key(|node| (node.disk_pressure, !preferred.contains(&node.id)));

    let unsupported = ErrorKind::Stream(v1::StreamErrorCode::Unsupported);
    let mut first_error = None;
    for node in nodes {
        let guest = Guest::image_store_of(frontend, cluster.context(), node.id)?;
        let error = match work(&guest).await {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        if error.sdk_kind() != Some(unsupported) {
            return Err(error);
        }
        let name = human::printable(&node.name);
        first_error.get_or_insert(
            error.context(format!("no node can scan; the first tried was `{name}`")),
        );
    }
    Err(first_error.unwrap_or_else(|| {
        Failure::new("no node is ready").hint("`tow node ls` shows their state")
    }))
}

/// Returns whether a node lacks the image.
pub(super) fn is_missing_on_node(error: &Failure) -> bool {
    error.sdk_kind() == Some(ErrorKind::Stream(v1::StreamErrorCode::NotFound))
}
