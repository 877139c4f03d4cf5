//! Tests that the ranking cache agrees with a full scan after any sequence of changes.

use proptest::prelude::*;
use towline_proto::v1::{self, Capacity, Driver, Isolation, Node, NodeRecord, NodeState};

use std::collections::BTreeMap;

use super::candidates::CHANGES_MAX;
use super::*;
use crate::capacity::resources::Resources;
use crate::scheduler::fragmentation::Demand;
use crate::scheduler::placement::place;
use crate::state::fleet::nodes::Nodes;

/// A node change or a query.
#[derive(Debug, Clone)]
enum Event {
    Reserve(u8, u8),
    Release(u8, u8),
    Propose(u8, u8),
    Cordon(u8, bool),
    Silent(u8, bool),
    Join(u8, u8),
    Query(u8, u8, bool),
    QueryGpus(u8, u32, u32),
}

fn event() -> impl Strategy<Value = Event> {
    let node = 0..12u8;
    prop_oneof![
        (node.clone(), 1..9u8).prop_map(|(node, size)| Event::Reserve(node, size)),
        (node.clone(), 1..9u8).prop_map(|(node, size)| Event::Release(node, size)),
        (node.clone(), 0..9u8).prop_map(|(node, size)| Event::Propose(node, size)),
        (node.clone(), any::<bool>()).prop_map(|(node, on)| Event::Cordon(node, on)),
        (node.clone(), any::<bool>()).prop_map(|(node, on)| Event::Silent(node, on)),
        // Few sizes, so that some nodes are identical.
        (node.clone(), 30..32u8).prop_map(|(node, size)| Event::Join(node, size)),
        (node, 1..33u8).prop_map(|(node, size)| Event::Join(node, size)),
        (0..6u8, 0..5u8, any::<bool>()).prop_map(|(gib, cpus, pool)| Event::Query(gib, cpus, pool)),
        (0..3u8, 0..3u32, 1..9u32)
            .prop_map(|(gib, count, tenths)| Event::QueryGpus(gib, count, tenths)),
    ]
}

fn id(node: u8) -> NodeId {
    NodeId::from_bytes([node; 16])
}

fn gib(size: u8) -> Resources {
    Resources { cpus: u64::from(size), memory_mib: u64::from(size) << 10, ..Default::default() }
}

fn node(number: u8, size: u8) -> NodeRecord {
    let driver = Driver { isolation: Isolation::Vm.into(), gpu: true, ..Default::default() };
    let gpu = |id: u8| v1::Gpu {
        id: format!("{number}-{id}"),
        model: (number % 2).to_string(),
        shared: true,
        ..Default::default()
    };
    let capacity = Resources { disk_mib: 1 << 20, ..gib(size) };
    let node = Node {
        id: vec![number; 16],
        name: format!("n{number}"),
        state: NodeState::Ready.into(),
        capacity: Some(Capacity::from(capacity)),
        drivers: vec![driver],
        gpus: (0..size % 4).map(gpu).collect(),
        pool: if number.is_multiple_of(3) { "gpu".into() } else { String::new() },
        ..Default::default()
    };
    NodeRecord { node: Some(node), ..Default::default() }
}

fn want(gib: u8, cpus: u8, pool: bool) -> Requirements {
    let memory_mib = u64::from(gib) << 10;
    let cpus = u32::from(cpus);
    Requirements {
        shape: v1::Shape { cpus, memory_mib, ..Default::default() },
        isolation: Isolation::Vm,
        pool: if pool { "gpu".into() } else { String::new() },
        ..Requirements::default()
    }
}

proptest! {
    #[test]
    fn ranking_matches_a_full_scan(events in prop::collection::vec(event(), 1..300)) {
        let (mut nodes, mut in_flight, mut ranking) =
            (Nodes::default(), BTreeMap::new(), Ranking::default());
        let mut demand = Demand::default();
        for event in events {
            match event {
                Event::Reserve(at, size) => drop(nodes.reserve(id(at), gib(size), None)),
                Event::Release(at, size) => nodes.release(id(at), gib(size)),
                Event::Propose(at, size) => {
                    in_flight.insert(id(at), gib(size));
                    ranking.note(id(at));
                }
                Event::Cordon(at, cordoned) => {
                    nodes.get_mut(id(at)).into_iter().for_each(|node| node.cordoned = cordoned);
                }
                Event::Silent(at, silent) => {
                    let state = if silent { NodeState::Suspect } else { NodeState::Ready };
                    nodes.get_mut(id(at)).into_iter().for_each(|node| node.set_state(state));
                }
                Event::Join(at, size) => drop(nodes.insert(node(at, size))),
                Event::Query(gib, cpus, pool) => {
                    nodes.take_changed().into_iter().for_each(|id| ranking.note(id));
                    let want = want(gib, cpus, pool);
                    let view = View { nodes: &nodes, in_flight: &in_flight, demand: &demand };
                    prop_assert_eq!(ranking.find(view, &want), place(view, &want).ok());
                }
                Event::QueryGpus(gib, count, tenths) => {
                    nodes.take_changed().into_iter().for_each(|id| ranking.note(id));
                    let share_milli = if count == 0 { tenths * 100 } else { 0 };
                    let models = if tenths % 3 == 0 { vec!["1".into()] } else { Vec::new() };
                    let all = count == 2 && tenths == 1;
                    let count = if all { 0 } else { count };
                    let gpus = v1::GpuRequest { count, share_milli, models, all };
                    let near = if tenths == 2 { vec![id(5), id(7)] } else { Vec::new() };
                    let want = Requirements { gpus: Some(gpus.clone()), near, ..want(gib, 1, false) };
                    let view = View { nodes: &nodes, in_flight: &in_flight, demand: &demand };
                    let found = ranking.find(view, &want);
                    prop_assert_eq!(found, place(view, &want).ok());
                    if let Some(found) = found {
                        let shape = Resources::of_shape(&found.shape);
                        prop_assert!(nodes.reserve(found.node, shape, Some(&gpus)).is_ok());
                        demand.note_placement(&nodes, &gpus, &found);
                    }
                }
            }
        }
    }
}

#[test]
fn evicted_classes_and_changes_cause_a_rescan() {
    let mut nodes = Nodes::default();
    for number in 1..5 {
        nodes.insert(node(number, 32)).unwrap();
    }
    let in_flight = BTreeMap::new();
    let demand = Demand::default();
    let mut ranking = Ranking::default();
    let mut query = |nodes: &mut Nodes, mib: u64| {
        nodes.take_changed().into_iter().for_each(|id| ranking.note(id));
        let shape = v1::Shape { memory_mib: mib, cpus: 1, ..Default::default() };
        let want = Requirements { shape, ..want(0, 0, false) };
        let view = View { nodes, in_flight: &in_flight, demand: &demand };
        assert_eq!(ranking.find(view, &want), place(view, &want).ok());
    };
    for mib in 1..2 * KINDS_MAX as u64 {
        query(&mut nodes, mib);
        nodes
            .reserve(id(1 + (mib % 4) as u8), Resources { memory_mib: 7, ..gib(0) }, None)
            .unwrap();
    }
    for change in 0..=CHANGES_MAX as u64 {
        nodes.release(id(1 + (change % 4) as u8), Resources { memory_mib: 1, ..gib(0) });
        query(&mut nodes, 1);
    }
    (1..2 * KINDS_MAX as u64).rev().for_each(|mib| query(&mut nodes, mib));
}
