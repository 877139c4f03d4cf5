//! Cluster state that every user can read: status, nodes, pools and quotas.

use towline_proto::v1;

use crate::rpc::call;
use crate::views::PoolView;
use crate::{Client, ErrorKind, Reason, Result};

impl Client {
    /// Returns the control plane's version and Raft status.
    pub async fn cluster_status(&self) -> Result<v1::ClusterStatus> {
        call!(self.control_plane(), get_cluster_status, v1::GetClusterStatusRequest {}).await
    }

    /// Lists all nodes.
    pub async fn list_nodes(&self) -> Result<Vec<v1::Node>> {
        self.admin().list_nodes().await
    }

    /// Lists the pools by name, each with its settings and the totals of its nodes.
    pub async fn list_pools(&self) -> Result<Vec<PoolView>> {
        let objects = match self.admin().list::<v1::PoolSpec>().await {
            // An older control plane has no such call, and no pool objects.
            Err(error) if error.kind() == ErrorKind::Refused(Reason::InvalidArgument) => Vec::new(),
            objects => objects?,
        };
        Ok(PoolView::combine(&self.list_nodes().await?, &objects))
    }

    /// Lists the caller's project with its usage and quota. Operators get all projects.
    pub async fn list_projects(&self) -> Result<Vec<v1::Project>> {
        self.admin().list_projects().await
    }
}
