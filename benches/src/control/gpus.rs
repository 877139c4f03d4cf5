//! GPU allocation ratio: the share of GPUs that can be allocated before fragmentation makes the
//! rest unusable.
//!
//! The nodes and tasks come from a production trace (openb; Weng et al., USENIX ATC 2023), and the
//! method is the paper's: tasks are drawn at random and placed one by one, and none ends, until the
//! requested GPUs reach a target.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use towline_control_core::scheduler::fragmentation::Demand;
use towline_control_core::scheduler::placement::{Requirements, View};
use towline_control_core::scheduler::ranking::Ranking;
use towline_control_core::{Resources, State};
use towline_proto::v1::{self, CommandBatch, Isolation};

use super::decisions::register;
use crate::Row;

/// Location of the trace, which is not part of the repository.
const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../shared/data/openb");
const SEEDS: std::ops::RangeInclusive<u64> = 42..=51;
/// Number of copies of the trace's nodes, to reach about 5,000.
const COPIES: usize = 4;

/// A task of the trace. CPUs are in millicores, as in the trace.
#[derive(Clone)]
struct Task {
    want: Requirements,
    milli: u64,
}

#[expect(clippy::print_stderr, reason = "skipped benchmarks are reported")]
pub(crate) fn measure() -> anyhow::Result<Vec<Row>> {
    if !Path::new(DATA).is_dir() {
        eprintln!("SKIPPED: GPU allocation: the openb trace is not in ../shared/data/openb");
        return Ok(Vec::new());
    }
    let (nodes, tasks) = (nodes()?, tasks()?);
    let runs: Vec<Run> = SEEDS.map(|seed| fill(&nodes, 1, &tasks, seed)).collect();
    let mean = |of: fn(&Run) -> f64| runs.iter().map(of).sum::<f64>() / runs.len() as f64;
    let (full, over) = (mean(|run| run.at_full), mean(|run| run.at_end));
    let large = fill(&nodes, COPIES, &tasks, *SEEDS.start());
    let rate = large.decisions as f64 / large.took.as_secs_f64();
    Ok(vec![
        Row {
            label: "GPUs allocated when demand equals capacity (openb, 10 seeds)",
            goal: "≥ 95.2 % (FGD: 95.23 %)",
            measured: format!("{full:.2} %"),
            met: full >= 95.2,
        },
        Row {
            label: "the same when demand is 1.3 times capacity",
            goal: "≥ 95.4 % (FGD: 95.39 %)",
            measured: format!("{over:.2} %"),
            met: over >= 95.4,
        },
        Row {
            label: "placement decisions for those tasks among 4,852 nodes, one core",
            goal: "≥ 10,000 a second",
            measured: format!("{rate:.0} a second"),
            met: rate >= 10_000.0,
        },
    ])
}

struct Run {
    /// Allocated GPUs, as a percentage of all GPUs.
    at_full: f64,
    at_end: f64,
    decisions: usize,
    took: Duration,
}

fn lines(file: &str) -> anyhow::Result<Vec<Vec<String>>> {
    let path = Path::new(DATA).join(file);
    let text = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    let fields = |line: &str| line.split(',').map(str::to_owned).collect();
    Ok(text.lines().skip(1).map(fields).collect())
}

fn nodes() -> anyhow::Result<Vec<v1::RegisterNode>> {
    let node = |line: Vec<String>| {
        let [name, cpus, memory_mib, count, model] = line.as_slice() else {
            anyhow::bail!("a node row has {} fields", line.len());
        };
        let (cpus, memory_mib) = (cpus.parse()?, memory_mib.parse()?);
        let gpu = |id: usize| v1::Gpu {
            id: id.to_string(),
            model: model.clone(),
            shared: true,
            ..Default::default()
        };
        let isolation = Isolation::Vm.into();
        Ok(v1::RegisterNode {
            name: name.clone(),
            capacity: Some(v1::Capacity { cpus, memory_mib, disk_mib: 1 << 30 }),
            drivers: vec![v1::Driver { isolation, gpu: true, ..Default::default() }],
            gpus: (0..count.parse()?).map(gpu).collect(),
            ..Default::default()
        })
    };
    lines("openb_node_list_gpu_node.csv")?.into_iter().map(node).collect()
}

fn tasks() -> anyhow::Result<Vec<Task>> {
    let task = |line: Vec<String>| {
        let [_, cpus, memory_mib, count, share, models, ..] = line.as_slice() else {
            anyhow::bail!("a task row has {} fields", line.len());
        };
        let (cpus, memory_mib) = (cpus.parse()?, memory_mib.parse()?);
        let count: u32 = count.parse()?;
        let share_milli = if count == 1 { share.parse()? } else { 1000 };
        let models = models.split('|').filter(|model| !model.is_empty()).map(str::to_owned);
        let (whole, share_milli) = if share_milli < 1000 { (0, share_milli) } else { (count, 0) };
        let gpus =
            v1::GpuRequest { count: whole, share_milli, models: models.collect(), all: false };
        let milli = if whole == 0 { share_milli } else { whole * 1000 };
        Ok(Task {
            want: Requirements {
                shape: v1::Shape { cpus, memory_mib, disk_mib: 1, processes_max: 0 },
                isolation: Isolation::Vm,
                gpus: (count != 0).then_some(gpus),
                ..Requirements::default()
            },
            milli: if count == 0 { 0 } else { milli.into() },
        })
    };
    lines("openb_pod_list_default.csv")?.into_iter().map(task).collect()
}

/// Places tasks until the requested GPUs are 1.3 times the cluster's.
fn fill(nodes: &[v1::RegisterNode], times: usize, tasks: &[Task], seed: u64) -> Run {
    let mut state = State::default();
    let copies = (0..times).flat_map(|copy| nodes.iter().map(move |node| (copy, node)));
    let commands = copies.enumerate().map(|(number, (copy, node))| {
        register(number, v1::RegisterNode { name: format!("{copy}-{}", node.name), ..node.clone() })
    });
    state.apply(&CommandBatch { version: 9, now_ms: 1, commands: commands.collect() });
    let total = nodes.iter().map(|node| node.gpus.len() as u64 * 1000).sum::<u64>() * times as u64;
    let (mut ranking, mut demand, mut reserved) =
        (Ranking::default(), Demand::default(), BTreeMap::<_, Resources>::new());
    let (mut random, mut requested, mut allocated, mut at_full) = (seed, 0, 0, None);
    let mut decisions = 0;
    let began = Instant::now();
    while requested * 10 < total * 13 {
        let task = &tasks[draw(&mut random, tasks.len())];
        let view = View { nodes: &state.nodes, in_flight: &reserved, demand: &demand };
        decisions += 1;
        requested += task.milli;
        if let Some(found) = ranking.find(view, &task.want) {
            let usage = reserved.entry(found.node).or_default();
            *usage = usage.plus(found.takes);
            ranking.note(found.node);
            allocated += task.milli;
        }
        if let Some(gpus) = &task.want.gpus {
            demand.note(&task.want.shape, gpus);
        }
        if requested >= total {
            at_full.get_or_insert(allocated);
        }
    }
    let percent = |allocated: u64| 100.0 * allocated as f64 / total as f64;
    let at_full = percent(at_full.unwrap_or(allocated));
    Run { at_full, at_end: percent(allocated), decisions, took: began.elapsed() }
}

/// SplitMix64 (Steele et al., 2014).
fn draw(state: &mut u64, below: usize) -> usize {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    usize::try_from((z ^ (z >> 31)) % below as u64).unwrap_or(0)
}
