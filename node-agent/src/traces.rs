//! The trace context of sandbox starts. A start joins the requester's trace if the control plane
//! passes one, and otherwise begins its own.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};
use towline_proto::ids::SandboxId;
use towline_telemetry::trace::{self, Span};

/// The parent span (`traceparent`) of each sandbox's start, for the sandbox's lifetime. Empty if
/// tracing is off.
#[derive(Debug, Default)]
pub struct Traces(Mutex<BTreeMap<SandboxId, String>>);

impl Traces {
    /// Sets the parent span of the sandbox's next start. An empty `traceparent` clears it.
    pub fn set_parent(&self, sandbox: SandboxId, traceparent: String) {
        if traceparent.is_empty() {
            self.forget(sandbox);
        } else if trace::is_recorded() {
            self.lock().insert(sandbox, traceparent);
        }
    }

    /// Begins a span of the sandbox's start. Without a parent, the first span becomes the parent of
    /// later ones.
    pub fn step(&self, name: &str, sandbox: SandboxId) -> Span {
        if !trace::is_recorded() {
            return Span::default();
        }
        let mut traces = self.lock();
        let asked = traces.get(&sandbox).map_or("", String::as_str);
        let step = Span::with_remote_parent(name, asked).with_attribute("sandbox", sandbox);
        traces.entry(sandbox).or_insert_with(|| step.traceparent());
        step
    }

    /// Removes a sandbox's trace context.
    pub fn forget(&self, sandbox: SandboxId) {
        self.lock().remove(&sandbox);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<SandboxId, String>> {
        self.0.lock()
    }
}
