//! Tests of node selection and of its refusals.

use towline_proto::remedy::Remedy;
use towline_proto::v1::{Capacity, Driver, Isolation, Node, NodeRecord};

use super::*;

fn node(n: u8, cpus: u32, memory_gib: u64, embedded: bool) -> NodeRecord {
    let driver =
        Driver { name: "qemu".into(), isolation: Isolation::Vm.into(), ..Default::default() };
    let node = Node {
        id: vec![n; 16],
        name: format!("n{n}"),
        epoch: 1,
        state: NodeState::Ready.into(),
        capacity: Some(Capacity {
            cpus: cpus * 8,
            memory_mib: memory_gib << 10,
            disk_mib: 100 << 10,
        }),
        drivers: vec![driver],
        machine_cpus: cpus,
        embedded,
        ..Default::default()
    };
    NodeRecord { node: Some(node), ..Default::default() }
}

fn nodes(records: Vec<NodeRecord>) -> Nodes {
    let mut nodes = Nodes::default();
    for record in records {
        nodes.insert(record).unwrap();
    }
    nodes
}

fn want(memory_gib: u64) -> Requirements {
    let shape = v1::Shape { memory_mib: memory_gib << 10, ..Default::default() };
    Requirements { shape, isolation: Isolation::Vm, ..Requirements::default() }
}

fn choose(nodes: &Nodes, want: &Requirements) -> Result<Placement, Refusal> {
    choose_with(nodes, &BTreeMap::new(), want)
}

fn choose_with(
    nodes: &Nodes,
    in_flight: &BTreeMap<NodeId, Resources>,
    want: &Requirements,
) -> Result<Placement, Refusal> {
    place(View { nodes, in_flight, demand: &Demand::default() }, want)
}

fn explained(nodes: &Nodes, want: &Requirements) -> v1::ExplainPlacementResponse {
    explain(View { nodes, in_flight: &BTreeMap::new(), demand: &Demand::default() }, want)
}

fn remedy(nodes: &Nodes, want: &Requirements) -> Option<Remedy> {
    choose(nodes, want).unwrap_err().remedy.map(|remedy| *remedy)
}

fn why(nodes: &Nodes, want: &Requirements) -> String {
    choose(nodes, want).unwrap_err().message
}

#[test]
fn the_fullest_node_with_room_is_chosen_and_the_shape_completed() {
    let nodes = nodes(vec![node(1, 8, 64, false), node(2, 2, 16, false), node(3, 8, 8, false)]);
    let placed = choose(&nodes, &want(12)).unwrap();
    assert_eq!(placed.node, NodeId::from_bytes([2; 16]));
    assert_eq!(placed.shape.cpus, 2);
    assert_eq!(placed.shape.disk_mib, DEFAULT_DISK_MIB);
}

#[test]
fn nothing_is_placed_on_a_cordoned_node() {
    let mut cordoned = node(1, 8, 64, false);
    cordoned.node.as_mut().unwrap().cordoned = true;
    let only = nodes(vec![cordoned.clone()]);
    assert_eq!(remedy(&only, &want(1)), Some(Remedy::UncordonAnyNode));
    let both = nodes(vec![cordoned, node(2, 8, 64, false)]);
    let placed = choose(&both, &want(1)).unwrap();
    assert_eq!(placed.node, NodeId::from_bytes([2; 16]));
}

#[test]
fn in_flight_reservations_count() {
    let nodes = nodes(vec![node(1, 8, 16, false)]);
    let flying = Resources { memory_mib: 10 << 10, ..Default::default() };
    let in_flight = BTreeMap::from([(NodeId::from_bytes([1; 16]), flying)]);
    assert!(choose_with(&nodes, &in_flight, &want(8)).is_err());
    assert!(choose_with(&nodes, &in_flight, &want(6)).is_ok());
}

#[test]
fn a_refusal_names_the_largest() {
    let nodes = nodes(vec![node(1, 8, 16, false), node(2, 8, 18, false)]);
    let message = why(&nodes, &want(64));
    assert!(
        message.starts_with("no node has 64 GiB of memory free; the largest has 18 GiB on node_")
    );
    assert!(message.ends_with("request at most 18 GiB"), "{message}");
}

#[test]
fn other_refusals_have_their_reasons() {
    let mut one = node(1, 2, 16, false);
    assert!(why(&nodes(vec![]), &want(1)).contains("no node yet"));
    let local = Requirements { local_image: true, ..want(1) };
    assert!(why(&nodes(vec![one.clone()]), &local).contains("needs a node on this machine"));
    let wide = v1::Shape { cpus: 9, ..Default::default() };
    let wide = Requirements { shape: wide, ..want(1) };
    assert!(why(&nodes(vec![one.clone()]), &wide).contains("the largest has 2"));
    one.node.as_mut().unwrap().set_state(NodeState::Suspect);
    assert!(why(&nodes(vec![one.clone()]), &want(1)).contains("is not responding"));
    one.node.as_mut().unwrap().set_state(NodeState::Ready);
    one.node.as_mut().unwrap().drivers.clear();
    assert!(why(&nodes(vec![one]), &want(1)).contains("no node has a driver"));
}

#[test]
fn pool_accepts_only_sandboxes_that_request_it() {
    let mut gpu = node(1, 8, 8, false);
    gpu.node.as_mut().unwrap().pool = "gpu".into();
    let wanted = |pool: &str| Requirements { pool: pool.into(), ..want(1) };
    let only = nodes(vec![gpu.clone()]);
    assert!(why(&only, &want(1)).contains("choose one of `gpu`"));
    assert_eq!(remedy(&only, &want(1)), Some(Remedy::ChoosePool));
    assert_eq!(why(&only, &wanted("gpus")), "no pool `gpus`; available pools: `gpu`");
    let both = nodes(vec![gpu, node(2, 8, 64, false)]);
    let chosen = |want| choose(&both, &want).unwrap().node;
    assert_eq!(chosen(wanted("gpu")), NodeId::from_bytes([1; 16]));
    assert_eq!(chosen(want(1)), NodeId::from_bytes([2; 16]), "the other one is fuller");
    assert_eq!(remedy(&nodes(vec![node(2, 8, 64, false)]), &wanted("x")), Some(Remedy::OmitPool));
    // The shortage refers only to the requested pool.
    let large = Requirements { pool: "gpu".into(), ..want(32) };
    assert!(why(&both, &large).contains("the largest has 8 GiB"), "{}", why(&both, &large));
}

#[test]
fn requested_labels_filter_nodes() {
    let mut near = node(1, 8, 64, false);
    let mut far = node(2, 8, 8, false);
    near.node.as_mut().unwrap().labels = vec!["disk=nvme".into(), "zone=a".into()];
    far.node.as_mut().unwrap().labels = vec!["zone=b".into()];
    let labelled = |labels: &[&str]| Requirements {
        labels: labels.iter().map(|label| (*label).to_owned()).collect(),
        ..want(1)
    };
    let both = nodes(vec![near, far]);
    let chosen = |labels| choose(&both, &labelled(labels)).unwrap().node;
    assert_eq!(chosen(&[]), NodeId::from_bytes([2; 16]), "the fuller one");
    assert_eq!(chosen(&["zone=a"]), NodeId::from_bytes([1; 16]));
    assert_eq!(
        why(&both, &labelled(&["disk=nvme", "zone=b"])),
        "no node has the label `disk=nvme`, `zone=b`; available labels: `disk=nvme`, `zone=a`, `zone=b`"
    );
    let explanation = explained(&both, &labelled(&["zone=c"]));
    assert_eq!(explanation.nodes[0].reason, "has no label `zone=c`");
    assert!(
        explanation.nodes[0].hint.ends_with("or `tow node label n1 zone=c`"),
        "{explanation:?}"
    );
    let plain = nodes(vec![node(1, 8, 8, false)]);
    assert_eq!(remedy(&plain, &labelled(&["a=b"])), Some(Remedy::OmitNodeLabels));
    // Both nodes are rejected, for different reasons.
    let mut bare = node(1, 8, 8, false);
    bare.node.as_mut().unwrap().labels = vec!["zone=a".into()];
    let labels = vec!["zone=a".into()];
    let both = nodes(vec![bare, with_gpus(2, &["h100"])]);
    let why = why(&both, &Requirements { labels, ..gpus(1, 0, &[]) });
    assert!(why.contains("no otherwise eligible node has a GPU; `n2` has no label"), "{why}");
}

#[test]
fn operator_labels_override_configured_labels() {
    let mut only = node(1, 8, 64, false);
    let labelled_node = only.node.as_mut().unwrap();
    labelled_node.labels = vec!["disk=hdd".into(), "zone=a".into()];
    labelled_node.operator_labels = vec!["disk=nvme".into()];
    let only = nodes(vec![only]);
    let labelled = |label: &str| Requirements { labels: vec![label.to_owned()], ..want(1) };
    assert!(choose(&only, &labelled("disk=nvme")).is_ok());
    assert!(choose(&only, &labelled("zone=a")).is_ok());
    let refused = why(&only, &labelled("disk=hdd"));
    assert_eq!(
        refused,
        "no node has the label `disk=hdd`; available labels: `disk=nvme`, `zone=a`"
    );
}

#[test]
fn image_locality_outranks_best_fit() {
    let both = nodes(vec![node(1, 8, 64, false), node(2, 8, 8, false)]);
    let near = |gib| Requirements { near: vec![NodeId::from_bytes([1; 16])], ..want(gib) };
    assert_eq!(choose(&both, &near(1)).unwrap().node, NodeId::from_bytes([1; 16]));
    let near = Requirements { near: vec![NodeId::from_bytes([2; 16])], ..want(16) };
    assert_eq!(choose(&both, &near).unwrap().node, NodeId::from_bytes([1; 16]), "it is full");
}

#[test]
fn process_sandboxes_go_only_where_they_are_allowed() {
    let process = Requirements { isolation: Isolation::Process, ..want(1) };
    let mut allows = node(2, 2, 64, false);
    let driver = Driver {
        name: "process".into(),
        isolation: Isolation::Process.into(),
        ..Default::default()
    };
    let none = nodes(vec![node(1, 8, 8, false), allows.clone()]);
    let why = why(&none, &process);
    assert!(why.contains("no node allows it") && why.contains("of `n1`, `n2`"), "{why}");
    assert!(why.contains("isolation_process = true"), "{why}");

    allows.node.as_mut().unwrap().drivers.push(driver);
    let some = nodes(vec![node(1, 8, 8, false), allows]);
    let placed = choose(&some, &process).unwrap();
    assert_eq!(placed.node, NodeId::from_bytes([2; 16]), "the fuller node does not allow it");
    assert_eq!(choose(&some, &want(1)).unwrap().node, NodeId::from_bytes([1; 16]));
}

#[test]
fn explanation_lists_nearest_miss_first() {
    let mut cordoned = node(1, 8, 64, false);
    cordoned.node.as_mut().unwrap().cordoned = true;
    let mut pooled = node(2, 8, 64, false);
    pooled.node.as_mut().unwrap().pool = "gpu".into();
    let all = vec![cordoned, pooled, node(3, 8, 8, false), node(4, 8, 16, false)];
    let explanation = explained(&nodes(all), &want(24));
    let names: Vec<&str> = explanation.nodes.iter().map(|node| node.name.as_str()).collect();
    assert_eq!(names, ["n4", "n3", "n1", "n2"]);
    assert_eq!(
        explanation.nodes[0].reason,
        "has 16 GiB of memory free of 16 GiB; 24 GiB requested"
    );
    assert_eq!(explanation.nodes[0].hint, "request at most 16 GiB");
    assert!(explanation.refusal.contains("no node has 24 GiB"), "{}", explanation.refusal);
    let one = explained(&nodes(vec![node(1, 8, 16, false)]), &want(8));
    assert!(one.nodes[0].fits && one.refusal.is_empty(), "{one:?}");
}

#[test]
fn rescheduling_requires_lease_support() {
    let replaced = Requirements { replaced: true, ..want(1) };
    let old = node(1, 8, 16, false);
    assert!(why(&nodes(vec![old.clone()]), &replaced).contains("too old"));
    let mut new = old;
    new.node.as_mut().unwrap().keeps_leases = true;
    assert!(choose(&nodes(vec![new]), &replaced).is_ok());
}

fn with_gpus(n: u8, models: &[&str]) -> NodeRecord {
    let mut record = node(n, 64, 256, false);
    let node = record.node.as_mut().unwrap();
    node.drivers[0].gpu = true;
    let gpu = |(number, model): (usize, &&str)| v1::Gpu {
        id: number.to_string(),
        model: (*model).to_owned(),
        shared: true,
        ..Default::default()
    };
    node.gpus = models.iter().enumerate().map(gpu).collect();
    record
}

fn gpus(count: u32, share_milli: u32, models: &[&str]) -> Requirements {
    let models = models.iter().map(|model| (*model).to_owned()).collect();
    Requirements {
        gpus: Some(v1::GpuRequest { count, share_milli, models, all: false }),
        ..want(8)
    }
}

#[test]
fn placement_minimizes_gpu_fragmentation() {
    let mut begun = with_gpus(1, &["h100", "h100"]);
    begun.node.as_mut().unwrap().gpus[0].reserved_milli = 500;
    let all = nodes(vec![with_gpus(2, &["h100", "h100"]), begun, node(3, 64, 256, false)]);
    let chosen = |want| choose(&all, &want).unwrap().node;
    assert_eq!(chosen(gpus(1, 0, &[])), NodeId::from_bytes([1; 16]), "whole GPUs stay together");
    assert_eq!(chosen(gpus(0, 500, &[])), NodeId::from_bytes([1; 16]), "shares are packed");
    assert_eq!(chosen(gpus(2, 0, &["h100"])), NodeId::from_bytes([2; 16]));
    let hungry = Requirements { gpus: None, ..want(255) };
    assert_eq!(chosen(hungry), NodeId::from_bytes([3; 16]), "it would leave GPUs without memory");
}

fn edited(mut record: NodeRecord, edit: impl FnOnce(&mut Node)) -> NodeRecord {
    edit(record.node.as_mut().unwrap());
    record
}

#[test]
fn gpu_shortages_name_the_free_models_and_their_nodes() {
    let used = edited(with_gpus(1, &["H100", "H100"]), |it| it.gpus[0].reserved_milli = 1000);
    let half = edited(with_gpus(3, &["H100"]), |it| it.gpus[0].reserved_milli = 500);
    let full = edited(with_gpus(4, &["L4"]), |it| it.gpus[0].reserved_milli = 1000);
    let some = nodes(vec![used, node(2, 8, 64, false), half, full]);
    let free = "(free: 1 H100 on `n1` and 0.5 on other nodes; no L4)";
    assert_eq!(
        why(&some, &gpus(2, 0, &[])),
        format!("no node has 2 GPUs free: stop or remove sandboxes, or request other GPUs {free}")
    );
    assert_eq!(
        why(&some, &gpus(1, 0, &["A10"])),
        format!("no eligible node has a GPU (A10): request other GPUs {free}")
    );
    let many = why(&some, &gpus(3, 0, &[]));
    assert!(many.contains("`n1`, has only 2 matching GPUs; 3 GPUs requested: request at most 2"));
    let none = nodes(vec![node(2, 8, 64, false)]);
    assert_eq!(why(&none, &gpus(1, 0, &[])), "no node has GPUs; a GPU requested");
    let each = explained(&some, &gpus(1, 0, &["A10"])).nodes;
    assert_eq!(each[0].reason, "has other GPUs (H100); a GPU (A10) requested");
    assert_eq!(each[3].reason, "has no GPUs");
    let large = Requirements { shape: want(999).shape, ..gpus(1, 0, &[]) };
    assert!(why(&some, &large).starts_with("no node has 999 GiB of memory"));
}

#[test]
fn unsuitable_gpus_are_explained() {
    let beside = |edit: fn(&mut Node)| {
        nodes(vec![node(1, 8, 64, false), edited(with_gpus(2, &["L4"]), edit)])
    };
    let says = |nodes: &Nodes, want: Requirements, text: &str| {
        assert!(why(nodes, &want).contains(text), "{}", why(nodes, &want));
    };
    let whole = beside(|it| it.gpus[0].shared = false);
    says(&whole, gpus(0, 500, &[]), "does not share its GPUs; 0.5 of a GPU requested: request a");
    let process = Requirements { isolation: Isolation::Process, ..gpus(1, 0, &[]) };
    says(&whole, process, "only with isolation `vm`: use isolation `vm` (free: 1 L4 on `n2`)");
    let broken = beside(|it| it.gpus[0].problem = "reset failed".into());
    says(&broken, gpus(1, 0, &[]), "no healthy matching GPU (0 is unhealthy: reset failed)");
    let cordoned = beside(|it| it.cordoned = true);
    says(&cordoned, gpus(1, 0, &[]), "`n2` is cordoned (no GPU is free)");
    let pooled = beside(|it| it.pool = "gpu".into());
    says(&pooled, gpus(1, 0, &[]), "(free: 1 L4 on `n2` in pool `gpu`)");
    assert_eq!(remedy(&pooled, &gpus(1, 0, &[])), Some(Remedy::ChoosePool));
}

#[test]
fn offers_list_the_free_healthy_gpus_of_schedulable_nodes() {
    let mixed = edited(with_gpus(1, &["L4", "H100", "H100", "A10"]), |it| {
        it.gpus[0].reserved_milli = 1000;
        it.gpus[1].reserved_milli = 250;
        it.gpus[3].problem = "missing".into();
    });
    let cordoned = edited(with_gpus(2, &["H100"]), |it| it.cordoned = true);
    let nodes = nodes(vec![mixed, cordoned, with_gpus(3, &["H100"])]);
    let view = View { nodes: &nodes, in_flight: &BTreeMap::new(), demand: &Demand::default() };
    let offer = offers(view, &gpus(2, 0, &[])).remove(0);
    let free: Vec<_> = offer.gpus.iter().map(|it| (it.model.as_str(), it.milli)).collect();
    assert_eq!((offer.sandboxes, free), (0, vec![("H100", 2750), ("L4", 0)]));
}
