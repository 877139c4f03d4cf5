//! Chooses a node for a sandbox: a pure function of what it is given. Says why not, node by node,
//! and what would change the answer. Left out: the reservation itself, which the applier re-checks
//! with the same `fits()`.

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::ids::NodeId;
use towline_proto::v1::{self, Isolation, NodeState};
use towline_proto::{labels, limits};

use crate::raft::command::is_replaced;
use crate::refusal::{Refusal, RefusalKind};
use crate::scheduler::fragmentation::Demand;
use crate::scheduler::gpus::{self, WHOLE, is_wanted};
use crate::scheduler::resources::{Resources, Short, amount};
use crate::state::nodes::{Nodes, limits_of, reserved_of, take};

/// vCPUs of a sandbox that asked for none, on a node that has as many.
pub const DEFAULT_CPUS: u32 = limits::CPUS_DEFAULT;
/// Memory of a sandbox that asked for none.
pub const DEFAULT_MEMORY_MIB: u64 = limits::MEMORY_DEFAULT_MIB;
/// Disk of a sandbox that asked for none.
pub const DEFAULT_DISK_MIB: u64 = 20 * 1024;
/// Processes of a sandbox that asked for none.
pub const DEFAULT_PROCESSES: u32 = 4096;

/// Nodes that a refusal names: more would not be read.
const NODES_NAMED: usize = 5;
/// Labels that one names.
const LABELS_NAMED: usize = 20;
/// Nodes of which `explain` tells.
const VERDICTS_MAX: usize = 100;

/// What there is to choose from, as the leader sees it.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    /// All nodes.
    pub nodes: &'a Nodes,
    /// What is reserved there too, but not committed yet.
    pub in_flight: &'a BTreeMap<NodeId, Resources>,
    /// What others are likely to ask for.
    pub demand: &'a Demand,
}

/// What is asked for.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Want {
    /// Zeros mean the default.
    pub shape: v1::Shape,
    /// VM or process.
    pub isolation: Isolation,
    /// Needs a node on the laptop's own machine.
    pub local_image: bool,
    /// GPUs, or a part of one.
    pub gpus: Option<v1::GpuRequest>,
    /// Of the nodes that may run it; empty: those in none.
    pub pool: String,
    /// It is started anew elsewhere when its node is lost, and so needs one that keeps leases.
    pub replaced: bool,
    /// Labels that its node must have, all of them.
    pub labels: Vec<String>,
    /// Nodes that have the image: where there is room on one of them, nothing needs to be fetched.
    pub near: Vec<NodeId>,
}

impl Want {
    /// What a new sandbox needs.
    pub fn new(spec: &v1::SandboxSpec) -> Self {
        use v1::image_ref::Source;
        let source = spec.image.as_ref().and_then(|image| image.source.as_ref());
        Self {
            labels: spec.node_labels.clone(),
            near: Vec::new(),
            shape: spec.shape.unwrap_or_default(),
            isolation: match spec.isolation() {
                Isolation::Unspecified => Isolation::Vm,
                known => known,
            },
            local_image: matches!(source, Some(Source::Local(image)) if !image.lent),
            gpus: spec.gpus.clone(),
            pool: spec.pool.clone(),
            replaced: is_replaced(spec),
        }
    }

    /// What a sandbox needs that was placed before, to be started anew.
    pub fn of_placed(spec: Option<&v1::SandboxSpec>) -> Self {
        let spec = spec.cloned().unwrap_or_default();
        Self { isolation: spec.isolation(), local_image: false, replaced: true, ..Self::new(&spec) }
    }
}

/// A node and the complete shape there.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Placement {
    /// Where.
    pub node: NodeId,
    /// With nothing left to default.
    pub shape: v1::Shape,
    /// What it takes there.
    pub takes: Resources,
}

/// How good a node is for a request: what it costs others in GPUs, whether it lacks the image, then the
/// memory that is left there. Less is better.
pub(crate) type Rank = (i64, bool, u64);

/// Why one node was passed over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Passed {
    OtherPool,
    OtherLabels,
    Silent,
    Cordoned,
    NoDriver,
    NoGpus,
    NotLocal,
    NoLeases,
    Smaller(u32),
    Short(Short),
}

/// How good a node is, and what is placed there, if it will do.
pub(crate) fn room_for(view: View<'_>, id: NodeId, want: &Want) -> Option<(Rank, Placement)> {
    room_beside(view, id, want, Resources::default())
}

/// The same once so much more is free there.
pub(crate) fn room_beside(
    view: View<'_>,
    id: NodeId,
    want: &Want,
    freed: Resources,
) -> Option<(Rank, Placement)> {
    let node = view.nodes.get(id)?.node.as_ref()?;
    let reserved = reserved_of(node).plus(pending_on(view, id)).minus(freed);
    let (rank, shape, takes) = consider(view, node, reserved, want).ok()?;
    Some((rank, Placement { node: id, shape, takes }))
}

/// How many such sandboxes there is room for now, pool by pool, whatever pool they ask for.
pub fn offers(view: View<'_>, want: &Want) -> Vec<v1::Offer> {
    let mut pools: BTreeMap<&str, v1::Offer> = BTreeMap::new();
    let mut want = want.clone();
    for (id, record) in view.nodes.iter() {
        let Some(node) = &record.node else { continue };
        want.pool.clone_from(&node.pool);
        let reserved = reserved_of(node).plus(pending_on(view, id));
        let found = pools.entry(&node.pool).or_default();
        let Ok((_, shape, _)) = consider(view, node, reserved, &want) else { continue };
        let free = limits_of(node).minus(reserved);
        let each = Resources::of_shape(&shape);
        let times = |free: u64, each: u64| free.checked_div(each).unwrap_or(u64::MAX);
        let mut count = times(free.cpus, each.cpus)
            .min(times(free.memory_mib, each.memory_mib))
            .min(times(free.disk_mib, each.disk_mib));
        if let Some(request) = &want.gpus {
            count = count.min(gpus::times(&node.gpus, free.gpus, request));
        }
        found.sandboxes += count;
        found.nodes += 1;
        let largest = found.largest.as_ref().map(Resources::from).unwrap_or_default();
        if free.memory_mib >= largest.memory_mib {
            found.largest = Some(free.into());
        }
    }
    pools.into_iter().map(|(pool, it)| v1::Offer { pool: pool.to_owned(), ..it }).collect()
}

/// Chooses the node where it costs others least in GPUs, then one that has the image, then the one that is
/// fullest after it (best fit); ties go to the lower id. Looks at all nodes: [`Ranking`](crate::scheduler::ranking::Ranking) finds the same sooner,
/// and this says why there is none.
pub fn place(view: View<'_>, want: &Want) -> Result<Placement, Refusal> {
    let mut best: Option<(Rank, Placement)> = None;
    let mut passed = Vec::new();
    for (id, record) in view.nodes.iter() {
        let Some(node) = &record.node else { continue };
        let reserved = reserved_of(node).plus(pending_on(view, id));
        match consider(view, node, reserved, want) {
            Ok((rank, shape, takes)) => {
                if best.is_none_or(|(least, _)| rank < least) {
                    best = Some((rank, Placement { node: id, shape, takes }));
                }
            }
            Err(why) => passed.push((id, node, pending_on(view, id), why)),
        }
    }
    best.map(|(_, placement)| placement).ok_or_else(|| refusal(want, &passed))
}

fn pending_on(view: View<'_>, id: NodeId) -> Resources {
    view.in_flight.get(&id).copied().unwrap_or_default()
}

/// Whether a node will do on which so much is reserved, and how good it is.
fn consider(
    view: View<'_>,
    node: &v1::Node,
    reserved: Resources,
    want: &Want,
) -> Result<(Rank, v1::Shape, Resources), Passed> {
    if node.pool != want.pool {
        return Err(Passed::OtherPool);
    }
    if !want.labels.iter().all(|label| has(node, label)) {
        return Err(Passed::OtherLabels);
    }
    match node.state() {
        NodeState::Suspect => return Err(Passed::Silent),
        NodeState::Ready | NodeState::Unspecified => {}
    }
    if node.cordoned {
        return Err(Passed::Cordoned);
    }
    if want.local_image && !node.embedded {
        return Err(Passed::NotLocal);
    }
    let mut drivers = node.drivers.iter().filter(|it| it.isolation() == want.isolation).peekable();
    if drivers.peek().is_none() {
        return Err(Passed::NoDriver);
    }
    if let Some(request) = &want.gpus {
        let there = node.gpus.iter().filter(|gpu| is_wanted(gpu, request)).count();
        let enough = there >= usize::try_from(request.count.max(1)).unwrap_or(usize::MAX);
        if !enough || !drivers.any(|driver| driver.gpu) {
            return Err(Passed::NoGpus);
        }
    }
    if want.replaced && !node.keeps_leases {
        return Err(Passed::NoLeases);
    }
    let cpus = cpus_of(node);
    let shape = complete(&want.shape, cpus);
    if shape.cpus > cpus {
        return Err(Passed::Smaller(cpus));
    }
    let takes = take(node, reserved, Resources::of_shape(&shape), want.gpus.as_ref());
    let takes = takes.map_err(Passed::Short)?;
    let free = limits_of(node).minus(reserved);
    let cost = view.demand.cost(&node.gpus, free, takes);
    let is_far = !want.near.iter().any(|near| near.as_bytes()[..] == node.id[..]);
    Ok(((cost, is_far, free.minus(takes).memory_mib), shape, takes))
}

fn has(node: &v1::Node, label: &str) -> bool {
    labels::of(node).any(|it| it == label)
}

/// Most CPUs that one sandbox can have there: the machine's, however often they are promised.
fn cpus_of(node: &v1::Node) -> u32 {
    let offered = node.capacity.map_or(0, |capacity| capacity.cpus);
    if node.machine_cpus == 0 { offered } else { offered.min(node.machine_cpus) }
}

/// Fills in what the request left to default, for a node with so many CPUs.
pub fn complete(shape: &v1::Shape, node_cpus: u32) -> v1::Shape {
    fn or<T: PartialEq + Default>(value: T, default: T) -> T {
        if value == T::default() { default } else { value }
    }
    v1::Shape {
        cpus: or(shape.cpus, DEFAULT_CPUS.min(node_cpus).max(1)),
        memory_mib: or(shape.memory_mib, DEFAULT_MEMORY_MIB),
        disk_mib: or(shape.disk_mib, DEFAULT_DISK_MIB),
        processes_max: or(shape.processes_max, DEFAULT_PROCESSES),
    }
}

fn refusal(want: &Want, passed: &[(NodeId, &v1::Node, Resources, Passed)]) -> Refusal {
    let kind = RefusalKind::Exhausted;
    if passed.is_empty() {
        return Refusal::new(
            kind,
            "the cluster has no node yet: start one with `tow up`, or add a node agent",
        );
    }
    let message = short_of_gpus(want, passed)
        .or_else(|| short_of(want, passed, Short::Memory))
        .or_else(|| short_of(want, passed, Short::Disk))
        .or_else(|| short_of(want, passed, Short::Cpus))
        .or_else(|| smaller(want, passed))
        .unwrap_or_else(|| other(want, passed));
    Refusal::new(kind, message)
}

/// "no node has 64 GiB of memory free; the largest has 18 GiB on node_…".
fn short_of(
    want: &Want,
    passed: &[(NodeId, &v1::Node, Resources, Passed)],
    short: Short,
) -> Option<String> {
    let pick = |amount: Resources| part(amount, short);
    let (free, total, id, node) = passed
        .iter()
        .filter(|(.., why)| *why == Passed::Short(short))
        .map(|(id, node, pending, _)| {
            let limits = limits_of(node);
            let free = limits.minus(reserved_of(node).plus(*pending));
            (pick(free), pick(limits), *id, *node)
        })
        .max_by_key(|(free, ..)| *free)?;
    let wanted = pick(Resources::of_shape(&complete(&want.shape, cpus_of(node))));
    let (say, what) = measure(short);
    let hint = at_most(wanted, total, free, say);
    Some(format!(
        "no node has {} of {what} free; the largest has {} on {id} (`{}`, {} in all): {hint}",
        say(wanted),
        say(free),
        node.name,
        say(total),
    ))
}

/// "no node has 2 GPUs (h100) free; the largest has 1 on node_…". Only if nothing else was in the way.
fn short_of_gpus(want: &Want, passed: &[(NodeId, &v1::Node, Resources, Passed)]) -> Option<String> {
    let request = want.gpus.as_ref()?;
    let asked = gpus::asked(request);
    let short = passed.iter().filter(|(.., why)| *why == Passed::Short(Short::Gpus));
    let free = |(id, node, pending, _): &(NodeId, &v1::Node, Resources, Passed)| {
        (whole_free(node, *pending, request), *id, node.name.clone())
    };
    if let Some((free, id, name)) = short.map(free).max_by_key(|(free, ..)| *free) {
        return Some(format!(
            "no node has {asked} free; {id} (`{name}`) has {free} whole ones: stop or remove sandboxes \
             there, or ask for less"
        ));
    }
    let none = passed.iter().all(|(.., why)| matches!(why, Passed::NoGpus | Passed::OtherPool));
    let models: BTreeSet<&str> = passed
        .iter()
        .flat_map(|(_, node, ..)| &node.gpus)
        .filter(|gpu| !gpu.gone)
        .map(|gpu| gpu.model.as_str())
        .collect();
    let models = models.into_iter().take(NODES_NAMED).collect::<Vec<_>>().join(", ");
    match (none, models.as_str()) {
        (false, _) => None,
        (true, "") => Some(format!("{asked} is asked for, and no node has any")),
        (true, models) => Some(format!("no node has {asked}; there are: {models}")),
    }
}

/// How many GPUs that will do are wholly free there.
fn whole_free(node: &v1::Node, pending: Resources, request: &v1::GpuRequest) -> usize {
    let free = limits_of(node).minus(reserved_of(node).plus(pending)).gpus;
    let gpus = node.gpus.iter().zip(free.each());
    gpus.filter(|(gpu, free)| *free == WHOLE && is_wanted(gpu, request)).count()
}

fn part(amount: Resources, short: Short) -> u64 {
    match short {
        Short::Cpus => amount.cpus,
        Short::Memory => amount.memory_mib,
        Short::Disk => amount.disk_mib,
        Short::Gpus => amount.gpus.total() / u64::from(WHOLE),
    }
}

/// How much of it is said, and its name.
fn measure(short: Short) -> (fn(u64) -> String, &'static str) {
    match short {
        Short::Cpus => (|n| n.to_string(), "CPUs"),
        Short::Memory => (amount, "memory"),
        Short::Disk => (amount, "disk"),
        Short::Gpus => (|n| n.to_string(), "GPUs"),
    }
}

fn at_most(wanted: u64, total: u64, free: u64, say: fn(u64) -> String) -> String {
    if total < wanted {
        format!("ask for at most {}", say(total))
    } else {
        format!("stop or remove sandboxes there, or ask for at most {}", say(free))
    }
}

/// Says of each node whether it would do now, what is missing, and what would help. Those that would come
/// first, then those that lack least.
pub fn explain(view: View<'_>, want: &Want) -> v1::ExplainPlacementResponse {
    let mut verdicts = Vec::new();
    for (id, record) in view.nodes.iter() {
        let Some(node) = &record.node else { continue };
        let reserved = reserved_of(node).plus(pending_on(view, id));
        let (rank, reason, hint) = match consider(view, node, reserved, want) {
            Ok(((cost, is_far, left), ..)) => {
                ((0, cost, is_far, left), String::new(), String::new())
            }
            Err(why) => {
                let ((rank, far), reason, hint) = verdict(node, pending_on(view, id), want, why);
                ((rank, 0, false, far), reason, hint)
            }
        };
        let fits = rank.0 == 0;
        verdicts.push((rank, v1::NodeVerdict { name: node.name.clone(), fits, reason, hint }));
    }
    verdicts.sort_by_key(|(rank, _)| *rank);
    let refusal = place(view, want).err().map(|refusal| refusal.message);
    let nodes = verdicts.into_iter().map(|(_, verdict)| verdict).take(VERDICTS_MAX).collect();
    v1::ExplainPlacementResponse { nodes, refusal: refusal.unwrap_or_default() }
}

/// How far a node is from being chosen, why, and what would help.
fn verdict(
    node: &v1::Node,
    pending: Resources,
    want: &Want,
    why: Passed,
) -> ((u8, u64), String, String) {
    let name = &node.name;
    match why {
        Passed::Short(Short::Gpus) => {
            let request = want.gpus.clone().unwrap_or_default();
            let (asked, free) = (gpus::asked(&request), whole_free(node, pending, &request));
            let reason = format!("has {free} whole GPUs free that will do, and {asked} is asked for");
            let hint = "stop or remove sandboxes there, or ask for less".to_owned();
            ((1, 1000), reason, hint)
        }
        Passed::NoGpus => {
            let asked = want.gpus.as_ref().map(gpus::asked).unwrap_or_default();
            let has: BTreeSet<&str> = node.gpus.iter().map(|gpu| gpu.model.as_str()).collect();
            let reason = match has.is_empty() {
                true => "has no GPUs".to_owned(),
                false => {
                    let has = has.into_iter().collect::<Vec<_>>().join(", ");
                    format!("has too few GPUs that will do ({has}), and {asked} is asked for")
                }
            };
            ((6, 0), reason, "ask for others".to_owned())
        }
        Passed::Short(short) => {
            let (say, what) = measure(short);
            let limits = limits_of(node);
            let total = part(limits, short);
            let free = part(limits.minus(reserved_of(node).plus(pending)), short);
            let wanted = part(Resources::of_shape(&complete(&want.shape, cpus_of(node))), short);
            let reason = format!(
                "has {} of {what} free of {}, and {} are asked for",
                say(free),
                say(total),
                say(wanted)
            );
            // In thousandths of what is asked for, so that all kinds compare.
            let missing = wanted.saturating_sub(free).saturating_mul(1000) / wanted.max(1);
            ((1, missing), reason, at_most(wanted, total, free, say))
        }
        Passed::Smaller(cpus) => {
            let reason = format!("has {cpus} CPUs, and {} are asked for", want.shape.cpus);
            ((2, u64::from(want.shape.cpus - cpus)), reason, format!("ask for at most {cpus}"))
        }
        Passed::Cordoned => {
            let is = if node.drain.is_some() { "is drained" } else { "is cordoned" };
            ((3, 0), is.to_owned(), format!("`tow node uncordon {name}`"))
        }
        Passed::Silent => {
            ((4, 0), "does not answer".to_owned(), "see whether its node agent runs".to_owned())
        }
        Passed::NoLeases => {
            let reason = "its node agent is too old for `--on-node-loss replace`".to_owned();
            ((5, 0), reason, "upgrade it".to_owned())
        }
        Passed::NoDriver if want.isolation == Isolation::Process => (
            (6, 0),
            "does not allow isolation `process`".to_owned(),
            "leave --isolation away to get a VM, or set `isolation_process = true` in the node agent's \
             configuration"
                .to_owned(),
        ),
        Passed::NoDriver => {
            let hint = "`towline-node-agent doctor` there says what is missing".to_owned();
            ((6, 0), "cannot run VMs".to_owned(), hint)
        }
        Passed::NotLocal => {
            let hint = "name an image (`--image REF`), or lend it this system (`--image local`)";
            let reason = "is another machine than the one whose system is the image";
            ((7, 0), reason.to_owned(), hint.to_owned())
        }
        Passed::OtherLabels => {
            let missing = want.labels.iter().find(|label| !has(node, label));
            let missing = missing.map_or("", String::as_str);
            let hint = format!("leave --node-label away, or `tow node label {name} {missing}`");
            ((8, 0), format!("has no label `{missing}`"), hint)
        }
        Passed::OtherPool if node.pool.is_empty() => {
            ((9, 0), "is in no pool".to_owned(), "leave --pool away".to_owned())
        }
        Passed::OtherPool => {
            let pool = &node.pool;
            ((9, 0), format!("is in pool `{pool}`"), format!("--pool {pool}"))
        }
    }
}

fn smaller(want: &Want, passed: &[(NodeId, &v1::Node, Resources, Passed)]) -> Option<String> {
    let most = passed.iter().filter_map(|(.., why)| match why {
        Passed::Smaller(cpus) => Some(*cpus),
        _ => None,
    });
    let most = most.max()?;
    Some(format!("no node has {} CPUs; the largest has {most}: ask for fewer", want.shape.cpus))
}

fn other(want: &Want, passed: &[(NodeId, &v1::Node, Resources, Passed)]) -> String {
    if passed.iter().all(|(.., why)| *why == Passed::OtherPool) {
        return no_pool(want, passed);
    }
    if passed.iter().all(|(.., why)| matches!(why, Passed::OtherPool | Passed::OtherLabels)) {
        return no_labels(want, passed);
    }
    let any = |why: Passed| passed.iter().find(|(.., other)| *other == why);
    if let Some((id, node, ..)) = any(Passed::Silent) {
        return format!(
            "no node answers: {id} (`{}`) is silent; see whether its node agent runs (`tow status`)",
            node.name
        );
    }
    if any(Passed::NotLocal).is_some() {
        let why = "this machine's own system as the image needs a node on this machine: name \
                   another (`--image REF`), or lend this system to the cluster (`--image local`)";
        return why.to_owned();
    }
    if any(Passed::NoDriver).is_some() {
        return no_driver(want, passed);
    }
    if let Some((_, node, ..)) = any(Passed::NoLeases) {
        return format!(
            "node agents are too old to let a sandbox go on elsewhere: upgrade that of `{}`, or leave \
             `--on-node-loss replace` away",
            node.name
        );
    }
    if let (Some(_), Some(request)) = (any(Passed::NoGpus), &want.gpus) {
        return format!("no node that would do otherwise has {}", gpus::asked(request));
    }
    "every node is cordoned or drained: uncordon one with `tow node uncordon`".to_owned()
}

fn no_pool(want: &Want, passed: &[(NodeId, &v1::Node, Resources, Passed)]) -> String {
    let pools: BTreeSet<&str> = passed.iter().map(|(_, node, ..)| node.pool.as_str()).collect();
    let named = pools.iter().filter(|pool| !pool.is_empty()).map(|pool| format!("`{pool}`"));
    let named = named.take(NODES_NAMED).collect::<Vec<_>>().join(", ");
    match want.pool.as_str() {
        "" => format!("every node is in a pool: choose one of {named} with --pool"),
        pool if named.is_empty() => {
            format!("there is no pool `{pool}`, nor any other: leave --pool away")
        }
        pool => format!("there is no pool `{pool}`; there are {named}"),
    }
}

fn no_labels(want: &Want, passed: &[(NodeId, &v1::Node, Resources, Passed)]) -> String {
    let others = passed.iter().filter(|(.., why)| *why == Passed::OtherLabels);
    let there: BTreeSet<&str> = others.flat_map(|(_, node, ..)| labels::of(node)).collect();
    let wanted = want.labels.join("`, `");
    let there = there.into_iter().take(LABELS_NAMED).collect::<Vec<_>>().join("`, `");
    match there.as_str() {
        "" => format!("no node has the label `{wanted}`, nor any other: leave --node-label away"),
        there => format!("no node has the label `{wanted}`; there are `{there}`"),
    }
}

fn no_driver(want: &Want, passed: &[(NodeId, &v1::Node, Resources, Passed)]) -> String {
    match want.isolation {
        Isolation::Process => {
            let others = passed.iter().filter(|(.., why)| *why == Passed::NoDriver);
            let names = others.map(|(_, node, ..)| format!("`{}`", node.name)).take(NODES_NAMED);
            let names: Vec<String> = names.collect();
            format!(
                "isolation `process` shares the node's kernel, and no node allows it: leave \
                 --isolation out to get a VM, or have it allowed in the node agent's configuration \
                 (`isolation_process = true`) of {}",
                names.join(", ")
            )
        }
        Isolation::Unspecified | Isolation::Vm => "no node has a driver for VMs".to_owned(),
    }
}

#[cfg(test)]
#[path = "placement_tests.rs"]
mod tests;
