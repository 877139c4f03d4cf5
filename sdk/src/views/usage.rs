//! The views of resource usage.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Serialize;
use towline_proto::ids::SandboxId;
use towline_proto::v1;

use crate::ids::id_text;

/// Resource usage, as nodes measure it. Totals count from each sandbox's latest start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct ResourceUsageView {
    /// Current CPU use, in thousandths of a CPU.
    pub cpu_milli: u64,
    /// Total CPU time.
    pub cpu_ms: u64,
    /// Resident memory on the node.
    pub memory_bytes: u64,
    /// Space that writable disks take on the node.
    pub disk_bytes: u64,
    /// Total bytes of outbound connections, in both directions.
    pub network_bytes: u64,
    /// Allocated GPUs, in thousandths of a GPU.
    pub gpus_milli: u64,
}

impl ResourceUsageView {
    fn plus(self, usage: &v1::SandboxUsage) -> Self {
        Self {
            cpu_milli: self.cpu_milli.saturating_add(usage.cpu_milli),
            cpu_ms: self.cpu_ms.saturating_add(usage.cpu_ms),
            memory_bytes: self.memory_bytes.saturating_add(usage.memory_bytes),
            disk_bytes: self.disk_bytes.saturating_add(usage.disk_bytes),
            network_bytes: self.network_bytes.saturating_add(usage.network_bytes),
            gpus_milli: self.gpus_milli.saturating_add(usage.gpus_milli),
        }
    }
}

/// The usage of a running sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct SandboxUsageView {
    /// Always `towline.sandbox_usage/1`.
    pub schema: &'static str,
    /// The sandbox's id.
    pub id: String,
    /// The sandbox's name.
    pub name: String,
    /// The project.
    pub project: String,
    /// The owner.
    pub owner: String,
    /// Unix time of the measurement.
    pub unix_ms: u64,
    /// The figures.
    #[serde(flatten)]
    pub usage: ResourceUsageView,
}

impl From<&v1::UsageRow> for SandboxUsageView {
    fn from(row: &v1::UsageRow) -> Self {
        let usage = row.usage.clone().unwrap_or_default();
        Self {
            schema: "towline.sandbox_usage/1",
            id: id_text::<SandboxId>(&usage.sandbox_id),
            name: row.name.clone(),
            project: row.project.clone(),
            owner: row.owner.clone(),
            unix_ms: usage.unix_ms,
            usage: ResourceUsageView::default().plus(&usage),
        }
    }
}

/// The summed usage of a project's running sandboxes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct ProjectUsageView {
    /// Always `towline.project_usage/1`.
    pub schema: &'static str,
    /// The project.
    pub project: String,
    /// The number of running sandboxes.
    pub sandboxes: u64,
    /// The sums.
    #[serde(flatten)]
    pub usage: ResourceUsageView,
}

/// Sums the usage of sandboxes by project, in the order of the projects' names.
pub fn usage_by_project(rows: &[v1::UsageRow]) -> Vec<ProjectUsageView> {
    let mut projects = BTreeMap::new();
    for v1::UsageRow { project, usage, .. } in rows {
        let Some(usage) = usage else { continue };
        let sum = projects.entry(project).or_insert_with(|| ProjectUsageView {
            schema: "towline.project_usage/1",
            project: project.clone(),
            ..ProjectUsageView::default()
        });
        sum.sandboxes += 1;
        sum.usage = sum.usage.plus(usage);
    }
    projects.into_values().collect()
}
