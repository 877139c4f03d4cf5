//! `tow exec`: a command in a sandbox that runs.
//!
//! It talks to the daemon only, unless it was typed in the sandbox's folder or something is wrong.

pub(super) mod stop_reason;

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use clap::Args;
use towline_proto::v1;
use towline_sdk::exec::{ExecClient, ExecMode};
use towline_sdk::{human, ids};

use super::back;
use crate::cluster::{Cluster, Start};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::folder::{self, ProjectFolder};
use crate::forward::{self, ForwardArgs};
use crate::ports::{self, AppearArgs};
use crate::spec::{self, EnvArgs};
use crate::tunnel::exec::{self, Dialer as _, Ended, Io};
use crate::tunnel::guest::Guest;
use crate::tunnel::tty::{self, TtyArgs};
use crate::{applied_config, sandbox, sync, user};

/// Arguments of `tow exec`.
#[derive(Debug, Args)]
pub struct ExecArgs {
    /// Terminal flags.
    #[command(flatten)]
    pub tty: TtyArgs,
    /// Environment flags.
    #[command(flatten)]
    pub env: EnvArgs,
    /// The flag against ports that appear.
    #[command(flatten)]
    pub appear: AppearArgs,
    /// Forward flags.
    #[command(flatten)]
    pub forward: ForwardArgs,
    /// User to run as, instead of the sandbox's: root, UID or UID:GID
    #[arg(short, long, value_name = "USER", value_parser = user::parse_typed)]
    pub user: Option<v1::User>,
    /// Working directory in the sandbox
    #[arg(short, long, value_name = "DIR")]
    pub workdir: Option<OsString>,
    /// Bring no files in or back
    #[arg(long)]
    pub no_sync: bool,
    /// Leave the command running; prints its id
    #[arg(short, long)]
    pub detach: bool,
    /// Name or id of the sandbox
    #[arg(value_name = "NAME")]
    pub name: String,
    /// The command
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
        user: args.user,
        terminal,
        detached: args.detach,
        main: false,
        stdin_closed: args.detach,
    };
    check(&start)?;
    let io = if args.detach { tty::detached() } else { args.tty.io(start.terminal.is_some()) };
    let (guest, synced) = Box::pin(reach(&args.name, args.no_sync, &mut start, env)).await?;
    let synced = synced.as_ref().map(|both| (&both.0, &both.1));
    let exec_id = ids::exec_id();
    let _kept = back::bring_in(&guest, synced, env).await?;
    let forwarding = args.forward.start(&guest, &mut start, &env.printer).await?;
    let follow = forwarding.during(start_and_follow(&guest, exec_id, start, io));
    // A script did not ask for them, and others may need them here.
    let appear = !args.detach && !args.appear.no_auto_publish && env.printer.hints();
    let given = args.forward.ports_here();
    let follow = ports::appear_around(appear, &guest, env, given, follow);
    let (ended, blocked) =
        Box::pin(crate::tunnel::blocked::during(&guest, &env.printer, follow)).await;
    let ended = ended?;
    if args.detach {
        env.printer.answer(exec_id.to_string())?;
        return Ok(Exit::OK);
    }
    let ended = back::bring_back(&guest, synced, ended, env).await?;
    match synced {
        Some((found, _)) => say_news(&guest, found, &ended, env).await,
        None => stop_reason::report(&guest, &ended, env).await,
    }
    blocked.iter().for_each(|line| env.printer.hint(line));
    Ok(finish(env, &ended, &guest.again(exec_id.as_bytes())))
}

/// The way to the sandbox, and its folder if we are in it: then the command sees every edit, and
/// what it makes comes back. Elsewhere nobody but the daemon is asked.
async fn reach<'a>(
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

/// Gives a command the `[env]` of the folder's `towline.toml`, or refuses an edit of that file which
/// the sandbox does not satisfy.
pub(super) async fn apply_config(
    guest: &Guest<'_>,
    found: &v1::Sandbox,
    folder: &ProjectFolder,
    start: &mut v1::ExecStart,
    env: &Env,
) -> anyhow::Result<()> {
    let config = folder.config()?;
    Box::pin(applied_config::check(guest.daemon(), found, (folder, &config), None, env)).await?;
    // Flags come later, and win.
    start.env.splice(..0, config.variables());
    check(start)
}

/// Refuses what no guest could start.
pub(super) fn check(start: &v1::ExecStart) -> anyhow::Result<()> {
    // The request travels in one frame.
    if prost::Message::encoded_len(start) > 1 << 20 {
        let failure = Failure::usage("the arguments and environment are over the limit of 1 MiB");
        return Err(failure.hint("pass large values in a file or on standard input").into());
    }
    if start.argv.iter().chain([&start.cwd]).any(|word| word.contains(&0)) {
        return Err(Failure::usage("an argument holds a NUL byte").into());
    }
    Ok(())
}

/// Starts a command and stays with it as `io` says.
pub(super) async fn start_and_follow(
    guest: &Guest<'_>,
    exec_id: towline_proto::ids::ExecId,
    start: v1::ExecStart,
    io: Io,
) -> anyhow::Result<Ended> {
    exec::run(guest, ExecClient::new(exec_id.to_vec(), ExecMode::Start(start)), io).await
}

/// After a command that failed without saying why, says what was said of its sandbox meanwhile:
/// that it met a file of the local image which changed, for one.
pub(super) async fn say_news(guest: &Guest<'_>, before: &v1::Sandbox, ended: &Ended, env: &Env) {
    stop_reason::report(guest, ended, env).await;
    let Ended::Exited(status) = ended else { return };
    if ended.exit() == Exit::OK || !status.reason.is_empty() {
        return;
    }
    if let Some(news) = guest.news(before).await {
        env.printer.warning(news);
    }
}

/// Says what a person should know about the end, and returns the exit code. `again` is what to type
/// to take the command up again.
pub(super) fn finish(env: &Env, ended: &Ended, again: &str) -> Exit {
    match ended {
        Ended::Exited(status) if !status.reason.is_empty() => {
            env.printer.warning(human::printable(&status.reason));
        }
        Ended::Left => env.printer.hint(format!("left; `{again}` takes it up again")),
        Ended::GaveUp(_) => {
            env.printer.warning(format!("the command goes on: `{again}` takes it up again"));
        }
        _ => {}
    }
    ended.exit()
}
