//! A workspace folder with the user's options: finds or creates its sandbox.

mod summary;

use std::path::{Path, PathBuf};

use towline_proto::v1;
use towline_sdk::config::EMBEDDED;
use towline_sync::git;

use crate::agent::launch::Launch;
use crate::cluster::{Cluster, Start};
use crate::consent::Consent;
use crate::devcontainer::DevcontainerOptions;
use crate::environment::{Environment, Provided};
use crate::error::{Context as _, Failure, Result, TOWLINE_FAILED};
use crate::folder::{FolderConfig, ProjectFolder};
use crate::frontend::Frontend;
use crate::guest::Guest;
use crate::images::{default, pull};
use crate::ports::{self, PortSpec};
use crate::queue::Wait;
use crate::spec::SpecOptions;
use crate::sync::settings::{Settings, SyncOptions};
use crate::{access, applied_config, branch, change, lock, sandbox, select, state, sync, user};

/// The user's choices for a folder's sandbox. The default reuses the sandbox and syncs the folder.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Options {
    /// The settings of the sandbox.
    pub spec: SpecOptions,
    /// The devcontainer.json that describes a new sandbox.
    pub devcontainer: Option<DevcontainerOptions>,
    /// The volumes and dependency directories.
    pub sync: SyncOptions,
    /// The ports to publish, in addition to those of `towline.toml`.
    pub ports: Vec<PortSpec>,
    /// The time to wait for a node with room.
    pub wait: Wait,
    /// Whether to create a sandbox even if the folder has one.
    pub new: bool,
    /// Whether to create a sandbox and remove it after its command, unless that would lose work.
    pub remove: bool,
    /// Whether the folder's files stay on this machine.
    pub no_sync: bool,
    /// Whether a new sandbox waits for the folder before it boots. This is faster, but the caller must
    /// sync while the sandbox starts, as [`session::run`](crate::session::run) does.
    pub initial_upload: bool,
    /// The local branch that gets the sandbox's commits. The sandbox is then private.
    pub branch: Option<String>,
}

impl Options {
    /// Returns whether no existing sandbox is reused.
    pub(crate) fn is_always_new(&self) -> bool {
        let is_separate = self.spec.private || self.spec.from.is_some();
        let is_named = self.spec.name.is_some() || self.branch.is_some();
        self.new || self.remove || is_separate && !is_named
    }
}

/// A folder's configuration, merged with the user's options and validated.
#[derive(Debug)]
pub struct Workspace<'a> {
    pub(crate) frontend: &'a dyn Frontend,
    pub(crate) options: Options,
    /// The spec of a new sandbox.
    spec: v1::SandboxSpec,
    /// The folder that a sandbox is bound to.
    folder: Option<ProjectFolder>,
    /// The directory from which the folder was found.
    directory: Option<PathBuf>,
    /// The folder that `config` came from, even if the sandbox is not bound to it.
    config_folder: Option<ProjectFolder>,
    pub(crate) config: FolderConfig,
    environment: Environment,
    /// `None` without sync.
    pub(crate) settings: Option<Settings>,
    pub(crate) ports: Vec<v1::PortMapping>,
    pub(crate) agent: Option<Launch>,
}

impl<'a> Workspace<'a> {
    /// Opens the workspace folder that contains `directory`. Without sync, there need not be one.
    pub fn open(directory: &Path, options: Options, frontend: &'a dyn Frontend) -> Result<Self> {
        let folder = match ProjectFolder::find(directory, user::home().as_deref()) {
            Ok(folder) => Some(folder),
            Err(_) if options.no_sync => None,
            Err(error) => return Err(error),
        };
        Ok(Self { directory: Some(directory.to_owned()), ..Self::new(folder, options, frontend)? })
    }

    /// Opens a known folder. Without one, only the options describe a sandbox.
    pub fn new(
        config_folder: Option<ProjectFolder>,
        mut options: Options,
        frontend: &'a dyn Frontend,
    ) -> Result<Self> {
        let config = config_folder.as_ref().map(ProjectFolder::config).transpose()?;
        let config = config.unwrap_or_default();
        if options.branch.is_some() {
            if options.no_sync || options.spec.from.is_some() {
                let failure = Failure::usage("`--branch` starts from a new copy of the folder");
                return Err(failure.hint("omit `--no-sync` and `--from`"));
            }
            options.spec.private = true;
        }
        if options.spec.private && options.no_sync {
            return Err(Failure::usage(
                "`--private` uploads the folder, which `--no-sync` forbids",
            ));
        }

        // Without sync, the folder only serves to find the sandbox again. A new sandbox needs none,
        // and starts in its image's working directory.
        let folder =
            if options.no_sync && options.is_always_new() { None } else { config_folder.clone() };
        let synced = if options.no_sync { None } else { folder.as_ref() };
        let settings = synced.map(|folder| options.sync.resolve(folder, &config)).transpose()?;

        let devcontainer = options.devcontainer.as_ref();
        let environment =
            Environment::new(devcontainer, &options.spec, config_folder.as_ref(), &config)?;
        let mut spec = environment.to_spec(folder.as_ref())?;
        spec.remove_on_exit = options.remove;
        spec.remove_if_abandoned = options.remove && spec.timeout_s != 0 && !spec.private_folder;
        let is_plain = !spec.private_folder && options.spec.from.is_none();
        spec.initial_upload = options.initial_upload && synced.is_some() && is_plain;

        let ports = ports::wanted(&config, &options.ports)?;
        Ok(Self {
            frontend,
            options,
            spec,
            folder,
            directory: None,
            config_folder,
            config,
            environment,
            settings,
            ports,
            agent: None,
        })
    }

    /// Makes this the workspace of a coding agent, which is installed before each command.
    #[must_use]
    pub fn with_agent(self, agent: Launch) -> Self {
        Self { agent: Some(agent), ..self }
    }

    /// Returns the folder's `towline.toml`.
    pub fn config(&self) -> &FolderConfig {
        &self.config
    }

    /// Returns the folder if it syncs with its sandbox.
    pub(crate) fn synced_folder(&self) -> Option<&ProjectFolder> {
        if self.options.no_sync { None } else { self.folder.as_ref() }
    }

    /// Returns the path of a local directory in the sandbox, if it is within the folder.
    pub fn path_in_sandbox(&self, directory: &Path) -> Option<PathBuf> {
        let real = std::fs::canonicalize(directory).unwrap_or_else(|_| directory.to_owned());
        real.starts_with(&self.folder.as_ref()?.path).then_some(real)
    }

    /// Returns whether the options select the local image, and reuse no sandbox of another image.
    pub async fn uses_local_image(&self) -> bool {
        if pull::may_need(&self.spec) || self.options.spec.from.is_some() {
            return false;
        }

        let Ok(cluster) = Cluster::open(self.frontend, Start::UnlessDown).await else {
            return self.spec.image.is_some() || default::is_surely_local(self.frontend);
        };
        if let Some(spec) =
            self.find(&cluster).await.ok().flatten().and_then(|sandbox| sandbox.spec)
        {
            return !pull::may_need(&spec);
        }
        let mut spec = self.spec.clone();
        default::complete(&cluster, &mut spec).await.is_ok() && !pull::may_need(&spec)
    }

    /// Returns the sandbox that the options reuse, if there is one.
    async fn find(&self, cluster: &Cluster) -> Result<Option<v1::Sandbox>> {
        match (&self.folder, self.options.spec.name.as_deref()) {
            _ if self.options.is_always_new() => Ok(None),
            (Some(folder), name) => match &self.options.branch {
                Some(wanted) if name.is_none() => {
                    let candidates = branch::sandboxes(cluster, folder, wanted).await?;
                    Ok(candidates.into_iter().max_by_key(select::rank))
                }
                _ => select::folder_sandbox(cluster, folder, name).await,
            },
            (None, Some(name)) => {
                let all = cluster.list_sandboxes(None).await?;
                let mut usable = all.into_iter().filter(select::usable);
                Ok(usable
                    .find(|sandbox| sandbox.spec.as_ref().is_some_and(|spec| spec.name == name)))
            }
            (None, None) => Ok(None),
        }
    }

    /// Finds or creates the folder's sandbox. A lock makes concurrent callers share one.
    pub async fn find_or_create(&self, cluster: &Cluster) -> Result<v1::Sandbox> {
        let has_remote_default = self.spec.image.is_none() && cluster.context() != EMBEDDED;
        let may_pull = has_remote_default || pull::may_need(&self.spec);
        let mut provided = self.assume_image();
        let mut may_lack_image = provided.is_some();
        let mut consent = None;

        // Each round looks for the sandbox again, because another `tow` may have created it while this
        // one did not have the lock.
        loop {
            let lock = match &self.folder {
                Some(folder) => Some(lock::take_folder(folder, self.options.wait.timeout()).await?),
                None => None,
            };
            if let Some(sandbox) = self.find(cluster).await? {
                return self.reuse(cluster, sandbox).await;
            }

            let provided = match provided.take() {
                Some(provided) => provided,
                // A pull or a build can take long, and others would have to wait for the lock.
                None if may_pull => {
                    drop(lock);
                    provided = Some(self.provide(cluster).await?);
                    continue;
                }
                None => self.provide(cluster).await?,
            };

            if consent.is_none() {
                consent = self.consent()?;
            }
            match self.create_with(cluster, provided, &mut consent).await {
                // The assumed image may be missing. The next round provides it.
                Err(failure) if may_lack_image && pull::may_explain(&failure) => {
                    may_lack_image = false;
                }
                created => return created,
            }
        }
    }

    /// Creates a sandbox, even if the folder has one.
    pub async fn create(&self, cluster: &Cluster) -> Result<v1::Sandbox> {
        let mut consent = self.consent()?;

        // Try without asking for the image first, and provide it only if the cluster refuses.
        if let Some(assumed) = self.assume_image() {
            match self.create_with(cluster, assumed, &mut consent).await {
                Err(failure) if pull::may_explain(&failure) => {}
                created => return created,
            }
        }
        let provided = self.provide(cluster).await?;
        self.create_with(cluster, provided, &mut consent).await
    }

    /// Returns the spec for a first attempt. The cluster usually has the image, and asking for it
    /// beforehand would take a round trip.
    fn assume_image(&self) -> Option<Provided> {
        let is_immediate = self.options.wait.timeout().is_zero();
        if is_immediate { self.environment.without_pull(&self.spec) } else { None }
    }

    /// Creates `count` sandboxes atomically.
    pub async fn create_gang(&self, cluster: &Cluster, count: u32) -> Result<Vec<v1::Sandbox>> {
        if !self.ports.is_empty() {
            let text = "cannot publish a local port to more than one sandbox";
            return Err(Failure::usage(text).hint("publish them later: `tow ports NAME`"));
        }

        let provided = self.provide(cluster).await?;
        let spec = self.with_git_identity(provided.spec.clone()).await;
        let created = self.options.wait.create_gang(cluster, spec, count, self.frontend).await?;
        for sandbox in &created {
            provided.record(sandbox)?;
            sync::repository::include(cluster, sandbox, self.frontend.reporter()).await?;
        }
        if let Some(first) = created.first() {
            access::review(cluster, first, self.frontend.reporter()).await;
        }
        Ok(created)
    }

    /// Applies the options and the configuration to an existing sandbox, and returns its record. Fails
    /// if they differ in a setting that is fixed at creation.
    async fn reuse(&self, cluster: &Cluster, sandbox: v1::Sandbox) -> Result<v1::Sandbox> {
        if let Some(wanted) = &self.options.branch {
            branch::check_reuse(&sandbox, wanted)?;
        }

        let frontend = self.frontend;
        let wanted = &self.options.spec;
        let spec = sandbox.spec.clone().unwrap_or_default();
        let other_origin = wanted.contradicts_origin(cluster, &spec).await?;
        let difference = other_origin.or_else(|| wanted.fixed_at_creation().contradicts(&spec));
        if let Some(difference) = difference {
            let name = sandbox::name(&sandbox);
            let text = format!("this folder's sandbox {name} has {difference}");
            let hint = format!(
                "`--new` creates another one; `tow timeout` changes the timeout, and `tow rm {name}` \
                 removes this one"
            );
            return Err(Failure::new(text).hint(hint).code(TOWLINE_FAILED));
        }

        let folder = self.folder.as_ref();
        let sandbox =
            change::follow(cluster, sandbox, folder, &self.config, wanted, frontend).await?;
        if let Some(folder) = folder {
            let guest = Guest::of(frontend, cluster.clone(), &sandbox)?;
            applied_config::check(&guest, &sandbox, folder, &self.config, Some(wanted), frontend)
                .await?;
        }
        if let Some(idle_s) = wanted.idle {
            sandbox::sleep::set_idle(cluster, &sandbox, idle_s, frontend.reporter()).await?;
        }

        self.environment.check(cluster, &sandbox, frontend).await?;
        self.warn_of_wider_folder(&sandbox);
        access::extend(cluster, &sandbox, &wanted.allow, frontend.reporter()).await?;
        Ok(sandbox)
    }

    fn consent(&self) -> Result<Option<Consent>> {
        let reporter = self.frontend.reporter();
        let Some(folder) = &self.config_folder else { return Ok(None) };
        Consent::check(folder, &self.config, &self.options.spec, reporter).map(Some)
    }

    /// Builds or pulls the image of a new sandbox.
    async fn provide(&self, cluster: &Cluster) -> Result<Provided> {
        let wait = self.options.wait;
        self.environment.provide(cluster, &self.spec, wait, self.frontend).await
    }

    /// Provides the image of a job's sandbox, and returns that sandbox's complete spec.
    pub(crate) async fn provide_for_job(&self, cluster: &Cluster) -> Result<Provided> {
        let consent = self.consent()?;
        let mut provided = self.provide(cluster).await?;
        provided.spec = self.with_git_identity(provided.spec).await;
        if let Some(consent) = consent {
            consent.store(&self.spec)?;
        }
        Ok(provided)
    }

    async fn with_git_identity(&self, mut spec: v1::SandboxSpec) -> v1::SandboxSpec {
        let directory = self.folder.as_ref().map_or(Path::new("."), |folder| &folder.path);
        spec.git = git::identity(directory).await;

        // These variables come first, so that the folder's own override them.
        let jujutsu = git::jujutsu::identity(directory, spec.git.as_ref()).await;
        spec.env.splice(..0, jujutsu);
        spec
    }

    /// Creates a sandbox, and records on this machine what it was created from.
    async fn create_with(
        &self,
        cluster: &Cluster,
        provided: Provided,
        consent: &mut Option<Consent>,
    ) -> Result<v1::Sandbox> {
        let spec = self.with_git_identity(provided.spec.clone()).await;
        let start = match (&self.folder, &self.options.branch) {
            (Some(folder), Some(name)) => Some(branch::plan(folder, name).await?),
            _ => None,
        };
        let created = self.options.wait.create(cluster, spec, self.frontend).await?;
        if let Some(start) = start {
            start.assign(&state::directory(&created.id)?)?;
        }

        // The consent is used up only now, so that a failed attempt leaves it for the next one.
        if let Some(consent) = consent.take() {
            consent.store(&self.spec)?;
        }
        provided.record(&created)?;
        self.environment.mention_devcontainer(&provided, self.frontend);
        if let Some(agent) = &self.agent {
            agent.claim(&created)?;
        }
        if self.folder.is_some() {
            applied_config::store(&created, &self.config)?;
            if self.options.no_sync {
                state::mark_no_sync(&created)?;
            }
            if self.options.new || self.options.spec.name.is_none() {
                state::mark_default(&created)?;
            }
        }
        if let Some(folder) = self.synced_folder() {
            sync::set_mark(&folder.path)?;
        }

        self.summarise(cluster, &created).await;
        access::review(cluster, &created, self.frontend.reporter()).await;
        Ok(created)
    }

    /// Tells the user about a new sandbox.
    async fn summarise(&self, cluster: &Cluster, created: &v1::Sandbox) {
        let reporter = self.frontend.reporter();
        self.warn_of_wider_folder(created);
        if reporter.shows_hints() {
            summary::created(created, self.synced_folder(), reporter).await;
        }
        if let Some(folder) = &self.folder {
            summary::default_sandbox(cluster, created, folder, reporter).await;
            summary::git_limits(folder, reporter);
            summary::other_repositories(folder, reporter).await;
        }
    }

    fn warn_of_wider_folder(&self, sandbox: &v1::Sandbox) {
        if let Some(folder) = self.synced_folder()
            && let Some(directory) = &self.directory
        {
            summary::wider_folder(sandbox, folder, directory, self.frontend.reporter());
        }
    }
}

/// Returns the current folder's sandbox, which is created if there is none.
pub async fn current_or_new(
    options: Options,
    frontend: &dyn Frontend,
) -> Result<(Cluster, v1::Sandbox)> {
    let directory = std::env::current_dir().context("finding the working directory")?;
    // Without a folder or a name, a new sandbox could not be found again.
    if options.spec.name.is_none()
        && let Err(error) = ProjectFolder::find(&directory, user::home().as_deref())
    {
        let hint = "change to a workspace folder; or use `tow shell NAME` for an existing sandbox, \
                    or `--no-sync --name NAME` for a new one";
        return Err(Failure::usage(error.to_string()).hint(hint));
    }
    let workspace = Workspace::open(&directory, options, frontend)?;
    let cluster = Cluster::open(frontend, Start::Always).await?.through_daemon().await;
    let sandbox = workspace.find_or_create(&cluster).await?;
    Ok((cluster, sandbox))
}
