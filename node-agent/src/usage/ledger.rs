//! Turns samples into each sandbox's usage and each project's totals. Sans-IO.

use std::collections::BTreeMap;
use std::time::Duration;

use towline_proto::ids::SandboxId;
use towline_proto::v1::SandboxUsage;

/// Maximum number of projects with totals of their own.
const PROJECTS_MAX: usize = 200;
/// The name under which further projects are counted. No project can have it.
const OTHER_PROJECTS: &str = "(other)";

/// The facts about a sandbox that do not change during a run.
#[derive(Debug, Clone)]
pub(super) struct RunFacts {
    pub(super) name: String,
    pub(super) project: String,
    pub(super) gpus_milli: u64,
}

/// One measurement. `cpu` and `network_bytes` are totals of the run.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Sample {
    /// The time on the boot clock.
    pub(super) at: Duration,
    pub(super) unix: Duration,
    pub(super) cpu: Duration,
    pub(super) memory_bytes: u64,
    pub(super) disk_bytes: u64,
    pub(super) network_bytes: u64,
}

/// A project's usage since the node agent started, including that of sandboxes that have ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) cpu: Duration,
    pub(super) network_bytes: u64,
    /// The time for which whole GPUs were allocated.
    pub(super) gpu: Duration,
}

#[derive(Debug)]
struct Run {
    subject: RunFacts,
    /// `None` for an adopted run, whose first sample is only a baseline.
    previous: Option<Sample>,
    row: Option<SandboxUsage>,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    runs: BTreeMap<SandboxId, Run>,
    projects: BTreeMap<String, Totals>,
}

impl Ledger {
    pub(super) fn start(&mut self, sandbox: SandboxId, mut subject: RunFacts, now: Duration) {
        if self.projects.len() >= PROJECTS_MAX && !self.projects.contains_key(&subject.project) {
            subject.project = OTHER_PROJECTS.into();
        }
        self.projects.entry(subject.project.clone()).or_default();
        let previous = Some(Sample { at: now, ..Sample::default() });
        self.runs.insert(sandbox, Run { subject, previous, row: None });
    }

    /// Notes the bytes of the run that a woken sandbox continues.
    pub(super) fn already_counted(&mut self, sandbox: SandboxId, network_bytes: u64) {
        if let Some(first) = self.runs.get_mut(&sandbox).and_then(|run| run.previous.as_mut()) {
            first.network_bytes = network_bytes;
        }
    }

    pub(super) fn adopted(&mut self, sandbox: SandboxId) {
        if let Some(run) = self.runs.get_mut(&sandbox) {
            run.previous = None;
        }
    }

    pub(super) fn end(&mut self, sandbox: SandboxId) {
        self.runs.remove(&sandbox);
    }

    pub(super) fn record(&mut self, sandbox: SandboxId, mut sample: Sample) {
        let Some(run) = self.runs.get_mut(&sandbox) else { return };
        let previous = run.previous.unwrap_or(sample);
        // A process that ends during the walk of /proc can be missed once.
        sample.cpu = sample.cpu.max(previous.cpu);
        let elapsed = sample.at.saturating_sub(previous.at);
        let cpu = sample.cpu - previous.cpu;

        let totals = self.projects.entry(run.subject.project.clone()).or_default();
        totals.cpu += cpu;
        totals.network_bytes += sample.network_bytes.saturating_sub(previous.network_bytes);
        totals.gpu += Duration::from_micros(millis(elapsed) * run.subject.gpus_milli);
        run.previous = Some(sample);

        // The first sample includes the time that the VMM used before the run began.
        let rate = if run.row.is_some() {
            (millis(cpu) * 1000).checked_div(millis(elapsed))
        } else {
            None
        };
        run.row = Some(SandboxUsage {
            sandbox_id: sandbox.to_vec(),
            unix_ms: millis(sample.unix),
            cpu_ms: millis(sample.cpu),
            cpu_milli: rate.unwrap_or(0),
            memory_bytes: sample.memory_bytes,
            disk_bytes: sample.disk_bytes,
            network_bytes: sample.network_bytes,
            gpus_milli: run.subject.gpus_milli,
        });
    }

    /// Returns the running sandboxes that have been measured.
    pub(super) fn rows(&self) -> impl Iterator<Item = (&RunFacts, &SandboxUsage)> {
        self.runs.values().filter_map(|run| Some((&run.subject, run.row.as_ref()?)))
    }

    pub(super) fn projects(&self) -> &BTreeMap<String, Totals> {
        &self.projects
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sandbox(number: u8) -> SandboxId {
        SandboxId::try_from(&[number; 16][..]).unwrap()
    }

    fn subject(project: &str) -> RunFacts {
        RunFacts { name: "web".into(), project: project.into(), gpus_milli: 500 }
    }

    fn sample(at_s: u64, cpu_s: u64, network_bytes: u64) -> Sample {
        let at = Duration::from_secs(at_s);
        let cpu = Duration::from_secs(cpu_s);
        Sample { at, cpu, network_bytes, ..Sample::default() }
    }

    #[test]
    fn a_project_keeps_the_usage_of_ended_runs() {
        let mut ledger = Ledger::default();
        for start in [10, 100] {
            ledger.start(sandbox(1), subject("a"), Duration::from_secs(start));
            ledger.record(sandbox(1), sample(start + 2, 1, 10));
            assert_eq!(ledger.rows().next().unwrap().1.cpu_milli, 0);
            ledger.record(sandbox(1), sample(start + 4, 4, 30));
            assert_eq!(ledger.rows().next().unwrap().1.cpu_milli, 1500);
            ledger.end(sandbox(1));
        }
        assert_eq!(ledger.rows().count(), 0);
        let cpu = Duration::from_secs(8);
        let gpu = Duration::from_secs(4);
        assert_eq!(ledger.projects["a"], Totals { cpu, network_bytes: 60, gpu });
    }

    #[test]
    fn usage_is_never_counted_twice() {
        let mut ledger = Ledger::default();
        ledger.start(sandbox(1), subject("a"), Duration::ZERO);
        ledger.adopted(sandbox(1));
        for (at, cpu) in [(1, 500), (2, 490), (3, 501)] {
            ledger.record(sandbox(1), sample(at, cpu, 7));
        }
        assert_eq!(ledger.projects["a"].cpu, Duration::from_secs(1));
        assert_eq!(ledger.projects["a"].network_bytes, 0);
        assert_eq!(ledger.rows().next().unwrap().1.cpu_ms, 501_000);
    }

    #[test]
    fn projects_beyond_the_limit_share_one_entry() {
        let mut ledger = Ledger::default();
        for number in 0..250 {
            ledger.start(sandbox(number), subject(&number.to_string()), Duration::ZERO);
            ledger.record(sandbox(number), sample(1, 1, 0));
        }
        assert_eq!(ledger.projects.len(), PROJECTS_MAX + 1);
        assert_eq!(ledger.projects[OTHER_PROJECTS].cpu, Duration::from_secs(50));
    }
}
