//! The checks of the architecture, the guest kernel and a real microVM. The node agent chooses the
//! kernel and starts the VM, so it is the one that is asked.

use std::ffi::OsString;
use std::process::Stdio;
use std::time::Duration;

use serde::Deserialize;
use towline_images::distribution::{UnsupportedArchitecture, check_architecture};
use towline_sdk::env_vars;
use towline_workspace::error::{Context as _, Result};

use super::{Check, Grade};
use crate::embedded::EmbeddedCluster;

/// Timeout for the node agent's answer. It may have to unpack a large package.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(300);

/// A check as the node agent prints it.
#[derive(Deserialize)]
pub(super) struct Answer {
    grade: Grade,
    found: String,
    todo: String,
}

impl Answer {
    pub(super) fn into_check(self, name: &'static str) -> Check {
        Check { name, grade: self.grade, found: self.found, todo: self.todo, fix: None }
    }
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

pub(super) async fn guest_kernel(embedded: &dyn EmbeddedCluster) -> Check {
    const NAME: &str = "guest kernel";
    let answer = async {
        let mut args = Vec::from(["kernel", "check", "--json", "--"].map(OsString::from));
        args.extend(embedded.configured_kernel()?.map(OsString::from));
        ask(embedded, args).await?.pop().context("the node agent printed no check")
    };

    match answer.await {
        Ok(answer) => answer.into_check(NAME),
        Err(error) => {
            Check::missing(NAME, format!("not checked: {error:#}"), "fix that, and check again")
        }
    }
}

/// Boots, saves and restores a guest with the embedded node's settings.
pub(super) async fn microvm(embedded: &dyn EmbeddedCluster) -> Check {
    const NAME: &str = "microVM";
    let answer = async {
        let work = tempfile::tempdir()?;
        let config = work.path().join("node-agent.toml");
        embedded.write_node_config(config.clone())?;
        let args = vec!["--config".into(), config.into_os_string(), "microvm".into()];
        ask(embedded, args).await?.pop().context("the node agent printed no check")
    };

    match answer.await {
        Ok(answer) => answer.into_check(NAME),
        Err(error) => Check::note(NAME, format!("not tested: {error:#}"), ""),
    }
}

/// Runs the node agent, and returns the checks that it prints.
pub(super) async fn ask(
    embedded: &dyn EmbeddedCluster,
    args: Vec<OsString>,
) -> Result<Vec<Answer>> {
    let mut command = tokio::process::Command::new(embedded.binary("towline-node-agent")?);
    command.args(args);
    command
        .env(env_vars::TOWLINE_CACHE, embedded.cache_dir())
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = tokio::time::timeout(ANSWER_TIMEOUT, command.output()).await;
    let output = output.context("the node agent did not answer")?;
    let output = output.context("could not run the node agent")?;

    // The checks on stdout count, whatever the exit status is. Only their absence is an error.
    let answers = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Answer>();
    let answers = answers.collect::<Result<Vec<_>, _>>().ok();
    answers.filter(|answers| !answers.is_empty()).with_context(|| {
        let errors = String::from_utf8_lossy(&output.stderr);
        let first = errors.lines().next().unwrap_or_default();
        format!("the node agent failed ({}): {first}", output.status)
    })
}
