//! The totals of the overview.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use towline_control_core::Inventory;
use towline_proto::v1;

/// The cluster at a glance.
#[derive(Debug, Default, Serialize, JsonSchema)]
pub(crate) struct Overview {
    /// The revision of the state.
    revision: u64,
    nodes: NodeCounts,
    /// The sandboxes that the caller may see.
    sandboxes: SandboxCounts,
    /// The resources of all nodes that are not lost.
    capacity: Totals,
    /// The resources that sandboxes have reserved on them.
    reserved: Totals,
    /// The pools that have nodes, by name.
    pools: Vec<PoolTotals>,
    /// The GPUs, by model.
    gpus: Vec<GpuTotals>,
}

/// The most pressing condition of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum NodeStatus {
    Ready,
    Cordoned,
    Draining,
    Suspect,
    Lost,
}

impl NodeStatus {
    pub(crate) fn of(node: &v1::Node) -> Self {
        match node.state() {
            _ if node.declared_lost => Self::Lost,
            v1::NodeState::Suspect => Self::Suspect,
            _ if node.drain.is_some() => Self::Draining,
            _ if node.cordoned => Self::Cordoned,
            _ => Self::Ready,
        }
    }
}

/// The number of nodes with each status.
#[derive(Debug, Default, Serialize, JsonSchema)]
struct NodeCounts {
    total: u64,
    ready: u64,
    cordoned: u64,
    draining: u64,
    suspect: u64,
    lost: u64,
}

/// The number of sandboxes in each phase that has any.
#[derive(Debug, Default, Serialize, JsonSchema)]
struct SandboxCounts {
    total: u64,
    phases: BTreeMap<String, u64>,
}

/// A sum of node resources.
#[derive(Debug, Default, Serialize, JsonSchema)]
struct Totals {
    cpus: u64,
    memory_mib: u64,
    disk_mib: u64,
    /// GPUs, in thousandths.
    gpus_milli: u64,
}

/// The nodes of one pool that are not lost.
#[derive(Debug, Default, Serialize, JsonSchema)]
struct PoolTotals {
    /// Empty for nodes without a pool.
    name: String,
    nodes: u64,
    capacity: Totals,
    reserved: Totals,
}

/// The GPUs of one model.
#[derive(Debug, Default, Serialize, JsonSchema)]
struct GpuTotals {
    model: String,
    devices: u64,
    /// The number of devices that are not offered because of a problem.
    unhealthy: u64,
    reserved_milli: u64,
}

impl Totals {
    fn add(&mut self, amount: Option<v1::Capacity>, gpus_milli: u64) {
        let amount = amount.unwrap_or_default();
        self.cpus += u64::from(amount.cpus);
        self.memory_mib = self.memory_mib.saturating_add(amount.memory_mib);
        self.disk_mib = self.disk_mib.saturating_add(amount.disk_mib);
        self.gpus_milli += gpus_milli;
    }
}

impl Overview {
    pub(crate) fn of(inventory: &Inventory) -> Self {
        let mut phases: BTreeMap<v1::Phase, u64> = BTreeMap::new();
        let phase_of = inventory.phases();
        for (record, _) in inventory.sandboxes() {
            *phases.entry(phase_of(record)).or_default() += 1;
        }
        let sandboxes = SandboxCounts {
            total: phases.values().sum(),
            phases: phases.into_iter().map(|(phase, count)| (phase.name(), count)).collect(),
        };
        Self { revision: inventory.revision, sandboxes, ..Self::of_nodes(inventory.nodes()) }
    }

    fn of_nodes<'a>(nodes: impl Iterator<Item = &'a v1::Node>) -> Self {
        let mut all = Self::default();
        let mut pools: BTreeMap<&str, PoolTotals> = BTreeMap::new();
        let mut models: BTreeMap<&str, GpuTotals> = BTreeMap::new();

        for node in nodes {
            all.nodes.total += 1;
            *match NodeStatus::of(node) {
                NodeStatus::Ready => &mut all.nodes.ready,
                NodeStatus::Cordoned => &mut all.nodes.cordoned,
                NodeStatus::Draining => &mut all.nodes.draining,
                NodeStatus::Suspect => &mut all.nodes.suspect,
                NodeStatus::Lost => &mut all.nodes.lost,
            } += 1;

            // A lost node is counted above, but its resources are not.
            if node.declared_lost {
                continue;
            }

            let mut present_milli = 0;
            let mut reserved_milli = 0;
            for gpu in node.gpus.iter().filter(|gpu| !gpu.gone) {
                let model = models.entry(gpu.model.as_str()).or_default();
                model.devices += 1;
                model.unhealthy += u64::from(!gpu.problem.is_empty());
                model.reserved_milli += u64::from(gpu.reserved_milli);
                present_milli += 1000;
                reserved_milli += u64::from(gpu.reserved_milli);
            }

            let pool = pools.entry(node.pool.as_str()).or_default();
            pool.nodes += 1;
            pool.capacity.add(node.capacity, present_milli);
            pool.reserved.add(node.reserved, reserved_milli);
            all.capacity.add(node.capacity, present_milli);
            all.reserved.add(node.reserved, reserved_milli);
        }

        let pools = pools.into_iter().map(|(name, pool)| PoolTotals { name: name.into(), ..pool });
        let gpus = models.into_iter().map(|(name, gpus)| GpuTotals { model: name.into(), ..gpus });
        all.pools.extend(pools);
        all.gpus.extend(gpus);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_nodes_and_missing_gpus_add_no_capacity() {
        let gpu =
            |gone| v1::Gpu { model: "A".into(), reserved_milli: 250, gone, ..Default::default() };
        let node = v1::Node {
            capacity: Some(v1::Capacity { cpus: 4, memory_mib: u64::MAX, disk_mib: 1 }),
            gpus: vec![gpu(false), gpu(true)],
            ..Default::default()
        };
        let nodes = [
            v1::Node { declared_lost: true, cordoned: true, ..node.clone() },
            v1::Node { pool: "gpu".into(), cordoned: true, ..node.clone() },
            node,
        ];
        let all = Overview::of_nodes(nodes.iter());
        assert_eq!(
            [all.nodes.total, all.nodes.ready, all.nodes.cordoned, all.nodes.lost],
            [3, 1, 1, 1]
        );
        assert_eq!(
            [all.capacity.cpus, all.capacity.gpus_milli, all.reserved.gpus_milli],
            [8, 2000, 500]
        );
        assert_eq!(
            (all.pools.len(), all.pools[1].name.as_str(), all.gpus[0].devices),
            (2, "gpu", 2)
        );
    }
}
