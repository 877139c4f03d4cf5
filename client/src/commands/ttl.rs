//! `tow timeout`: shows or sets a sandbox's timeout.

use clap::Args;
use towline_proto::v1;
use towline_sdk::human;
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::{parse, sandbox, select};

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::json;

/// Arguments of `tow timeout`.
#[derive(Debug, Args)]
pub struct TtlArgs {
    /// Name or ID of the sandbox
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Stop the sandbox this long after now and after each later start; `never` disables the
    /// timeout
    #[arg(value_name = "DURATION", value_parser = parse::timeout_s)]
    pub duration: Option<u64>,
    /// Print the sandbox as JSON
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(mut args: TtlArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;

    // A single argument may be the duration for the folder's sandbox.
    if args.duration.is_none()
        && let Ok(ttl_s) = parse::timeout_s(&args.name)
        && !select::is_sandbox(&cluster, &args.name).await?
    {
        args.name = select::CURRENT.to_owned();
        args.duration = Some(ttl_s);
    }

    let mut sandbox = sandbox::find(&cluster, &args.name).await?;
    if let Some(ttl_s) = args.duration {
        sandbox = cluster.set_ttl(&sandbox, ttl_s).await?;
    }
    env.printer.result(&json::sandbox(&sandbox), text(&sandbox))?;
    Ok(Exit::OK)
}

fn text(sandbox: &v1::Sandbox) -> String {
    let timeout_s = sandbox.spec.as_ref().map_or(0, |spec| spec.timeout_s);
    match (timeout_s, sandbox.expires_ms) {
        (0, _) => "never".into(),
        (after, 0) => format!("{} after its next start", human::timeout(after)),
        (after, at) => format!("{} ({} after each start)", human::until(at), human::timeout(after)),
    }
}
