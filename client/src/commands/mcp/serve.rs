//! `tow mcp serve`: turns the flags and the folder's configuration into an agent's rights, and serves
//! the sandbox tools.

use std::cell::RefCell;
use std::path::PathBuf;

use clap::Args;
use towline_mcp::local::workspace::{LocalWorkspace, ServerOptions};
use towline_mcp::server::Server;
use towline_proto::v1;
use towline_sdk::jobs::sandbox_id;

use super::reaper::Reaper;
use crate::args::{AddedFlags, SpecArgs};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::mcp::{self, ListenArgs};

const BRANCH_HELP: &str =
    "Bring a sandbox's commits to this git branch, and those of others to BRANCH-2 and so on";

/// Arguments of `tow mcp serve`.
#[derive(Debug, Args)]
#[command(mut_arg("name", |it| it.hide(true)), mut_arg("private", |it| it.hide(true)))]
#[command(arg = AddedFlags::branch(BRANCH_HELP))]
pub struct ServeArgs {
    /// Transport flags.
    #[command(flatten)]
    pub listen: ListenArgs,
    /// Let the agent also use this existing sandbox or job (repeatable)
    #[arg(long, value_name = "NAME")]
    pub sandbox: Vec<String>,
    /// Maximum number of sandboxes that the agent may have at once; 0 allows only --sandbox
    #[arg(long, value_name = "N", default_value_t = 8)]
    pub max_sandboxes: u16,
    /// Let the agent pull images, with your registry logins and regardless of the policy
    #[arg(long)]
    pub allow_pull: bool,
    /// Leave the agent's sandboxes running when the server exits
    #[arg(long)]
    pub keep: bool,
    /// Workspace folder that sandboxes get a private copy of [default: the current one]
    #[arg(long, value_name = "DIR")]
    pub folder: Option<PathBuf>,
    /// Give sandboxes no workspace folder
    #[arg(long, conflicts_with = "folder")]
    pub no_sync: bool,
    /// The spec of the agent's sandboxes.
    #[command(flatten)]
    pub spec: SpecArgs,
}

pub(super) async fn run(args: ServeArgs, branch: Option<String>, env: &Env) -> Outcome {
    if args.spec.name.is_some() {
        let failure = Failure::usage("the agent names its sandboxes");
        return Err(failure.hint("`--sandbox NAME` gives it an existing one").into());
    }

    let mut options = ServerOptions::default();
    options.spec = args.spec.options();
    options.folder = args.folder;
    options.no_sync = args.no_sync;
    options.sandboxes_max = args.max_sandboxes;
    options.may_pull = args.allow_pull;
    options.keep = args.keep;
    options.branch = branch;

    let reaper = RefCell::new(None);
    let on_created = |sandboxes: &[v1::Sandbox]| {
        // If the reaper fails, the sandboxes' timeout still stops them.
        if !args.keep
            && let Err(error) = make_temporary(&mut reaper.borrow_mut(), sandboxes, env)
        {
            env.printer.warning(format!("sandboxes will outlive this server: {error:#}"));
        }
    };
    let (workspace, rights) = LocalWorkspace::open(options, &on_created, env).await?;
    let mut existing = Vec::new();
    let mut jobs = Vec::new();
    for name in &args.sandbox {
        match (workspace.find(name).await, workspace.find_job(name).await?) {
            (Ok(sandbox), job) => {
                jobs.extend(job.filter(|job| sandbox_id(job) == Some(&sandbox.id[..])));
                existing.push(sandbox);
            }
            (Err(_), Some(job)) => jobs.push(job),
            (Err(error), None) => return Err(error.into()),
        }
    }

    let server = Server::new(workspace, rights, &existing);
    jobs.iter().for_each(|job| server.give_job(job));
    let (handler, calls) = server.handler();
    mcp::serve(&args.listen, handler, Box::pin(server.run(calls)), env).await?;

    // This unpublishes the ports.
    drop(server);
    let is_clean = match reaper.into_inner() {
        Some(reaper) => reaper.finish().await?,
        None => true,
    };
    Ok(if is_clean { Exit::OK } else { Exit::NO })
}

/// Hands new sandboxes to the reaper, which starts with the first of them.
fn make_temporary(
    slot: &mut Option<Reaper>,
    sandboxes: &[v1::Sandbox],
    env: &Env,
) -> anyhow::Result<()> {
    let reaper = slot.take().map_or_else(|| Reaper::spawn(env), Ok)?;
    Ok(slot.insert(reaper).add(sandboxes)?)
}
