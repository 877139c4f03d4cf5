//! Review of a fork or a private sandbox, as `tow` performs it: [`towline_sync::review`], plus starting
//! the sandbox, progress and hints.

pub(crate) mod base;
pub(crate) mod output;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use towline_filesync::restrictions::Restrictions;
use towline_proto::builtin::{REPOSITORIES, program_name};
use towline_proto::v1::{self, Desired, Phase};
use towline_sdk::{ErrorKind, processes};
use towline_sync::Target;
use towline_sync::review::{Changes, Review, ReviewError};

use crate::cluster::Cluster;
use crate::env::Env;
use crate::error::Failure;
use crate::folder::ProjectFolder;
use crate::sandbox;
use crate::signal::Termination;
use crate::sync::fork;
use crate::tunnel::guest::Guest;
pub(crate) use base::check_base;

/// Timeout for reading a sandbox's changes. A guest could otherwise send keepalives forever.
const READ_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// A termination signal that arrived while a sandbox was started for a review.
#[derive(Debug, thiserror::Error)]
#[error("interrupted by signal {0}")]
pub(crate) struct Interrupted(i32);

/// Returns the review of a sandbox's copy of a folder, which may have no base yet.
pub(crate) fn in_folder(folder: &ProjectFolder, id: &[u8]) -> anyhow::Result<Review> {
    Ok(Review::new(Target::new(&folder.path, id)?))
}

/// Returns a sandbox's review, or explains why it has none.
pub(crate) fn of(found: &v1::Sandbox) -> anyhow::Result<Review> {
    let name = sandbox::name(found);
    let Some(folder) = found.spec.as_ref().and_then(ProjectFolder::of_sandbox) else {
        let text = format!("sandbox {name} has no project folder on this machine");
        return Err(Failure::new(text).hint(format!("`tow cp {name}:PATH .` copies files")).into());
    };
    let review = in_folder(&folder, &found.id)?;
    let failure = if review.has_base() {
        return Ok(review);
    } else if !fork::is_fork(found) {
        Failure::new(format!(
            "sandbox {name} syncs with its folder, so its changes are already here"
        ))
        .hint("`git diff` shows them; `tow run --private` and `tow fork` make private copies")
    } else if fork::awaits_upload(found) {
        Failure::new(format!("sandbox {name} has not received the folder yet"))
            .hint(format!("`tow run --name {name} -- CMD` uploads it"))
    } else {
        Failure::new(format!("this machine has no record of the files that {name} started with"))
            .hint(format!(
                "`tow sync --sandbox {name}` merges it with the folder, without a review"
            ))
    };
    Err(failure.into())
}

/// Returns the file rules of a sandbox's policy.
pub(crate) async fn rules(cluster: &Cluster, found: &v1::Sandbox) -> anyhow::Result<Restrictions> {
    let policy = found.spec.as_ref().map_or("", |spec| &spec.policy);
    Ok(cluster.file_rules(&found.project, policy).await?)
}

/// Reads a sandbox's changes. A stopped sandbox is started for that, and stopped again.
pub(crate) async fn changes(
    cluster: &Cluster,
    found: &v1::Sandbox,
    env: &Env,
) -> anyhow::Result<Changes> {
    Box::pin(check_base(cluster, found)).await?;
    let name = sandbox::name(found);
    let rules = rules(cluster, found).await?;
    let read = async |running: &v1::Sandbox| {
        let provide = tokio::time::timeout(READ_TIMEOUT, base::provide(cluster, running, env));
        Box::pin(provide).await.context("the sandbox did not finish listing its files")??;
        let review = of(running)?;
        let guest = Guest::of(env, cluster.clone(), running)?;
        let shown = Arc::new(env.printer.progress(format!("reading the changes of {name}")));
        let prefix = name.clone();
        let progress = Arc::new(move |doing: String| shown.set(format!("{prefix}: {doing}")));
        let read =
            tokio::time::timeout(READ_TIMEOUT, review.changes(&guest, rules.clone(), progress));
        let read =
            Box::pin(read).await.context("the sandbox did not finish listing its changes")?;
        read.map_err(|error| explain(error, &name))
    };
    let changes = Box::pin(while_running(cluster, &mut found.clone(), env, read)).await;
    changes.with_context(|| format!("could not read the changes of sandbox {name}"))
}

/// Runs `work` on a running sandbox. A stopped sandbox is started for that, and stopped again unless
/// somebody else has begun to use it. Only after that stop is `found` replaced by the new record, so a
/// request that is conditional on it fails if anybody else has changed or used the sandbox.
pub(crate) async fn while_running<T>(
    cluster: &Cluster,
    found: &mut v1::Sandbox,
    env: &Env,
    work: impl AsyncFnOnce(&v1::Sandbox) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let phase = sandbox::phase(found);
    if found.desired() == Desired::Paused {
        sandbox::must_run(found, "read")?;
        anyhow::bail!("sandbox {} is being paused", sandbox::name(found));
    }
    if found.desired() != Desired::Stopped && !matches!(phase, Phase::Stopped | Phase::Failed) {
        return work(&sandbox::ensure_running(cluster, found.clone(), &env.printer).await?).await;
    }
    if matches!(phase, Phase::Running | Phase::Stopping) {
        sandbox::wait_stopped(cluster, found, &env.printer).await?;
    }
    let mut signals = Termination::listen().context("installing signal handlers")?;
    let starting = Box::pin(cluster.set_desired_if_unchanged(found, Desired::Running)).await?;
    let mut is_used = false;
    let run = async {
        let running = sandbox::wait_running(cluster, &starting, &env.printer).await?;
        let done = work(&running).await;
        is_used = has_commands(&Guest::of(env, cluster.clone(), &running)?).await;
        done
    };
    let done = signals.or(Box::pin(run)).await;
    drop(signals);
    let done = done.unwrap_or_else(|signal| Err(Interrupted(signal).into()));
    if is_used {
        return done;
    }
    let stop = async {
        match Box::pin(cluster.set_desired_if_unchanged(&starting, Desired::Stopped)).await {
            Err(error) if error.kind() == ErrorKind::SandboxChanged => return Ok(()),
            stopping => *found = stopping?,
        }
        sandbox::wait_stopped(cluster, found, &env.printer).await
    };
    let stopped = stop.await;
    done.and_then(|done| stopped.map(|()| done))
}

/// Returns whether a command is running, other than one that examines the sandbox.
async fn has_commands(guest: &Guest<'_>) -> bool {
    let own = program_name(REPOSITORIES).into_bytes();
    let commands = processes::commands(guest).await.unwrap_or_default();
    commands.iter().any(|command| command.exited.is_none() && command.argv.first() != Some(&own))
}

/// Returns the commands that review and apply a sandbox's changes.
pub(crate) fn advice(name: &str) -> String {
    format!("`tow diff {name} --folder` shows its changes, `tow apply {name}` applies them")
}

/// Adds the next step to an error.
pub(crate) fn explain(error: ReviewError, name: &str) -> anyhow::Error {
    let hint = match &error {
        ReviewError::Conflict(_) => {
            "nothing was changed; `--branch NAME` commits the changes to a \
             new branch for `git merge`, and `--exclude PATH` leaves a path out"
                .to_owned()
        }
        ReviewError::Held(_) => "nothing was changed; after reading a change, `--accept PATH` \
             applies it, and `--exclude PATH` leaves it out"
            .to_owned(),
        ReviewError::TooLarge(_) => format!(
            "add large files to `.gitignore` or delete them in the sandbox; `tow cp {name}:PATH .` \
             copies them"
        ),
        ReviewError::BranchExists(_) => "choose another name".to_owned(),
        ReviewError::NoRepository => "omit `--branch`".to_owned(),
        ReviewError::BranchName(_) => return Failure::usage(error.to_string()).into(),
        _ => return error.into(),
    };
    Failure::new(error.to_string()).hint(hint).into()
}
