//! The usage as Prometheus metrics. The number of series is bounded.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use towline_proto::v1::SandboxUsage;
use towline_telemetry::metrics::{Kind, Metrics};

use super::ledger::{Ledger, Totals};

/// Maximum number of sandboxes with series of their own: those with the most CPU time.
const SANDBOXES_MAX: usize = 100;

/// A metric's name without its prefix, its help text and its value.
type Figure<T> = (&'static str, &'static str, fn(&T) -> f64);

const GAUGES: [Figure<SandboxUsage>; 3] = [
    ("memory_bytes", "Resident memory", |it| it.memory_bytes as f64),
    ("disk_bytes", "Space taken by writable disks", |it| it.disk_bytes as f64),
    ("gpus", "Allocated GPUs", |it| it.gpus_milli as f64 / 1000.0),
];
const SANDBOX_COUNTERS: [Figure<SandboxUsage>; 2] = [
    ("cpu_seconds", "CPU time", |it| Duration::from_millis(it.cpu_ms).as_secs_f64()),
    ("network_bytes", "Bytes of outbound connections", |it| it.network_bytes as f64),
];
const PROJECT_COUNTERS: [Figure<Totals>; 3] = [
    ("cpu_seconds", "CPU time", |it| it.cpu.as_secs_f64()),
    ("network_bytes", "Bytes of outbound connections", |it| it.network_bytes as f64),
    ("gpu_seconds", "Time for which GPUs were allocated", |it| it.gpu.as_secs_f64()),
];

pub(super) fn add(ledger: &Ledger, all: &mut Metrics) {
    add_projects(ledger, all);

    let mut rows: Vec<_> = ledger.rows().collect();
    rows.sort_by_key(|(_, row)| Reverse(row.cpu_ms));
    let omitted = rows.len().saturating_sub(SANDBOXES_MAX) as u64;
    all.gauge("node_unlisted_sandboxes", "Running sandboxes without usage series", omitted);
    rows.truncate(SANDBOXES_MAX);

    let gauges = GAUGES.map(|figure| (Kind::Gauge, figure));
    let counters = SANDBOX_COUNTERS.map(|figure| (Kind::Counter, figure));
    for (kind, (name, help, value)) in gauges.into_iter().chain(counters) {
        let series = rows.iter().map(|(subject, row)| {
            let id = towline_proto::ids::SandboxId::try_from(&row.sandbox_id[..]);
            let id = id.map(|id| id.to_string()).unwrap_or_default();
            let project = subject.project.clone();
            let name = subject.name.clone();
            (vec![("project", project), ("sandbox", name), ("id", id)], value(row))
        });
        all.family(&format!("sandbox_{name}"), help, kind, series);
    }
}

fn add_projects(ledger: &Ledger, all: &mut Metrics) {
    for (name, help, value) in PROJECT_COUNTERS {
        let series =
            ledger.projects().iter().map(|(project, it)| (project_label(project), value(it)));
        all.family(&format!("project_{name}"), help, Kind::Counter, series);
    }

    for (name, help, value) in GAUGES {
        let mut sums: BTreeMap<_, f64> = ledger.projects().keys().map(|it| (it, 0.0)).collect();
        for (subject, row) in ledger.rows() {
            *sums.entry(&subject.project).or_default() += value(row);
        }
        let series = sums.into_iter().map(|(project, sum)| (project_label(project), sum));
        all.family(&format!("project_{name}"), help, Kind::Gauge, series);
    }
}

fn project_label(project: &str) -> Vec<(&'static str, String)> {
    vec![("project", project.to_owned())]
}
