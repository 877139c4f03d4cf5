//! `tow attach`: takes up a command that runs in a sandbox; leaving never ends it.
//!
//! Without an id that is the main one, and where none runs the newest that lost its `tow`: a shell
//! whose laptop went away, for one.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use towline_proto::ids::ExecId;
use towline_proto::v1;
use towline_sdk::exec::{ExecClient, ExecMode};

use super::back;
use super::exec::finish;
use super::run::named_or_here;
use super::why;
use crate::cluster::{Cluster, Start};
use crate::env::Env;
use crate::error::{Failure, Outcome};
use crate::folder::ProjectFolder;
use crate::ports::{self, AppearArgs};
use crate::sync;
use crate::tunnel::exec::{self, Dialer as _, Io};
use crate::tunnel::guest::Guest;
use crate::tunnel::tty::DetachKeys;

/// Bound on asking which commands run, and of which folder the sandbox is.
const LOOK_MAX: Duration = Duration::from_secs(5);
/// Commands that are named where it is not clear which one is meant.
const NAMED_MAX: usize = 8;

/// Arguments of `tow attach`.
#[derive(Debug, Args)]
pub struct AttachArgs {
    /// Only watch: give the command no input
    #[arg(long)]
    pub no_stdin: bool,
    /// Keys that leave without ending the command
    #[arg(long, value_name = "K", default_value = "ctrl-p,ctrl-q", value_parser = keys)]
    pub detach_keys: DetachKeys,
    /// Take up this command; `tow why` says which run
    #[arg(long, value_name = "ID")]
    pub exec: Option<ExecId>,
    /// The flag against ports that appear.
    #[command(flatten)]
    pub appear: AppearArgs,
    /// Name or id of the sandbox; this folder's when there is none
    #[arg(value_name = "NAME")]
    pub name: Option<String>,
}

fn keys(text: &str) -> Result<DetachKeys, String> {
    crate::parse::detach_keys(text).map(DetachKeys)
}

pub(super) async fn run(args: AttachArgs, env: &Env) -> Outcome {
    let guest = reach(args.name.as_deref(), env).await?;
    let exec_id = match args.exec {
        Some(id) => id.to_vec(),
        None => choose(&guest).await?,
    };
    let resume = v1::ExecResume {
        newest_main: exec_id.is_empty(),
        take_stdin: !args.no_stdin,
        ..Default::default()
    };
    let io = Io {
        stdin: !args.no_stdin,
        // The guest says whether it has one.
        terminal: false,
        // A signal ends our visit, not the command.
        forward_signals: false,
        detach_keys: args.detach_keys.0,
        only_start: false,
    };
    let again = guest.again(&exec_id);
    // When the command ends, the control plane may be away.
    let known = tokio::time::timeout(LOOK_MAX, Box::pin(guest.record())).await;
    let known = known.ok().and_then(Result::ok).flatten();
    let follow = exec::run(&guest, ExecClient::new(exec_id, ExecMode::Attach(resume)), io);
    let appear = !args.appear.no_auto_publish;
    let follow = ports::appear_around(appear, &guest, env, BTreeSet::new(), follow);
    let ended = Box::pin(follow).await?;
    let ended = back::after(ended, Box::pin(bring_back(&guest, known, env)), &env.printer).await?;
    super::exec::stop_reason::report(&guest, &ended, env).await;
    Ok(finish(env, &ended, &again))
}

/// The way to the sandbox that was named, else to this folder's.
async fn reach<'a>(name: Option<&str>, env: &'a Env) -> anyhow::Result<Guest<'a>> {
    if let Some(name) = name {
        return Guest::named(env, name).await;
    }
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let found = named_or_here(&cluster, None).await?;
    Guest::of(env, cluster, &found)
}

/// The id of the command that is meant where none was said; empty for the newest main one.
async fn choose(guest: &Guest<'_>) -> anyhow::Result<Vec<u8>> {
    // What is wrong with the sandbox is said better by the attempt itself.
    let execs = tokio::time::timeout(LOOK_MAX, why::all_execs(guest)).await;
    let execs = execs.ok().and_then(Result::ok).unwrap_or_default();
    if let Some(exec) = meant(&execs) {
        return Ok(exec.exec_id.clone());
    }
    let possible = possible(&execs);
    let Some(newest) = possible.first() else { return Ok(Vec::new()) };
    let lines: Vec<String> = possible.iter().map(|exec| why::exec_line(exec)).collect();
    let text = format!(
        "no main command runs in {}, and none of these is known to have lost its `tow`:\n  {}",
        guest.name(),
        lines.join("\n  ")
    );
    let again = guest.again(&newest.exec_id);
    Err(Failure::new(text).hint(format!("`{again}` takes up the newest all the same")).into())
}

/// Finds the newest main command that runs; else the newest that lost who followed it, or whose end
/// after `tow run -d` nobody has heard.
fn meant(execs: &[v1::ExecInfo]) -> Option<&v1::ExecInfo> {
    let runs = |exec: &v1::ExecInfo| exec.exited.is_none();
    let is_missed = |exec: &v1::ExecInfo| match exec.detached {
        true => exec.main,
        false => runs(exec),
    };
    let main = execs.iter().rev().find(|exec| exec.main && runs(exec));
    // An older guest agent does not say who is heard: nobody's terminal is taken then.
    main.or_else(|| execs.iter().rev().find(|exec| exec.unheard == Some(true) && is_missed(exec)))
}

/// The commands that run, newest first, where none is meant for sure: a laptop that has just
/// vanished still counts as there for half a minute.
fn possible(execs: &[v1::ExecInfo]) -> Vec<&v1::ExecInfo> {
    let running = || execs.iter().rev().filter(|exec| exec.exited.is_none());
    match running().any(|exec| exec.unheard == Some(false)) {
        true => running().take(NAMED_MAX).collect(),
        false => Vec::new(),
    }
}

/// What the command made comes back to its folder, if that is on this machine.
async fn bring_back(
    guest: &Guest<'_>,
    known: Option<v1::Sandbox>,
    env: &Env,
) -> anyhow::Result<bool> {
    let found = match known {
        Some(found) => found,
        None => match guest.record().await? {
            Some(found) => found,
            None => return Ok(true),
        },
    };
    match found.spec.as_ref().and_then(ProjectFolder::of_sandbox) {
        Some(folder) => sync::after(guest, &found, &folder, env).await,
        None => Ok(true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_main_command_is_meant_or_the_newest_that_lost_its_client() {
        let lost =
            |id| v1::ExecInfo { exec_id: vec![id], unheard: Some(true), ..Default::default() };
        let ended = |exec| v1::ExecInfo { exited: Some(v1::ExitStatus::default()), ..exec };
        let heard = |exec| v1::ExecInfo { unheard: Some(false), ..exec };
        let main = |exec| v1::ExecInfo { main: true, ..exec };
        let detached = |exec| v1::ExecInfo { detached: true, ..exec };
        let cases = [
            (vec![], None),
            (vec![main(heard(lost(1))), lost(2)], Some(1)),
            (vec![ended(main(lost(1))), lost(2), lost(3), heard(lost(4)), ended(lost(5))], Some(3)),
            (vec![lost(1), ended(main(detached(lost(2))))], Some(2)),
            (vec![lost(1), ended(main(detached(heard(lost(2))))), detached(lost(3))], Some(1)),
            (vec![v1::ExecInfo { unheard: None, ..lost(1) }], None),
        ];
        for (execs, expected) in cases {
            assert_eq!(meant(&execs).map(|exec| exec.exec_id[0]), expected, "{execs:?}");
        }
    }

    #[test]
    fn where_all_still_have_a_client_those_that_run_are_named() {
        let exec = |id, unheard| v1::ExecInfo { exec_id: vec![id], unheard, ..Default::default() };
        let ended = |exec| v1::ExecInfo { exited: Some(v1::ExitStatus::default()), ..exec };
        let cases = [
            (vec![], vec![]),
            (vec![exec(1, Some(false)), exec(2, Some(false)), ended(exec(3, None))], vec![2, 1]),
            (vec![ended(exec(1, Some(false)))], vec![]),
            (vec![exec(1, None)], vec![]),
        ];
        for (execs, expected) in cases {
            assert!(meant(&execs).is_none());
            let named: Vec<u8> = possible(&execs).iter().map(|exec| exec.exec_id[0]).collect();
            assert_eq!(named, expected, "{execs:?}");
        }
    }
}
