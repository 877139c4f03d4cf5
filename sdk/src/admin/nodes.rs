//! Node administration: cordoning, labelling, draining and removal.

use towline_proto::v1;

use crate::rpc::call;
use crate::session::new_key;
use crate::{Admin, Result};

/// The nodes to drain, and the pace of the drain.
#[derive(Debug, Clone, Default)]
pub struct DrainOptions {
    /// Node names. Mutually exclusive with `pool`.
    pub names: Vec<String>,
    /// A pool whose current nodes are all drained.
    pub pool: Option<String>,
    /// Maximum number of sandboxes that are rescheduled concurrently.
    pub at_once: u32,
    /// Seconds after which sandboxes that cannot be rescheduled are stopped. `None` waits for them.
    pub stop_after_s: Option<u64>,
}

impl Admin {
    /// Lists all nodes.
    pub async fn list_nodes(&self) -> Result<Vec<v1::Node>> {
        Ok(call!(self.control_plane(), list_nodes, v1::ListNodesRequest {}).await?.nodes)
    }

    /// Marks a node as unschedulable, or as schedulable again, which also cancels its drain.
    pub async fn set_cordoned(&self, name: &str, cordoned: bool) -> Result<v1::Node> {
        let request =
            v1::CordonNodeRequest { idempotency_key: new_key(), name: name.into(), cordoned };
        call!(self.control_plane(), cordon_node, request).await
    }

    /// Sets `key=value` labels on a node and removes the operator labels with `removed_keys`.
    pub async fn label_node(
        &self,
        name: &str,
        labels: Vec<String>,
        removed_keys: Vec<String>,
    ) -> Result<v1::Node> {
        let request = v1::LabelNodeRequest {
            idempotency_key: new_key(),
            name: name.into(),
            labels,
            removed_keys,
        };
        call!(self.control_plane(), label_node, request).await
    }

    /// Starts draining nodes. Poll [`Self::list_nodes`] for progress.
    pub async fn drain_nodes(&self, options: DrainOptions) -> Result<()> {
        let request = v1::DrainNodesRequest {
            moves_disks: true,
            idempotency_key: new_key(),
            names: options.names,
            pool: options.pool.unwrap_or_default(),
            at_once: options.at_once,
            stop_after_s: options.stop_after_s.unwrap_or(0),
        };
        call!(self.control_plane(), drain_nodes, request).await.map(drop)
    }

    /// Declares an unresponsive node permanently lost, together with its disks.
    pub async fn declare_node_lost(&self, name: &str) -> Result<v1::Node> {
        let request = v1::DeclareNodeLostRequest { idempotency_key: new_key(), name: name.into() };
        call!(self.control_plane(), declare_node_lost, request).await
    }

    /// Removes the record of a node that is gone and has no sandboxes.
    pub async fn remove_node(&self, name: &str) -> Result<()> {
        let request = v1::RemoveNodeRequest { idempotency_key: new_key(), name: name.into() };
        call!(self.control_plane(), remove_node, request).await.map(drop)
    }
}
