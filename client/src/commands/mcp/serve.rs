//! `tow mcp serve`: turns the flags and the folder's configuration into an agent's rights, and serves
//! the sandbox tools.

use std::cell::Cell;
use std::path::{Path, PathBuf};

use clap::Args;
use towline_mcp::server::{Rights, Server};
use towline_sync::git;

use super::workspace::{Project, TowWorkspace};
use crate::commands::environment::Environment;
use crate::consent::Consent;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::folder::{FolderConfig, ProjectFolder};
use crate::mcp::{self, ListenArgs, TowHost};
use crate::spec::SpecArgs;
use crate::sync::settings::SyncFlags;
use crate::{sandbox, user};

/// Arguments of `tow mcp serve`.
#[derive(Debug, Args)]
#[command(mut_arg("name", |it| it.hide(true)), mut_arg("private", |it| it.hide(true)))]
pub struct ServeArgs {
    /// Transport flags.
    #[command(flatten)]
    pub listen: ListenArgs,
    /// Let the agent also use this existing sandbox (repeatable)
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
    /// Project folder that sandboxes get a private copy of [default: the current one]
    #[arg(long, value_name = "DIR")]
    pub folder: Option<PathBuf>,
    /// Give sandboxes no project folder
    #[arg(long, conflicts_with = "folder")]
    pub no_sync: bool,
    /// The spec of the agent's sandboxes.
    #[command(flatten)]
    pub spec: SpecArgs,
}

pub(super) async fn run(args: ServeArgs, env: &Env) -> Outcome {
    let (rights, workspace) = Box::pin(args.plan(env)).await?;
    let mut given = Vec::new();
    for name in &args.sandbox {
        given.push(sandbox::find(&workspace.host.cluster().await?, name).await?);
    }
    let server = Server::new(workspace, rights, &given);
    let (handler, calls) = server.handler();
    mcp::serve(&args.listen, handler, Box::pin(server.run(calls)), env).await?;
    let is_clean = match server.into_workspace().reaper.into_inner() {
        Some(reaper) => reaper.finish().await?,
        None => true,
    };
    Ok(if is_clean { Exit::OK } else { Exit::NO })
}

impl ServeArgs {
    /// Reads the folder's configuration once, so that no later edit changes the rights.
    async fn plan<'a>(&self, env: &'a Env) -> anyhow::Result<(Rights, TowWorkspace<'a>)> {
        if self.spec.name.is_some() {
            let failure = Failure::usage("the agent names its sandboxes");
            return Err(failure.hint("`--sandbox NAME` gives it an existing one").into());
        }
        // Clients also start their servers outside any project, such as in the home directory.
        let start = self.folder.as_deref().unwrap_or(Path::new("."));
        let (folder, no_folder) = match ProjectFolder::find(start, user::home().as_deref()) {
            Ok(folder) => (Some(folder), "it was started with `--no-sync`".to_owned()),
            Err(error) if self.no_sync => (None, format!("{error:#}")),
            Err(error) => {
                env.printer.warning(format!("sandboxes get no project folder: {error:#}"));
                (None, format!("{error:#}"))
            }
        };
        let config = folder.as_ref().map(ProjectFolder::config).transpose()?.unwrap_or_default();
        // Volumes are outside the folder.
        let config = FolderConfig { volumes: Vec::new(), ..config };
        let check = |folder| Consent::check((folder, &config), &self.spec, &env.printer);
        let consent = folder.as_ref().map(check).transpose()?;
        let flags = SpecArgs { private: folder.is_some() && !self.no_sync, ..self.spec.clone() };
        let environment = Environment::new(&Default::default(), &flags, folder.as_ref(), &config)?;
        let folder = folder.filter(|_| !self.no_sync);
        let mut spec = environment.to_spec(folder.as_ref())?;
        spec.git = git::identity(folder.as_ref().map_or(Path::new("."), |it| &it.path)).await;
        let rights = Rights {
            spec,
            variables: config.variables(),
            no_folder,
            sandboxes_max: self.max_sandboxes.into(),
            may_pull: self.allow_pull,
            keep: self.keep,
        };
        let project = folder.map(|folder| {
            let settings = SyncFlags::default().resolve(&folder, &config)?;
            anyhow::Ok(Project { folder, config, settings, consent: Cell::new(consent) })
        });
        let (project, image) = (project.transpose()?, rights.spec.image.clone());
        let (host, keep, (ports, reaper)) = (TowHost::new(env), self.keep, Default::default());
        Ok((rights, TowWorkspace { env, host, project, image, environment, ports, keep, reaper }))
    }
}
