//! GPU allocation ratio: the share of GPUs that can be allocated before fragmentation makes the
//! rest unusable.
//!
//! The nodes and tasks come from Alibaba's production trace cluster-trace-gpu-v2023 (openb; Weng et
//! al., "Beware of Fragmentation", USENIX ATC 2023), and the method is the paper's: tasks are drawn
//! at random and placed one by one, and none ends, until the requested GPUs reach a target.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use towline_control_core::scheduler::fragmentation::Demand;
use towline_control_core::scheduler::placement::{Requirements, View};
use towline_control_core::scheduler::ranking::Ranking;
use towline_control_core::{Resources, State};
use towline_proto::v1::{self, CommandBatch, Isolation};

use super::decisions::register;
use crate::Row;

/// The variable that names the directory of the trace, and its default. The trace is not part of the
/// repository.
const DATA_VARIABLE: &str = "TOWLINE_OPENB";
const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../shared/data/openb");
const NODE_LIST: &str = "openb_node_list_gpu_node.csv";
const SEEDS: std::ops::RangeInclusive<u64> = 42..=51;
/// Number of copies of the trace's nodes, to reach about 5,000.
const COPIES: usize = 4;

/// A task of the trace. CPUs are in millicores, as in the trace.
#[derive(Clone)]
struct Task {
    want: Requirements,
    milli: u64,
}

/// A figure of a task list: its label, its goal, the least value that meets it, and its measure.
type Figure = (&'static str, &'static str, f64, Measure);

#[derive(Clone, Copy)]
enum Measure {
    AtFull,
    AtEnd,
    Rate,
}

const DEFAULT: &[Figure] = &[
    (
        "GPUs allocated when demand equals capacity (openb, 10 seeds)",
        "≥ 95.2 % (FGD: 95.23 %)",
        95.2,
        Measure::AtFull,
    ),
    ("the same when demand is 1.3 times capacity", "≥ 95.4 % (FGD: 95.39 %)", 95.4, Measure::AtEnd),
    (
        "placement decisions for those tasks among 4,852 nodes, one core",
        "≥ 10,000 a second",
        10_000.0,
        Measure::Rate,
    ),
];
const WITH_MODELS: &[Figure] = &[
    (
        "GPUs allocated when a third of the tasks name models (gpuspec33), demand equals capacity",
        "≥ 87.84 % (FGD)",
        87.84,
        Measure::AtFull,
    ),
    ("gpuspec33 when demand is 1.3 times capacity", "≥ 94.55 % (FGD)", 94.55, Measure::AtEnd),
    (
        "placement decisions for gpuspec33 among 4,852 nodes, one core",
        "≥ 10,000 a second",
        10_000.0,
        Measure::Rate,
    ),
];
const WITH_MANY_GPUS: &[Figure] = &[(
    "GPUs allocated with many multi-GPU tasks (multigpu50), demand is 1.3 times capacity",
    "≥ 97.2 % (FGD)",
    97.2,
    Measure::AtEnd,
)];
const WITH_SHARES: &[Figure] = &[(
    "GPUs allocated when all tasks share GPUs (gpushare100), demand is 1.3 times capacity",
    "≥ 86.9 % (FGD)",
    86.9,
    Measure::AtEnd,
)];
const LISTS: [(&str, &[Figure]); 4] = [
    ("default", DEFAULT),
    ("gpuspec33", WITH_MODELS),
    ("multigpu50", WITH_MANY_GPUS),
    ("gpushare100", WITH_SHARES),
];

#[expect(clippy::print_stderr, reason = "skipped benchmarks are reported")]
pub(crate) fn measure() -> anyhow::Result<Vec<Row>> {
    let data = std::env::var_os(DATA_VARIABLE).map_or_else(|| DATA.into(), PathBuf::from);
    let mut rows = Vec::new();
    for (name, figures) in LISTS {
        let files = [data.join(NODE_LIST), data.join(format!("openb_pod_list_{name}.csv"))];
        if let Some(missing) = files.iter().find(|file| !file.is_file()) {
            eprintln!(
                "SKIPPED: GPU allocation for `{name}`: {} is missing; set {DATA_VARIABLE} to the \
                 directory of the openb trace",
                missing.display()
            );
            continue;
        }

        let nodes = nodes(&files[0])?;
        let tasks = tasks(&files[1])?;
        let runs: Vec<Run> = SEEDS.map(|seed| fill(&nodes, 1, &tasks, seed)).collect();
        for &(label, goal, least, measure) in figures {
            let (value, measured) = match measure {
                Measure::AtFull => mean_percent(&runs, |run| run.at_full),
                Measure::AtEnd => mean_percent(&runs, |run| run.at_end),
                Measure::Rate => {
                    let large = fill(&nodes, COPIES, &tasks, *SEEDS.start());
                    let rate = large.decisions as f64 / large.took.as_secs_f64();
                    (rate, format!("{rate:.0} a second"))
                }
            };
            rows.push(Row { label, goal, measured, met: value >= least });
        }
    }
    Ok(rows)
}

/// Returns the mean of a percentage over all runs, and its text.
fn mean_percent(runs: &[Run], percentage: fn(&Run) -> f64) -> (f64, String) {
    let mean = runs.iter().map(percentage).sum::<f64>() / runs.len() as f64;
    (mean, format!("{mean:.2} %"))
}

struct Run {
    /// Allocated GPUs, as a percentage of all GPUs.
    at_full: f64,
    at_end: f64,
    decisions: usize,
    took: Duration,
}

fn lines(path: &Path) -> anyhow::Result<Vec<Vec<String>>> {
    let text = std::fs::read_to_string(path).with_context(|| path.display().to_string())?;
    Ok(text.lines().skip(1).map(|line| line.split(',').map(str::to_owned).collect()).collect())
}

fn nodes(path: &Path) -> anyhow::Result<Vec<v1::RegisterNode>> {
    lines(path)?.iter().map(|line| parse_node(line)).collect()
}

fn parse_node(line: &[String]) -> anyhow::Result<v1::RegisterNode> {
    let [name, cpus, memory_mib, count, model] = line else {
        anyhow::bail!("a node row has {} fields", line.len());
    };
    let cpus = cpus.parse()?;
    let memory_mib = memory_mib.parse()?;
    let gpus = (0..count.parse::<usize>()?).map(|id| v1::Gpu {
        id: id.to_string(),
        model: model.clone(),
        shared: true,
        ..Default::default()
    });

    let isolation = Isolation::Vm.into();
    Ok(v1::RegisterNode {
        name: name.clone(),
        capacity: Some(v1::Capacity { cpus, memory_mib, disk_mib: 1 << 30 }),
        drivers: vec![v1::Driver { isolation, gpu: true, ..Default::default() }],
        gpus: gpus.collect(),
        ..Default::default()
    })
}

fn tasks(path: &Path) -> anyhow::Result<Vec<Task>> {
    lines(path)?.iter().map(|line| parse_task(line)).collect()
}

fn parse_task(line: &[String]) -> anyhow::Result<Task> {
    let [_, cpus, memory_mib, count, share, rest @ ..] = line else {
        anyhow::bail!("a task row has {} fields", line.len());
    };
    let cpus = cpus.parse()?;
    let memory_mib = memory_mib.parse()?;
    let count: u32 = count.parse()?;
    let share_milli = if count == 1 { share.parse()? } else { 1000 };
    let models = rest
        .first()
        .map_or("", String::as_str)
        .split('|')
        .filter(|model| !model.is_empty())
        .map(str::to_owned);

    // A task asks either for whole GPUs or for a share of one.
    let (whole, share_milli) = if share_milli < 1000 { (0, share_milli) } else { (count, 0) };
    let gpus = v1::GpuRequest { count: whole, share_milli, models: models.collect(), all: false };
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
}

/// Places tasks until the requested GPUs are 1.3 times the cluster's.
fn fill(nodes: &[v1::RegisterNode], times: usize, tasks: &[Task], seed: u64) -> Run {
    let mut state = State::default();
    let copies = (0..times).flat_map(|copy| nodes.iter().map(move |node| (copy, node)));
    let commands = copies.enumerate().map(|(number, (copy, node))| {
        register(number, v1::RegisterNode { name: format!("{copy}-{}", node.name), ..node.clone() })
    });
    state.apply(&CommandBatch {
        version: 9,
        now_ms: 1,
        commands: commands.collect(),
        audit: vec![],
    });

    let total = nodes.iter().map(|node| node.gpus.len() as u64 * 1000).sum::<u64>() * times as u64;
    let mut ranking = Ranking::default();
    let mut demand = Demand::default();
    let mut reserved = BTreeMap::<_, Resources>::new();
    let mut random = seed;
    let mut requested = 0;
    let mut allocated = 0;
    let mut at_full = None;
    let mut decisions = 0;

    let began = Instant::now();
    while requested * 10 < total * 13 {
        let task = &tasks[draw(&mut random, tasks.len())];
        let view = View { nodes: &state.nodes, in_flight: &reserved, demand: &demand };
        decisions += 1;
        requested += task.milli;
        if let Some(placement) = ranking.find(view, &task.want) {
            let usage = reserved.entry(placement.node).or_default();
            *usage = usage.plus(placement.takes);
            ranking.note(placement.node);
            allocated += task.milli;
            if let Some(gpus) = &task.want.gpus {
                demand.note_placement(&state.nodes, gpus, &placement);
            }
        }

        if requested >= total {
            at_full.get_or_insert(allocated);
        }
    }

    let at_full = 100.0 * at_full.unwrap_or(allocated) as f64 / total as f64;
    let at_end = 100.0 * allocated as f64 / total as f64;
    Run { at_full, at_end, decisions, took: began.elapsed() }
}

/// SplitMix64 (Steele et al., 2014).
fn draw(state: &mut u64, below: usize) -> usize {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    usize::try_from((z ^ (z >> 31)) % below as u64).unwrap_or(0)
}
