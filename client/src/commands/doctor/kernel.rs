//! The checks of the architecture and the guest kernel. The node agent chooses the kernel, so it is
//! the one that is asked.

use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use serde::Deserialize;
use towline_images::distribution::{UnsupportedArchitecture, check_architecture};
use towline_sdk::env_vars;

use super::{Check, Grade};
use crate::embedded::{self, Layout};

/// Timeout for the node agent's answer. It may have to unpack a large package.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Deserialize)]
struct Answer {
    grade: Grade,
    found: String,
    todo: String,
}

pub(super) fn architecture() -> Check {
    const NAME: &str = "architecture";
    match check_architecture(std::env::consts::ARCH) {
        Ok(()) => Check::ok(NAME, "x86-64"),
        Err(error) => {
            let todo = format!("{}, and join its cluster", UnsupportedArchitecture::ADVICE);
            Check::missing(NAME, error.to_string(), todo)
        }
    }
}

pub(super) async fn guest_kernel(layout: &Layout) -> Check {
    const NAME: &str = "guest kernel";
    match ask(layout).await {
        Ok(Answer { grade, found, todo }) => Check { name: NAME, grade, found, todo, fix: None },
        Err(error) => {
            Check::missing(NAME, format!("not checked: {error:#}"), "fix that, and check again")
        }
    }
}

async fn ask(layout: &Layout) -> anyhow::Result<Answer> {
    let mut command = tokio::process::Command::new(Layout::binary("towline-node-agent")?);
    command.args(["kernel", "check", "--json", "--"]).args(embedded::configured_kernel(layout)?);
    command.env(env_vars::TOWLINE_CACHE, &layout.cache).stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(ANSWER_TIMEOUT, command.output()).await;
    let output = output.context("the node agent did not answer")?;
    let output = output.context("could not run the node agent")?;
    serde_json::from_slice(&output.stdout).ok().with_context(|| {
        let errors = String::from_utf8_lossy(&output.stderr);
        let first = errors.lines().next().unwrap_or_default();
        format!("the node agent failed ({}): {first}", output.status)
    })
}
