//! The result of one run.

use crate::situations::Situations;

/// The statistics of a successful run.
#[derive(Debug, Clone, PartialEq)]
pub struct Report {
    /// A hash of the times of all events and of the replicated states, in order. A refactoring keeps it.
    pub trace: u64,
    /// Simulated milliseconds.
    pub time_ms: u64,
    /// The number of sandboxes whose state a client was told.
    pub acknowledged: usize,
    /// The dangerous situations that the run has reached.
    pub situations: Situations,
}

/// A broken invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The simulated time.
    pub time_ms: u64,
    /// A description of the violation.
    pub what: String,
    /// The events that have led to it, if the run has kept them.
    pub history: Vec<String>,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for line in &self.history {
            writeln!(f, "{line}")?;
        }
        write!(f, "{:8.3} s  VIOLATION: {}", self.time_ms as f64 / 1000.0, self.what)
    }
}
