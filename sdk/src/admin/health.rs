//! The cluster's problems, and the disk space of its nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use towline_proto::v1;

use crate::rpc::call;
use crate::views::DiskConsumerView;
use crate::{Admin, Error, ErrorKind, Reason, Result};

impl Admin {
    /// Returns the cluster's problems, or `None` if its control plane is too old to report them.
    ///
    /// Any user may call this, but only an operator learns of certificates, backups and free space.
    /// A member without a leader answers too, and reports that as a problem.
    pub async fn cluster_health(&self) -> Result<Option<v1::ClusterHealth>> {
        let request = v1::GetClusterHealthRequest {};
        if_supported(call!(self.control_plane(), get_cluster_health, request).await)
    }

    /// Lists the latest reports of the named nodes, or of all if `names` is empty, in order of name.
    pub async fn node_health(&self, names: &[String]) -> Result<Vec<v1::NodeHealthRow>> {
        let mut rows = Vec::new();
        let mut page = Vec::new();
        loop {
            let request = v1::ListNodeHealthRequest { page, nodes: names.to_vec() };
            let response = call!(self.control_plane(), list_node_health, request).await;
            let response = if_supported(response)?.ok_or_else(|| {
                let text =
                    "this cluster's version reports no disk space: upgrade its control plane";
                Error::new(ErrorKind::Refused(Reason::FailedPrecondition), text)
            })?;
            rows.extend(response.rows);
            if response.next_page.is_empty() {
                return Ok(rows);
            }
            page = response.next_page;
        }
    }

    /// Lists the running sandboxes, named images and checkpoints on the named nodes, or on all if
    /// `names` is empty, largest first. Nodes do not measure stopped sandboxes individually.
    pub async fn disk_consumers(&self, names: &[String]) -> Result<Vec<DiskConsumerView>> {
        let nodes = self.list_nodes().await?.into_iter();
        let nodes = nodes.filter(|node| names.is_empty() || names.contains(&node.name));
        let embedded: Vec<_> =
            nodes.clone().filter(|node| node.embedded).map(|node| node.id).collect();
        let nodes: BTreeMap<_, _> = nodes.map(|node| (node.id, node.name)).collect();

        let mut consumers = Vec::new();
        let sandboxes = self.list_sandboxes().await?.into_iter();
        let mut sandbox_nodes: BTreeMap<_, _> =
            sandboxes.map(|sandbox| (sandbox.id, sandbox.node_id)).collect();
        for row in self.usage(None).await? {
            let usage = row.usage.unwrap_or_default();
            let node = sandbox_nodes.remove(&usage.sandbox_id);
            let nodes = node_names(&nodes, node.as_slice());
            consumers.push(disk_consumer(
                "sandbox",
                row.project,
                row.name,
                usage.disk_bytes,
                nodes,
            ));
        }

        for image in self.list_images().await? {
            // An embedded node has its images without being assigned them.
            let holders = if image.holders.is_empty() { &embedded } else { &image.holders };
            let nodes = node_names(&nodes, holders);
            consumers.push(disk_consumer("image", image.project, image.name, image.bytes, nodes));
        }

        for checkpoint in self.list_checkpoints(None).await? {
            let v1::Checkpoint { project, name, charged_bytes, holders, .. } = checkpoint;
            let nodes = node_names(&nodes, &holders);
            consumers.push(disk_consumer("checkpoint", project, name, charged_bytes, nodes));
        }

        // Drop the objects that are on none of the selected nodes.
        consumers.retain(|consumer| !consumer.nodes.is_empty());
        consumers.sort_by_key(|consumer| Reverse(consumer.bytes));
        Ok(consumers)
    }
}

/// Returns the names of those nodes in `ids` that `names` has.
fn node_names(names: &BTreeMap<Vec<u8>, String>, ids: &[Vec<u8>]) -> Vec<String> {
    ids.iter().filter_map(|id| names.get(id)).cloned().collect()
}

fn disk_consumer(
    kind: &'static str,
    project: String,
    name: String,
    bytes: u64,
    nodes: Vec<String>,
) -> DiskConsumerView {
    DiskConsumerView { schema: "towline.disk_consumer/1", kind, project, name, bytes, nodes }
}

/// Returns `None` for the refusal of a member that lacks the call. No request here can be invalid.
fn if_supported<T>(response: Result<T>) -> Result<Option<T>> {
    match response {
        Err(error) if error.kind() == ErrorKind::Refused(Reason::InvalidArgument) => Ok(None),
        response => response.map(Some),
    }
}
