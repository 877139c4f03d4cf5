//! Tells the user when a sandbox has `process` isolation, and what that lacks. `spec/isolation.rs`
//! chooses the isolation to request.

use towline_proto::v1::{self, Isolation};
use towline_sdk::config::EMBEDDED;
use towline_sdk::{jobs, sandboxes};

use crate::cluster::Cluster;
use crate::error::{Failure, Result};
use crate::frontend::Reporter;

/// The next step if the embedded cluster has no GPUs.
const ALLOW_GPUS: &str = "to use this machine's GPUs, run `sudo systemctl enable --now \
    towline-node-helper@$(id -u)`, which amounts to giving your user root, and then `tow down`; if \
    you have done that, `tow doctor` shows what is missing";

/// Returns whether a sandbox shares its node's kernel.
#[doc(hidden)] // internal
pub fn is_process(sandbox: &v1::Sandbox) -> bool {
    sandbox.spec.as_ref().is_some_and(|spec| spec.isolation() == Isolation::Process)
}

/// Warns if a new sandbox has got `process` isolation without asking for it.
pub(crate) fn report(requested: &v1::SandboxSpec, created: &v1::Sandbox, reporter: &dyn Reporter) {
    if is_process(created) && requested.isolation() != Isolation::Process {
        warn(&sandboxes::name(created), reporter);
    }
}

/// Warns if a job, whose sandbox does not exist yet, will get `process` isolation without asking for it.
pub(crate) fn report_job(requested: Isolation, job: &v1::RunSet, reporter: &dyn Reporter) {
    let sandbox = job.spec.as_ref().and_then(|spec| spec.sandbox.as_ref());
    let is_process = sandbox.is_some_and(|spec| spec.isolation() == Isolation::Process);
    if is_process && requested != Isolation::Process {
        warn(&jobs::name(job), reporter);
    }
}

fn warn(name: &str, reporter: &dyn Reporter) {
    reporter.warning(format!(
        "{name} has process isolation: it shares its node's kernel, so run only what you trust; \
         `--isolation vm` requires a microVM"
    ));
}

/// Fails if a sandbox's isolation rules out a change.
pub(crate) fn check_change(sandbox: &v1::Sandbox, change: &v1::SandboxChange) -> Result<()> {
    if !is_process(sandbox) || change.docker != Some(true) {
        return Ok(());
    }

    let name = sandboxes::name(sandbox);
    let text =
        format!("Docker needs a kernel of its own, and sandbox {name} has process isolation");
    Err(Failure::new(text).hint("`--new --isolation vm` creates a sandbox that can run Docker"))
}

/// Adds the next step to a refusal of GPUs by the embedded cluster. `existing` is the sandbox that was
/// to get them, unless it is a new one.
pub(crate) async fn explain_gpus(
    refusal: Failure,
    cluster: &Cluster,
    existing: Option<&v1::Sandbox>,
) -> Failure {
    if cluster.context() != EMBEDDED {
        return refusal;
    }
    let Ok(nodes) = cluster.list_nodes().await else { return refusal };

    if nodes.iter().all(|node| node.gpus.is_empty()) {
        refusal.hint(ALLOW_GPUS)
    } else if existing.is_some_and(|sandbox| !is_process(sandbox)) {
        refusal.hint("a microVM cannot get this machine's GPUs; `--new` creates a sandbox that can")
    } else {
        refusal
    }
}
