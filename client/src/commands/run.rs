//! `tow run`: runs a command in the current folder's sandbox.
//!
//! [`RunArgs`] is validated into a [`RunPlan`]. [`run`] then finds or creates the sandbox, syncs
//! the folder, runs the command and syncs the changes back. The exit code is the command's.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Args;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use towline_daemon::runtime_dir::RuntimeDir;
use towline_proto::v1::{self, Desired};
use towline_sdk::exec::{ExecClient, ExecMode};
use towline_sdk::ids;
use towline_sdk::user::UserSpec;
use towline_sync::git;

use super::auto_remove::{CLEANUP_TIMEOUT, Findings};
use super::environment::Environment;
use super::exec::{check, finish, missing, report_failure_cause};
use super::queue::WaitArgs;
use super::sync_hooks;
use crate::agent::{self, Launch};
use crate::cluster::{Cluster, Start};
use crate::consent::Consent;
use crate::devcontainer::{self, DevcontainerArgs, Lifecycle};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::folder::{FolderConfig, ProjectFolder};
use crate::forward::{self, ForwardArgs};
use crate::gateway;
use crate::ports::{self, AutoPublishArgs, PortArgs};
use crate::removal::Loss;
use crate::signal::Termination;
use crate::spec::{self, EnvArgs, SpecArgs};
use crate::sync::settings::{Settings, SyncFlags, volume_advice};
use crate::tunnel::exec::{self, CommandState, Ended};
use crate::tunnel::guest::Guest;
use crate::tunnel::tty::{self, TtyArgs};
use crate::{access, applied_config, preferences, sandbox, sync, user};

/// Arguments of `tow run`.
#[derive(Debug, Default, Args)]
pub struct RunArgs {
    /// Sandbox spec flags.
    #[command(flatten)]
    pub spec: SpecArgs,
    /// Devcontainer flags.
    #[command(flatten)]
    pub devcontainer: DevcontainerArgs,
    /// Terminal flags.
    #[command(flatten)]
    pub tty: TtyArgs,
    /// Environment flags.
    #[command(flatten)]
    pub env: EnvArgs,
    /// Port flags.
    #[command(flatten)]
    pub ports: PortArgs,
    /// Automatic port forwarding flags.
    #[command(flatten)]
    pub appear: AutoPublishArgs,
    /// Forwarding flags.
    #[command(flatten)]
    pub forward: ForwardArgs,
    /// Volume and dependency flags.
    #[command(flatten)]
    pub synced: SyncFlags,
    /// Queueing flags.
    #[command(flatten)]
    pub wait: WaitArgs,
    /// Serve the MCP gateway to the command while it runs, at `$TOWLINE_MCP_URL`
    #[arg(long, conflicts_with = "detach")]
    pub mcp: bool,
    /// Create a new sandbox even if this folder has one
    #[arg(long)]
    pub new: bool,
    /// Create a new sandbox and remove it on exit, unless it has unsynced changes
    #[arg(long, conflicts_with = "detach")]
    pub rm: bool,
    /// Run as this user instead of the sandbox's default: USER or USER:GROUP, by name or number
    #[arg(short, long, value_name = "USER")]
    pub user: Option<UserSpec>,
    /// Working directory in the sandbox
    #[arg(short, long, value_name = "DIR")]
    pub workdir: Option<OsString>,
    /// Run this program instead of the image's entrypoint and command; "" runs CMD directly
    #[arg(long, value_name = "PROGRAM")]
    pub entrypoint: Option<OsString>,
    /// Disable file sync
    #[arg(long)]
    pub no_sync: bool,
    /// Run the command in the background and print the sandbox's name
    #[arg(short, long)]
    pub detach: bool,
    /// With -d, print the sandbox as JSON
    #[arg(long)]
    pub json: bool,
    /// Command and arguments; options after it belong to the command
    #[arg(value_name = "CMD", trailing_var_arg = true)]
    pub command: Vec<OsString>,
}

/// The validated arguments, merged with the folder's configuration.
#[derive(Debug)]
struct RunPlan {
    args: SpecArgs,
    spec: v1::SandboxSpec,
    folder: Option<ProjectFolder>,
    environment: Environment,
    config: FolderConfig,
    /// The folder that `config` came from, even if the sandbox is not bound to it.
    config_folder: Option<ProjectFolder>,
    start: v1::ExecStart,
    tty: TtyArgs,
    ports: Vec<v1::PortMapping>,
    auto_forward: bool,
    mcp: bool,
    forward: ForwardArgs,
    wait: WaitArgs,
    always_new: bool,
    remove: bool,
    sync: bool,
    /// `None` without sync.
    synced: Option<Settings>,
    agent: Option<Rc<Launch>>,
}

impl RunPlan {
    fn new(args: RunArgs) -> anyhow::Result<Self> {
        let cwd = std::env::current_dir().context("finding the working directory")?;
        let folder = match (ProjectFolder::find(&cwd, user::home().as_deref()), args.no_sync) {
            (Ok(folder), _) => Some(folder),
            (Err(_), true) => None,
            (Err(error), false) => return Err(error),
        };
        let config =
            folder.as_ref().map_or_else(|| Ok(FolderConfig::default()), ProjectFolder::config)?;
        let config_folder = folder.clone();
        let always_new = args.new || args.rm || args.spec.private && args.spec.name.is_none();
        if args.spec.private && args.no_sync {
            return Err(Failure::usage(
                "`--private` uploads the folder, which `--no-sync` forbids",
            )
            .into());
        }
        // Without sync, the folder only serves to find the sandbox again. A new sandbox needs none,
        // and starts in its image's working directory.
        let folder = folder.filter(|_| !(args.no_sync && always_new));
        let synced = folder.as_ref().filter(|_| !args.no_sync);
        let synced = synced.map(|folder| args.synced.resolve(folder, &config)).transpose()?;
        let environment =
            Environment::new(&args.devcontainer, &args.spec, config_folder.as_ref(), &config)?;
        let mut spec = environment.to_spec(folder.as_ref())?;
        spec.remove_on_exit = args.rm;
        let mut env = config.variables();
        env.extend(args.env.collect()?);
        env.extend(args.mcp.then(gateway::variable));
        let no_entrypoint = args.entrypoint.is_some();
        let program = args.entrypoint.filter(|program| !program.is_empty());
        let mut start = v1::ExecStart {
            argv: spec::argv(program.into_iter().chain(args.command).collect()),
            env,
            cwd: workdir(args.workdir, folder.as_ref(), cwd),
            terminal: if args.detach { None } else { args.tty.terminal() },
            detached: args.detach,
            main: true,
            stdin_closed: args.detach,
            no_entrypoint,
            preferences: Some(preferences::current()),
            job_control: args.tty.job_control(),
            ..Default::default()
        };
        args.user.iter().for_each(|user| user.apply(&mut start));
        check(&start)?;
        if no_entrypoint && start.argv.is_empty() {
            return Err(Failure::usage("an empty --entrypoint needs a command")
                .hint("`tow run --entrypoint \"\" -- CMD…`")
                .into());
        }
        forward::refuse_detached(&args.forward, args.detach)?;
        Ok(Self {
            ports: args.ports.wanted(&config)?,
            auto_forward: !args.detach && !args.appear.no_auto_publish,
            mcp: args.mcp,
            forward: args.forward,
            args: args.spec,
            spec,
            start,
            tty: args.tty,
            wait: args.wait,
            always_new,
            remove: args.rm,
            sync: !args.no_sync && folder.is_some(),
            synced,
            folder,
            config,
            config_folder,
            environment,
            agent: None,
        })
    }
}

/// Returns the command's working directory: `--workdir`, else the current one if it is in the
/// folder.
fn workdir(typed: Option<OsString>, folder: Option<&ProjectFolder>, cwd: PathBuf) -> Vec<u8> {
    if let Some(dir) = typed {
        return dir.into_vec();
    }
    let real = std::fs::canonicalize(&cwd).unwrap_or(cwd);
    match folder {
        Some(folder) if real.starts_with(&folder.path) => real.into_os_string().into_vec(),
        _ => Vec::new(),
    }
}

/// Returns the word if it looks like the `NAME:TAG` that `docker run` takes before the command.
fn as_image(word: &OsStr) -> Option<&str> {
    word.to_str().filter(|word| word.contains(':') && super::image::check_name(word).is_ok())
}

pub(super) async fn run(args: RunArgs, env: &Env) -> Outcome {
    Box::pin(run_with(args, None, env)).await
}

/// Like [`run`], and prepares the sandbox for a coding agent if one is given.
pub(super) async fn run_with(args: RunArgs, agent: Option<Rc<Launch>>, env: &Env) -> Outcome {
    let command =
        args.command.first().filter(|it| env.printer.verbose() && !Path::new(it).exists());
    if let Some(advice) = command.and_then(|word| volume_advice(word)) {
        return Err(Failure::usage(advice).into());
    }
    if let Some(image) = args.command.first().and_then(|word| as_image(word)) {
        env.printer
            .hint(format!("`{image}` is run as a command; `--image {image}` selects an image"));
    }
    let mut plan = RunPlan { agent, ..RunPlan::new(args)? };
    plan.spec.initial_upload = plan.sync && !plan.spec.private_folder;
    if plan.start.argv.is_empty() && Box::pin(uses_local_image(&plan, env)).await {
        return Err(Failure::usage("the local image has no default command")
            .hint("`tow run -- CMD…`, or `tow shell`")
            .into());
    }
    plan.forward.check().await?;
    let cluster = Cluster::open(env, Start::Always).await?;
    let found = find_or_create(&cluster, &plan, env).await?;
    let mut signals = Termination::listen().context("installing signal handlers")?;
    let mut findings = Findings::default();
    let ended =
        Box::pin(run_in(&cluster, &plan, env, found.clone(), &mut signals, &mut findings)).await;
    if plan.remove {
        let signalled = matches!(ended, Ok((Ended::Signalled(_), _)));
        findings.apply(&cluster, &found, env, &mut signals, signalled).await;
    }
    drop(signals);
    let (ended, published) = ended?;
    let name = sandbox::name(&found);
    if plan.start.detached && matches!(ended, Ended::Left | Ended::Exited(_)) {
        print_started(&cluster, &found, &published, env).await?;
        return Ok(Exit::OK);
    }
    Ok(finish(env, &ended, &format!("tow attach {name}")))
}

/// Returns whether the plan selects the local image, and reuses no sandbox of another image.
async fn uses_local_image(plan: &RunPlan, env: &Env) -> bool {
    if super::image::pull::may_need(&plan.spec) {
        return false;
    }
    let Ok(cluster) = Cluster::open(env, Start::UnlessDown).await else { return true };
    let found = existing(&cluster, plan).await.ok().flatten();
    found.and_then(|found| found.spec).is_none_or(|spec| !super::image::pull::may_need(&spec))
}

/// Returns the findings for `--rm` that apply unless the sandbox is examined after the command.
fn findings_without_sync(fate: CommandState, is_abandoned: bool, has_folder: bool) -> Findings {
    match fate {
        CommandState::NeverBegan => Findings::default(),
        CommandState::MayRun if !is_abandoned => Loss::RunningCommand.into(),
        CommandState::MayRun | CommandState::Over if has_folder => Loss::Unsynced.into(),
        CommandState::MayRun | CommandState::Over => Findings::default(),
    }
}

/// Runs the command. On any outcome, including an error, leaves the facts for `--rm` in `findings`.
async fn run_in(
    cluster: &Cluster,
    plan: &RunPlan,
    env: &Env,
    found: v1::Sandbox,
    signals: &mut Termination,
    findings: &mut Findings,
) -> anyhow::Result<(Ended, Vec<v1::PublishedPort>)> {
    let folder = plan.folder.as_ref().filter(|_| plan.sync);
    let mut start = plan.start.clone();
    plan.synced.iter().try_for_each(|settings| settings.apply(&found))?;
    let prepare = async {
        let guest = Guest::of(env, cluster.clone(), &found)?;
        let starting = Box::pin(async {
            let running = sandbox::ensure_running(cluster, found.clone(), &env.printer).await?;
            crate::service::ensure_all(cluster, &running, &plan.config.services, env).await?;
            Ok(running)
        });
        let synced = folder.map(|folder| (&found, folder));
        let (running, kept) = sync_hooks::start_and_sync(starting, &guest, synced, env).await?;
        start.env.splice(..0, spec::host::for_command(&running));
        let lifecycle = Box::pin(Lifecycle::lock(&guest, &running, &env.printer)).await?;
        devcontainer::add_env(&running, &mut start)?;
        let wanted = devcontainer::with_ports(&running, &plan.ports)?;
        if let Some(agent) = &plan.agent {
            Box::pin(agent.prepare((cluster, &running), &guest, &mut start, env)).await?;
        }
        // The ports of a foreground command are published only while it runs.
        let (leased, published) = match plan.start.detached {
            true => (None, ports::publish(guest.daemon(), &running, &wanted, env).await?),
            false => {
                let leased = ports::lease(guest.daemon(), &running, &wanted, env).await?;
                (Some(leased), Vec::new())
            }
        };
        let forwarding = plan.forward.start(&guest, &mut start, &env.printer).await?;
        anyhow::Ok((running, guest, (kept, leased, lifecycle), published, forwarding))
    };
    let (running, guest, (_kept, _leased, lifecycle), published, forwarding) =
        match signals.or(Box::pin(prepare)).await {
            Ok(prepared) => prepared?,
            Err(signal) => return Ok((Ended::Signalled(signal), Vec::new())),
        };
    Box::pin(lifecycle.run(&guest, &running, false, &env.printer)).await?;
    let io = match plan.start.detached {
        true => tty::detached(),
        false => plan.tty.io(plan.start.terminal.is_some()),
    };
    let client = ExecClient::new(ids::exec_id().to_vec(), ExecMode::Start(start));
    let follow = forwarding.during(async {
        let followed = exec::follow(&guest, client, io).await;
        // Discard earlier signals, which were forwarded to the command.
        if let Ok(fresh) = Termination::listen() {
            *signals = fresh;
        }
        followed
    });
    let given = plan.forward.ports_here();
    let follow = ports::with_auto_publish(plan.auto_forward, &guest, env, given, follow);
    let follow = gateway::during(plan.mcp, &guest, &running, env, Box::pin(follow));
    let (followed, blocked) =
        Box::pin(crate::tunnel::blocked::during(&guest, &env.printer, follow)).await;
    let (ended, fate) = followed?;
    // The command is abandoned if a signal terminated `tow` or its output was closed.
    let is_abandoned = matches!(ended, Ok(Ended::Signalled(_) | Ended::OutputClosed));
    *findings = findings_without_sync(fate, is_abandoned, folder.is_some());
    let final_sync = Box::pin(async {
        match folder {
            Some(_) if running.spec.as_ref().is_some_and(|spec| spec.private_folder) => {
                if plan.remove {
                    *findings = Findings::of_private_copy(cluster, &running, env).await;
                } else {
                    env.printer.hint(crate::review::advice(&sandbox::name(&running)));
                }
                Ok(true)
            }
            Some(folder) if plan.remove => {
                *findings = Findings::of_synced_folder(&guest, &running, folder, env).await?;
                Ok(true)
            }
            Some(folder) => sync::after(&guest, &running, folder, env).await,
            None => Ok(true),
        }
    });
    let ended = match ended {
        Ok(ended @ (Ended::Exited(_) | Ended::OutputClosed)) if folder.is_some() => {
            sync_hooks::wait(final_sync, signals).await.end(ended, &env.printer)
        }
        Ok(Ended::Signalled(_)) if plan.remove && fate != CommandState::NeverBegan => {
            // After a failure or a timeout the sandbox is kept, and that is reported.
            let _ = tokio::time::timeout(CLEANUP_TIMEOUT, final_sync).await;
            ended
        }
        ended => ended,
    };
    let ended = Box::pin(missing::explain(&guest, &running, &plan.start.argv, ended, env)).await;
    if let Ok(ended) = &ended {
        report_failure_cause(&guest, &running, ended, env).await;
    }
    blocked.iter().for_each(|line| env.printer.hint(line));
    Ok((ended?, published))
}

async fn print_started(
    cluster: &Cluster,
    found: &v1::Sandbox,
    published: &[v1::PublishedPort],
    env: &Env,
) -> anyhow::Result<()> {
    if env.printer.json() {
        let now = cluster.sandbox_by_id(&found.id).await?.unwrap_or_else(|| found.clone());
        return Ok(env
            .printer
            .object(&crate::output::json::sandbox_with_ports(&now, published))?);
    }
    let name = sandbox::name(found);
    env.printer.answer(&name)?;
    env.printer
        .hint(format!("`tow logs -f {name}` shows its output, `tow attach {name}` attaches to it"));
    Ok(())
}

/// Finds or creates the folder's sandbox. A lock makes concurrent runs in one folder share a
/// sandbox.
async fn find_or_create(
    cluster: &Cluster,
    plan: &RunPlan,
    env: &Env,
) -> anyhow::Result<v1::Sandbox> {
    // Pull or build before taking the lock: that can take long, and other runs would have to wait.
    let mut spec = plan.spec.clone();
    if super::image::pull::may_need(&plan.spec) && existing(cluster, plan).await?.is_none() {
        Box::pin(plan.environment.provide_image(cluster, &mut spec, plan.wait, env)).await?;
    }
    let _lock = match &plan.folder {
        Some(folder) => Some(lock_folder(folder, plan.wait.timeout()).await?),
        None => None,
    };
    if let Some(found) = existing(cluster, plan).await? {
        if let Some(difference) = plan.args.contradicts(&found.spec.clone().unwrap_or_default()) {
            let name = sandbox::name(&found);
            let text = format!("this folder's sandbox {name} has {difference}");
            return Err(Failure::new(text)
                .hint(format!(
                    "`--new` creates another one; `tow resize {name}` changes CPUs, memory and \
                     GPUs, and `tow rm {name}` removes this one"
                ))
                .code(crate::error::TOWLINE_FAILED)
                .into());
        }
        if let Some(folder) = &plan.folder {
            let guest = Guest::of(env, cluster.clone(), &found)?;
            let file = (folder, &plan.config);
            Box::pin(applied_config::check(guest.daemon(), &found, file, Some(&plan.args), env))
                .await?;
        }
        Box::pin(plan.environment.check(cluster, &found, env)).await?;
        access::extend(cluster, &found, &plan.args.allow, &env.printer).await?;
        return Ok(found);
    }
    let folder = plan.folder.as_ref().map_or(Path::new("."), |folder| &folder.path);
    let spec = v1::SandboxSpec { git: git::identity(folder).await, ..spec };
    let check = |folder| Consent::check((folder, &plan.config), &plan.args, &env.printer);
    let consent = plan.config_folder.as_ref().map(check).transpose()?;
    let created = plan.wait.create(cluster, spec, env).await?;
    consent.map(|consent| consent.store(&plan.spec)).transpose()?;
    plan.environment.created(&created, env)?;
    plan.agent.iter().try_for_each(|agent| agent.claim(&created))?;
    if plan.folder.is_some() {
        applied_config::store(&created, &plan.config)?;
        if !plan.sync {
            sync::fork::mark_no_sync(&created)?;
        }
    }
    env.printer.hint(format!("created sandbox {}", sandbox::name(&created)));
    access::review(cluster, &created, &env.printer).await;
    if let Some(folder) = &plan.folder
        && let Some(repository) = folder.repository_elsewhere()
    {
        env.printer.notice(format!(
            "git does not work in the sandbox: the repository `{}` is outside the folder",
            repository.display()
        ));
        let first = folder.to_have_git(&repository);
        env.printer
            .notice(format!("to use git in a sandbox, run `{first}` and repeat the command"));
    }
    for notice in plan.folder.iter().flat_map(|folder| git::notices(&folder.path)) {
        env.printer.notice(notice);
    }
    Ok(created)
}

async fn existing(cluster: &Cluster, plan: &RunPlan) -> anyhow::Result<Option<v1::Sandbox>> {
    match (&plan.folder, plan.always_new) {
        (_, true) => Ok(None),
        (Some(folder), false) => folder_sandbox(cluster, folder, plan.args.name.as_deref()).await,
        (None, false) => match &plan.args.name {
            Some(name) => {
                let all = cluster.list_sandboxes(None).await?;
                let same = |s: &v1::Sandbox| s.spec.as_ref().is_some_and(|spec| spec.name == *name);
                Ok(all.into_iter().filter(usable).find(same))
            }
            None => Ok(None),
        },
    }
}

/// Returns the folder's newest sandbox, optionally restricted to one name.
pub(super) async fn folder_sandbox(
    cluster: &Cluster,
    folder: &ProjectFolder,
    name: Option<&str>,
) -> anyhow::Result<Option<v1::Sandbox>> {
    let all = cluster.list_sandboxes(Some(folder.to_proto())).await?;
    // A fork is selected only by name.
    let named = |s: &v1::Sandbox| match name {
        Some(name) => s.spec.as_ref().is_some_and(|spec| spec.name == name),
        None => !sync::fork::is_fork(s),
    };
    // A coding agent's sandbox does not displace the user's own.
    let rank = |s: &v1::Sandbox| (agent::of_sandbox(s).is_none(), s.created_ms, s.id.clone());
    Ok(all.into_iter().filter(usable).filter(named).max_by_key(rank))
}

/// Returns the named sandbox, or the current folder's.
pub(super) async fn named_or_current(
    cluster: &Cluster,
    name: Option<&str>,
) -> anyhow::Result<v1::Sandbox> {
    if let Some(name) = name {
        return sandbox::find(cluster, name).await;
    }
    let folder = ProjectFolder::find(&std::env::current_dir()?, user::home().as_deref())?;
    let found = folder_sandbox(cluster, &folder, None).await?;
    found.ok_or_else(|| {
        let text = format!("there is no sandbox for the folder `{}`", folder.path.display());
        Failure::new(text).hint("`tow run -- CMD` creates one; `tow ls` lists all").into()
    })
}

/// Returns the current folder's sandbox, which is created as by `tow run` if there is none.
pub(super) async fn current_or_new(
    spec: SpecArgs,
    no_sync: bool,
    env: &Env,
) -> anyhow::Result<(Cluster, v1::Sandbox)> {
    current_or_new_with(RunArgs { spec, no_sync, ..RunArgs::default() }, env).await
}

/// Like [`current_or_new`], with any flags of `tow run`.
pub(super) async fn current_or_new_with(
    args: RunArgs,
    env: &Env,
) -> anyhow::Result<(Cluster, v1::Sandbox)> {
    // Without a folder or a name, a new sandbox could not be found again.
    if args.spec.name.is_none()
        && let Err(error) = ProjectFolder::find(&std::env::current_dir()?, user::home().as_deref())
    {
        let hint = "change to a project folder; or use `tow shell NAME` for an existing sandbox, \
                    or `--no-sync --name NAME` for a new one";
        return Err(Failure::usage(error.to_string()).hint(hint).into());
    }
    let plan = RunPlan::new(args)?;
    let cluster = Cluster::open(env, Start::Always).await?;
    let found = find_or_create(&cluster, &plan, env).await?;
    Ok((cluster, found))
}

/// Returns whether `tow run` can reuse the sandbox: it is neither being removed nor created by
/// `--rm`.
pub(super) fn usable(found: &v1::Sandbox) -> bool {
    let throwaway = found.spec.as_ref().is_some_and(|spec| spec.remove_on_exit);
    found.desired() != Desired::Deleted && !throwaway
}

/// Timeout for another `tow run` to find or create the folder's sandbox.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// Takes the folder's lock, waiting `extra` longer than usual. Dropping the file releases it.
async fn lock_folder(folder: &ProjectFolder, extra: Duration) -> anyhow::Result<File> {
    let key = blake3::hash(folder.path.as_os_str().as_bytes()).to_hex();
    let name = format!("folder-{}.lock", &key.as_str()[..16]);
    let path = RuntimeDir::discover()?.lock().with_file_name(name);
    let file = File::options().create(true).append(true).open(&path);
    let file = file.with_context(|| format!("could not open `{}`", path.display()))?;
    let (began, timeout) = (Instant::now(), LOCK_TIMEOUT.saturating_add(extra));
    loop {
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(file),
            Err(Errno::WOULDBLOCK) if began.elapsed() < timeout => {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            Err(Errno::WOULDBLOCK) => {
                let text = "timed out waiting for another `tow run` in this folder";
                return Err(Failure::new(text)
                    .hint("`tow ls` shows the state of its sandbox")
                    .into());
            }
            Err(error) => return Err(error).context("waiting for another `tow` in this folder"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sandbox_is_removed_only_if_no_work_is_lost() {
        let cases = [
            (CommandState::NeverBegan, true, true, None),
            (CommandState::MayRun, false, false, Some(Loss::RunningCommand)),
            (CommandState::MayRun, true, true, Some(Loss::Unsynced)),
            (CommandState::MayRun, true, false, None),
            (CommandState::Over, false, true, Some(Loss::Unsynced)),
            (CommandState::Over, false, false, None),
        ];
        for (fate, is_abandoned, has_folder, loss) in cases {
            let findings = findings_without_sync(fate, is_abandoned, has_folder);
            let expected = loss.map(Findings::from).unwrap_or_default();
            assert_eq!(findings, expected, "{fate:?} {is_abandoned} {has_folder}");
        }
    }
}
