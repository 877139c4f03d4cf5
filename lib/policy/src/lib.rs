//! Policies: what a sandbox may reach, read and spend. The control plane validates documents with
//! this crate, the node enforces its decisions, and the client applies its file rules.
//!
//! Reading order:
//! - [`Host`] and [`Pattern`]: destinations and the patterns that match them.
//! - [`Document`]: a policy or a ceiling, with its [`Files`] and [`Limits`].
//! - [`HostList`]: the destinations that a document can include by name.
//! - [`Rules`]: all documents and allowances of one sandbox. [`Rules::decide`] returns a
//!   [`Decision`], and [`Rules::decide_mcp`] an [`McpDecision`].
//! - [`ImageRules`] and [`PatchClock`]: the conditions for a sandbox's image, and their deadlines.
//! - [`placeholder`] and [`check_secret`]: the syntax of secrets.
//! - [`EventWatch`]: the rules on a sandbox's events.
//! - [`suggest()`]: a draft policy from past decisions.
//!
//! Invariants: deny beats allow, a ceiling only narrows, and time is always an argument.

mod built_in;
mod decision;
mod document;
mod events;
mod files;
mod findings;
mod host;
mod http;
mod images;
mod include;
mod isolation;
mod layer;
mod limits;
mod lists;
mod mcp;
mod patch_clock;
mod pattern;
mod rules;
mod secret;
mod spelling;
mod suggest;

pub use built_in::{BUILT_IN, NameError, built_in, check_policy_name};
pub use decision::{Decision, Inspect, Origin, Request, Verdict};
pub use document::{DOCUMENT_MAX, Document, DocumentError, RULES_MAX};
pub use events::{EventAction, EventWatch};
pub use files::Files;
#[doc(hidden)] // internal
pub use findings::{FindingClass, advise_on_finding, origin_name};
pub use host::{Host, HostError, carried_addresses};
#[doc(hidden)] // internal
pub use images::uses_advisory_details;
pub use images::{ImageRules, Requirement, Signer};
pub use include::includes_lists;
#[doc(hidden)] // internal
pub use isolation::{requires_vm, without_isolation};
pub use limits::Limits;
pub use lists::{HOST_LISTS, HostList, UnknownList};
pub use mcp::McpDecision;
pub use patch_clock::{PatchClock, describe_finding, severity_name};
pub use pattern::{Pattern, PatternError};
pub use rules::{Rules, RulesError};
#[doc(hidden)] // internal
pub use secret::{AWS_KEY_HEADER, is_aws_key};
pub use secret::{
    PLACEHOLDER_PREFIX, SECRET_HOSTS_MAX, SECRET_VALUE_MAX, SecretError, SecretHeader,
    check_secret, check_secret_name, check_secret_value, placeholder, secret_host,
};
pub use suggest::suggest;

/// Maximum number of characters of an input that a message quotes.
const EXCERPT_MAX: usize = 80;

/// Returns the start of an untrusted text, without control characters.
fn excerpt(text: &str) -> String {
    let mut characters = text.chars().map(|c| if c.is_control() { '?' } else { c });
    let mut start: String = characters.by_ref().take(EXCERPT_MAX).collect();
    start.extend(characters.next().map(|_| '…'));
    start
}
