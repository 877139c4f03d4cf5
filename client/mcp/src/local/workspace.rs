//! The workspace folder, the ports and the local state behind the tools of `tow mcp serve`.

use std::cell::{Cell, RefCell};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use towline_proto::v1;
use towline_sdk::images::DefaultImage;
use towline_sdk::{Client, connections, human, views};
use towline_sync::git;
use towline_workspace::consent::Consent;
use towline_workspace::environment::Environment;
use towline_workspace::error::{Context as _, Failure, Result};
use towline_workspace::folder::{FolderConfig, ProjectFolder};
use towline_workspace::frontend::Frontend;
use towline_workspace::guest::Guest;
use towline_workspace::images::{default, pull};
use towline_workspace::queue::Wait;
use towline_workspace::removal::{self, Loss};
use towline_workspace::spec::{self, SpecOptions};
use towline_workspace::sync::settings::{Settings, SyncOptions};
use towline_workspace::{
    applied_config, branch, checkpoint, events, fork, ports, review, sandbox, service, state, sync,
    user,
};

use super::host::{LocalHost, host_error};
use crate::host::{Host, HostError};
use crate::server::{Blocked, ChangedFile, Rights, Synced, Workspace, restore_unsynced};

/// Maximum number of published ports.
const PORTS_MAX: usize = 64;

/// The user's choices for a server. The default creates no sandbox.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ServerOptions {
    /// The settings of the agent's sandboxes.
    pub spec: SpecOptions,
    /// A directory in the workspace folder, instead of the current one.
    pub folder: Option<PathBuf>,
    /// Whether sandboxes get no workspace folder.
    pub no_sync: bool,
    /// The maximum number of sandboxes that the agent may have at once.
    pub sandboxes_max: u16,
    /// Whether the agent may pull images.
    pub may_pull: bool,
    /// Whether new sandboxes outlive the server.
    pub keep: bool,
    /// The local branch that gets the commits of a new sandbox. Further ones get numbered branches.
    pub branch: Option<String>,
}

/// The folder that the server was given, with its configuration at the server's start.
struct Project {
    folder: ProjectFolder,
    config: FolderConfig,
    settings: Settings,
    branch: Option<String>,
    /// The accepted policy, until the first sandbox stores it.
    consent: Cell<Option<Consent>>,
}

/// The user's machine, as the server's tools see it.
pub struct LocalWorkspace<'a> {
    frontend: &'a dyn Frontend,
    host: LocalHost<'a>,
    project: Option<Project>,
    /// The image that the user named, which `environment` builds or pulls.
    image: Option<v1::ImageRef>,
    /// The latest choice of an image for want of one.
    chosen: RefCell<Option<DefaultImage>>,
    environment: Environment,
    /// The leases of the published ports, each with its sandbox's id.
    ports: RefCell<Vec<(Vec<u8>, ports::Leased)>>,
    on_created: &'a dyn Fn(&[v1::Sandbox]),
}

impl std::fmt::Debug for LocalWorkspace<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalWorkspace").finish_non_exhaustive()
    }
}

impl<'a> LocalWorkspace<'a> {
    /// Reads the folder's configuration once, so that no later edit changes the agent's rights.
    /// `on_created` sees each new sandbox, so that the caller can dispose of it later.
    pub async fn open(
        options: ServerOptions,
        on_created: &'a dyn Fn(&[v1::Sandbox]),
        frontend: &'a dyn Frontend,
    ) -> Result<(Self, Rights)> {
        if options.spec.from.is_some() {
            let text = "the MCP server creates sandboxes from images, and does not take `--from`";
            return Err(towline_workspace::error::Failure::usage(text));
        }

        // Clients also start their servers outside any project, such as in the home directory.
        let start = options.folder.as_deref().unwrap_or(Path::new("."));
        let (folder, no_folder) = match ProjectFolder::find(start, user::home().as_deref()) {
            Ok(folder) => (Some(folder), "it was started with `--no-sync`".to_owned()),
            Err(error) if options.no_sync => (None, format!("{error:#}")),
            Err(error) => {
                frontend
                    .reporter()
                    .warning(format!("sandboxes get no workspace folder: {error:#}"));
                (None, format!("{error:#}"))
            }
        };

        let config = folder.as_ref().map(ProjectFolder::config).transpose()?.unwrap_or_default();
        // Volumes lie outside the folder, which is all that the agent is given.
        let config = FolderConfig { volumes: Vec::new(), ..config };
        let consent = folder
            .as_ref()
            .map(|folder| Consent::check(folder, &config, &options.spec, frontend.reporter()))
            .transpose()?;

        let mut wanted = options.spec;
        // An agent runs code that nobody has reviewed, so no pool lowers its isolation.
        wanted.isolation.get_or_insert(v1::Isolation::Vm);
        wanted.private = folder.is_some() && !options.no_sync;
        let environment = Environment::new(None, &wanted, folder.as_ref(), &config)?;
        let folder = if options.no_sync { None } else { folder };
        if let Some(name) = &options.branch {
            let Some(folder) = &folder else {
                let failure =
                    Failure::usage(format!("`--branch` needs a workspace folder: {no_folder}"));
                return Err(failure.hint("`--folder DIR` names one"));
            };
            branch::plan(folder, name).await?;
        }

        let mut spec = environment.to_spec(folder.as_ref())?;

        let directory = folder.as_ref().map_or(Path::new("."), |folder| &folder.path);
        spec.git = git::identity(directory).await;
        let jujutsu = git::jujutsu::identity(directory, spec.git.as_ref()).await;
        spec.env.splice(..0, jujutsu.clone());

        let rights = Rights {
            spec,
            variables: [jujutsu, config.variables()].concat(),
            no_folder,
            sandboxes_max: options.sandboxes_max.into(),
            may_pull: options.may_pull,
            keep: options.keep,
        };

        let project = match folder {
            Some(folder) => {
                let settings = SyncOptions::default().resolve(&folder, &config)?;
                Some(Project {
                    folder,
                    config,
                    settings,
                    branch: options.branch,
                    consent: Cell::new(consent),
                })
            }
            None => None,
        };
        let workspace = Self {
            frontend,
            host: LocalHost::new(frontend),
            project,
            image: rights.spec.image.clone(),
            chosen: RefCell::default(),
            environment,
            ports: RefCell::default(),
            on_created,
        };
        Ok((workspace, rights))
    }

    /// Returns the sandbox with this name or id.
    pub async fn find(&self, name: &str) -> Result<v1::Sandbox> {
        sandbox::find(&self.host.cluster().await?, name).await
    }

    /// Returns the job of this name, for a person to give to the agent.
    #[doc(hidden)] // internal
    pub async fn find_job(&self, name: &str) -> Result<Option<v1::RunSet>> {
        let job = self.host.cluster().await?.find_job(name).await?;
        Ok(job.filter(towline_sdk::jobs::is_job))
    }

    /// Returns the project if the sandbox has its folder. No other folder is ever synced.
    fn project_of(&self, sandbox: &v1::Sandbox) -> Option<&Project> {
        let folder = sandbox.spec.as_ref()?.folder.as_ref()?;
        self.project.as_ref().filter(|project| project.folder.to_proto() == *folder)
    }

    async fn delete(&self, sandbox: &v1::Sandbox) -> Result<()> {
        removal::discard(&self.host.cluster().await?, sandbox, self.frontend).await?;
        self.unpublish(sandbox);
        Ok(())
    }

    fn unpublish(&self, sandbox: &v1::Sandbox) {
        self.ports.borrow_mut().retain(|(id, _)| *id != sandbox.id);
    }
}

/// Returns the messages of a barrier that left changes behind.
fn problems(synced: v1::FolderSynced) -> Vec<String> {
    let outcome = sync::outcome(&synced);
    let is_complete = outcome.unsynced == 0 && outcome.conflicts == 0 && synced.held.is_empty();
    if is_complete && !synced.only_there {
        return Vec::new();
    }
    // A barrier does not repeat the messages of an earlier one.
    let summary = "some changes exist only in the sandbox; `tow sync` lists them".to_owned();
    [vec![summary], synced.lines].concat()
}

/// Returns the local address of a sandbox's port, if it is published on the host address of `wanted`.
async fn published_address(
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    wanted: &v1::PortMapping,
) -> Result<Option<String>> {
    let request = v1::ListPorts { sandbox_id: sandbox.id.clone() };
    for published in guest.daemon().list_ports(request).await? {
        if let Some(asked) = &published.asked
            && asked.host == wanted.host
            && asked.port == wanted.port
            && asked.udp == wanted.udp
        {
            return Ok(published.addresses.into_iter().next());
        }
    }
    Ok(None)
}

/// Runs work whose errors are meant for a tool's result.
fn explained<T>(
    work: impl Future<Output = Result<T>>,
) -> impl Future<Output = Result<T, HostError>> {
    let work = Box::pin(work);
    async { work.await.map_err(host_error) }
}

impl<'a> Host for LocalWorkspace<'a> {
    type Transport = Guest<'a>;

    async fn client(&self) -> Result<Client, HostError> {
        self.host.client().await
    }

    async fn connect(&self, sandbox: &v1::Sandbox) -> Result<Guest<'a>, HostError> {
        self.host.connect(sandbox).await
    }

    async fn create(&self, spec: v1::SandboxSpec) -> Result<v1::Sandbox, HostError> {
        let created = self.host.create(spec).await?;
        (self.on_created)(std::slice::from_ref(&created));
        Ok(created)
    }

    async fn start(&self, sandbox: v1::Sandbox) -> Result<v1::Sandbox, HostError> {
        self.host.start(sandbox).await
    }
}

impl Workspace for LocalWorkspace<'_> {
    async fn choose_image(&self, spec: &mut v1::SandboxSpec) -> Result<(), HostError> {
        explained(async {
            self.chosen.replace(default::complete(&self.host.cluster().await?, spec).await?);
            Ok(())
        })
        .await
    }

    async fn provide_image(&self, spec: &mut v1::SandboxSpec) -> Result<(), HostError> {
        explained(async {
            let cluster = self.host.cluster().await?;
            let frontend = self.frontend;
            let name = views::image_name(spec);
            let chosen = self.chosen.borrow().clone();
            if let Some(chosen) = chosen.filter(|chosen| chosen.name() == Some(&name)) {
                default::announce(&chosen, false, frontend.reporter());
                return default::pull(&cluster, spec, &chosen, Wait::default(), frontend).await;
            }

            if spec.image == self.image {
                self.environment.provide_image(&cluster, spec, Wait::default(), frontend).await
            } else {
                pull::ensure(&cluster, spec, frontend).await
            }
        })
        .await
    }

    async fn populate(&self, sandbox: &v1::Sandbox) -> Result<(), HostError> {
        let Some(project) = self.project_of(sandbox) else { return Ok(()) };
        let guest = self.connect(sandbox).await?;
        let frontend = self.frontend;
        explained(async {
            if let (Some(consent), Some(spec)) = (project.consent.take(), &sandbox.spec) {
                consent.store(spec)?;
            }

            applied_config::store(sandbox, &project.config)?;
            project.settings.apply(sandbox)?;
            let cluster = self.host.cluster().await?;
            if let Some(name) = &project.branch {
                branch::assign_unused(&cluster, sandbox, &project.folder, name).await?;
            }
            sync::before(&guest, sandbox, &project.folder, frontend).await?;
            towline_workspace::toolchains::settings::deliver(&guest, sandbox).await;
            towline_workspace::packages::update(&guest, sandbox).await;
            service::ensure_all(&cluster, sandbox, &project.config.services, frontend).await
        })
        .await
    }

    async fn synced<T>(
        &self,
        sandbox: &v1::Sandbox,
        work: impl Future<Output = T>,
    ) -> Result<T, HostError> {
        Ok(self.synced_with_report(sandbox, work).await?.output)
    }

    async fn synced_with_report<T>(
        &self,
        sandbox: &v1::Sandbox,
        work: impl Future<Output = T>,
    ) -> Result<Synced<T>, HostError> {
        let Some(Project { folder, .. }) = self.project_of(sandbox) else {
            let is_shared = sandbox
                .spec
                .as_ref()
                .is_some_and(|spec| spec.folder.is_some() && !spec.private_folder);
            let mut not_synced = Vec::new();
            if is_shared && !state::is_fork(sandbox) {
                let reason = "this server does not sync the sandbox's folder; the user runs `tow sync` \
                              there, or starts the server with that `--folder`";
                not_synced.push(reason.to_owned());
            }
            return Ok(Synced::new(work.await, not_synced));
        };

        let guest = self.connect(sandbox).await?;

        // A failure before the work is an error. One after it is only reported, so that the work's
        // result is not lost.
        let lease = explained(sync::before_command(&guest, sandbox, folder, self.frontend)).await?;
        towline_workspace::packages::update(&guest, sandbox).await;
        let output = work.await;

        let not_synced = match sync::final_barrier(&guest, sandbox, folder, self.frontend).await {
            Ok(Some(synced)) => problems(synced),
            // A private folder is never synced back, but its commits may have a branch.
            Ok(None) if state::is_fork(sandbox) => match branch::deliver(&guest, sandbox).await {
                Ok(waiting) => Vec::from_iter(waiting),
                Err(error) => vec![format!("{error:#}")],
            },
            Ok(None) => vec!["sync is paused; the user resumes it with `tow sync resume`".into()],
            Err(error) => {
                self.frontend.reporter().warning(format!("not all changes were synced: {error:#}"));
                vec![format!("the sync failed: {error:#}")]
            }
        };
        let stale = lease.problem().map(str::to_owned);
        Ok(Synced::new(output, stale.into_iter().chain(not_synced).collect()))
    }

    fn branch(&self, sandbox: &v1::Sandbox) -> Option<String> {
        branch::name(sandbox)
    }

    fn variables(&self, sandbox: &v1::Sandbox) -> Vec<Vec<u8>> {
        spec::host::for_command(sandbox)
    }

    fn blocked(&self, entries: &[v1::FeedEntry]) -> Vec<Blocked> {
        let all = connections::blocked(entries)
            .into_iter()
            .chain(connections::held(entries, human::now_ms()));
        all.map(|(_, decision)| Blocked {
            attempt: events::what(&decision),
            rule: human::printable(&decision.rule),
            held: decision.held,
            to_allow: human::printable(&decision.hint),
        })
        .collect()
    }

    async fn changes(
        &self,
        sandbox: &v1::Sandbox,
    ) -> Result<(Vec<ChangedFile>, String), HostError> {
        let read =
            async { review::changes(&self.host.cluster().await?, sandbox, self.frontend).await };
        let changes = explained(read).await?;
        let files = changes.files.iter().map(|change| ChangedFile {
            path: human::excerpt(&String::from_utf8_lossy(change.path.as_bytes())),
            status: change.status(),
        });
        Ok((files.collect(), changes.readable()))
    }

    async fn publish(&self, sandbox: &v1::Sandbox, port: u16) -> Result<String, HostError> {
        let guest = self.connect(sandbox).await?;
        let host = Ipv4Addr::LOCALHOST.octets().to_vec();
        let wanted = [v1::PortMapping { host, host_port: 0, port: port.into(), udp: false }];

        explained(async {
            if let Some(address) = published_address(&guest, sandbox, &wanted[0]).await? {
                return Ok(address);
            }
            if self.ports.borrow().len() >= PORTS_MAX {
                let text = format!("this server has published its limit of {PORTS_MAX} ports");
                return Err(Failure::new(text).hint("remove a sandbox that has ports"));
            }

            let lease = ports::lease(guest.daemon(), sandbox, &wanted, self.frontend).await?;
            self.ports.borrow_mut().push((sandbox.id.clone(), lease));
            let address = published_address(&guest, sandbox, &wanted[0]).await?;
            address.context("the daemon did not publish the port; repeat the call")
        })
        .await
    }

    async fn fork(
        &self,
        source: &v1::Sandbox,
        count: u32,
        name: String,
    ) -> Result<Vec<v1::Sandbox>, HostError> {
        explained(async {
            let cluster = self.host.cluster().await?;
            let source = match self.project_of(source) {
                Some(_) => fork::Source::synced(&cluster, source, self.frontend).await?,
                None => fork::Source::unsynced(&cluster, source, self.frontend)?,
            };
            source.fork(count, name, self.on_created).await
        })
        .await
    }

    async fn restore(
        &self,
        sandbox: &v1::Sandbox,
        chosen: &v1::Checkpoint,
    ) -> Result<v1::Sandbox, HostError> {
        if self.project_of(sandbox).is_none() {
            return restore_unsynced(self, chosen).await;
        }
        explained(async {
            let cluster = self.host.cluster().await?;
            checkpoint::restore(&cluster, sandbox, chosen, false, self.frontend).await
        })
        .await
    }

    async fn remove(&self, sandbox: &v1::Sandbox) -> Result<(), HostError> {
        explained(self.delete(sandbox)).await
    }

    async fn examine_and_remove(&self, sandbox: &v1::Sandbox) -> Result<Vec<Loss>, HostError> {
        explained(async {
            let cluster = self.host.cluster().await?;
            let facts = removal::examine(&cluster, sandbox.clone(), self.frontend).await?;
            removal::remove_regardless(&cluster, &facts, self.frontend).await?;
            self.unpublish(sandbox);
            Ok(facts.losses)
        })
        .await
    }
}
