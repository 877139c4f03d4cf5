//! Views of GPU requests, allocations, offers and usage.

use schemars::JsonSchema;
use serde::Serialize;
use towline_proto::v1;

/// The GPUs that a sandbox requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct GpuRequestView {
    /// Number of whole GPUs; 0 with a share or `all`.
    pub count: u32,
    /// The share of one GPU, in thousandths; 0 for whole GPUs.
    pub share_milli: u32,
    /// Whether the sandbox takes every matching GPU of its node.
    pub all: bool,
    /// The acceptable models; empty for any.
    pub models: Vec<String>,
}

impl From<&v1::GpuRequest> for GpuRequestView {
    fn from(request: &v1::GpuRequest) -> Self {
        let v1::GpuRequest { count, share_milli, models, all } = request.clone();
        Self { count, share_milli, all, models }
    }
}

/// A sandbox's allocation of one GPU.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct GpuPartView {
    /// The device's id on its node.
    pub id: String,
    /// The allocated share, in thousandths.
    pub milli: u32,
}

impl From<&v1::GpuPart> for GpuPartView {
    fn from(part: &v1::GpuPart) -> Self {
        Self { id: part.id.clone(), milli: part.milli }
    }
}

/// The free GPUs of one model.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct FreeGpusView {
    /// The model name.
    pub model: String,
    /// The free amount, in thousandths.
    pub free_milli: u64,
}

impl From<&v1::FreeGpus> for FreeGpusView {
    fn from(free: &v1::FreeGpus) -> Self {
        Self { model: free.model.clone(), free_milli: free.milli }
    }
}

/// The use of all of a sandbox's GPUs. A figure is null if the driver does not report it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct GpuUsageView {
    /// Whether a process has a GPU open.
    pub open: bool,
    /// The utilisation of the busiest GPU.
    pub utilization_percent: Option<u32>,
    /// GPU memory in use.
    pub memory_bytes: Option<u64>,
    /// Total GPU memory.
    pub memory_limit_bytes: Option<u64>,
}

impl From<&v1::GpuUsage> for GpuUsageView {
    fn from(usage: &v1::GpuUsage) -> Self {
        Self {
            open: usage.open,
            utilization_percent: usage.utilization_percent,
            memory_bytes: usage.memory_bytes,
            memory_limit_bytes: usage.memory_limit_bytes,
        }
    }
}
