//! Which trace the start of a sandbox belongs to: that of whoever asked for it, where the control plane names
//! one, else one of its own.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use towline_link::trace::{self, Step};
use towline_proto::ids::SandboxId;

/// The step that each sandbox is started from (`traceparent`), as long as there is the sandbox. Empty where
/// nothing is exported.
#[derive(Debug, Default)]
pub struct Traces(Mutex<BTreeMap<SandboxId, String>>);

impl Traces {
    /// Somebody wants it to run, from this step or from none.
    pub fn set_parent(&self, sandbox: SandboxId, traceparent: String) {
        if traceparent.is_empty() {
            self.forget(sandbox);
        } else if trace::is_recorded() {
            self.lock().insert(sandbox, traceparent);
        }
    }

    /// Begins a step of its start. The first one of a trace of its own is where the next ones belong.
    pub fn step(&self, name: &str, sandbox: SandboxId) -> Step {
        if !trace::is_recorded() {
            return Step::default();
        }
        let mut traces = self.lock();
        let asked = traces.get(&sandbox).map_or("", String::as_str);
        let step = Step::asked(name, asked).with("sandbox", sandbox);
        traces.entry(sandbox).or_insert_with(|| step.traceparent());
        step
    }

    /// It is gone.
    pub fn forget(&self, sandbox: SandboxId) {
        self.lock().remove(&sandbox);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<SandboxId, String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
