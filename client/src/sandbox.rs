//! Sandbox operations as `tow` performs them: the SDK's calls, plus progress on stderr and serving the
//! `local` image to remote nodes.

use std::slice::from_ref;

use towline_proto::v1::{self, Desired, Phase};
use towline_sdk::human;
use towline_sdk::sandboxes::{describe, lost};
pub use towline_sdk::sandboxes::{name, phase, reason};

use crate::cluster::Cluster;
#[doc(hidden)]
pub use crate::compat::sandbox::*;
use crate::error::Failure;
use crate::local_image::{allow, export};
use crate::output::{Printer, json};

/// Fails unless the sandbox is running. `action` is a past participle, such as `saved`.
pub fn must_run(sandbox: &v1::Sandbox, action: &str) -> Result<(), Failure> {
    let name = name(sandbox);
    let hint = match phase(sandbox) {
        // If the state is unknown, the operation itself finds out.
        Phase::Running | Phase::Unknown => return Ok(()),
        Phase::Paused => format!("`tow resume {name}`"),
        _ => format!("`tow start {name}`"),
    };
    let text = format!("sandbox {name} is not running: only a running sandbox can be {action}");
    Err(Failure::new(text).hint(hint))
}

/// Converts the error of a request that an older node or guest agent may not know.
pub(crate) fn explain_unsupported(error: towline_sdk::Error, name: &str) -> anyhow::Error {
    if error.kind() != towline_sdk::ErrorKind::Stream(v1::StreamErrorCode::Unsupported) {
        return error.into();
    }
    Failure::new(format!("sandbox {name} runs an older version of Towline"))
        .hint(format!("after its node is upgraded, run `tow stop {name}` and `tow start {name}`"))
        .because(error)
        .into()
}

/// Returns the sandbox with this id or name, or fails if there is none.
pub async fn find(cluster: &Cluster, id_or_name: &str) -> anyhow::Result<v1::Sandbox> {
    cluster.find_own_sandbox(id_or_name).await?.ok_or_else(|| {
        let text = format!("there is no sandbox `{}`", human::printable(id_or_name));
        Failure::new(text).hint("`tow ls` lists sandboxes").into()
    })
}

/// Creates a sandbox, and records whether it may read this machine's system as its image.
pub async fn create(
    cluster: &Cluster,
    spec: v1::SandboxSpec,
    printer: &Printer,
) -> anyhow::Result<v1::Sandbox> {
    // Placement can take a while if it preempts other sandboxes.
    let _progress = printer.progress("scheduling");
    crate::sync::file_rules::check_image(cluster, &spec).await?;
    let created = cluster.create_sandbox(spec.clone()).await?;
    allow(cluster, &spec, from_ref(&created))?;
    crate::sync::fork::mark_if_private(&created)?;
    Ok(created)
}

/// Like [`create`], for `count` sandboxes that are created atomically.
pub async fn create_gang(
    cluster: &Cluster,
    spec: v1::SandboxSpec,
    count: u32,
) -> anyhow::Result<Vec<v1::Sandbox>> {
    let created = cluster.create_gang(&spec, count).await?;
    allow(cluster, &spec, &created)?;
    Ok(created)
}

/// Starts or resumes a sandbox if necessary, and waits until it is running.
pub async fn ensure_running(
    cluster: &Cluster,
    sandbox: v1::Sandbox,
    printer: &Printer,
) -> anyhow::Result<v1::Sandbox> {
    let sandbox = match phase(&sandbox) {
        _ if sandbox.desired() == Desired::Paused => {
            printer.hint(format!("sandbox {} is paused; resuming it", name(&sandbox)));
            cluster.set_desired(&sandbox, Desired::Running).await?
        }
        Phase::Running if sandbox.desired() == Desired::Running => {
            // The daemon may have restarted since the sandbox started.
            export(cluster, from_ref(&sandbox), printer).await?;
            return Ok(sandbox);
        }
        Phase::Paused if let Some(reason) = towline_sdk::feed::paused_by_rule(&sandbox) => {
            let (name, reason) = (name(&sandbox), human::printable(reason));
            let hint =
                format!("`tow trace {name}` shows what it did; `tow resume {name}` resumes it");
            return Err(Failure::new(format!("sandbox {name} is paused: {reason}"))
                .hint(hint)
                .into());
        }
        Phase::Lost => return Err(lost(&sandbox).into()),
        Phase::Stopped | Phase::Failed | Phase::Stopping => {
            start(cluster, sandbox, printer).await?
        }
        _ if sandbox.desired() != Desired::Running => start(cluster, sandbox, printer).await?,
        _ => sandbox,
    };
    let running = wait_running(cluster, &sandbox, printer).await?;
    // The reason of a sandbox that has just started is a notice, such as that of a disk repair.
    let notice = reason(&running);
    if !notice.is_empty() {
        printer.warning(format!("sandbox {}: {notice}", name(&running)));
    }
    Ok(running)
}

async fn start(
    cluster: &Cluster,
    sandbox: v1::Sandbox,
    printer: &Printer,
) -> anyhow::Result<v1::Sandbox> {
    let reason = reason(&sandbox);
    let why = if reason.is_empty() { String::new() } else { format!(" ({reason})") };
    printer.hint(format!("sandbox {} was stopped{why}; starting it", name(&sandbox)));
    Ok(cluster.set_desired(&sandbox, Desired::Running).await?)
}

/// Resumes a paused sandbox and waits until it is running.
pub async fn resume(
    cluster: &Cluster,
    sandbox: v1::Sandbox,
    printer: &Printer,
) -> anyhow::Result<v1::Sandbox> {
    if !matches!(sandbox.desired(), Desired::Paused | Desired::Running) {
        let name = name(&sandbox);
        let text = format!("sandbox {name} is not paused: it is {}", json::phase(&sandbox));
        return Err(Failure::new(text).hint(format!("`tow start {name}`")).into());
    }
    let resuming = cluster.start_or_resume(&sandbox).await?;
    wait_running(cluster, &resuming, printer).await
}

/// Waits until a sandbox is running.
pub async fn wait_running(
    cluster: &Cluster,
    sandbox: &v1::Sandbox,
    printer: &Printer,
) -> anyhow::Result<v1::Sandbox> {
    export(cluster, from_ref(sandbox), printer).await?;
    Ok(cluster.wait_running(sandbox, &printer.progress(describe(sandbox))).await?)
}

/// Waits until a sandbox is paused.
pub async fn wait_paused(
    cluster: &Cluster,
    sandbox: &v1::Sandbox,
    printer: &Printer,
) -> anyhow::Result<v1::Sandbox> {
    let progress = printer.progress(format!("pausing {}", name(sandbox)));
    Ok(cluster.wait_paused(sandbox, &progress).await?)
}

/// Waits until a sandbox has stopped.
pub async fn wait_stopped(
    cluster: &Cluster,
    sandbox: &v1::Sandbox,
    printer: &Printer,
) -> anyhow::Result<()> {
    let progress = printer.progress(format!("stopping {}", name(sandbox)));
    cluster.wait_stopped(sandbox, &progress).await?;
    Ok(())
}

/// Waits until a deleted sandbox is gone. Returns the freed bytes if the node reported them.
pub async fn wait_gone(
    cluster: &Cluster,
    sandbox: &v1::Sandbox,
    printer: &Printer,
) -> anyhow::Result<Option<u64>> {
    let progress = printer.progress(format!("removing {}", name(sandbox)));
    Ok(cluster.wait_removed(sandbox, &progress).await?)
}
