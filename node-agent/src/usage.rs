//! Resource usage by sandbox and project. Every figure is measured on the host, so a guest has no
//! say in it.

mod ledger;
mod metrics;

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use towline_node_core::Assignment;
use towline_proto::ids::SandboxId;
use towline_proto::v1::UsageReport;
use towline_system::time::unix_time;

use crate::access::meter::Meter;
use crate::access::procfs::Processes;
use crate::crashes;
use crate::host::boottime;
use crate::vm::Vm;
use ledger::{Ledger, RunFacts, Sample};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// The sources of one sandbox's figures.
#[derive(Debug, Clone)]
pub(crate) struct Probe {
    pub(crate) vm: Weak<Vm>,
    pub(crate) network: Arc<Meter>,
    pub(crate) disk: PathBuf,
}

impl Probe {
    /// Returns `None` once the VM has ended. Blocks.
    fn sample(&self, processes: &mut Processes) -> Option<Sample> {
        let vm = self.vm.upgrade().filter(|vm| vm.is_running())?;
        let used = processes.used(vm.identity().pid, vm.is_process_sandbox())?;
        Some(Sample {
            at: boottime(),
            unix: unix_time(),
            cpu: used.cpu,
            memory_bytes: used.memory_bytes,
            disk_bytes: self.disk.metadata().map_or(0, |disk| disk.blocks() * BLOCK_BYTES),
            network_bytes: self.network.bytes(),
        })
    }
}

/// The usage of this node's sandboxes.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    /// Locked during a measurement, so that samples reach the ledger in order.
    measuring: Mutex<()>,
    state: Mutex<State>,
    report: watch::Sender<UsageReport>,
}

#[derive(Debug, Default)]
struct State {
    probes: BTreeMap<SandboxId, Probe>,
    ledger: Ledger,
}

impl Usage {
    /// Begins to measure a run of a sandbox.
    pub(crate) fn track(&self, assignment: &Assignment, probe: Probe) {
        let subject = RunFacts {
            name: assignment.spec.name.clone(),
            project: assignment.project.clone(),
            gpus_milli: assignment.gpus.iter().map(|part| u64::from(part.milli)).sum(),
        };
        let mut state = self.state();
        state.ledger.start(assignment.sandbox, subject, boottime());
        state.ledger.already_counted(assignment.sandbox, probe.network.bytes());
        state.probes.insert(assignment.sandbox, probe);
    }

    /// Notes that an earlier node agent started the run, and has counted its usage so far.
    pub(crate) fn adopted(&self, sandbox: SandboxId) {
        self.state().ledger.adopted(sandbox);
    }

    /// Measures a sandbox that is about to end, so that its project is charged for its last seconds.
    pub(crate) fn settle(self: &Arc<Self>, sandbox: SandboxId) -> tokio::task::JoinHandle<()> {
        let usage = Arc::clone(self);
        crashes::spawn_blocking(move || usage.measure(&[sandbox]))
    }

    pub(crate) fn reports(&self) -> watch::Receiver<UsageReport> {
        self.report.subscribe()
    }

    /// Measures all sandboxes at an interval.
    pub(crate) async fn monitor(self: Arc<Self>) -> ! {
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            let sandboxes: Vec<SandboxId> = self.state().probes.keys().copied().collect();
            if !sandboxes.is_empty() {
                let usage = Arc::clone(&self);
                // The task fails only when the node agent stops.
                let _ = crashes::spawn_blocking(move || usage.measure(&sandboxes)).await;
            }

            let sandboxes = self.state().ledger.rows().map(|(_, row)| row.clone()).collect();
            let new = UsageReport { sandboxes };
            self.report.send_if_modified(|old| std::mem::replace(old, new) != *old);
        }
    }

    pub(crate) fn add_metrics(&self, all: &mut towline_telemetry::metrics::Metrics) {
        metrics::add(&self.state().ledger, all);
    }

    fn measure(&self, sandboxes: &[SandboxId]) {
        let _measuring = self.measuring.lock();
        let mut processes = Processes::default();
        sandboxes.iter().for_each(|sandbox| self.measure_one(*sandbox, &mut processes));
    }

    fn measure_one(&self, sandbox: SandboxId, processes: &mut Processes) {
        let Some(probe) = self.state().probes.get(&sandbox).cloned() else { return };
        let sample = probe.sample(processes);
        let mut state = self.state();
        // Another run may have begun in the meantime.
        if state.probes.get(&sandbox).is_none_or(|current| !current.vm.ptr_eq(&probe.vm)) {
            return;
        }
        match sample {
            Some(sample) => state.ledger.record(sandbox, sample),
            None => {
                state.probes.remove(&sandbox);
                state.ledger.end(sandbox);
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}
