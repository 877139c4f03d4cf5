//! The node table: each node's capacity, reservations and liveness state.
//!
//! `scheduler::liveness` decides when a node is unresponsive. Invariants: `reserved` changes only
//! through this module, and every modified node is added to the changed list.

use std::collections::BTreeMap;

use towline_proto::ids::NodeId;
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, NodeRecord, NodeState};

use super::draining::drains_itself;
use crate::capacity::dedication;
use crate::capacity::gpus::{self, Gpus, WHOLE};
use crate::capacity::resources::{Resources, Shortage, fits};
use crate::planted::{Planted, is_planted};
use crate::refusal::Refusal;
use crate::state::cluster::ring::Ring;
use crate::state::table::Table;
use crate::state::workloads::sandboxes::node_id;
use crate::state::{ApplyResult, Changes, State};

/// Nodes, indexed by id and by name.
#[derive(Debug, Clone, Default)]
pub struct Nodes {
    pub(crate) by_id: Table<NodeId, NodeRecord>,
    by_name: BTreeMap<String, NodeId>,
    /// Every node, whatever its state.
    pub(crate) ring: Ring,
    /// Nodes modified since the last `take_changed`. Not replicated.
    changed: Vec<NodeId>,
    /// The unused dedicated nodes on which the current command has reserved something, with the project.
    claims: Vec<(NodeId, String)>,
    /// Whether a dedication has changed in the current batch.
    has_new_dedication: bool,
}

impl PartialEq for Nodes {
    fn eq(&self, other: &Self) -> bool {
        (&self.by_id, &self.by_name) == (&other.by_id, &other.by_name)
    }
}

impl Nodes {
    /// Looks up a node by id.
    pub fn get(&self, id: NodeId) -> Option<&NodeRecord> {
        self.by_id.get(&id)
    }

    /// Looks up a node's id by the name in its certificate.
    pub fn id_of(&self, name: &str) -> Option<NodeId> {
        self.by_name.get(name).copied()
    }

    /// Iterates over the nodes in order of id.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &NodeRecord)> {
        self.by_id.iter().map(|(id, record)| (*id, record))
    }

    pub(crate) fn insert(&mut self, record: NodeRecord) -> Result<NodeId, Refusal> {
        let node = record.node.as_ref().ok_or_else(|| Refusal::invalid("missing node"))?;
        let id = node_id(&node.id)?;
        self.by_name.insert(node.name.clone(), id);
        if !self.by_id.contains_key(&id) {
            self.ring.insert(id);
        }
        self.by_id.insert(id, record);
        self.changed.push(id);
        Ok(id)
    }

    fn remove(&mut self, id: NodeId, name: &str) {
        self.by_name.remove(name);
        self.by_id.remove(&id);
        self.ring.remove(id);
        self.changed.push(id);
    }

    /// Returns the nodes that may have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> Vec<NodeId> {
        std::mem::take(&mut self.changed)
    }

    /// Refuses a report from an outdated session of a node.
    pub(in crate::state) fn check_epoch(&self, id: NodeId, epoch: u64) -> Result<(), Refusal> {
        let known = self.get(id).and_then(|record| record.node.as_ref());
        if known.is_some_and(|node| node.epoch == epoch) {
            return Ok(());
        }
        Err(Refusal::precondition(format!("{id} has registered again: this session is stale")))
    }

    /// Borrows a record and marks it as changed. All in-place updates go through this method.
    fn record_mut(&mut self, id: NodeId) -> Option<&mut NodeRecord> {
        let record = self.by_id.get_mut(&id)?;
        self.changed.push(id);
        Some(record)
    }

    /// Sets a node's dedication. The node loses the roles that only a trusted node may have.
    pub(in crate::state) fn set_dedication(&mut self, id: NodeId, to: Option<v1::Dedication>) {
        let Some(node) = self.get_mut(id) else { return };
        if to.is_some() {
            node.embedded = false;
            node.features.retain(|feature| *feature != i32::from(v1::NodeFeature::Bucket));
        }

        let is_new = node.dedication != to;
        node.dedication = to;
        self.has_new_dedication |= is_new;
    }

    pub(in crate::state) fn take_has_new_dedication(&mut self) -> bool {
        std::mem::take(&mut self.has_new_dedication)
    }

    pub(super) fn take_claims(&mut self) -> Vec<(NodeId, String)> {
        std::mem::take(&mut self.claims)
    }

    /// Reserves resources for a project on a ready node. The error names the exhausted resource, if
    /// that is the cause.
    pub(in crate::state) fn reserve_on_ready(
        &mut self,
        id: NodeId,
        project: &str,
        want: Resources,
        gpus: Option<&v1::GpuRequest>,
    ) -> Result<Vec<v1::GpuPart>, Option<Shortage>> {
        // After the leader chose the node, it may have been released, or bound to another project.
        let record = self.by_id.get(&id).filter(|it| is_ready(it) && !is_released(it));
        let node = record.and_then(|record| record.node.as_ref()).ok_or(None)?;
        if !dedication::accepts(node, project) {
            return Err(None);
        }

        if dedication::is_unused(node) {
            self.claims.push((id, project.to_owned()));
        }
        self.reserve(id, want, gpus)
    }

    /// Reserves resources and returns the GPUs that it assigned.
    pub(crate) fn reserve(
        &mut self,
        id: NodeId,
        want: Resources,
        gpus: Option<&v1::GpuRequest>,
    ) -> Result<Vec<v1::GpuPart>, Option<Shortage>> {
        let node = self.record_mut(id).and_then(|record| record.node.as_mut()).ok_or(None)?;
        let reserved = reserved_of(node);
        let taken = take(node, reserved, want, gpus).map_err(Some)?;
        set_reserved(node, reserved.plus(taken));
        Ok(gpus::parts(&node.gpus, taken.gpus))
    }

    /// Accounts for resources that are already in use, even beyond the node's capacity. Nothing
    /// else is placed on the node until it fits.
    pub(in crate::state) fn add_reservation(&mut self, id: NodeId, reserved: Resources) {
        let Some(record) = self.record_mut(id) else { return };
        let Some(node) = record.node.as_mut() else { return };
        let reserved = reserved_of(node).plus(reserved);
        set_reserved(node, reserved);
        let ceiling = ceiling_of(record).max(reserved);
        set_ceiling(record, ceiling);
    }

    pub(crate) fn release(&mut self, id: NodeId, freed: Resources) {
        if let Some(node) = self.record_mut(id).and_then(|record| record.node.as_mut()) {
            set_reserved(node, reserved_of(node).minus(freed));
        }
    }

    /// Invalidates the node's session until it registers again. Returns the node's name.
    pub(in crate::state) fn fence(&mut self, id: NodeId) -> String {
        let node = self.record_mut(id).and_then(|record| record.node.as_mut());
        node.map_or_else(String::new, |node| {
            node.epoch += u64::from(!is_planted(Planted::StaleNodeHeard));
            node.name.clone()
        })
    }

    /// Filters the GPU assignments that a node reported down to its registered GPUs.
    pub(in crate::state) fn known_gpus(
        &self,
        id: NodeId,
        reported: &[v1::GpuPart],
    ) -> Vec<v1::GpuPart> {
        let node = self.get(id).and_then(|record| record.node.as_ref());
        let gpus = node.map(|node| node.gpus.as_slice()).unwrap_or_default();
        let known = reported.iter().filter(|part| {
            let gpu = usize::try_from(part.number).ok().and_then(|number| gpus.get(number));
            gpu.is_some_and(|gpu| gpu.id == part.id) && (1..=WHOLE.into()).contains(&part.milli)
        });
        known.take(gpus.len()).cloned().collect()
    }

    pub(crate) fn get_mut(&mut self, id: NodeId) -> Option<&mut v1::Node> {
        self.record_mut(id).and_then(|record| record.node.as_mut())
    }

    pub(in crate::state) fn free_and_name(&self, id: NodeId) -> (Resources, String) {
        let node = self.by_id.get(&id).and_then(|record| record.node.as_ref());
        node.map_or_else(Default::default, |node| {
            (limits_of(node).minus(reserved_of(node)), node.name.clone())
        })
    }
}

impl State {
    pub(in crate::state) fn register_node(
        &mut self,
        command: &v1::RegisterNodeCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let reported = command.node.as_ref().ok_or_else(|| Refusal::invalid("missing node"))?;
        let id = match self.nodes.id_of(&reported.name) {
            Some(id) => id,
            None => node_id(&command.id)?,
        };
        let known = self.nodes.get(id).and_then(|record| record.node.clone());
        self.check_can_prove(known.as_ref(), reported)?;
        let dedication = self.dedication_at_registration(known.as_ref(), reported)?;
        let known = known.unwrap_or_default();

        let capacity = reported.capacity.unwrap_or_default();
        let epoch = known.epoch + 1;
        let reserved = reserved_of(&known);
        // A node may return with less capacity than its sandboxes have reserved already.
        let ceiling = Resources::from(&capacity).max(reserved);
        let has_rebooted = self.nodes.get(id).is_some_and(|it| it.boot_id != reported.boot_id);
        let is_drain_over = has_rebooted && drains_itself(&known);

        let node = v1::Node {
            id: id.to_vec(),
            name: reported.name.clone(),
            epoch,
            state: NodeState::Ready.into(),
            capacity: Some(capacity),
            reserved: Some(reserved.into()),
            link_endpoint: reported.link_endpoint.clone(),
            drivers: reported.drivers.clone(),
            embedded: reported.embedded,
            version: reported.version.clone(),
            machine_cpus: reported.machine_cpus,
            cordoned: known.cordoned && !is_drain_over,
            declared_lost: false,
            pool: reported.pool.clone(),
            drain: if is_drain_over { None } else { known.drain },
            keeps_leases: reported.keeps_leases,
            gpus: gpus::with_past_failures(&known.gpus, &reported.gpus, has_rebooted),
            labels: reported.labels.clone(),
            operator_labels: known.operator_labels,
            pool_labels: self.pools.labels(&reported.pool),
            released: known.released,
            enforces_policies: reported.enforces_policies,
            features: reported.features.clone(),
            architecture: reported.architecture.clone(),
            disk_pressure: known.disk_pressure,
            last_copies: Vec::new(),
            directories: reported.directories.clone(),
            dedication: known.dedication,
        };

        let boot_id = reported.boot_id.clone();
        let since_ms = self.now_ms;
        let mut record =
            NodeRecord { node: Some(node), boot_id, since_ms, ..NodeRecord::default() };
        set_ceiling(&mut record, ceiling);
        self.nodes.insert(record)?;
        self.nodes.set_dedication(id, dedication);

        self.await_node(id, known.id.is_empty());
        self.revision += 1;
        changes.sandboxes.extend(self.sandboxes.on_node(id));

        if has_rebooted || known.declared_lost {
            self.recheck_copies(id, changes);
        }
        if known.declared_lost {
            self.distrust_copies(id, changes);
        }
        Ok(ApplyResult::Node { id, epoch })
    }

    pub(in crate::state) fn cordon_node(
        &mut self,
        cordon: &v1::CordonNodeCommand,
    ) -> Result<ApplyResult, Refusal> {
        let id = self.nodes.id_of(&cordon.name);
        let node = id.and_then(|id| self.nodes.get_mut(id));
        let node = node.ok_or_else(|| no_node(&cordon.name))?;

        node.cordoned = cordon.cordoned;
        node.released &= cordon.cordoned;
        // A node that cancels its own drain says nothing about its GPUs.
        if !cordon.cordoned && !drains_itself(node) {
            gpus::forget_past_failures(&mut node.gpus);
        }
        let drain = if cordon.cordoned { node.drain } else { None };
        node.drain = drain.map(|drain| v1::Drain { by_node: false, ..drain });
        let node = node.clone();
        self.revision += 1;
        Ok(ApplyResult::Judged(Box::new(node)))
    }

    /// Removes an unresponsive node that has no sandboxes.
    pub(in crate::state) fn remove_node(
        &mut self,
        name: &str,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let node = self.nodes.id_of(name).and_then(|id| Some((id, self.nodes.get(id)?)));
        let (id, record) = node.ok_or_else(|| no_node(name))?;
        if !is_silent(record) {
            return Err(Refusal::precondition(format!(
                "node `{name}` is still responding: stop its node agent first"
            )));
        }

        let remaining = self.sandboxes.on_node(id).count();
        let reserved = record.node.as_ref().map(reserved_of).unwrap_or_default();
        if remaining > 0 || reserved != Resources::default() {
            return Err(Refusal::precondition(format!(
                "node `{name}` still has {remaining} sandboxes: declare the node lost, then remove them"
                )).with_remedy(Remedy::ClearNode { node: name.to_owned() }));
        }

        self.revoke_if_used(id, changes)?;
        self.nodes.remove(id, name);
        self.revision += 1;
        changes.fenced.insert(id);
        self.note_changed_holder(id, changes);
        Ok(ApplyResult::Nothing)
    }

    pub(in crate::state) fn set_node_state(
        &mut self,
        set: &v1::SetNodeStateCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let id = node_id(&set.node_id)?;
        let wanted = set.state();
        let now_ms = self.now_ms;
        let record =
            self.nodes.record_mut(id).ok_or_else(|| Refusal::not_found(format!("no node {id}")))?;
        let node = record.node.get_or_insert_default();
        if node.epoch != set.expect_epoch {
            return Err(Refusal::precondition(format!("{id} has registered again")));
        }

        // Older members ignore this field, so it must not change the revision.
        node.disk_pressure = set.disk_pressure.unwrap_or(node.disk_pressure);
        if wanted == NodeState::Unspecified || node.state() == wanted {
            return Ok(ApplyResult::Nothing);
        }

        node.set_state(wanted);
        record.since_ms = now_ms;
        self.revision += 1;
        changes.sandboxes.extend(self.sandboxes.on_node(id));
        Ok(ApplyResult::Nothing)
    }
}

pub(crate) fn no_node(name: &str) -> Refusal {
    Refusal::not_found(format!("no node `{name}`")).with_remedy(Remedy::ListNodes)
}

/// Returns whether the node is responsive.
pub(crate) fn is_ready(record: &NodeRecord) -> bool {
    record.node.as_ref().is_some_and(|node| node.state() == NodeState::Ready)
}

/// Returns whether the node has missed heartbeats for longer than its lease.
pub(crate) fn is_silent(record: &NodeRecord) -> bool {
    record.node.as_ref().is_some_and(|node| node.state() == NodeState::Suspect)
}

/// Returns whether the node is short of disk space. Older members do not record that, so the effect
/// of a command must never depend on it.
pub(crate) fn has_disk_pressure(record: &NodeRecord) -> bool {
    record.node.as_ref().is_some_and(|node| node.disk_pressure)
}

/// Returns whether autoscaling has released the node.
pub(crate) fn is_released(record: &NodeRecord) -> bool {
    record.node.as_ref().is_some_and(|node| node.released)
}

/// Returns whether an operator has declared the node lost.
pub(crate) fn is_declared_lost(record: &NodeRecord) -> bool {
    record.node.as_ref().is_some_and(|node| node.declared_lost)
}

/// Returns the node's allocatable resources. The node agent has already applied any overcommit.
pub(crate) fn limits_of(node: &v1::Node) -> Resources {
    let offered = node.capacity.as_ref().map(Resources::from).unwrap_or_default();
    let gpus = node.gpus.iter().map(|gpu| if gpus::is_offered(gpu) { WHOLE.into() } else { 0 });
    Resources { gpus: Gpus::of(gpus), ..offered }
}

/// Returns the resources reserved on the node.
pub(crate) fn reserved_of(node: &v1::Node) -> Resources {
    let reserved = node.reserved.as_ref().map(Resources::from).unwrap_or_default();
    Resources { gpus: Gpus::of(node.gpus.iter().map(|gpu| gpu.reserved_milli)), ..reserved }
}

fn set_reserved(node: &mut v1::Node, reserved: Resources) {
    node.reserved = Some(reserved.into());
    for (gpu, milli) in node.gpus.iter_mut().zip(reserved.gpus.each()) {
        gpu.reserved_milli = milli.into();
    }
}

/// Returns the bound on the node's reservations: its capacity, or more if the capacity shrank below
/// existing reservations.
pub(crate) fn ceiling_of(record: &NodeRecord) -> Resources {
    let ceiling = record.ceiling.as_ref().map(Resources::from).unwrap_or_default();
    Resources { gpus: Gpus::of(record.gpu_ceilings.iter().copied()), ..ceiling }
}

fn set_ceiling(record: &mut NodeRecord, ceiling: Resources) {
    record.ceiling = Some(ceiling.into());
    let gpus = record.node.as_ref().map_or(0, |node| node.gpus.len());
    record.gpu_ceilings = if ceiling.gpus == Gpus::default() {
        Vec::new()
    } else {
        ceiling.gpus.each().take(gpus).map(u32::from).collect()
    };
}

/// Returns the resources and GPUs that a sandbox would take in addition to `reserved`, or the
/// resource that is exhausted.
pub(crate) fn take(
    node: &v1::Node,
    reserved: Resources,
    want: Resources,
    gpus: Option<&v1::GpuRequest>,
) -> Result<Resources, Shortage> {
    let limits = limits_of(node);
    fits(limits, reserved, want)?;
    let Some(request) = gpus else { return Ok(want) };
    let free = limits.gpus.minus(reserved.gpus);
    let gpus = gpus::choose(&node.gpus, free, request).ok_or(Shortage::Gpus)?;
    Ok(Resources { gpus, ..want })
}
