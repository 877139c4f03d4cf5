//! Node selection for a sandbox, as a pure function of its inputs. If no node fits, it explains why
//! and suggests a remedy.
//!
//! The state machine makes the reservation, and checks it again with the same `fits()`.

mod gpu_refusal;

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::ids::NodeId;
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, Isolation, NodeState};
use towline_proto::{architecture, labels, limits};

#[doc(hidden)]
pub use crate::compat::Want;
use crate::planted::{Planted, is_planted};
use crate::raft::command::needs_enforcement;
use crate::refusal::Refusal;
use crate::scheduler::features;
use crate::scheduler::fragmentation::Demand;
use crate::scheduler::gpus::mismatch::Mismatch;
use crate::scheduler::gpus::{self, WHOLE, is_offered, is_wanted};
use crate::scheduler::resources::{Resources, Shortage, amount};
use crate::state::nodes::{Nodes, limits_of, reserved_of, take};

/// Default number of vCPUs, capped by the node's CPU count.
pub const DEFAULT_CPUS: u32 = limits::CPUS_DEFAULT;
/// Default memory size.
pub const DEFAULT_MEMORY_MIB: u64 = limits::MEMORY_DEFAULT_MIB;
/// Default disk size.
pub const DEFAULT_DISK_MIB: u64 = 20 * 1024;
/// Default process limit.
pub const DEFAULT_PROCESSES: u32 = 4096;

/// Maximum number of nodes, pools or GPU models listed in a refusal.
const NODES_NAMED: usize = 5;
/// Maximum number of labels listed in a refusal.
const LABELS_NAMED: usize = 20;
/// Maximum number of nodes in the result of `explain`.
const VERDICTS_MAX: usize = 100;

/// The leader's view of the cluster, as input to placement.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    /// All nodes.
    pub nodes: &'a Nodes,
    /// Reservations that are proposed but not yet applied.
    pub in_flight: &'a BTreeMap<NodeId, Resources>,
    /// The expected distribution of GPU requests.
    pub demand: &'a Demand,
}

/// The placement requirements of a sandbox.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Requirements {
    /// The requested shape. Zero fields take their defaults.
    pub shape: v1::Shape,
    /// VM or process.
    pub isolation: Isolation,
    /// Whether the node must be on the client's own machine.
    pub local_image: bool,
    /// The image's architecture, which the node must have. Empty means `amd64`.
    pub architecture: String,
    /// Whole GPUs, or a share of one.
    pub gpus: Option<v1::GpuRequest>,
    /// The required node pool. Empty selects nodes outside all pools.
    pub pool: String,
    /// Whether the sandbox is rescheduled on node loss, which requires a node that enforces leases.
    pub replaced: bool,
    /// Whether the node must enforce policy documents, ceilings and secrets.
    pub enforces_policies: bool,
    /// Features that the node agent must all have.
    pub features: Vec<v1::NodeFeature>,
    /// Labels that the node must all have.
    pub labels: Vec<String>,
    /// Nodes that already have the image. They are preferred, to avoid a transfer.
    pub near: Vec<NodeId>,
}

impl Requirements {
    /// Returns the requirements of a new sandbox.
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
            architecture: match source {
                Some(Source::Local(image)) => image.architecture.clone(),
                Some(Source::Oci(_)) | None => String::new(),
            },
            gpus: spec.gpus.clone(),
            pool: spec.pool.clone(),
            replaced: spec.needs_lease(),
            enforces_policies: needs_enforcement(spec),
            features: features::needed_features(spec),
        }
    }

    /// Returns the requirements for rescheduling an existing sandbox.
    pub fn of_placed(spec: Option<&v1::SandboxSpec>) -> Self {
        let spec = spec.cloned().unwrap_or_default();
        Self { isolation: spec.isolation(), local_image: false, replaced: true, ..Self::new(&spec) }
    }
}

/// A chosen node and the sandbox's allocation on it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Placement {
    /// The node.
    pub node: NodeId,
    /// The shape, with defaults filled in.
    pub shape: v1::Shape,
    /// The resources to reserve.
    pub takes: Resources,
}

/// A node's score for a request: the GPU fragmentation cost, whether it lacks the image, then the
/// memory left. Lower is better.
pub(crate) type Rank = (i64, bool, u64);

/// The reason why a node was filtered out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rejection {
    OtherPool,
    OtherLabels,
    Silent,
    Cordoned,
    NoDriver,
    Gpus(Mismatch),
    OtherArchitecture,
    NotLocal,
    NoLeases,
    NoPolicies,
    NoFeature(v1::NodeFeature),
    Smaller(u32),
    Shortage(Shortage),
    DiskPressure,
}

/// Returns a node's score and placement, if the request fits on it.
pub(crate) fn try_node(
    view: View<'_>,
    id: NodeId,
    want: &Requirements,
) -> Option<(Rank, Placement)> {
    try_node_after_freeing(view, id, want, Resources::default())
}

/// Like `try_node`, assuming that `freed` has been released on the node.
pub(crate) fn try_node_after_freeing(
    view: View<'_>,
    id: NodeId,
    want: &Requirements,
    freed: Resources,
) -> Option<(Rank, Placement)> {
    let node = view.nodes.get(id)?.node.as_ref()?;
    let reserved = reserved_of(node).plus(pending_on(view, id)).minus(freed);
    let (rank, shape, takes) = consider(view, node, reserved, want).ok()?;
    Some((rank, Placement { node: id, shape, takes }))
}

/// Returns the resources that the request would take on a node with these reservations, if it fits.
pub(super) fn takes_on(
    view: View<'_>,
    node: &v1::Node,
    reserved: Resources,
    want: &Requirements,
) -> Option<Resources> {
    consider(view, node, reserved, want).ok().map(|(.., takes)| takes)
}

/// Returns the reason why the request does not fit on a node once `taken` is reserved on it.
pub(super) fn obstacle(
    view: View<'_>,
    id: NodeId,
    want: &Requirements,
    taken: Resources,
) -> Option<Refusal> {
    let node = view.nodes.get(id)?.node.as_ref()?;
    let pending = pending_on(view, id).plus(taken);
    let why = consider(view, node, reserved_of(node).plus(pending), want).err()?;
    let (_, reason, _) = verdict(node, pending, want, why);
    let next_step = match why {
        Rejection::Shortage(_) => ": stop or remove sandboxes on that node",
        Rejection::DiskPressure => ": remove sandboxes or images, or enlarge its disk",
        _ => "",
    };
    Some(Refusal::no_capacity(format!("node `{}`: {reason}{next_step}", node.name)))
}

/// Counts how many such sandboxes fit in each pool, ignoring the requested pool.
pub fn offers(view: View<'_>, want: &Requirements) -> Vec<v1::Offer> {
    let mut pools: BTreeMap<&str, v1::Offer> = BTreeMap::new();
    let mut want = want.clone();
    for (id, record) in view.nodes.iter() {
        let Some(node) = &record.node else { continue };
        want.pool.clone_from(&node.pool);
        let reserved = reserved_of(node).plus(pending_on(view, id));
        let found = pools.entry(&node.pool).or_default();
        if is_schedulable(node) {
            for (model, milli) in free_gpus(node, pending_on(view, id)) {
                match found.gpus.binary_search_by(|it| it.model.as_str().cmp(model)) {
                    Ok(at) => found.gpus[at].milli += milli,
                    Err(at) => found.gpus.insert(at, v1::FreeGpus { model: model.into(), milli }),
                }
            }
        }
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

/// Chooses the node with the lowest GPU fragmentation cost, then one that has the image, then the
/// best fit by memory. Ties go to the lower id.
///
/// This scans all nodes and explains a failure. [`Ranking`](super::ranking::Ranking) finds the same
/// node faster.
pub fn place(view: View<'_>, want: &Requirements) -> Result<Placement, Refusal> {
    let mut best: Option<(Rank, Placement)> = None;
    let mut rejected = Vec::new();
    for (id, record) in view.nodes.iter() {
        let Some(node) = &record.node else { continue };
        let reserved = reserved_of(node).plus(pending_on(view, id));
        match consider(view, node, reserved, want) {
            Ok((rank, shape, takes)) => {
                if best.is_none_or(|(least, _)| rank < least) {
                    best = Some((rank, Placement { node: id, shape, takes }));
                }
            }
            Err(why) => rejected.push((id, node, pending_on(view, id), why)),
        }
    }
    best.map(|(_, placement)| placement).ok_or_else(|| refusal(want, &rejected))
}

pub(super) fn pending_on(view: View<'_>, id: NodeId) -> Resources {
    view.in_flight.get(&id).copied().unwrap_or_default()
}

fn is_schedulable(node: &v1::Node) -> bool {
    node.state() != NodeState::Suspect && !node.cordoned && !node.released && !node.disk_pressure
}

/// Returns the free thousandths of a node's healthy GPUs, by model.
fn free_gpus(node: &v1::Node, pending: Resources) -> BTreeMap<&str, u64> {
    let free = limits_of(node).minus(reserved_of(node).plus(pending)).gpus;
    let mut models = BTreeMap::new();
    for (gpu, milli) in node.gpus.iter().zip(free.each()).filter(|(gpu, _)| is_offered(gpu)) {
        *models.entry(gpu.model.as_str()).or_default() += u64::from(milli);
    }
    models
}

/// Filters and scores one node, given its total reservations.
fn consider(
    view: View<'_>,
    node: &v1::Node,
    reserved: Resources,
    want: &Requirements,
) -> Result<(Rank, v1::Shape, Resources), Rejection> {
    if node.pool != want.pool {
        return Err(Rejection::OtherPool);
    }
    if !want.labels.iter().all(|label| has(node, label)) {
        return Err(Rejection::OtherLabels);
    }
    match node.state() {
        NodeState::Suspect => return Err(Rejection::Silent),
        NodeState::Ready | NodeState::Unspecified => {}
    }
    if node.cordoned || node.released {
        return Err(Rejection::Cordoned);
    }
    if architecture::stated(&node.architecture) != architecture::stated(&want.architecture) {
        return Err(Rejection::OtherArchitecture);
    }
    if want.local_image && !node.embedded {
        return Err(Rejection::NotLocal);
    }
    if !node.drivers.iter().any(|driver| driver.isolation() == want.isolation) {
        return Err(Rejection::NoDriver);
    }
    if let Some(why) = want.gpus.as_ref().and_then(|it| Mismatch::of(node, want.isolation, it)) {
        return Err(Rejection::Gpus(why));
    }
    if want.replaced && !node.keeps_leases {
        return Err(Rejection::NoLeases);
    }
    if want.enforces_policies && !node.enforces_policies {
        return Err(Rejection::NoPolicies);
    }
    if let Some(feature) = features::missing(node, &want.features) {
        return Err(Rejection::NoFeature(feature));
    }
    let cpus = cpus_of(node);
    let shape = complete(&want.shape, cpus);
    if shape.cpus > cpus {
        return Err(Rejection::Smaller(cpus));
    }
    let takes = take(node, reserved, Resources::of_shape(&shape), want.gpus.as_ref());
    let takes = takes.map_err(Rejection::Shortage)?;
    // This comes last, so that a refusal blames it only if free space would be enough.
    if node.disk_pressure && !is_planted(Planted::PressureIgnored) {
        return Err(Rejection::DiskPressure);
    }
    let free = limits_of(node).minus(reserved);
    let cost = view.demand.cost(&node.gpus, free, takes);
    let is_far = !want.near.iter().any(|near| near.as_bytes()[..] == node.id[..]);
    Ok(((cost, is_far, free.minus(takes).memory_mib), shape, takes))
}

fn has(node: &v1::Node, label: &str) -> bool {
    labels::of(node).any(|it| it == label)
}

/// Returns the CPU limit for one sandbox on a node: the machine's CPU count, regardless of
/// overcommit.
fn cpus_of(node: &v1::Node) -> u32 {
    let offered = node.capacity.map_or(0, |capacity| capacity.cpus);
    if node.machine_cpus == 0 { offered } else { offered.min(node.machine_cpus) }
}

/// Fills in the defaults of a shape, for a node with `node_cpus` CPUs.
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

fn refusal(want: &Requirements, rejected: &[(NodeId, &v1::Node, Resources, Rejection)]) -> Refusal {
    if rejected.is_empty() {
        return Refusal::no_capacity("the cluster has no node yet: start a node agent")
            .with_remedy(Remedy::AddNode);
    }
    if let Some((_, node, ..)) = rejected.iter().find(|(.., why)| *why == Rejection::DiskPressure) {
        return disk_pressure(node);
    }
    if let Some(refusal) = gpu_refusal::refusal(want, rejected) {
        return refusal;
    }
    describe_shortage(want, rejected, Shortage::Memory)
        .or_else(|| describe_shortage(want, rejected, Shortage::Disk))
        .or_else(|| describe_shortage(want, rejected, Shortage::Cpus))
        .or_else(|| describe_cpu_limit(want, rejected))
        .map_or_else(|| refusal_without_shortage(want, rejected), Refusal::no_capacity)
}

/// Returns the refusal of a node that is short of disk space.
pub(crate) fn disk_pressure(node: &v1::Node) -> Refusal {
    Refusal::no_capacity(format!(
        "node `{}` is short of disk space and takes no new sandbox: remove sandboxes or images, or \
         enlarge its disk",
        node.name
    ))
}

/// Describes a shortage: "no node has 64 GiB of memory free; the largest has 18 GiB on node_…".
fn describe_shortage(
    want: &Requirements,
    rejected: &[(NodeId, &v1::Node, Resources, Rejection)],
    short: Shortage,
) -> Option<String> {
    let pick = |amount: Resources| part(amount, short);
    let (free, total, id, node) = rejected
        .iter()
        .filter(|(.., why)| *why == Rejection::Shortage(short))
        .map(|(id, node, pending, _)| {
            let limits = limits_of(node);
            let free = limits.minus(reserved_of(node).plus(*pending));
            (pick(free), pick(limits), *id, *node)
        })
        .max_by_key(|(free, ..)| *free)?;
    let wanted = pick(Resources::of_shape(&complete(&want.shape, cpus_of(node))));
    let (display, what) = measure(short);
    let hint = shortage_hint(wanted, total, free, display);
    Some(format!(
        "no node has {} of {what} free; the largest has {} on {id} (`{}`, {} in total): {hint}",
        display(wanted),
        display(free),
        node.name,
        display(total),
    ))
}

/// Counts a node's eligible GPUs that are entirely free.
fn whole_free(node: &v1::Node, pending: Resources, request: &v1::GpuRequest) -> usize {
    let free = limits_of(node).minus(reserved_of(node).plus(pending)).gpus;
    let gpus = node.gpus.iter().zip(free.each());
    gpus.filter(|(gpu, free)| *free == WHOLE && is_wanted(gpu, request)).count()
}

fn part(amount: Resources, short: Shortage) -> u64 {
    match short {
        Shortage::Cpus => amount.cpus,
        Shortage::Memory => amount.memory_mib,
        Shortage::Disk => amount.disk_mib,
        Shortage::Gpus => amount.gpus.total() / u64::from(WHOLE),
    }
}

/// Returns the formatter and the label of a resource.
fn measure(short: Shortage) -> (fn(u64) -> String, &'static str) {
    match short {
        Shortage::Cpus => (|n| n.to_string(), "CPUs"),
        Shortage::Memory => (amount, "memory"),
        Shortage::Disk => (amount, "disk"),
        Shortage::Gpus => (|n| n.to_string(), "GPUs"),
    }
}

fn shortage_hint(wanted: u64, total: u64, free: u64, display: fn(u64) -> String) -> String {
    if total < wanted {
        format!("request at most {}", display(total))
    } else {
        format!("stop or remove sandboxes on that node, or request at most {}", display(free))
    }
}

/// Reports for each node whether the request fits, the obstacle, and a hint. Fitting nodes come
/// first, by score, then the nearest misses.
///
/// Unlike refusals, this response names `tow` commands and flags: released clients print its fields
/// verbatim.
pub fn explain(view: View<'_>, want: &Requirements) -> v1::ExplainPlacementResponse {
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
    let refusal = place(view, want).err().map(|refusal| match refusal.remedy.as_deref() {
        // Without nodes there is no per-node hint to carry the advice.
        Some(Remedy::AddNode) => format!("{refusal}, or run `tow up`"),
        _ => refusal.message,
    });
    let nodes = verdicts.into_iter().map(|(_, verdict)| verdict).take(VERDICTS_MAX).collect();
    v1::ExplainPlacementResponse { nodes, refusal: refusal.unwrap_or_default() }
}

/// Returns a rejected node's sort key, the reason and a hint.
fn verdict(
    node: &v1::Node,
    pending: Resources,
    want: &Requirements,
    why: Rejection,
) -> ((u8, u64), String, String) {
    let name = &node.name;
    match why {
        Rejection::Shortage(Shortage::Gpus) => {
            let request = want.gpus.clone().unwrap_or_default();
            let (requested, free) = (gpus::describe(&request), whole_free(node, pending, &request));
            let reason = format!("has {free} matching whole GPUs free; {requested} requested");
            let hint = "stop or remove sandboxes on that node, or request fewer GPUs".to_owned();
            ((1, 1000), reason, hint)
        }
        Rejection::DiskPressure => {
            let hint =
                "remove sandboxes or images; an operator's `tow df` shows what uses the space";
            ((1, 0), "is short of disk space".to_owned(), hint.to_owned())
        }
        Rejection::Gpus(mismatch) => {
            let reason = mismatch.reason(node, &want.gpus.clone().unwrap_or_default());
            ((6, u64::from(mismatch == Mismatch::NoGpus)), reason, mismatch.hint(node))
        }
        Rejection::Shortage(short) => {
            let (display, what) = measure(short);
            let limits = limits_of(node);
            let total = part(limits, short);
            let free = part(limits.minus(reserved_of(node).plus(pending)), short);
            let wanted = part(Resources::of_shape(&complete(&want.shape, cpus_of(node))), short);
            let reason = format!(
                "has {} of {what} free of {}; {} requested",
                display(free),
                display(total),
                display(wanted)
            );
            // The shortfall is in thousandths of the request, so that different resources are
            // comparable.
            let missing = wanted.saturating_sub(free).saturating_mul(1000) / wanted.max(1);
            ((1, missing), reason, shortage_hint(wanted, total, free, display))
        }
        Rejection::Smaller(cpus) => {
            let reason = format!("has {cpus} CPUs; {} requested", want.shape.cpus);
            ((2, u64::from(want.shape.cpus - cpus)), reason, format!("request at most {cpus}"))
        }
        Rejection::Cordoned if node.released => (
            (3, 0),
            "was released by autoscaling".to_owned(),
            "`--wait 10m` waits for a new node".to_owned(),
        ),
        Rejection::Cordoned => {
            let is = if node.drain.is_some() { "is drained" } else { "is cordoned" };
            ((3, 0), is.to_owned(), format!("`tow node uncordon {name}`"))
        }
        Rejection::Silent => (
            (4, 0),
            "is not responding".to_owned(),
            "check that its node agent is running".to_owned(),
        ),
        Rejection::NoLeases => {
            let reason = "its node agent is too old for `--on-node-loss replace`".to_owned();
            ((5, 0), reason, "upgrade it".to_owned())
        }
        Rejection::NoPolicies => {
            let reason = "its node agent is too old for policies, ceilings and secrets".to_owned();
            ((5, 0), reason, "upgrade it".to_owned())
        }
        Rejection::NoFeature(feature) => {
            let reason = format!("its node agent does not support {}", features::name(feature));
            ((5, 0), reason, "upgrade it".to_owned())
        }
        Rejection::NoDriver if want.isolation == Isolation::Process => (
            (6, 0),
            "does not allow isolation `process`".to_owned(),
            format!(
                "omit --isolation to get a VM, or {}",
                allow_processes(node.embedded, "that node")
            ),
        ),
        Rejection::NoDriver => {
            let hint = "`towline-node-agent doctor` on that node reports the cause".to_owned();
            ((6, 0), "cannot run VMs".to_owned(), hint)
        }
        Rejection::OtherArchitecture => {
            let has = architecture::stated(&node.architecture);
            let reason =
                format!("is {has}; the image is {}", architecture::stated(&want.architecture));
            ((7, 1), reason, format!("use an image for {has} (`--image REF`)"))
        }
        Rejection::NotLocal => {
            let hint =
                "name an image (`--image REF`), or export this system to it (`--image local`)";
            let reason = "is not the machine whose system is the image";
            ((7, 0), reason.to_owned(), hint.to_owned())
        }
        Rejection::OtherLabels => {
            let missing = want.labels.iter().find(|label| !has(node, label));
            let missing = missing.map_or("", String::as_str);
            let hint = format!("omit --node-label, or `tow node label {name} {missing}`");
            ((8, 0), format!("has no label `{missing}`"), hint)
        }
        Rejection::OtherPool if node.pool.is_empty() => {
            ((9, 0), "is in no pool".to_owned(), "omit --pool".to_owned())
        }
        Rejection::OtherPool => {
            let pool = &node.pool;
            ((9, 0), format!("is in pool `{pool}`"), format!("--pool {pool}"))
        }
    }
}

fn describe_cpu_limit(
    want: &Requirements,
    rejected: &[(NodeId, &v1::Node, Resources, Rejection)],
) -> Option<String> {
    let most = rejected.iter().filter_map(|(.., why)| match why {
        Rejection::Smaller(cpus) => Some(*cpus),
        _ => None,
    });
    let most = most.max()?;
    Some(format!("no node has {} CPUs; the largest has {most}: request fewer", want.shape.cpus))
}

fn refusal_without_shortage(
    want: &Requirements,
    rejected: &[(NodeId, &v1::Node, Resources, Rejection)],
) -> Refusal {
    if rejected.iter().all(|(.., why)| *why == Rejection::OtherPool) {
        return no_pool(want, rejected);
    }
    if rejected.iter().all(|(.., why)| matches!(why, Rejection::OtherPool | Rejection::OtherLabels))
    {
        return no_labels(want, rejected);
    }
    let any = |why: Rejection| rejected.iter().find(|(.., other)| *other == why);
    if let Some((id, node, ..)) = any(Rejection::Silent) {
        return Refusal::no_capacity(format!(
            "no node is available: {id} (`{}`) is not responding; check its node agent",
            node.name
        ))
        .with_remedy(Remedy::CheckStatus);
    }
    if any(Rejection::NotLocal).is_some() {
        return Refusal::no_capacity(
            "the local system image needs a node on this machine: use another image, or export \
         the local system to the cluster",
        )
        .with_remedy(Remedy::ExportLocalImage);
    }
    if any(Rejection::NoDriver).is_some() {
        return no_driver(want, rejected);
    }
    if let Some((_, node, ..)) = any(Rejection::NoLeases) {
        return Refusal::no_capacity(format!(
            "node agents are too old to reschedule a sandbox on node loss: upgrade the agent on \
         `{}`, or disable rescheduling",
            node.name
        ))
        .with_remedy(Remedy::DisableRescheduling);
    }
    if let Some((_, node, ..)) = any(Rejection::NoPolicies) {
        return Refusal::no_capacity(format!(
            "node agents are too old to enforce the sandbox's policy, ceiling or secrets: upgrade \
             the node agent on `{}`",
            node.name
        ));
    }
    for (_, node, _, why) in rejected {
        if let Rejection::NoFeature(feature) = why {
            return features::unsupported(node, *feature);
        }
    }
    if let Some((_, node, ..)) = any(Rejection::OtherArchitecture) {
        return other_architecture(node, want);
    }
    Refusal::no_capacity("every node is cordoned or drained: uncordon one")
        .with_remedy(Remedy::UncordonAnyNode)
}

fn other_architecture(node: &v1::Node, want: &Requirements) -> Refusal {
    let has = architecture::stated(&node.architecture);
    let wanted = architecture::stated(&want.architecture);
    let name = &node.name;
    if wanted == architecture::AMD64 {
        let message = format!(
            "the image is {wanted}, and node `{name}` is {has}: add a node that is {wanted}"
        );
        return Refusal::no_capacity(message).with_remedy(Remedy::AddNode);
    }
    Refusal::no_capacity(format!(
        "the local image is {wanted}, and node `{name}` is {has}: use an image for {has}"
    ))
    .with_remedy(Remedy::AvoidLocalImage)
}

fn no_pool(want: &Requirements, rejected: &[(NodeId, &v1::Node, Resources, Rejection)]) -> Refusal {
    let pools: BTreeSet<&str> = rejected.iter().map(|(_, node, ..)| node.pool.as_str()).collect();
    let named = pools.iter().filter(|pool| !pool.is_empty()).map(|pool| format!("`{pool}`"));
    let named = named.take(NODES_NAMED).collect::<Vec<_>>().join(", ");
    match want.pool.as_str() {
        "" => Refusal::no_capacity(format!("every node is in a pool: choose one of {named}"))
            .with_remedy(Remedy::ChoosePool),
        pool if named.is_empty() => {
            Refusal::no_capacity(format!("no pool `{pool}`: the cluster has no pools"))
                .with_remedy(Remedy::OmitPool)
        }
        pool => Refusal::no_capacity(format!("no pool `{pool}`; available pools: {named}")),
    }
}

fn no_labels(
    want: &Requirements,
    rejected: &[(NodeId, &v1::Node, Resources, Rejection)],
) -> Refusal {
    let others = rejected.iter().filter(|(.., why)| *why == Rejection::OtherLabels);
    let available: BTreeSet<&str> = others.flat_map(|(_, node, ..)| labels::of(node)).collect();
    let wanted = want.labels.join("`, `");
    let available = available.into_iter().take(LABELS_NAMED).collect::<Vec<_>>().join("`, `");
    match available.as_str() {
        "" => Refusal::no_capacity(format!("no node has the label `{wanted}`, or any other"))
            .with_remedy(Remedy::OmitNodeLabels),
        available => Refusal::no_capacity(format!(
            "no node has the label `{wanted}`; available labels: `{available}`"
        )),
    }
}

fn no_driver(
    want: &Requirements,
    rejected: &[(NodeId, &v1::Node, Resources, Rejection)],
) -> Refusal {
    match want.isolation {
        Isolation::Process => {
            let others = rejected.iter().filter(|(.., why)| *why == Rejection::NoDriver);
            let is_embedded = others.clone().all(|(_, node, ..)| node.embedded);
            let names = others.map(|(_, node, ..)| format!("`{}`", node.name)).take(NODES_NAMED);
            let names: Vec<String> = names.collect();
            Refusal::no_capacity(format!(
                "isolation `process` shares the node's kernel, and no node allows it: use VM \
             isolation, or {}",
                allow_processes(is_embedded, &names.join(", "))
            ))
            .with_remedy(Remedy::UseVmIsolation)
        }
        Isolation::Unspecified | Isolation::Vm => {
            Refusal::no_capacity("no node has a driver for VMs")
        }
    }
}

#[cfg(test)]
#[path = "placement_tests.rs"]
mod tests;

/// Returns the way to allow process isolation on some nodes. The embedded node's configuration file has
/// no such key.
fn allow_processes(is_embedded: bool, nodes: &str) -> String {
    if is_embedded {
        "start the embedded cluster as root with TOWLINE_ISOLATION_PROCESS=1".to_owned()
    } else {
        format!("set `isolation_process = true` in the node agent configuration of {nodes}")
    }
}
