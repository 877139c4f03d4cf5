//! The cost of a placement in stranded GPUs, estimated from recent requests.
//!
//! The first term is fragmentation gradient descent (Weng et al., "Beware of Fragmentation", USENIX
//! ATC 2023): for each popular request class, the free GPU capacity on a node that the class cannot
//! use. The second term counts GPUs that will lack CPUs or memory if future requests have the same
//! ratios as past ones. The third is a price for each model, which keeps requests that have a
//! choice off the models that others depend on. The statistics are the leader's soft state and are
//! not replicated.

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::v1::{self, GpuRequest};

use crate::capacity::gpus::{WHOLE, is_offered};
use crate::capacity::requirements::{DEFAULT_CPUS, DEFAULT_MEMORY_MIB};
use crate::capacity::resources::Resources;
use crate::scheduler::placement::Placement;
use crate::state::fleet::nodes::Nodes;

/// Number of request classes used for scoring. Few occur in practice, and each slows every
/// decision.
const CLASSES_MAX: usize = 24;
/// Number of distinct requests tracked. Beyond it, rare ones are dropped.
const REQUESTS_MAX: usize = 1024;
/// Request counts at which the popular classes are first recomputed, and beyond which old counts
/// are halved.
const FIRST_RECOMPUTE: u64 = 32;
const HALF_LIFE: u64 = 8192;
/// The price of a model that the requests which name it would fill. A higher one admits more
/// requests at full demand, and strands more under overload.
const PRICE_MAX: u64 = 2000;

/// A request class: the size of a request, without its models.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Class {
    cpus: u64,
    memory_mib: u64,
    /// The number of GPUs, and the thousandths of each.
    count: u64,
    milli: u64,
}

/// The popular classes with their weights.
#[derive(Debug, Default)]
struct Mix {
    classes: Vec<(Class, u64)>,
    /// Weighted sums over the classes: the requests and their resources.
    weight: u64,
    milli: u64,
    cpus: u64,
    memory_mib: u64,
}

/// The distribution of recent GPU requests.
#[derive(Debug)]
pub struct Demand {
    /// The number of requests for each class and list of models.
    requests: BTreeMap<(Class, Vec<String>), u64>,
    total: u64,
    /// The `total` at which the costs are next recomputed.
    next: u64,
    version: u64,
    mix: Mix,
    /// The cost of taking a GPU of each model, in thousandths of a stranded GPU.
    prices: BTreeMap<String, u64>,
}

impl Default for Demand {
    /// Assumes, before any request, sandboxes of the default size with one GPU.
    fn default() -> Self {
        let cpus = DEFAULT_CPUS.into();
        let memory_mib = DEFAULT_MEMORY_MIB;
        let expected = Class { cpus, memory_mib, count: 1, milli: WHOLE.into() };
        Self {
            requests: BTreeMap::from([((expected, Vec::new()), 1)]),
            total: 1,
            next: FIRST_RECOMPUTE,
            version: 1,
            mix: Mix::new([(expected, 1)]),
            prices: BTreeMap::new(),
        }
    }
}

impl Demand {
    /// Returns a counter that changes whenever the costs do.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Records a request for GPUs. Unlike [`note_placement`](Self::note_placement), it does not know
    /// the supply, and so sets no prices.
    pub fn note(&mut self, shape: &v1::Shape, gpus: &GpuRequest) {
        self.record(&Nodes::default(), shape, gpus, gpus.count.into());
    }

    /// Records a request for GPUs that was placed on one of `nodes`.
    pub fn note_placement(&mut self, nodes: &Nodes, gpus: &GpuRequest, placed: &Placement) {
        self.record(nodes, &placed.shape, gpus, placed.takes.gpus.total() / u64::from(WHOLE));
    }

    fn record(&mut self, nodes: &Nodes, shape: &v1::Shape, gpus: &GpuRequest, count: u64) {
        let milli = if gpus.share_milli == 0 { WHOLE.into() } else { gpus.share_milli.into() };
        let cpus = shape.cpus.into();
        let memory_mib = shape.memory_mib;
        let class = Class { cpus, memory_mib, count: count.max(1), milli };

        *self.requests.entry((class, gpus.models.clone())).or_default() += 1;
        self.total += 1;
        if self.total >= self.next || self.requests.len() > REQUESTS_MAX {
            self.recompute(nodes);
        }
    }

    fn recompute(&mut self, nodes: &Nodes) {
        if self.total > HALF_LIFE || self.requests.len() > REQUESTS_MAX {
            self.requests.values_mut().for_each(|count| *count /= 2);
            self.requests.retain(|_, count| *count > 0);
            self.total = self.requests.values().sum();
        }

        self.mix = Mix::new(self.requests.iter().map(|((class, _), times)| (*class, *times)));
        self.prices = self.prices_on(nodes);
        self.next = self.total.max(FIRST_RECOMPUTE / 2) * 2;
        self.version += 1;
    }

    /// Prices the models by scarcity: the share of a model's GPUs that the requests which name it
    /// would take in a full cluster. The price grows with the cube, so an ample model is nearly free.
    fn prices_on(&self, nodes: &Nodes) -> BTreeMap<String, u64> {
        let mut supply: BTreeMap<&str, u64> = BTreeMap::new();
        for node in nodes.iter().filter_map(|(_, record)| record.node.as_ref()) {
            for gpu in node.gpus.iter().filter(|gpu| is_offered(gpu)) {
                *supply.entry(&gpu.model).or_default() += 1;
            }
        }

        let all: u64 = supply.values().sum();
        let mut scarcity: BTreeMap<&str, u64> = BTreeMap::new();
        let mut requested = 0;
        for ((class, models), times) in &self.requests {
            let milli = class.count * class.milli * times;
            requested += milli;
            // Requests spread evenly over the GPUs of their models.
            let models: BTreeSet<_> =
                models.iter().filter_map(|model| supply.get_key_value(model.as_str())).collect();
            let among: u64 = models.iter().map(|(_, gpus)| **gpus).sum();
            for (model, _) in models {
                *scarcity.entry(model).or_default() += milli * all / among;
            }
        }

        let mut prices = BTreeMap::new();
        for (model, scarcity) in scarcity {
            let thousandths = (scarcity * 1000 / requested.max(1)).min(1000);
            prices.insert(model.to_owned(), PRICE_MAX * thousandths.pow(3) / 1000u64.pow(3));
        }
        prices
    }

    /// Returns the growth in a node's stranded capacity plus the price, in millionths of a GPU, if
    /// `taken` is allocated from `free`. It is negative if the allocation uses stranded capacity.
    pub(crate) fn cost(&self, gpus: &[v1::Gpu], free: Resources, taken: Resources) -> i64 {
        if gpus.is_empty() {
            return 0;
        }

        let priced = gpus.iter().zip(taken.gpus.each()).filter(|(_, milli)| *milli != 0);
        let price =
            priced.filter_map(|(gpu, it)| Some(self.prices.get(&gpu.model)? * u64::from(it)));
        let price = i64::try_from(price.sum::<u64>()).unwrap_or(i64::MAX);
        self.mix.lost(gpus, &free.minus(taken)) - self.mix.lost(gpus, &free) + price
    }
}

impl Mix {
    fn new(weighted: impl IntoIterator<Item = (Class, u64)>) -> Self {
        let mut merged: BTreeMap<Class, u64> = BTreeMap::new();
        for (class, weight) in weighted {
            *merged.entry(class).or_default() += weight;
        }

        let mut classes: Vec<(Class, u64)> = merged.into_iter().collect();
        classes.sort_by_key(|(_, weight)| std::cmp::Reverse(*weight));
        classes.truncate(CLASSES_MAX);

        let mut mix = Self::default();
        for (class, weight) in &classes {
            mix.weight += weight;
            mix.milli += class.count * class.milli * weight;
            mix.cpus += class.cpus * weight;
            mix.memory_mib += class.memory_mib * weight;
        }
        Self { classes, ..mix }
    }

    /// Returns the stranded capacity of a node, in millionths of a GPU.
    fn lost(&self, gpus: &[v1::Gpu], free: &Resources) -> i64 {
        let each = free.gpus.each().take(gpus.len()).map(u64::from);
        let free_milli: u64 = each.sum();
        if free_milli == 0 {
            return 0;
        }

        // The first term: the free capacity that each class cannot use, by the weight of the class.
        let whole = free.gpus.each().take(gpus.len()).filter(|milli| *milli == WHOLE);
        let whole_milli: u64 = whole.map(u64::from).sum();
        let mut unusable = 0;
        for (class, weight) in &self.classes {
            unusable += weight * (free_milli - class.usable_milli(gpus, free, whole_milli));
        }

        // The second term: the free capacity beyond what the free CPUs and memory can support.
        let by_cpus = free.cpus * self.milli / self.cpus.max(1);
        let by_memory = free.memory_mib * self.milli / self.memory_mib.max(1);
        let unsupported = free_milli.saturating_sub(by_cpus.min(by_memory));

        let lost = unusable * 1000 / self.weight.max(1) + unsupported * 1000;
        i64::try_from(lost).unwrap_or(i64::MAX)
    }
}

impl Class {
    /// Returns the thousandths of a node's free GPUs that requests of this class can use. `whole_milli`
    /// is the part that consists of whole GPUs.
    fn usable_milli(&self, gpus: &[v1::Gpu], free: &Resources, whole_milli: u64) -> u64 {
        if free.cpus < self.cpus || free.memory_mib < self.memory_mib {
            0
        } else if self.milli == u64::from(WHOLE) {
            if whole_milli >= self.count * self.milli { whole_milli } else { 0 }
        } else {
            let shared = gpus.iter().zip(free.gpus.each()).filter(|(gpu, _)| gpu.shared);
            shared.map(|(_, milli)| u64::from(milli)).filter(|milli| *milli >= self.milli).sum()
        }
    }
}

#[cfg(test)]
mod tests {
    use towline_proto::v1::{Capacity, Driver, Isolation, Node, NodeRecord, NodeState};

    use super::*;
    use crate::scheduler::placement::{Requirements, View, place};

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

    fn milli(gpus: &GpuRequest) -> u64 {
        u64::from(gpus.count * 1000 + gpus.share_milli)
    }

    #[test]
    fn requests_with_a_choice_avoid_the_scarce_model() {
        let mut nodes = Nodes::default();
        for (number, model) in ["scarce", "ample", "ample", "ample"].into_iter().enumerate() {
            nodes.insert(node(u8::try_from(number).unwrap(), 64, 8, model)).unwrap();
        }
        let want = |models: &[&str]| Requirements {
            isolation: Isolation::Vm,
            gpus: Some(GpuRequest {
                count: 1,
                models: models.iter().map(|model| (*model).to_owned()).collect(),
                ..Default::default()
            }),
            ..Requirements::default()
        };
        let placed = |demand: &Demand, want: &Requirements| {
            place(View { nodes: &nodes, in_flight: &BTreeMap::new(), demand }, want).unwrap()
        };
        let mut demand = Demand::default();
        assert_eq!(placed(&demand, &want(&[])).node.as_bytes(), &[0; 16]);
        // More requests name the ample model, but fewer for each of its GPUs.
        for models in [&["scarce"][..], &["ample"], &["ample"], &[]].repeat(8) {
            let want = want(models);
            let found = placed(&demand, &want);
            demand.note_placement(&nodes, want.gpus.as_ref().unwrap(), &found);
        }
        assert_eq!(placed(&demand, &want(&[])).node.as_bytes(), &[1; 16]);
        assert_eq!(placed(&demand, &want(&["scarce", "ample"])).node.as_bytes(), &[1; 16]);
        assert_eq!(placed(&demand, &want(&["scarce"])).node.as_bytes(), &[0; 16]);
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
        let mut demand = Demand::default();
        let mut random = 7u64;
        let mut asked = 0;
        let mut given = 0;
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
            let learned = given(mix, true);
            let not = given(mix, false);
            assert!(learned >= not, "{learned} against {not}: {mix:?}");
            more += learned - not;
        }
        assert!(more > 0);
    }
}
