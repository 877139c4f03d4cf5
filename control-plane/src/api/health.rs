//! The calls about the health of the cluster, of this member and of nodes.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::task::spawn_blocking;
use tonic::Status;
use towline_control_core::{Answer, Caller, Inventory, Request, Role};
use towline_proto::v1;
use towline_rpc::status::RpcError;

use super::Service;
use super::client::unexpected;
use super::operator::internal;
use super::status::permission_denied;
use crate::health::problems::{Facts, assess};
use crate::keys::unix_ms;

/// Maximum number of nodes in one page.
const PAGE_MAX: usize = 1000;
/// Limits on a node's report. The excess is dropped.
const FILE_SYSTEMS_MAX: usize = 4;
const USES_MAX: usize = 32;
const PATH_BYTES_MAX: usize = 256;

/// Copies the part of a node's report that is within the limits.
pub(super) fn bounded(report: &v1::NodeHealth) -> v1::NodeHealth {
    let file_systems = report.file_systems.iter().take(FILE_SYSTEMS_MAX).map(|space| {
        let path = &space.path[..space.path.floor_char_boundary(PATH_BYTES_MAX)];
        v1::FileSystemSpace { path: path.to_owned(), ..*space }
    });
    v1::NodeHealth {
        file_systems: file_systems.collect(),
        uses: report.uses.iter().take(USES_MAX).copied().collect(),
        certificate_expires_ms: report.certificate_expires_ms,
    }
}

impl Service {
    /// Answers on the leader, and on a member that has none. Other members redirect.
    pub(super) async fn cluster_health(&self, caller: Caller) -> Result<v1::ClusterHealth, Status> {
        let monitor = &self.health.monitor;
        let mut facts = Facts { now_ms: unix_ms(), ..Facts::default() };

        let members = match self.members_at_leader(&caller).await {
            Ok(members) => members,
            // The caller's current role is unknown, so even an operator gets a user's view.
            Err(status) if has_no_leader(&status) => {
                let members = self.core.members().into_iter();
                facts.members = members.map(|record| monitor.as_polled(record)).collect();
                return Ok(assess(facts, []));
            }
            Err(status) => return Err(status),
        };

        let inventory = self.inventory(caller).await?;
        facts.for_operator = inventory.is_operator();
        facts.recovery = inventory.recovery_problems().to_vec();
        facts.database_refresh = inventory.database_refresh().cloned();
        facts.started_ms = monitor.started_ms();
        facts.member_versions = monitor.versions();
        facts.members = members.into_iter().map(|member| monitor.status(member)).collect();

        let reports = Arc::clone(&monitor.nodes);

        // The assessment visits every node, so it runs on a blocking thread.
        spawn_blocking(move || {
            assess(facts, inventory.nodes().map(|node| (node, reports.get(&node.id))))
        })
        .await
        .map_err(internal)
    }

    pub(super) async fn member_health(&self, caller: Caller) -> Result<v1::MemberHealth, Status> {
        if caller.role != Role::Member {
            self.operators_inventory(caller).await?;
        }
        Ok(self.health.monitor.own())
    }

    pub(super) async fn node_health_page(
        &self,
        caller: Caller,
        request: v1::ListNodeHealthRequest,
    ) -> Result<v1::ListNodeHealthResponse, Status> {
        // Nodes report only to the leader.
        self.members_at_leader(&caller).await?;
        let inventory = self.operators_inventory(caller).await?;
        let reports = Arc::clone(&self.health.monitor.nodes);
        spawn_blocking(move || {
            page(inventory.nodes(), &request, |node| {
                reports.get(&node.id).map(Arc::unwrap_or_clone)
            })
        })
        .await
        .map_err(internal)
    }

    /// Lists the members, or fails with a redirect if this one is not the leader.
    pub(super) async fn members_at_leader(
        &self,
        caller: &Caller,
    ) -> Result<Vec<v1::Member>, Status> {
        match self.core.request(caller.clone(), Request::ListMembers).await? {
            Answer::Members(members) => Ok(members),
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn inventory(&self, caller: Caller) -> Result<Box<Inventory>, Status> {
        match self.core.request(caller, Request::GetInventory).await? {
            Answer::Inventory(inventory) => Ok(inventory),
            other => Err(unexpected(&other)),
        }
    }

    async fn operators_inventory(&self, caller: Caller) -> Result<Box<Inventory>, Status> {
        let inventory = self.inventory(caller).await?;
        if !inventory.is_operator() {
            return Err(permission_denied(true, "only an operator may do this"));
        }
        Ok(inventory)
    }
}

fn has_no_leader(status: &Status) -> bool {
    matches!(RpcError::from(status.clone()), RpcError::Elsewhere { ask: None, .. })
}

/// Returns the requested nodes whose names follow the page token, which is a name.
fn page<'a>(
    nodes: impl Iterator<Item = &'a v1::Node>,
    request: &v1::ListNodeHealthRequest,
    report_of: impl Fn(&v1::Node) -> Option<v1::NodeHealth>,
) -> v1::ListNodeHealthResponse {
    let wanted: BTreeSet<&String> = request.nodes.iter().collect();
    let mut nodes: Vec<&v1::Node> = nodes
        .filter(|node| node.name.as_bytes() > request.page.as_slice())
        .filter(|node| wanted.is_empty() || wanted.contains(&node.name))
        .collect();

    // Select the first page before sorting, so that only that page has to be sorted.
    let has_more = nodes.len() > PAGE_MAX;
    if has_more {
        nodes.select_nth_unstable_by_key(PAGE_MAX, |node| &node.name);
        nodes.truncate(PAGE_MAX);
    }
    nodes.sort_unstable_by_key(|node| &node.name);

    let next_page =
        if has_more { nodes[PAGE_MAX - 1].name.clone().into_bytes() } else { Vec::new() };
    let rows = nodes
        .into_iter()
        .map(|node| v1::NodeHealthRow { node: node.name.clone(), health: report_of(node) });
    v1::ListNodeHealthResponse { rows: rows.collect(), next_page }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    #[test]
    fn pages_list_each_node_once_and_fit_a_message_whatever_nodes_report() {
        let space = v1::FileSystemSpace { path: "€".repeat(5000), ..Default::default() };
        let used = v1::SpaceUse { kind: -1, bytes: u64::MAX, reclaimable_bytes: u64::MAX };
        let report = bounded(&v1::NodeHealth {
            file_systems: vec![space; 100],
            uses: vec![used; 1000],
            certificate_expires_ms: 0,
        });
        for count in [0, 1, PAGE_MAX, PAGE_MAX + 1, 2 * PAGE_MAX] {
            let names: Vec<String> = (0..count).map(|number| format!("n{number:05}")).collect();
            let node = |name: &String| v1::Node { name: name.clone(), ..Default::default() };
            let nodes: Vec<v1::Node> = names.iter().rev().map(node).collect();
            let mut request = v1::ListNodeHealthRequest::default();
            let mut listed = Vec::new();
            loop {
                let response = page(nodes.iter(), &request, |_| Some(report.clone()));
                assert!(response.encoded_len() < towline_rpc::grpc::MESSAGE_MAX);
                listed.extend(response.rows.into_iter().map(|row| row.node));
                request.page = response.next_page;
                if request.page.is_empty() {
                    break;
                }
            }
            assert_eq!(listed, names);
        }
    }
}
