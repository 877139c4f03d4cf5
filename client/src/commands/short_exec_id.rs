//! Completes an `--exec ID` that is only the start of an id.

use towline_proto::ids::ExecId;
use towline_sdk::exec::commands;
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::guest::Guest;
use towline_workspace::select;

use crate::env::Env;
use crate::jobs;

/// Replaces `exec` with the only id that begins with `start` in a sandbox, which defaults to the folder's.
pub(super) async fn complete(
    exec: &mut Option<ExecId>,
    start: &str,
    sandbox_name: Option<&String>,
    env: &Env,
) -> anyhow::Result<()> {
    let name = sandbox_name.map_or(select::CURRENT, String::as_str);
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let sandbox = jobs::find(&cluster, name).await?.into_sandbox()?;
    let guest = Guest::of(env, cluster, &sandbox)?;

    let command = commands::find_by_start(&guest, &sandbox, start).await;
    let command = command.map_err(|error| crate::logs::explain_command(error, &guest.name()))?;
    *exec = Some(command.id);
    Ok(())
}
