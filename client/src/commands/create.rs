//! `tow create`: creates and starts a sandbox without running a command.

use std::path::Path;
use std::slice::from_ref;

use clap::Args;
use towline_proto::v1;
use towline_sync::git;

use super::environment::Environment;
use super::queue::WaitArgs;
use crate::cluster::{Cluster, Start};
use crate::consent::Consent;
use crate::devcontainer::{self, DevcontainerArgs, Lifecycle};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::folder::{FolderConfig, ProjectFolder};
use crate::output::json;
use crate::ports::{self, PortArgs};
use crate::spec::SpecArgs;
use crate::sync::settings::SyncFlags;
use crate::tunnel::guest::Guest;
use crate::{access, applied_config, local_image, sandbox, user};

/// Arguments of `tow create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Sandbox spec flags.
    #[command(flatten)]
    pub spec: SpecArgs,
    /// Devcontainer flags.
    #[command(flatten)]
    pub devcontainer: DevcontainerArgs,
    /// Port flags.
    #[command(flatten)]
    pub ports: PortArgs,
    /// Volume and dependency flags.
    #[command(flatten)]
    pub synced: SyncFlags,
    /// Queueing flags.
    #[command(flatten)]
    pub wait: WaitArgs,
    /// Create N sandboxes atomically, named NAME-1, NAME-2 and so on, without a project folder
    #[arg(short = 'n', long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub count: u32,
    /// Create the sandbox without a project folder
    #[arg(long)]
    pub no_sync: bool,
    /// Return once the sandbox is created, without waiting for it to run
    #[arg(long)]
    pub no_wait: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(args: CreateArgs, env: &Env) -> Outcome {
    let folder = match args.no_sync || args.count > 1 {
        true => None,
        false => Some(ProjectFolder::find(&std::env::current_dir()?, user::home().as_deref())?),
    };
    let config =
        folder.as_ref().map_or_else(|| Ok(FolderConfig::default()), ProjectFolder::config)?;
    if folder.is_none() && !args.synced.volume.is_empty() {
        return Err(Failure::usage("`--volume` needs a project folder, which `-n` excludes").into());
    }
    let synced = folder.as_ref().map(|folder| args.synced.resolve(folder, &config)).transpose()?;
    let environment = Environment::new(&args.devcontainer, &args.spec, folder.as_ref(), &config)?;
    let mut spec = environment.to_spec(folder.as_ref())?;
    spec.git = git::identity(folder.as_ref().map_or(Path::new("."), |f| &f.path)).await;
    let wanted = args.ports.wanted(&config)?;
    let check = |folder| Consent::check((folder, &config), &args.spec, &env.printer);
    let consent = folder.as_ref().map(check).transpose()?;
    let cluster = Cluster::open(env, Start::Always).await?;
    Box::pin(environment.provide_image(&cluster, &mut spec, args.wait, env)).await?;
    if args.count > 1 {
        if !wanted.is_empty() {
            let text = "cannot publish a local port to more than one sandbox";
            return Err(Failure::usage(text).hint("publish them later: `tow ports NAME`").into());
        }
        let made = args.wait.create_gang(&cluster, spec, args.count, env).await?;
        if let Some(first) = made.first() {
            access::review(&cluster, first, &env.printer).await;
        }
        return print_when_running(&cluster, &made, args.no_wait, env).await;
    }
    let mut created = args.wait.create(&cluster, spec.clone(), env).await?;
    consent.map(|consent| consent.store(&spec)).transpose()?;
    environment.created(&created, env)?;
    access::review(&cluster, &created, &env.printer).await;
    if let Some(synced) = synced {
        applied_config::store(&created, &config)?;
        synced.apply(&created)?;
    }
    match args.no_wait {
        true => local_image::export(&cluster, from_ref(&created), &env.printer).await?,
        false => created = sandbox::wait_running(&cluster, &created, &env.printer).await?,
    }
    Box::pin(crate::service::ensure_all(&cluster, &created, &config.services, env)).await?;
    let guest = Guest::of(env, cluster, &created)?;
    if let Some(folder) = folder.as_ref().filter(|_| devcontainer::made(&created) && !args.no_wait)
    {
        let _lease = Box::pin(crate::sync::before(&guest, &created, folder, env)).await?;
        let lifecycle = Box::pin(Lifecycle::lock(&guest, &created, &env.printer)).await?;
        Box::pin(lifecycle.run(&guest, &created, false, &env.printer)).await?;
        Box::pin(crate::sync::after(&guest, &created, folder, env)).await?;
    }
    let wanted = devcontainer::with_ports(&created, &wanted)?;
    if let Some(folder) = folder.filter(|_| args.spec.private && !args.no_wait) {
        Box::pin(crate::sync::before(&guest, &created, &folder, env)).await?;
    }
    let published = ports::publish(guest.daemon(), &created, &wanted, env).await?;
    match env.printer.json() {
        true => env.printer.object(&json::sandbox_with_ports(&created, &published))?,
        false => env.printer.answer(sandbox::name(&created))?,
    }
    Ok(Exit::OK)
}

/// Prints each sandbox once it is running. A failure of one does not prevent printing the others.
pub(super) async fn print_when_running(
    cluster: &Cluster,
    made: &[v1::Sandbox],
    no_wait: bool,
    env: &Env,
) -> Outcome {
    // Serve the local image before waiting for any sandbox, because they all start concurrently.
    local_image::export(cluster, made, &env.printer).await?;
    let mut failed = None;
    for sandbox in made {
        let running = match no_wait {
            true => Ok(sandbox.clone()),
            false => sandbox::wait_running(cluster, sandbox, &env.printer).await,
        };
        match running {
            Ok(running) if env.printer.json() => env.printer.object(&json::sandbox(&running))?,
            Ok(running) => env.printer.answer(sandbox::name(&running))?,
            Err(error) => {
                if let Some(earlier) = failed.replace(error) {
                    env.printer.warning(earlier.to_string());
                }
            }
        }
    }
    failed.map_or(Ok(Exit::OK), Err)
}
