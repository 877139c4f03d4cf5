//! Health checks of the embedded cluster. They use the admin socket and so need no certificate.

use std::time::Duration;

use anyhow::Context as _;
use towline_proto::v1;
use towline_rpc::status::RpcError;

use super::enroll::{self, Admin};
use super::layout::Layout;

/// Timeout for one health check.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The status that the cluster reports.
#[derive(Debug, Clone)]
pub struct Health {
    /// The control plane's status.
    pub cluster: v1::ClusterStatus,
    /// All nodes.
    pub nodes: Vec<v1::Node>,
}

impl Health {
    /// Whether sandboxes can be placed.
    pub fn is_ready(&self) -> bool {
        self.nodes.iter().any(|node| node.state() == v1::NodeState::Ready)
    }

    /// Returns the number of times that the embedded node has registered.
    pub(super) fn node_epoch(&self) -> u64 {
        self.nodes.iter().filter(|node| node.embedded).map(|node| node.epoch).sum()
    }
}

/// Queries the health of the running cluster.
pub async fn health(layout: &Layout) -> anyhow::Result<Health> {
    let query = async { query(&mut enroll::connect(layout).await?).await };
    tokio::time::timeout(QUERY_TIMEOUT, query)
        .await
        .context("the control plane did not answer in 5 s")?
}

pub(super) async fn query(admin: &mut Admin) -> anyhow::Result<Health> {
    let cluster = admin.get_cluster_status(v1::GetClusterStatusRequest {}).await;
    let nodes = admin.list_nodes(v1::ListNodesRequest {}).await;
    Ok(Health {
        cluster: cluster.map_err(RpcError::from)?.into_inner(),
        nodes: nodes.map_err(RpcError::from)?.into_inner().nodes,
    })
}
