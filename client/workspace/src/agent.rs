//! Coding agents: prepares a sandbox for the program that a data file describes.
//!
//! `definition` reads the files, `install` builds and caches the program, `settings` and `redact`
//! read the user's files without credentials, and `home` writes both into the sandbox.

pub mod definition;
mod home;
mod install;
pub mod launch;
pub mod plan;
mod redact;
mod settings;

use towline_proto::v1;
use towline_sdk::admin::Expect;
use towline_sdk::{ErrorKind, Reason, ids};

use crate::cluster::Cluster;
use crate::error::Result;

/// The policy of agents' sandboxes, unless the user selects another.
pub(crate) const POLICY: &str = "coding-agents";
const POLICY_DOCUMENT: &str = "\
# The default policy of `tow agent`. Each sandbox gets its agent's hosts as allowances.
[egress]
allow = []
";

/// Returns a new sandbox name that starts with `prefix`.
pub(crate) fn sandbox_name(prefix: &str) -> String {
    let [a, b, c] = ids::random();
    format!("{prefix}-{a:02x}{b:02x}{c:02x}")
}

/// Returns the name of the default policy, after creating it if the project lacks it.
pub(crate) async fn default_policy(cluster: &Cluster) -> Result<String> {
    let admin = cluster.admin();
    if admin.get::<v1::PolicySpec>(POLICY).await?.is_none() {
        let spec = v1::PolicySpec { document: POLICY_DOCUMENT.into() };
        match admin.put(POLICY, spec, Expect::Absent).await {
            // Another command has created the policy since the lookup.
            Err(error) if error.kind() == ErrorKind::Refused(Reason::AlreadyExists) => {}
            stored => drop(stored?),
        }
    }
    Ok(POLICY.into())
}
