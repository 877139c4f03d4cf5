//! The cost of a placement in stranded GPUs, estimated from recent requests.
//!
//! The first term is fragmentation gradient descent (Weng et al., "Beware of Fragmentation", USENIX
//! ATC 2023): for each popular request class, the free GPU capacity on a node that the class cannot
//! use. The second term counts GPUs that will lack CPUs or memory if future requests have the same
//! ratios as past ones. The statistics are the leader's soft state and are not replicated.

use std::collections::BTreeMap;

use towline_proto::v1::{self, GpuRequest};

use crate::scheduler::gpus::{GPUS_MAX, WHOLE, is_wanted};
use crate::scheduler::placement::{DEFAULT_CPUS, DEFAULT_MEMORY_MIB};
use crate::scheduler::resources::Resources;

/// Number of request classes used for scoring. Few occur in practice, and each slows every
/// decision.
const KINDS_MAX: usize = 24;
/// Number of distinct classes tracked. Beyond it, rare ones are dropped.
const SEEN_MAX: usize = 1024;
/// Request counts at which the popular classes are first recomputed, and beyond which old counts
/// are halved.
const FIRST_RECOMPUTE: u64 = 32;
const HALF_LIFE: u64 = 8192;

/// A request class: CPUs, memory, whole GPUs, thousandths of a shared GPU, and models.
type Kind = (u64, u64, u32, u32, Vec<String>);

/// A popular request class.
#[derive(Debug)]
struct RequestClass {
    cpus: u64,
    memory_mib: u64,
    gpus: GpuRequest,
    /// Free thousandths needed on each GPU, and the number of such GPUs.
    least: u64,
    count: u64,
    times: u64,
}

/// The distribution of recent GPU requests.
#[derive(Debug)]
pub struct Demand {
    seen: BTreeMap<Kind, u64>,
    total: u64,
    /// The `total` at which the popular classes are next recomputed.
    next: u64,
    version: u64,
    popular: Vec<RequestClass>,
    /// Sums over the popular classes: the request count and the requested resources.
    weight: u64,
    milli: u64,
    cpus: u64,
    memory_mib: u64,
}

impl Default for Demand {
    /// Assumes, before any request, sandboxes of the default size with one GPU.
    fn default() -> Self {
        let expected = (DEFAULT_CPUS.into(), DEFAULT_MEMORY_MIB, 1, 0, Vec::new());
        let mut demand = Self {
            seen: BTreeMap::from([(expected, 1)]),
            total: 1,
            next: FIRST_RECOMPUTE,
            version: 0,
            popular: Vec::new(),
            weight: 0,
            milli: 0,
            cpus: 0,
            memory_mib: 0,
        };
        demand.recompute();
        demand
    }
}

impl Demand {
    /// Returns a counter that changes whenever the costs do.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Records a request for GPUs.
    pub fn note(&mut self, shape: &v1::Shape, gpus: &GpuRequest) {
        let (count, share_milli) = (gpus.count, gpus.share_milli);
        let kind = (shape.cpus.into(), shape.memory_mib, count, share_milli, gpus.models.clone());
        *self.seen.entry(kind).or_default() += 1;
        self.total += 1;
        if self.total >= self.next || self.seen.len() > SEEN_MAX {
            self.recompute();
        }
    }

    fn recompute(&mut self) {
        if self.total > HALF_LIFE || self.seen.len() > SEEN_MAX {
            self.seen.values_mut().for_each(|count| *count /= 2);
            self.seen.retain(|_, count| *count > 0);
            self.total = self.seen.values().sum();
        }
        let mut popular: Vec<RequestClass> = self.seen.iter().map(RequestClass::new).collect();
        popular.sort_by_key(|kind| std::cmp::Reverse(kind.times));
        popular.truncate(KINDS_MAX);
        let sum =
            |of: fn(&RequestClass) -> u64| popular.iter().map(|kind| of(kind) * kind.times).sum();
        self.weight = sum(|_| 1);
        self.milli = sum(|kind| milli(&kind.gpus));
        self.cpus = sum(|kind| kind.cpus);
        self.memory_mib = sum(|kind| kind.memory_mib);
        self.popular = popular;
        self.next = self.total.max(FIRST_RECOMPUTE / 2) * 2;
        self.version += 1;
    }

    /// Returns the growth in a node's stranded capacity, in millionths of a GPU, if `taken` is
    /// allocated from `free`. It is negative if the allocation uses capacity that was stranded.
    pub(crate) fn cost(&self, gpus: &[v1::Gpu], free: Resources, taken: Resources) -> i64 {
        if gpus.is_empty() {
            return 0;
        }
        self.lost(gpus, free.minus(taken)) - self.lost(gpus, free)
    }

    fn lost(&self, gpus: &[v1::Gpu], free: Resources) -> i64 {
        let mut each = [0; GPUS_MAX];
        let count = gpus.len().min(GPUS_MAX);
        each.iter_mut().zip(free.gpus.each()).take(count).for_each(|(to, it)| *to = it.into());
        let each = &each[..count];
        let left: u64 = each.iter().sum();
        if left == 0 {
            return 0;
        }
        let alike = gpus.iter().all(|gpu| gpu.shared);
        let unusable =
            |kind: &RequestClass| kind.times * kind.unusable(gpus, alike, each, free, left);
        let unusable: u64 = self.popular.iter().map(unusable).sum();
        // The GPU capacity that the free CPUs and memory can support.
        let carried = |free: u64, each: u64| free * self.milli / each.max(1);
        let carried = carried(free.cpus, self.cpus).min(carried(free.memory_mib, self.memory_mib));
        let lost = unusable * 1000 / self.weight.max(1) + left.saturating_sub(carried) * 1000;
        i64::try_from(lost).unwrap_or(i64::MAX)
    }
}

impl RequestClass {
    fn new(((cpus, memory_mib, count, share_milli, models), times): (&Kind, &u64)) -> Self {
        let (count, share_milli, models) = (*count, *share_milli, models.clone());
        let least = if share_milli == 0 { WHOLE.into() } else { share_milli.into() };
        let gpus = GpuRequest { count, share_milli, models, all: false };
        let (cpus, memory_mib, count) = (*cpus, *memory_mib, count.max(1).into());
        Self { cpus, memory_mib, gpus, least, count, times: *times }
    }

    /// Returns the free thousandths of GPUs that this class cannot use. `left` is the sum of
    /// `free_of_each`.
    fn unusable(
        &self,
        gpus: &[v1::Gpu],
        alike: bool,
        free_of_each: &[u64],
        free: Resources,
        left: u64,
    ) -> u64 {
        if free.cpus < self.cpus || free.memory_mib < self.memory_mib {
            return left;
        }
        // Fast path for the common case: this loop dominates scheduling time.
        let any_will_do = alike && self.gpus.models.is_empty();
        let (mut fit, mut used) = (0, 0);
        for (number, milli) in free_of_each.iter().enumerate() {
            let will_do = any_will_do || is_wanted(&gpus[number], &self.gpus);
            let counts = u64::from(*milli >= self.least && will_do);
            fit += counts;
            used += counts * milli;
        }
        if fit >= self.count { left - used } else { left }
    }
}

/// Returns the requested thousandths of GPUs.
fn milli(gpus: &GpuRequest) -> u64 {
    match gpus.share_milli {
        0 => u64::from(gpus.count) * u64::from(WHOLE),
        milli => milli.into(),
    }
}

#[cfg(test)]
mod tests {
    use towline_proto::v1::{Capacity, Driver, Isolation, Node, NodeRecord, NodeState};

    use super::*;
    use crate::scheduler::placement::{Requirements, View, place};
    use crate::state::nodes::Nodes;

    fn node(number: u8, cpus: u32, gpus: u8, model: &str) -> NodeRecord {
        let capacity = Capacity { cpus, memory_mib: 4096 * u64::from(cpus), disk_mib: 1 << 30 };
        let gpu = |id: u8| v1::Gpu {
            id: id.to_string(),
            model: model.to_owned(),
            shared: true,
            ..Default::default()
        };
        let node = Node {
            id: vec![number; 16],
            name: format!("n{number}"),
            state: NodeState::Ready.into(),
            capacity: Some(capacity),
            drivers: vec![Driver {
                isolation: Isolation::Vm.into(),
                gpu: true,
                ..Default::default()
            }],
            gpus: (0..gpus).map(gpu).collect(),
            ..Default::default()
        };
        NodeRecord { node: Some(node), ..Default::default() }
    }

    /// CPUs, whole GPUs or thousandths of one, and a model.
    type Task = (u32, u32, u32, &'static str);

    /// Returns the thousandths of GPUs allocated once requests reach 1.3 times the cluster's
    /// capacity.
    fn given(tasks: &[Task], learns: bool) -> u64 {
        let mut nodes = Nodes::default();
        for number in 0..40 {
            let record = match number % 4 {
                0 => node(number, 104, 2, "t4"),
                _ => node(number, 96, 8, "h100"),
            };
            nodes.insert(record).unwrap();
        }
        let all: u64 = 10 * 2000 + 30 * 8000;
        let (mut demand, mut random) = (Demand::default(), 7u64);
        let (mut asked, mut given) = (0, 0);
        while asked * 10 < all * 13 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let at = usize::try_from(random >> 33).unwrap() % tasks.len();
            let (cpus, count, share_milli, model) = tasks[at];
            let models = if model.is_empty() { vec![] } else { vec![model.to_owned()] };
            let gpus = GpuRequest { count, share_milli, models, all: false };
            let shape = v1::Shape { cpus, memory_mib: 1024, disk_mib: 1, processes_max: 0 };
            let want = Requirements {
                shape,
                isolation: Isolation::Vm,
                gpus: (milli(&gpus) > 0).then(|| gpus.clone()),
                ..Requirements::default()
            };
            asked += milli(&gpus);
            let view = View { nodes: &nodes, in_flight: &BTreeMap::new(), demand: &demand };
            if let Ok(found) = place(view, &want) {
                let takes = Resources::of_shape(&shape);
                nodes.reserve(found.node, takes, want.gpus.as_ref()).unwrap();
                given += milli(&gpus);
            }
            if learns && want.gpus.is_some() {
                demand.note(&shape, &gpus);
            }
        }
        given
    }

    #[test]
    fn learning_demand_allocates_more_gpus_for_every_mix() {
        let mixes: [&[Task]; 4] = [
            &[(12, 1, 0, ""), (3, 0, 810, ""), (12, 0, 470, ""), (24, 0, 0, ""), (18, 1, 0, "")],
            &[(12, 1, 0, ""), (24, 2, 0, ""), (48, 4, 0, ""), (30, 0, 0, ""), (4, 8, 0, "")],
            &[(8, 0, 300, ""), (4, 0, 500, ""), (12, 0, 200, ""), (32, 0, 0, "")],
            &[(12, 1, 0, "h100"), (4, 1, 0, ""), (16, 0, 500, "t4"), (2, 4, 0, ""), (32, 0, 0, "")],
        ];
        let mut more = 0;
        for mix in mixes {
            let (learned, not) = (given(mix, true), given(mix, false));
            assert!(learned >= not, "{learned} against {not}: {mix:?}");
            more += learned - not;
        }
        assert!(more > 0);
    }
}
