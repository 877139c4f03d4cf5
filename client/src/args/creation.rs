//! The flags that control how a sandbox is created.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use towline_workspace::devcontainer::DevcontainerOptions;
use towline_workspace::parse;
use towline_workspace::queue::Wait;

/// The flags that select a devcontainer.json.
#[derive(Debug, Clone, Default, Args)]
pub struct DevcontainerArgs {
    /// Create the sandbox from the folder's devcontainer.json, or from FILE
    #[arg(long, value_name = "FILE", num_args = 0..=1, require_equals = true, conflicts_with = "no_sync")]
    pub devcontainer: Option<Option<PathBuf>>,
    /// Let devcontainer.json read this local variable as ${localEnv:NAME} (repeatable)
    #[arg(long, value_name = "NAME", requires = "devcontainer")]
    pub local_env: Vec<String>,
}

impl DevcontainerArgs {
    pub(crate) fn options(&self) -> Option<DevcontainerOptions> {
        let file = self.devcontainer.clone()?;
        Some(DevcontainerOptions::new(file, self.local_env.clone()))
    }
}

/// The flag that queues a creation.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct WaitArgs {
    /// If no node has room, wait this long for one, for example 10m
    #[arg(long, value_name = "DURATION", value_parser = parse::timeout_s)]
    pub wait: Option<u64>,
}

impl WaitArgs {
    pub(crate) fn wait(self) -> Wait {
        Wait::new(Duration::from_secs(self.wait.unwrap_or(0)))
    }
}
