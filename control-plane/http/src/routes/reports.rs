//! Resource usage, as nodes measure it and as guests report it.

use std::cmp::Reverse;

use axum::Json;
use axum::extract::Query;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use towline_proto::v1;
use towline_sdk::views::{GpuUsageView, ProjectUsageView, SandboxUsageView, usage_by_project};
use towline_sdk::{Reason, processes};
use utoipa::IntoParams;
use utoipa_axum::routes;

use super::Routes;
use super::sandboxes::{NamedSandbox, SandboxPath};
use crate::auth::User;
use crate::error::{ApiError, Reply};
use crate::{openapi as doc, page};

pub(super) fn router() -> Routes {
    Routes::new()
        .routes(routes!(get_usage))
        .routes(routes!(get_sandbox_usage))
        .routes(routes!(get_sandbox_stats))
}

/// The usage of the running sandboxes that the caller may see.
#[derive(Serialize, JsonSchema)]
pub(crate) struct Usage {
    projects: Vec<ProjectUsageView>,
    /// The sandboxes that use the most CPU.
    sandboxes: Vec<SandboxUsageView>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct UsageQuery {
    /// The number of sandboxes: 50 by default, at most 500.
    limit: Option<usize>,
}

/// Returns the usage by project, and that of the busiest sandboxes.
#[utoipa::path(get, path = "/usage", tag = "Usage", params(UsageQuery),
    responses((status = 200, description = "The usage.", body = doc::Usage)))]
async fn get_usage(user: User, Query(query): Query<UsageQuery>) -> Reply<Usage> {
    let limit = page::limit(query.limit)?;
    let mut rows = user.client.usage(None).await?;
    rows.sort_by_key(|row| Reverse(row.usage.as_ref().map(|usage| usage.cpu_milli)));
    let sandboxes = rows.iter().take(limit).map(SandboxUsageView::from).collect();
    Ok(Json(Usage { projects: usage_by_project(&rows), sandboxes }))
}

/// Returns the node's latest measurement of a running sandbox.
#[utoipa::path(get, path = "/sandboxes/{sandbox}/usage", tag = "Usage", params(SandboxPath),
    responses((status = 200, description = "The usage.", body = doc::SandboxUsage)))]
async fn get_sandbox_usage(NamedSandbox(user, sandbox): NamedSandbox) -> Reply<SandboxUsageView> {
    let rows = user.client.usage(Some(&sandbox)).await?;
    let missing = "the sandbox has no measurement: it is not running, or has just started";
    let row = rows.first().ok_or_else(|| ApiError::new(Reason::NotFound, missing))?;
    Ok(Json(row.into()))
}

/// The figures that a sandbox's guest reports about itself.
#[derive(Serialize, JsonSchema)]
pub(crate) struct Stats {
    /// The time of the measurement on the guest's boot clock.
    clock_us: u64,
    /// The total CPU time.
    cpu_us: u64,
    /// Memory in use, without inactive page cache.
    memory_bytes: u64,
    memory_limit_bytes: u64,
    /// Space in use on the writable disk.
    disk_bytes: u64,
    /// The number of processes and threads.
    threads: u32,
    gpus: Option<GpuUsageView>,
}

/// Asks the guest of a running sandbox for its usage.
#[utoipa::path(get, path = "/sandboxes/{sandbox}/stats", tag = "Usage", params(SandboxPath),
    responses((status = 200, description = "The guest's figures.", body = doc::Stats)))]
async fn get_sandbox_stats(NamedSandbox(user, sandbox): NamedSandbox) -> Reply<Stats> {
    let transport = user.client.connect(&sandbox).await?;
    let parts = v1::StatsOpen { processes: false, gpus: !sandbox.gpus.is_empty() };
    let stats = processes::measure(&transport, parts).await?;
    Ok(Json(Stats {
        clock_us: stats.clock_us,
        cpu_us: stats.cpu_us,
        memory_bytes: stats.memory_bytes,
        memory_limit_bytes: stats.memory_limit_bytes,
        disk_bytes: stats.disk_bytes,
        threads: stats.threads,
        gpus: stats.gpus.as_ref().map(GpuUsageView::from),
    }))
}
