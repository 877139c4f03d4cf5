//! What placement chooses, and what its refusals say.

use towline_proto::v1::{Capacity, Driver, Node, NodeRecord};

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

fn want(memory_gib: u64) -> Want {
    let shape = v1::Shape { memory_mib: memory_gib << 10, ..Default::default() };
    Want { shape, isolation: Isolation::Vm, ..Want::default() }
}

fn choose(nodes: &Nodes, want: &Want) -> Result<Placement, Refusal> {
    beside(nodes, &BTreeMap::new(), want)
}

fn beside(
    nodes: &Nodes,
    in_flight: &BTreeMap<NodeId, Resources>,
    want: &Want,
) -> Result<Placement, Refusal> {
    place(View { nodes, in_flight, demand: &Demand::default() }, want)
}

fn explained(nodes: &Nodes, want: &Want) -> v1::ExplainPlacementResponse {
    explain(View { nodes, in_flight: &BTreeMap::new(), demand: &Demand::default() }, want)
}

fn why(nodes: &Nodes, want: &Want) -> String {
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
    assert!(why(&only, &want(1)).contains("tow node uncordon"));
    let both = nodes(vec![cordoned, node(2, 8, 64, false)]);
    let placed = choose(&both, &want(1)).unwrap();
    assert_eq!(placed.node, NodeId::from_bytes([2; 16]));
}

#[test]
fn what_is_in_flight_counts() {
    let nodes = nodes(vec![node(1, 8, 16, false)]);
    let flying = Resources { memory_mib: 10 << 10, ..Default::default() };
    let in_flight = BTreeMap::from([(NodeId::from_bytes([1; 16]), flying)]);
    assert!(beside(&nodes, &in_flight, &want(8)).is_err());
    assert!(beside(&nodes, &in_flight, &want(6)).is_ok());
}

#[test]
fn a_refusal_names_the_largest() {
    let nodes = nodes(vec![node(1, 8, 16, false), node(2, 8, 18, false)]);
    let message = why(&nodes, &want(64));
    assert!(
        message.starts_with("no node has 64 GiB of memory free; the largest has 18 GiB on node_")
    );
    assert!(message.ends_with("ask for at most 18 GiB"), "{message}");
}

#[test]
fn other_refusals_have_their_reasons() {
    let mut one = node(1, 2, 16, false);
    assert!(why(&nodes(vec![]), &want(1)).contains("no node yet"));
    let local = Want { local_image: true, ..want(1) };
    assert!(why(&nodes(vec![one.clone()]), &local).contains("needs a node on this machine"));
    let wide = v1::Shape { cpus: 9, ..Default::default() };
    let wide = Want { shape: wide, ..want(1) };
    assert!(why(&nodes(vec![one.clone()]), &wide).contains("the largest has 2"));
    one.node.as_mut().unwrap().set_state(NodeState::Suspect);
    assert!(why(&nodes(vec![one.clone()]), &want(1)).contains("is silent"));
    one.node.as_mut().unwrap().set_state(NodeState::Ready);
    one.node.as_mut().unwrap().drivers.clear();
    assert!(why(&nodes(vec![one]), &want(1)).contains("no node has a driver"));
}

#[test]
fn a_pool_takes_those_that_ask_for_it_and_no_others() {
    let mut gpu = node(1, 8, 8, false);
    gpu.node.as_mut().unwrap().pool = "gpu".into();
    let wanted = |pool: &str| Want { pool: pool.into(), ..want(1) };
    let only = nodes(vec![gpu.clone()]);
    assert!(why(&only, &want(1)).contains("choose one of `gpu` with --pool"));
    assert_eq!(why(&only, &wanted("gpus")), "there is no pool `gpus`; there are `gpu`");
    let both = nodes(vec![gpu, node(2, 8, 64, false)]);
    let chosen = |want| choose(&both, &want).unwrap().node;
    assert_eq!(chosen(wanted("gpu")), NodeId::from_bytes([1; 16]));
    assert_eq!(chosen(want(1)), NodeId::from_bytes([2; 16]), "the other one is fuller");
    assert!(why(&nodes(vec![node(2, 8, 64, false)]), &wanted("x")).contains("leave --pool away"));
    // What is short is said of the pool alone.
    let large = Want { pool: "gpu".into(), ..want(32) };
    assert!(why(&both, &large).contains("the largest has 8 GiB"), "{}", why(&both, &large));
}

#[test]
fn labels_that_are_asked_for_are_there() {
    let (mut near, mut far) = (node(1, 8, 64, false), node(2, 8, 8, false));
    near.node.as_mut().unwrap().labels = vec!["disk=nvme".into(), "zone=a".into()];
    far.node.as_mut().unwrap().labels = vec!["zone=b".into()];
    let labelled = |labels: &[&str]| Want {
        labels: labels.iter().map(|label| (*label).to_owned()).collect(),
        ..want(1)
    };
    let both = nodes(vec![near, far]);
    let chosen = |labels| choose(&both, &labelled(labels)).unwrap().node;
    assert_eq!(chosen(&[]), NodeId::from_bytes([2; 16]), "the fuller one");
    assert_eq!(chosen(&["zone=a"]), NodeId::from_bytes([1; 16]));
    assert_eq!(
        why(&both, &labelled(&["disk=nvme", "zone=b"])),
        "no node has the label `disk=nvme`, `zone=b`; there are `disk=nvme`, `zone=a`, `zone=b`"
    );
    let told = explained(&both, &labelled(&["zone=c"]));
    assert_eq!(told.nodes[0].reason, "has no label `zone=c`");
    assert!(told.nodes[0].hint.ends_with("or `tow node label n1 zone=c`"), "{told:?}");
    let plain = nodes(vec![node(1, 8, 8, false)]);
    assert!(why(&plain, &labelled(&["a=b"])).contains("leave --node-label away"));
    // Neither will do, for different reasons.
    let mut bare = node(1, 8, 8, false);
    bare.node.as_mut().unwrap().labels = vec!["zone=a".into()];
    let labels = vec!["zone=a".into()];
    let both = nodes(vec![bare, with_gpus(2, &["h100"])]);
    let why = why(&both, &Want { labels, ..gpus(1, 0, &[]) });
    assert!(why.contains("no node that would do otherwise has"), "{why}");
}

#[test]
fn what_an_operator_says_of_a_node_counts_instead_of_its_own() {
    let mut only = node(1, 8, 64, false);
    let said = only.node.as_mut().unwrap();
    said.labels = vec!["disk=hdd".into(), "zone=a".into()];
    said.operator_labels = vec!["disk=nvme".into()];
    let only = nodes(vec![only]);
    let labelled = |label: &str| Want { labels: vec![label.to_owned()], ..want(1) };
    assert!(choose(&only, &labelled("disk=nvme")).is_ok());
    assert!(choose(&only, &labelled("zone=a")).is_ok());
    let refused = why(&only, &labelled("disk=hdd"));
    assert_eq!(refused, "no node has the label `disk=hdd`; there are `disk=nvme`, `zone=a`");
}

#[test]
fn a_node_that_has_the_image_goes_before_a_fuller_one() {
    let both = nodes(vec![node(1, 8, 64, false), node(2, 8, 8, false)]);
    let near = |gib| Want { near: vec![NodeId::from_bytes([1; 16])], ..want(gib) };
    assert_eq!(choose(&both, &near(1)).unwrap().node, NodeId::from_bytes([1; 16]));
    let near = Want { near: vec![NodeId::from_bytes([2; 16])], ..want(16) };
    assert_eq!(choose(&both, &near).unwrap().node, NodeId::from_bytes([1; 16]), "it has no room");
}

#[test]
fn process_sandboxes_go_only_where_they_are_allowed() {
    let process = Want { isolation: Isolation::Process, ..want(1) };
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
fn each_node_says_what_it_lacks_and_the_nearest_miss_comes_first() {
    let mut cordoned = node(1, 8, 64, false);
    cordoned.node.as_mut().unwrap().cordoned = true;
    let mut pooled = node(2, 8, 64, false);
    pooled.node.as_mut().unwrap().pool = "gpu".into();
    let all = vec![cordoned, pooled, node(3, 8, 8, false), node(4, 8, 16, false)];
    let told = explained(&nodes(all), &want(24));
    let names: Vec<&str> = told.nodes.iter().map(|node| node.name.as_str()).collect();
    assert_eq!(names, ["n4", "n3", "n1", "n2"]);
    assert_eq!(
        told.nodes[0].reason,
        "has 16 GiB of memory free of 16 GiB, and 24 GiB are asked for"
    );
    assert_eq!(told.nodes[0].hint, "ask for at most 16 GiB");
    assert!(told.refusal.contains("no node has 24 GiB"), "{}", told.refusal);
    let one = explained(&nodes(vec![node(1, 8, 16, false)]), &want(8));
    assert!(one.nodes[0].fits && one.refusal.is_empty(), "{one:?}");
}

#[test]
fn what_may_go_on_elsewhere_needs_a_node_that_keeps_leases() {
    let replaced = Want { replaced: true, ..want(1) };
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

fn gpus(count: u32, share_milli: u32, models: &[&str]) -> Want {
    let models = models.iter().map(|model| (*model).to_owned()).collect();
    Want { gpus: Some(v1::GpuRequest { count, share_milli, models }), ..want(8) }
}

#[test]
fn gpus_are_left_where_others_can_use_them() {
    let mut begun = with_gpus(1, &["h100", "h100"]);
    begun.node.as_mut().unwrap().gpus[0].reserved_milli = 500;
    let all = nodes(vec![with_gpus(2, &["h100", "h100"]), begun, node(3, 64, 256, false)]);
    let chosen = |want| choose(&all, &want).unwrap().node;
    assert_eq!(chosen(gpus(1, 0, &[])), NodeId::from_bytes([1; 16]), "whole ones stay together");
    assert_eq!(chosen(gpus(0, 500, &[])), NodeId::from_bytes([1; 16]), "what is begun is filled");
    assert_eq!(chosen(gpus(2, 0, &["h100"])), NodeId::from_bytes([2; 16]));
    let hungry = Want { gpus: None, ..want(255) };
    assert_eq!(chosen(hungry), NodeId::from_bytes([3; 16]), "it would leave GPUs without memory");
}

#[test]
fn what_lacks_of_gpus_is_said() {
    let mut used = with_gpus(1, &["h100", "h100"]);
    used.node.as_mut().unwrap().gpus[0].reserved_milli = 1000;
    let some = nodes(vec![used, node(2, 8, 64, false)]);
    let full = why(&some, &gpus(2, 0, &[]));
    assert!(full.starts_with("no node has 2 GPUs free; node_"), "{full}");
    assert!(full.contains("(`n1`) has 1 whole ones"), "{full}");
    assert_eq!(why(&some, &gpus(1, 0, &["a10"])), "no node has a GPU (a10); there are: h100");
    let none = nodes(vec![node(2, 8, 64, false)]);
    assert_eq!(why(&none, &gpus(1, 0, &[])), "a GPU is asked for, and no node has any");
    let each = explained(&some, &gpus(1, 0, &["a10"])).nodes;
    assert_eq!(each[1].reason, "has no GPUs");
    assert!(each[0].reason.contains("(h100), and a GPU (a10) is asked for"), "{each:?}");
}
