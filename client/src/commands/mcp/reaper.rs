//! `tow mcp reap`: a child of `tow mcp serve` that disposes of its sandboxes once it has exited.
//!
//! Clients kill a server moments after they ask it to exit, which leaves no time to look for changes.
//! The server therefore writes the id of each temporary sandbox to this process, whose input ends
//! however the server does.

use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::join_all;
use towline_proto::ids::SandboxId;
use towline_proto::v1::{self};
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::removal::{self};

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::json::id_text;

/// Timeout for disposing of one sandbox. A stopped one is started to look for changes.
const DISPOSE_TIMEOUT: Duration = Duration::from_secs(300);

/// The server's handle to the process.
#[derive(Debug)]
pub(super) struct Reaper(Child);

impl Reaper {
    pub(super) fn spawn(env: &Env) -> anyhow::Result<Self> {
        let mut command =
            Command::new(std::env::current_exe().context("finding the path of `tow`")?);
        command.args(["mcp", "reap", "--quiet"]);
        command.args(env.context.iter().map(|context| format!("--context={context}")));
        // Some clients kill the server's whole process group.
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null());
        Ok(Self(command.spawn().context("starting `tow mcp reap`")?))
    }

    /// Makes sandboxes temporary.
    pub(super) fn add(&mut self, sandboxes: &[v1::Sandbox]) -> io::Result<()> {
        let input = self.0.stdin.as_mut().ok_or(io::ErrorKind::BrokenPipe)?;
        sandboxes.iter().try_for_each(|it| writeln!(input, "{}", id_text::<SandboxId>(&it.id)))
    }

    /// Waits until the sandboxes are disposed of, and returns whether all were.
    pub(super) async fn finish(mut self) -> anyhow::Result<bool> {
        Ok(tokio::task::spawn_blocking(move || self.0.wait()).await??.success())
    }
}

pub(super) async fn run(env: &Env) -> Outcome {
    // Connect before waiting, because the user may select another context while the server runs.
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let ids = tokio::task::spawn_blocking(|| io::read_to_string(io::stdin())).await??;

    let results = join_all(ids.lines().map(|id| reap(&cluster, id, env))).await;
    Ok(if results.contains(&false) { Exit::NO } else { Exit::OK })
}

/// Disposes of one sandbox and of its checkpoints. Returns whether that succeeded for the sandbox.
async fn reap(cluster: &Cluster, id: &str, env: &Env) -> bool {
    let disposal = tokio::time::timeout(DISPOSE_TIMEOUT, removal::dispose(cluster, id, env)).await;
    let disposal = disposal.unwrap_or_else(|elapsed| Err(elapsed.into()));

    if let Ok(id) = id.parse::<SandboxId>() {
        towline_mcp::server::discard_checkpoints(cluster, &id.to_vec()).await;
    }

    disposal.unwrap_or_else(|error| {
        env.printer.warning(format!("sandbox {id} was not removed: {error:#}"));
        false
    })
}
