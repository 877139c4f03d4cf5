//! Gets the guest kernel before the embedded node starts, so that the user sees the download's
//! progress, and a failure once.

use std::process::Stdio;

use anyhow::Context as _;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

use super::layout::Layout;
use crate::error::Failure;

/// Has the node agent download or unpack the kernel, unless the cache has one. Calls `on_step` with
/// each of its steps.
pub(super) async fn ensure(layout: &Layout, on_step: impl Fn(&str)) -> anyhow::Result<()> {
    if layout.cache.join("kernels/current").exists() {
        return Ok(());
    }

    let mut child = Command::new(Layout::binary("towline-node-agent")?)
        .arg("--config")
        .arg(layout.node_config())
        .args(["kernel", "ensure"])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("could not start the node agent")?;

    let stdout = child.stdout.take().context("the node agent has no stdout")?;
    let mut steps = BufReader::new(stdout).lines();
    while let Some(step) = steps.next_line().await? {
        on_step(&step);
    }

    let output = child.wait_with_output().await?;
    if output.status.success() {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    let reason = errors.trim().trim_start_matches("error: ");
    Err(Failure::new(format!("could not prepare the embedded node: {reason}")).into())
}
