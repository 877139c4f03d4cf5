//! Tells a refusal that passes when other sandboxes end from one that never does.

use towline_proto::remedy::Remedy;
use towline_proto::v1;
use towline_sdk::{Client, ErrorKind, Reason};

use super::error::Error;

/// Returns the remedy that the control plane has given with an error.
fn remedy_of(error: &towline_sdk::Error) -> Option<Remedy> {
    Remedy::from_metadata(&error.details()?.metadata)
}

/// Returns whether a sandbox was refused only because others take its place.
pub(super) async fn is_full(
    client: &Client,
    error: &towline_sdk::Error,
    spec: &v1::SandboxSpec,
) -> bool {
    match error.kind() {
        ErrorKind::Refused(Reason::OverQuota) => {
            let quota = client.current_project().await.ok().and_then(|project| project.quota);
            quota.is_none_or(|quota| {
                fits(spec, [quota.sandboxes, quota.cpus, quota.memory_mib, quota.disk_mib])
            })
        }
        ErrorKind::Refused(Reason::NoCapacity) => {
            let nodes = client.list_nodes().await.unwrap_or_default();
            // A pool may be growing from zero.
            nodes.is_empty()
                || nodes.iter().any(|node| is_large_enough(node, spec) && is_suitable(node, spec))
        }
        _ => remedy_of(error) == Some(Remedy::RemoveTokenSandboxes),
    }
}

/// Returns whether one sandbox alone is within the limits on sandboxes, CPUs, memory and disk space.
fn fits(spec: &v1::SandboxSpec, limits: [Option<u64>; 4]) -> bool {
    let shape = spec.shape.unwrap_or_default();
    let needs = [1, shape.cpus.into(), shape.memory_mib, shape.disk_mib];
    limits.iter().zip(needs).all(|(limit, need)| limit.is_none_or(|limit| need <= limit))
}

fn is_large_enough(node: &v1::Node, spec: &v1::SandboxSpec) -> bool {
    node.capacity.is_some_and(|size| {
        fits(spec, [1, size.cpus.into(), size.memory_mib, size.disk_mib].map(Some))
    })
}

fn is_suitable(node: &v1::Node, spec: &v1::SandboxSpec) -> bool {
    let needs_process = spec.isolation() == v1::Isolation::Process;
    node.drivers
        .iter()
        .any(|driver| (driver.isolation() == v1::Isolation::Process) == needs_process)
        && (spec.gpus.is_none() || !node.gpus.is_empty())
        && (spec.pool.is_empty() || spec.pool == node.pool)
}

/// Converts the refusal to create or start a sandbox.
pub(super) async fn convert(
    client: &Client,
    error: towline_sdk::Error,
    spec: &v1::SandboxSpec,
) -> Error {
    if is_full(client, &error, spec).await {
        Error::at_capacity("sandboxes", Error::from(error))
    } else {
        error.into()
    }
}
