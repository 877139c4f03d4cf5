//! Propagates a request's trace context to the node that acts on it. The core sends the node its
//! directive in the same step in which it responds to the request.
//!
//! The context is neither replicated nor stored, so a resent directive has none.

use std::collections::BTreeMap;

use towline_control_core::{Answer, Refusal};
use towline_proto::v1::{NodeDirective, Sandbox, node_directive::Directive};

/// The `traceparent` of each sandbox that a traced request changed in the current step.
#[derive(Debug, Default)]
pub(crate) struct Traces(BTreeMap<Vec<u8>, String>);

impl Traces {
    /// Starts a new step.
    pub(crate) fn begin(&mut self) {
        self.0.clear();
    }

    /// Records the sandboxes in a response. `traceparent` is empty for an untraced request.
    pub(crate) fn answered(&mut self, traceparent: &str, answer: &Result<Answer, Refusal>) {
        if traceparent.is_empty() {
            return;
        }
        let sandboxes: &[Sandbox] = match answer {
            Ok(Answer::Sandbox(sandbox)) => std::slice::from_ref(sandbox),
            Ok(Answer::Several(sandboxes)) => sandboxes,
            _ => &[],
        };
        for sandbox in sandboxes {
            self.0.insert(sandbox.id.clone(), traceparent.to_owned());
        }
    }

    /// Adds the trace context of the originating request to a directive.
    pub(crate) fn annotate(&self, directive: &mut NodeDirective) {
        if let Some(Directive::Desired(desired)) = &directive.directive
            && let Some(traceparent) = self.0.get(&desired.sandbox_id)
        {
            directive.traceparent.clone_from(traceparent);
        }
    }
}

#[cfg(test)]
mod tests {
    use towline_proto::v1::DesiredSandbox;

    use super::*;

    #[test]
    fn directive_carries_the_trace_of_its_own_request() {
        let mut traces = Traces::default();
        let made = |id: u8| Sandbox { id: vec![id], ..Default::default() };
        traces.answered("one", &Ok(Answer::Sandbox(Box::new(made(1)))));
        traces.answered("two", &Ok(Answer::Several(vec![made(2), made(3)])));
        traces.answered("", &Ok(Answer::Sandbox(Box::new(made(4)))));
        let context_of = |traces: &Traces, id: u8| {
            let desired = DesiredSandbox { sandbox_id: vec![id], ..Default::default() };
            let directive = Some(Directive::Desired(desired));
            let mut directive = NodeDirective { directive, ..Default::default() };
            traces.annotate(&mut directive);
            directive.traceparent
        };
        assert_eq!([1, 2, 3, 4].map(|id| context_of(&traces, id)), ["one", "two", "two", ""]);
        traces.begin();
        assert_eq!(context_of(&traces, 1), "");
    }
}
