//! Formatting of error chains, and their conversion to the core's [`Failure`].

use towline_node_core::Failure;

/// Formats an error and its sources on one line.
pub fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text.push_str(": ");
        text.push_str(&error.to_string());
        cause = error.source();
    }
    text
}

/// Returns a failure that a retry cannot fix.
pub(crate) fn permanent(reason: String) -> Failure {
    Failure { reason, transient: false }
}

/// Returns a failure that the core may retry.
pub(crate) fn transient(error: &dyn std::error::Error) -> Failure {
    Failure { reason: chain(error), transient: true }
}
