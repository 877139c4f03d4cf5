//! The table of nodes: what each offers, what is reserved on it, and whether it is heard of.
//!
//! Left out: when a node counts as silent (`liveness`). The invariants: `reserved` changes only
//! through `reserve` and `release` here, and whatever changes is noted as changed.

use std::collections::BTreeMap;

use towline_proto::ids::NodeId;
use towline_proto::v1::{self, NodeRecord, NodeState};

use super::sandboxes::node_id;
use super::table::Table;
use super::{ApplyResult, Changes, State};
use crate::planted::{Planted, is_planted};
use crate::refusal::Refusal;
use crate::scheduler::gpus::{self, Gpus, WHOLE};
use crate::scheduler::resources::{Resources, Short, fits};

/// Nodes, by id and by name.
#[derive(Debug, Clone, Default)]
pub struct Nodes {
    pub(crate) by_id: Table<NodeId, NodeRecord>,
    by_name: BTreeMap<String, NodeId>,
    /// Since somebody took them: no part of what is replicated.
    changed: Vec<NodeId>,
}

impl PartialEq for Nodes {
    fn eq(&self, other: &Self) -> bool {
        (&self.by_id, &self.by_name) == (&other.by_id, &other.by_name)
    }
}

impl Nodes {
    /// One by id.
    pub fn get(&self, id: NodeId) -> Option<&NodeRecord> {
        self.by_id.get(&id)
    }

    /// One by the name in its certificate.
    pub fn id_of(&self, name: &str) -> Option<NodeId> {
        self.by_name.get(name).copied()
    }

    /// All, in order of id.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &NodeRecord)> {
        self.by_id.iter().map(|(id, record)| (*id, record))
    }

    pub(crate) fn insert(&mut self, record: NodeRecord) -> Result<NodeId, Refusal> {
        let node = record.node.as_ref().ok_or_else(|| Refusal::invalid("no node"))?;
        let id = node_id(&node.id)?;
        self.by_name.insert(node.name.clone(), id);
        self.by_id.insert(id, record);
        self.changed.push(id);
        Ok(id)
    }

    fn remove(&mut self, id: NodeId, name: &str) {
        self.by_name.remove(name);
        self.by_id.remove(&id);
        self.changed.push(id);
    }

    /// Nodes that may have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> Vec<NodeId> {
        std::mem::take(&mut self.changed)
    }

    /// Refuses what an older session of a node still says.
    pub(super) fn check_epoch(&self, id: NodeId, epoch: u64) -> Result<(), Refusal> {
        let known = self.get(id).and_then(|record| record.node.as_ref());
        if known.is_some_and(|node| node.epoch == epoch) {
            return Ok(());
        }
        Err(Refusal::precondition(format!("{id} registered again since: this session is over")))
    }

    /// The one way to change a record in its place.
    fn record_mut(&mut self, id: NodeId) -> Option<&mut NodeRecord> {
        let record = self.by_id.get_mut(&id)?;
        self.changed.push(id);
        Some(record)
    }

    /// Reserves on a node that answers; the error names what is short, if that is the reason.
    pub(super) fn reserve_on_ready(
        &mut self,
        id: NodeId,
        want: Resources,
        gpus: Option<&v1::GpuRequest>,
    ) -> Result<Vec<v1::GpuPart>, Option<Short>> {
        let ready = self.by_id.get(&id).is_some_and(is_ready);
        if ready { self.reserve(id, want, gpus) } else { Err(None) }
    }

    /// Reserves so much, and GPUs, which it chooses.
    pub(crate) fn reserve(
        &mut self,
        id: NodeId,
        want: Resources,
        gpus: Option<&v1::GpuRequest>,
    ) -> Result<Vec<v1::GpuPart>, Option<Short>> {
        let node = self.record_mut(id).and_then(|record| record.node.as_mut()).ok_or(None)?;
        let reserved = reserved_of(node);
        let taken = take(node, reserved, want, gpus).map_err(Some)?;
        set_reserved(node, reserved.plus(taken));
        Ok(gpus::parts(&node.gpus, taken.gpus))
    }

    /// Takes in what holds room there already, also where it is more than the node offers. Nothing else
    /// is placed there until it fits.
    pub(super) fn hold(&mut self, id: NodeId, held: Resources) {
        let Some(record) = self.record_mut(id) else { return };
        let Some(node) = record.node.as_mut() else { return };
        let reserved = reserved_of(node).plus(held);
        set_reserved(node, reserved);
        let ceiling = ceiling_of(record).max(reserved);
        set_ceiling(record, ceiling);
    }

    pub(crate) fn release(&mut self, id: NodeId, freed: Resources) {
        if let Some(node) = self.record_mut(id).and_then(|record| record.node.as_mut()) {
            set_reserved(node, reserved_of(node).minus(freed));
        }
    }

    /// Whoever speaks for the node is not heard until it registers again. Gives its name.
    pub(super) fn fence(&mut self, id: NodeId) -> String {
        let node = self.record_mut(id).and_then(|record| record.node.as_mut());
        node.map_or_else(String::new, |node| {
            node.epoch += u64::from(!is_planted(Planted::StaleNodeHeard));
            node.name.clone()
        })
    }

    /// Of the GPUs that a node names, those that are known to be there.
    pub(super) fn known_gpus(&self, id: NodeId, said: &[v1::GpuPart]) -> Vec<v1::GpuPart> {
        let node = self.get(id).and_then(|record| record.node.as_ref());
        let gpus = node.map(|node| node.gpus.as_slice()).unwrap_or_default();
        let known = |part: &&v1::GpuPart| {
            let gpu = usize::try_from(part.number).ok().and_then(|number| gpus.get(number));
            gpu.is_some_and(|gpu| gpu.id == part.id) && (1..=WHOLE.into()).contains(&part.milli)
        };
        said.iter().filter(known).take(gpus.len()).cloned().collect()
    }

    pub(crate) fn get_mut(&mut self, id: NodeId) -> Option<&mut v1::Node> {
        self.record_mut(id).and_then(|record| record.node.as_mut())
    }

    pub(super) fn free_and_name(&self, id: NodeId) -> (Resources, String) {
        let node = self.by_id.get(&id).and_then(|record| record.node.as_ref());
        node.map_or_else(Default::default, |node| {
            (limits_of(node).minus(reserved_of(node)), node.name.clone())
        })
    }
}

impl State {
    pub(super) fn register_node(
        &mut self,
        command: &v1::RegisterNodeCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let said = command.node.as_ref().ok_or_else(|| Refusal::invalid("no node"))?;
        let id = match self.nodes.id_of(&said.name) {
            Some(id) => id,
            None => node_id(&command.id)?,
        };
        let known = self.nodes.get(id).and_then(|record| record.node.clone()).unwrap_or_default();
        let capacity = said.capacity.unwrap_or_default();
        let epoch = known.epoch + 1;
        let reserved = reserved_of(&known);
        let ceiling = Resources::from(&capacity).max(reserved);
        let node = v1::Node {
            id: id.to_vec(),
            name: said.name.clone(),
            epoch,
            state: NodeState::Ready.into(),
            capacity: Some(capacity),
            reserved: Some(reserved.into()),
            link_endpoint: said.link_endpoint.clone(),
            drivers: said.drivers.clone(),
            embedded: said.embedded,
            version: said.version.clone(),
            machine_cpus: said.machine_cpus,
            cordoned: known.cordoned,
            declared_lost: false,
            pool: said.pool.clone(),
            drain: known.drain,
            keeps_leases: said.keeps_leases,
            gpus: gpus::renumber(&known.gpus, &said.gpus),
            labels: said.labels.clone(),
            operator_labels: known.operator_labels,
        };
        let (boot_id, since_ms) = (said.boot_id.clone(), self.now_ms);
        let mut record =
            NodeRecord { node: Some(node), boot_id, since_ms, ..NodeRecord::default() };
        set_ceiling(&mut record, ceiling);
        self.nodes.insert(record)?;
        self.revision += 1;
        changes.sandboxes.extend(self.sandboxes.on_node(id));
        Ok(ApplyResult::Node { id, epoch })
    }

    pub(super) fn cordon_node(
        &mut self,
        cordon: &v1::CordonNodeCommand,
    ) -> Result<ApplyResult, Refusal> {
        let id = self.nodes.id_of(&cordon.name);
        let node = id.and_then(|id| self.nodes.get_mut(id));
        let node = node.ok_or_else(|| {
            Refusal::not_found(format!("no node `{}`: see `tow node ls`", cordon.name))
        })?;
        node.cordoned = cordon.cordoned;
        if !node.cordoned {
            node.drain = None;
        }
        let node = node.clone();
        self.revision += 1;
        Ok(ApplyResult::Judged(Box::new(node)))
    }

    /// Forgets a node that is gone for good and has nothing any more.
    pub(super) fn remove_node(
        &mut self,
        name: &str,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let found = self.nodes.id_of(name).and_then(|id| Some((id, self.nodes.get(id)?)));
        let (id, record) = found
            .ok_or_else(|| Refusal::not_found(format!("no node `{name}`: see `tow node ls`")))?;
        if !is_silent(record) {
            return Err(Refusal::precondition(format!(
                "node `{name}` answers: stop its node agent first"
            )));
        }
        let there = self.sandboxes.on_node(id).count();
        let held = record.node.as_ref().map(reserved_of).unwrap_or_default();
        if there > 0 || held != Resources::default() {
            return Err(Refusal::precondition(format!(
                "node `{name}` still has {there} sandboxes: `tow node lost {name}` gives them up, and \
                 `tow rm` removes what is left of them"
            )));
        }
        self.nodes.remove(id, name);
        self.revision += 1;
        changes.fenced.insert(id);
        Ok(ApplyResult::Nothing)
    }

    pub(super) fn set_node_state(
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
            return Err(Refusal::precondition(format!("{id} registered again since")));
        }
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

/// Whether new sandboxes may be placed on it.
pub(crate) fn is_ready(record: &NodeRecord) -> bool {
    record.node.as_ref().is_some_and(|node| node.state() == NodeState::Ready)
}

/// Whether it was silent for longer than its lease.
pub(crate) fn is_silent(record: &NodeRecord) -> bool {
    record.node.as_ref().is_some_and(|node| node.state() == NodeState::Suspect)
}

/// Whether an operator said that it does not come back.
pub(crate) fn is_declared_lost(record: &NodeRecord) -> bool {
    record.node.as_ref().is_some_and(|node| node.declared_lost)
}

/// Most that may be reserved on it: what it offers (the node agent knows what it lends twice).
pub(crate) fn limits_of(node: &v1::Node) -> Resources {
    let offered = node.capacity.as_ref().map(Resources::from).unwrap_or_default();
    let whole = |gpu: &v1::Gpu| if gpu.gone { 0 } else { WHOLE.into() };
    Resources { gpus: Gpus::of(node.gpus.iter().map(whole)), ..offered }
}

/// What is reserved on it.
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

/// What was reserved already when it offered less than that, or what it offers.
pub(crate) fn ceiling_of(record: &NodeRecord) -> Resources {
    let ceiling = record.ceiling.as_ref().map(Resources::from).unwrap_or_default();
    Resources { gpus: Gpus::of(record.gpu_ceilings.iter().copied()), ..ceiling }
}

fn set_ceiling(record: &mut NodeRecord, ceiling: Resources) {
    record.ceiling = Some(ceiling.into());
    let gpus = record.node.as_ref().map_or(0, |node| node.gpus.len());
    record.gpu_ceilings = match ceiling.gpus == Gpus::default() {
        true => Vec::new(),
        false => ceiling.gpus.each().take(gpus).map(u32::from).collect(),
    };
}

/// What a sandbox takes there, with its GPUs, when so much is reserved; else what is short.
pub(crate) fn take(
    node: &v1::Node,
    reserved: Resources,
    want: Resources,
    gpus: Option<&v1::GpuRequest>,
) -> Result<Resources, Short> {
    let limits = limits_of(node);
    fits(limits, reserved, want)?;
    let Some(request) = gpus else { return Ok(want) };
    let free = limits.gpus.minus(reserved.gpus);
    let gpus = gpus::choose(&node.gpus, free, request).ok_or(Short::Gpus)?;
    Ok(Resources { gpus, ..want })
}
