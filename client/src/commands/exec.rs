//! `tow exec`: runs a command in a running sandbox.
//!
//! Outside the sandbox's folder it contacts only the daemon, unless an error occurs.

pub(super) mod missing;
pub(super) mod stop_reason;

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use clap::Args;
use towline_proto::v1;
use towline_sdk::exec::{ExecClient, ExecMode};
use towline_sdk::user::UserSpec;
use towline_sdk::{human, ids};

use super::sync_hooks;
use crate::cluster::{Cluster, Start};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::folder::{self, ProjectFolder};
use crate::forward::{self, ForwardArgs};
use crate::ports::{self, AutoPublishArgs};
use crate::spec::{self, EnvArgs};
use crate::sync::settings::SyncFlags;
use crate::tunnel::exec::{self, Dialer as _, Ended, Io};
use crate::tunnel::guest::Guest;
use crate::tunnel::tty::{self, TtyArgs};
use crate::{applied_config, preferences, sandbox, sync};

/// Arguments of `tow exec`.
#[derive(Debug, Args)]
pub struct ExecArgs {
    /// Terminal flags.
    #[command(flatten)]
    pub tty: TtyArgs,
    /// Environment flags.
    #[command(flatten)]
    pub env: EnvArgs,
    /// Automatic port forwarding flags.
    #[command(flatten)]
    pub appear: AutoPublishArgs,
    /// Forwarding flags.
    #[command(flatten)]
    pub forward: ForwardArgs,
    /// Run as this user instead of the sandbox's default: USER or USER:GROUP, by name or number
    #[arg(short, long, value_name = "USER")]
    pub user: Option<UserSpec>,
    /// Working directory in the sandbox
    #[arg(short, long, value_name = "DIR")]
    pub workdir: Option<OsString>,
    /// Disable file sync
    #[arg(long)]
    pub no_sync: bool,
    /// Run the command in the background and print its ID
    #[arg(short, long)]
    pub detach: bool,
    /// Name or ID of the sandbox
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Command and arguments
    #[arg(
        value_name = "CMD",
        required = true,
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    pub command: Vec<OsString>,
}

pub(super) async fn run(args: ExecArgs, env: &Env) -> Outcome {
    let terminal = if args.detach { None } else { args.tty.terminal() };
    forward::refuse_detached(&args.forward, args.detach)?;
    args.forward.check().await?;
    let mut start = v1::ExecStart {
        argv: spec::argv(args.command),
        env: args.env.collect()?,
        cwd: args.workdir.map(OsString::into_vec).unwrap_or_default(),
        terminal,
        detached: args.detach,
        main: false,
        stdin_closed: args.detach,
        no_entrypoint: true,
        preferences: Some(preferences::current()),
        job_control: args.tty.job_control(),
        ..Default::default()
    };
    args.user.iter().for_each(|user| user.apply(&mut start));
    check(&start)?;
    let io = if args.detach { tty::detached() } else { args.tty.io(start.terminal.is_some()) };
    let (guest, synced) = Box::pin(connect(&args.name, args.no_sync, &mut start, env)).await?;
    let synced = synced.as_ref().map(|both| (&both.0, &both.1));
    let (exec_id, argv) = (ids::exec_id(), start.argv.clone());
    let _lease = sync_hooks::sync_before(&guest, synced, env).await?;
    let forwarding = args.forward.start(&guest, &mut start, &env.printer).await?;
    let follow = forwarding.during(start_and_follow(&guest, exec_id, start, io));
    // Forward ports automatically only for interactive use: a script did not request them, and
    // other programs may need the local ports.
    let appear = !args.detach && !args.appear.no_auto_publish && env.printer.hints();
    let given = args.forward.ports_here();
    let follow = ports::with_auto_publish(appear, &guest, env, given, follow);
    let (ended, blocked) =
        Box::pin(crate::tunnel::blocked::during(&guest, &env.printer, follow)).await;
    if args.detach && ended.is_ok() {
        env.printer.answer(exec_id.to_string())?;
        return Ok(Exit::OK);
    }
    let ended = match ended {
        Ok(ended) => sync_hooks::sync_after(&guest, synced, ended, env).await,
        failed => failed,
    };
    let ended = match synced {
        Some((found, _)) => Box::pin(missing::explain(&guest, found, &argv, ended, env)).await?,
        None => ended?,
    };
    match synced {
        Some((found, _)) => report_failure_cause(&guest, found, &ended, env).await,
        None => stop_reason::report(&guest, &ended, env).await,
    }
    blocked.iter().for_each(|line| env.printer.hint(line));
    Ok(finish(env, &ended, &guest.again(exec_id.as_bytes())))
}

/// Connects to the sandbox, and returns its folder for syncing if the working directory is inside
/// it. Outside a project folder, contacts only the daemon.
async fn connect<'a>(
    name: &str,
    no_sync: bool,
    start: &mut v1::ExecStart,
    env: &'a Env,
) -> anyhow::Result<(Guest<'a>, Option<(v1::Sandbox, ProjectFolder)>)> {
    let known = sync::known_folder();
    let syncs = known.is_some() && !no_sync;
    let has_config = |folder: &ProjectFolder| folder.path.join(folder::FILE).exists();
    let Some(folder) = known.or_else(|| ProjectFolder::current().filter(has_config)) else {
        return Ok((Guest::named(env, name).await?, None));
    };
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let found = sandbox::find(&cluster, name).await?;
    let guest = Guest::of(env, cluster, &found)?;
    if found.spec.as_ref().and_then(ProjectFolder::of_sandbox).as_ref() != Some(&folder) {
        return Ok((guest, None));
    }
    apply_config(&guest, &found, &folder, start, env).await?;
    let running = sandbox::phase(&found) == v1::Phase::Running;
    Ok((guest, (syncs && running).then_some((found, folder))))
}

/// Applies the folder's `towline.toml` and this machine's `PATH` to a command. Fails if that file
/// has changed in a way that the sandbox does not satisfy.
pub(super) async fn apply_config(
    guest: &Guest<'_>,
    found: &v1::Sandbox,
    folder: &ProjectFolder,
    start: &mut v1::ExecStart,
    env: &Env,
) -> anyhow::Result<()> {
    let config = folder.config()?;
    Box::pin(applied_config::check(guest.daemon(), found, (folder, &config), None, env)).await?;
    SyncFlags::default().resolve(folder, &config)?.apply(found)?;
    // Flags come later in the list and take precedence.
    start.env.splice(..0, [spec::host::for_command(found), config.variables()].concat());
    crate::devcontainer::add_env(found, start)?;
    check(start)
}

/// Rejects a command that no guest could start.
pub(super) fn check(start: &v1::ExecStart) -> anyhow::Result<()> {
    // The request must fit in one frame.
    if prost::Message::encoded_len(start) > 1 << 20 {
        let failure = Failure::usage("the arguments and environment are over the limit of 1 MiB");
        return Err(failure.hint("pass large values in a file or on standard input").into());
    }
    if start.argv.iter().chain([&start.cwd]).any(|word| word.contains(&0)) {
        return Err(Failure::usage("an argument contains a NUL byte").into());
    }
    Ok(())
}

/// Starts a command and relays its I/O as configured by `io`.
pub(super) async fn start_and_follow(
    guest: &Guest<'_>,
    exec_id: towline_proto::ids::ExecId,
    start: v1::ExecStart,
    io: Io,
) -> anyhow::Result<Ended> {
    exec::run(guest, ExecClient::new(exec_id.to_vec(), ExecMode::Start(start)), io).await
}

/// After a command failed without a reason, prints any new status of its sandbox, such as a changed
/// file in the local image.
pub(super) async fn report_failure_cause(
    guest: &Guest<'_>,
    before: &v1::Sandbox,
    ended: &Ended,
    env: &Env,
) {
    stop_reason::report(guest, ended, env).await;
    let Ended::Exited(status) = ended else { return };
    if ended.exit() == Exit::OK || !status.reason.is_empty() {
        return;
    }
    if let Some(news) = guest.changed_reason(before).await {
        env.printer.warning(news);
    }
}

/// Reports how the command ended and returns the exit code. `again` is the command line that
/// reattaches to it.
pub(super) fn finish(env: &Env, ended: &Ended, again: &str) -> Exit {
    match ended {
        Ended::Exited(status) if !status.reason.is_empty() => {
            env.printer.warning(human::printable(&status.reason));
        }
        Ended::Left => env.printer.hint(format!("detached; `{again}` reattaches")),
        Ended::GaveUp(_) => {
            env.printer.warning(format!("the command is still running: `{again}` reattaches"));
        }
        _ => {}
    }
    ended.exit()
}
