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
    let shape = spec.shape.unwrap_or_default();
    let needs = [1, shape.cpus.into(), shape.memory_mib, shape.disk_mib];
    let fits = |limits: [Option<u64>; 4]| {
        limits.iter().zip(needs).all(|(limit, need)| limit.is_none_or(|limit| need <= limit))
    };
    match error.kind() {
        ErrorKind::Refused(Reason::OverQuota) => {
            let quota = client.current_project().await.ok().and_then(|project| project.quota);
            quota.is_none_or(|quota| {
                fits([quota.sandboxes, quota.cpus, quota.memory_mib, quota.disk_mib])
            })
        }
        ErrorKind::Refused(Reason::NoCapacity) => {
            let nodes = client.list_nodes().await.unwrap_or_default();
            let is_large = |size: v1::Capacity| {
                fits([1, size.cpus.into(), size.memory_mib, size.disk_mib].map(Some))
            };
            let could_run =
                |node: &v1::Node| node.capacity.is_some_and(is_large) && is_suitable(node, spec);
            // A pool may be growing from zero.
            nodes.is_empty() || nodes.iter().any(could_run)
        }
        _ => remedy_of(error) == Some(Remedy::RemoveTokenSandboxes),
    }
}

fn is_suitable(node: &v1::Node, spec: &v1::SandboxSpec) -> bool {
    let is_process = |isolation| isolation == v1::Isolation::Process;
    node.drivers.iter().any(|driver| is_process(driver.isolation()) == is_process(spec.isolation()))
        && (spec.gpus.is_none() || !node.gpus.is_empty())
        && (spec.pool.is_empty() || spec.pool == node.pool)
}

/// Converts the refusal to create or start a sandbox.
pub(super) async fn convert(
    client: &Client,
    error: towline_sdk::Error,
    spec: &v1::SandboxSpec,
) -> Error {
    match is_full(client, &error, spec).await {
        true => Error::at_capacity("sandboxes", Error::from(error)),
        false => error.into(),
    }
}
