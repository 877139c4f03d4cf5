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
use towline_proto::v1::{self, Desired};

use crate::cluster::{Cluster, Start};
use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::json::id_text;
use crate::removal::{self, Intent, Loss};
use crate::sandbox;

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
    // The user may select another context while the server runs.
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let ids = tokio::task::spawn_blocking(|| io::read_to_string(io::stdin())).await??;
    let reap = async |id: &str| {
        let disposed = tokio::time::timeout(DISPOSE_TIMEOUT, Box::pin(dispose(&cluster, id, env)));
        let disposed = disposed.await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let warn =
            |error: &_| env.printer.warning(format!("sandbox {id} was not removed: {error:#}"));
        disposed.inspect_err(warn).unwrap_or(false)
    };
    let all = join_all(ids.lines().map(&reap)).await;
    Ok(if all.contains(&false) { Exit::NO } else { Exit::OK })
}

/// Removes a sandbox, or stops it if that might lose changes to its folder. Returns false if it is kept
/// because it could not be examined.
async fn dispose(cluster: &Cluster, id: &str, env: &Env) -> anyhow::Result<bool> {
    let found = cluster.find_sandbox(id).await?;
    let Some(found) = found.filter(|it| it.desired() != Desired::Deleted) else { return Ok(true) };
    let name = sandbox::name(&found);
    let facts = Box::pin(removal::examine(cluster, found, env)).await?;
    let is_unknown = facts.losses.iter().any(|loss| matches!(loss, Loss::Unknown(_)));
    let message = match Box::pin(removal::remove(cluster, facts, Intent::Automatic, env)).await? {
        removal::Outcome::Removed(_) => return Ok(true),
        removal::Outcome::Kept(refusal) => refusal.warning(),
        removal::Outcome::Changed => removal::changed(&name),
    };
    let current = cluster.find_sandbox(id).await?;
    if let Some(running) = current.filter(|current| current.desired() == Desired::Running) {
        cluster.set_desired(&running, Desired::Stopped).await?;
    }
    env.printer.note(message);
    Ok(!is_unknown)
}
