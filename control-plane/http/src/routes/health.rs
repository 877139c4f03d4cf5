//! The cluster's problems and members, and the real disk space of nodes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::{Path, Query};
use parking_lot::Mutex;
use towline_proto::v1;
use towline_sdk::Reason;
use towline_sdk::views::{ClusterHealthView, NodeHealthView};
use utoipa_axum::routes;

use super::Routes;
use super::nodes::NodePath;
use crate::auth::{LastKnownUser, User};
use crate::error::{ApiError, Reply};
use crate::openapi as doc;
use crate::page::{ListQuery, Page};
use crate::search::{Search, contains};

/// Time for which the reports of all nodes are reused.
const REPORTS_LIFE: Duration = Duration::from_secs(5);

pub(super) fn router() -> Routes {
    Routes::new()
        .routes(routes!(get_health))
        .routes(routes!(list_node_health))
        .routes(routes!(get_node_health))
}

/// Returns the cluster's problems, quorum and versions, and for an operator its members.
///
/// A member that has no leader still answers for the sessions that it knows.
#[utoipa::path(get, path = "/health", tag = "Cluster",
    responses((status = 200, description = "The cluster's health.", body = doc::Health)))]
async fn get_health(LastKnownUser(user): LastKnownUser) -> Reply<ClusterHealthView> {
    let message = "the leader is too old to report the cluster's health: upgrade all members";
    let health = user.client.admin().cluster_health().await?;
    let health = health.ok_or_else(|| ApiError::new(Reason::FailedPrecondition, message))?;
    Ok(Json(ClusterHealthView::from(&health)))
}

/// The reports of all nodes, so that a search does not fetch them from the leader for each key.
#[derive(Debug, Default)]
pub(crate) struct RecentReports(Mutex<Option<(Instant, Arc<[v1::NodeHealthRow]>)>>);

impl RecentReports {
    async fn get(&self, user: &User) -> Result<Arc<[v1::NodeHealthRow]>, ApiError> {
        let recent = self.0.lock().clone().filter(|(fetched, _)| fetched.elapsed() < REPORTS_LIFE);
        // The cache is shared by all users, so check here that the caller is an operator. The leader
        // refuses anybody else.
        if let Some((_, rows)) = recent
            && user.inventory().await?.is_operator()
        {
            return Ok(rows);
        }
        let rows: Arc<[_]> = user.client.admin().node_health(&[]).await?.into();
        *self.0.lock() = Some((Instant::now(), Arc::clone(&rows)));
        Ok(rows)
    }
}

/// Lists the disk space of nodes, fullest first. Operators only.
#[utoipa::path(get, path = "/health/nodes", tag = "Cluster", params(ListQuery),
    responses((status = 200, description = "The matching nodes.", body = doc::NodesHealth)))]
async fn list_node_health(
    user: User,
    Query(query): Query<ListQuery>,
) -> Reply<Page<NodeHealthView>> {
    let search = Search::parse(query.q.as_deref())?;
    let rows = user.gateway.reports.get(&user).await?;
    let matching =
        rows.iter().filter(|row| search.matches(|word| contains([row.node.as_str()], word)));
    query.page(matching, fullest_first, NodeHealthView::from).map(Json)
}

/// Returns a key that orders nodes by pressure and then by their lowest percentage of available
/// space. Nodes without a report come last.
fn fullest_first(row: &v1::NodeHealthRow) -> String {
    let file_systems = row.health.iter().flat_map(|health| &health.file_systems);
    let ranks = file_systems.map(|space| {
        if space.pressure {
            0
        } else {
            1 + (space.available_bytes.saturating_mul(100) / space.total_bytes.max(1)).min(100)
        }
    });
    format!("{:03}/{}", ranks.min().unwrap_or(999), row.node)
}

/// Returns a node's disk space, and the expiry of its certificate. Operators only.
#[utoipa::path(get, path = "/health/nodes/{name}", tag = "Cluster", params(NodePath),
    responses((status = 200, description = "The node's health.", body = doc::NodeHealth)))]
async fn get_node_health(user: User, Path(path): Path<NodePath>) -> Reply<NodeHealthView> {
    let rows = user.client.admin().node_health(std::slice::from_ref(&path.name)).await?;
    let row = rows.first().ok_or_else(|| ApiError::missing("node", &path.name))?;
    Ok(Json(row.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_as_full_as_its_fullest_file_system() {
        let key = |node: &str, spaces: &[(u64, bool)]| {
            let file_systems =
                spaces.iter().map(|&(available_bytes, pressure)| v1::FileSystemSpace {
                    path: "/".into(),
                    total_bytes: 100,
                    available_bytes,
                    pressure,
                });
            let health =
                v1::NodeHealth { file_systems: file_systems.collect(), ..Default::default() };
            fullest_first(&v1::NodeHealthRow { node: node.into(), health: Some(health) })
        };
        let keys = [
            key("e", &[(90, true)]),
            key("d", &[(80, false), (8, false)]),
            key("c", &[(10, false)]),
            key("b", &[(u64::MAX, false)]),
            key("a", &[]),
        ];
        assert!(keys.is_sorted(), "{keys:?}");
    }
}
