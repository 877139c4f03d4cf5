//! Scheduler throughput: placement decisions on one core, without the log or the network.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use towline_control_core::scheduler::fragmentation::Demand;
use towline_control_core::scheduler::placement::{Requirements, View};
use towline_control_core::scheduler::ranking::Ranking;
use towline_control_core::{Resources, State};
use towline_proto::v1::{self, Command, CommandBatch, Isolation, command::What};

use crate::Row;
use crate::stats::{median, ms, percentile};

const NODES: usize = 5000;
const DECISIONS: usize = 200_000;
const GOAL_SAME: f64 = 50_000.0;
const GOAL_MIXED: f64 = 10_000.0;
/// Maximum growth in the cost of a decision with 100 times as many nodes.
const GOAL_GROWTH: f64 = 3.0;
/// Size of a gang, and the number of gangs placed.
const GANG: usize = 64;
const GANGS: usize = 2000;
const GOAL_GANG: Duration = Duration::from_millis(2);

pub(crate) fn measure() -> anyhow::Result<Vec<Row>> {
    let same = [shape(1, 2)];
    let mixed: Vec<v1::Shape> =
        (0..100).map(|kind| shape(1 + kind % 10, 1 + u64::from(kind) / 3)).collect();

    let identical = per_second(NODES, &same)?;
    let various = per_second(NODES, &mixed)?;
    let few = per_second(100, &mixed)?;
    let many = per_second(10_000, &mixed)?;
    let gangs = gangs()?;
    let slowest = percentile(&gangs, 0.99);

    Ok(vec![
        Row {
            label: "placement decisions among 5,000 nodes, identical requests, one core",
            goal: "≥ 50,000 a second",
            measured: format!("{identical:.0} a second"),
            met: identical >= GOAL_SAME,
        },
        Row {
            label: "the same with 100 request shapes",
            goal: "≥ 10,000 a second",
            measured: format!("{various:.0} a second"),
            met: various >= GOAL_MIXED,
        },
        Row {
            label: "cost of a decision with 100 shapes: 10,000 nodes against 100",
            goal: "grows at most with the logarithm (≤ 3 ×)",
            measured: format!("{:.1} ×", few / many),
            met: few / many <= GOAL_GROWTH,
        },
        Row {
            label: "placing a gang of 64 among 5,000 nodes",
            goal: "p99 ≤ 2 ms",
            measured: format!("p50 {}, p99 {}", ms(median(&gangs)), ms(slowest)),
            met: slowest <= GOAL_GANG,
        },
    ])
}

fn shape(cpus: u32, gib: u64) -> v1::Shape {
    v1::Shape { cpus, memory_mib: gib << 10, disk_mib: 1 << 10, processes_max: 0 }
}

fn want(shape: v1::Shape) -> Requirements {
    Requirements { shape, isolation: Isolation::Vm, ..Requirements::default() }
}

/// Returns the placement rate. The cluster is emptied whenever it fills, which is not timed.
fn per_second(nodes: usize, shapes: &[v1::Shape]) -> anyhow::Result<f64> {
    let state = cluster(nodes);
    let demand = Demand::default();
    let mut ranking = Ranking::default();
    let mut reserved = BTreeMap::new();
    let mut took = Duration::ZERO;
    let mut placed = 0;

    while placed < DECISIONS {
        let began = Instant::now();
        for shape in shapes.iter().cycle() {
            let want = want(*shape);
            let view = View { nodes: &state.nodes, in_flight: &reserved, demand: &demand };
            let Some(placement) = ranking.find(view, &want) else { break };
            let usage: &mut Resources = reserved.entry(placement.node).or_default();
            *usage = usage.plus(placement.takes);
            ranking.note(placement.node);
            placed += 1;
            if placed == DECISIONS {
                break;
            }
        }
        took += began.elapsed();

        anyhow::ensure!(!reserved.is_empty(), "nothing fits an empty cluster");
        for node in std::mem::take(&mut reserved).into_keys() {
            ranking.note(node);
        }
    }
    Ok(placed as f64 / took.as_secs_f64())
}

/// Returns a state with nodes of three sizes.
fn cluster(nodes: usize) -> State {
    let mut commands = Vec::new();
    for number in 0..nodes {
        let size = [1, 2, 4][number % 3];
        let capacity = v1::Capacity { cpus: 32 * size, memory_mib: 128 << 10, disk_mib: 1 << 20 };
        let driver = v1::Driver { isolation: Isolation::Vm.into(), ..Default::default() };
        let node = v1::RegisterNode {
            name: format!("n{number}"),
            capacity: Some(capacity),
            drivers: vec![driver],
            ..Default::default()
        };
        commands.push(register(number, node));
    }

    let mut state = State::default();
    state.apply(&CommandBatch { version: 1, now_ms: 1, commands, audit: vec![] });
    state
}

/// Returns the log command that registers a node.
pub(super) fn register(number: usize, node: v1::RegisterNode) -> Command {
    let id = (number as u128 + 1).to_be_bytes().to_vec();
    let command = v1::RegisterNodeCommand { id, node: Some(node) };
    Command { idempotency: None, what: Some(What::RegisterNode(command)) }
}

/// Returns the time taken to place each gang. Consecutive gangs have different shapes.
fn gangs() -> anyhow::Result<Vec<Duration>> {
    let state = cluster(NODES);
    let demand = Demand::default();
    let mut ranking = Ranking::default();
    let mut reserved = BTreeMap::<_, Resources>::new();
    let mut took = Vec::new();

    for number in 0..GANGS {
        let kind = u32::try_from(number % 20)?;
        let want = want(shape(1 + kind, 1 + u64::from(kind)));

        let began = Instant::now();
        let mut members = Vec::new();
        for _ in 0..GANG {
            let view = View { nodes: &state.nodes, in_flight: &reserved, demand: &demand };
            let placement = ranking.find(view, &want).context("no room for a gang")?;
            let usage = reserved.entry(placement.node).or_default();
            *usage = usage.plus(placement.takes);
            ranking.note(placement.node);
            members.push(placement);
        }
        took.push(began.elapsed());

        // Release most gangs, so that the cluster does not fill.
        if number % 8 != 0 {
            for placement in members {
                let usage = reserved.entry(placement.node).or_default();
                *usage = usage.minus(placement.takes);
                ranking.note(placement.node);
            }
        }
    }
    Ok(took)
}
