//! Review of a fork or a private sandbox, as `tow` performs it: [`towline_sync::review`], plus starting
//! the sandbox, progress and hints.

pub mod base;

use std::sync::Arc;
use std::time::Duration;

use towline_filesync::restrictions::Restrictions;
use towline_proto::builtin::{REPOSITORIES, program_name};
use towline_proto::lifecycle::{Action, Lifecycle};
use towline_proto::v1::{self, Desired};
use towline_sdk::{ErrorKind, processes};
use towline_sync::review::{Applied, Changes, Review, ReviewError, Selection};

use crate::cluster::Cluster;
use crate::error::{Context as _, Failure, Result};
use crate::folder::ProjectFolder;
use crate::frontend::{Frontend, Reporter};
use crate::guest::Guest;
use crate::signal::Termination;
use crate::{sandbox, state};

pub(crate) use base::check_base;

/// Timeout for reading a sandbox's changes. A guest could otherwise send keepalives forever.
const READ_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// A termination signal that arrived while a sandbox was started for a review.
#[derive(Debug, thiserror::Error)]
#[error("interrupted by signal {0}")]
pub struct Interrupted(i32);

/// Returns a sandbox's review, or explains why it has none.
pub(crate) fn of(sandbox: &v1::Sandbox) -> Result<Review> {
    let name = sandbox::name(sandbox);
    let Some(folder) = sandbox.spec.as_ref().and_then(ProjectFolder::of_sandbox) else {
        let text = format!("sandbox {name} has no workspace folder on this machine");
        return Err(Failure::new(text).hint(format!("`tow cp {name}:PATH .` copies files")));
    };
    let review = state::review(&folder, &sandbox.id)?;
    if review.has_base() {
        return Ok(review);
    }

    let failure = if !state::is_fork(sandbox) {
        Failure::new(format!(
            "sandbox {name} syncs with its folder, so its changes are already here"
        ))
        .hint("`git diff` shows them; `tow run --private` and `tow fork` make private copies")
    } else if state::awaits_upload(sandbox) {
        Failure::new(format!("sandbox {name} has not received the folder yet"))
            .hint(format!("`tow run --name {name} -- CMD` uploads it"))
    } else {
        Failure::new(format!("this machine has no record of the files that {name} started with"))
            .hint(format!(
                "`tow sync --sandbox {name}` merges it with the folder, without a review"
            ))
    };
    Err(failure)
}

/// Returns the file rules of a sandbox's policy.
pub(crate) async fn rules(cluster: &Cluster, sandbox: &v1::Sandbox) -> Result<Restrictions> {
    let policy = sandbox.spec.as_ref().map_or("", |spec| &spec.policy);
    let rules = cluster.file_rules(&sandbox.project, policy).await?;
    Ok(sandbox.spec.iter().fold(rules, Restrictions::with_disks_of))
}

/// Reads a sandbox's changes. A stopped sandbox is started for that, and stopped again.
pub async fn changes(
    cluster: &Cluster,
    sandbox: &v1::Sandbox,
    frontend: &dyn Frontend,
) -> Result<Changes> {
    check_base(cluster, sandbox).await?;
    let name = sandbox::name(sandbox);
    let rules = rules(cluster, sandbox).await?;

    let mut record = sandbox.clone();
    let changes = while_running(cluster, &mut record, frontend, async |running| {
        let provide = tokio::time::timeout(READ_TIMEOUT, base::provide(cluster, running, frontend));
        provide.await.context("the sandbox did not finish listing its files")??;

        let review = of(running)?;
        let guest = Guest::of(frontend, cluster.clone(), running)?;
        let line = Arc::new(frontend.reporter().progress(format!("reading the changes of {name}")));
        let prefix = name.clone();
        let progress = Arc::new(move |doing: String| line.set(format!("{prefix}: {doing}")));

        let read =
            tokio::time::timeout(READ_TIMEOUT, review.changes(&guest, rules.clone(), progress));
        let read = read.await.context("the sandbox did not finish listing its changes")?;
        read.map_err(|error| explain(error, &name))
    })
    .await;
    changes.with_context(|| format!("could not read the changes of sandbox {name}"))
}

/// Runs `work` on a running sandbox. A stopped sandbox is started for that, and stopped again unless
/// somebody else has begun to use it. Only after that stop is `sandbox` replaced by the new record, so a
/// request that is conditional on it fails if anybody else has changed or used the sandbox.
/// A sleeping one is woken, and then treated as if it had been running.
pub(crate) async fn while_running<T>(
    cluster: &Cluster,
    sandbox: &mut v1::Sandbox,
    frontend: &dyn Frontend,
    work: impl AsyncFnOnce(&v1::Sandbox) -> Result<T>,
) -> Result<T> {
    if sandbox.sleep.is_some() {
        // A stop afterwards would discard its memory, so it stays awake.
        *sandbox = sandbox::ensure_running(cluster, sandbox.clone(), frontend.reporter()).await?;
        return work(sandbox).await;
    }
    if sandbox.has_requested(Action::Pause) {
        sandbox::must_run(sandbox, "read")?;
        return Err(Failure::new(format!("sandbox {} is being paused", sandbox::name(sandbox))));
    }

    let is_down = matches!(sandbox.lifecycle(), Lifecycle::Stopped | Lifecycle::Failed);
    if !sandbox.has_requested(Action::Stop) && !is_down {
        return work(
            &sandbox::ensure_running(cluster, sandbox.clone(), frontend.reporter()).await?,
        )
        .await;
    }

    // Start the sandbox. Signals are caught from here on, so that it is stopped again after one.
    if sandbox.lifecycle() == Lifecycle::Stopping {
        sandbox::wait_stopped(cluster, sandbox, frontend.reporter()).await?;
    }
    let mut signals = Termination::listen().context("installing signal handlers")?;
    let starting = cluster.set_desired_if_unchanged(sandbox, Desired::Running).await?;
    let mut is_used = false;
    let run = async {
        let running = sandbox::wait_running(cluster, &starting, frontend.reporter()).await?;
        let guest = Guest::of(frontend, cluster.clone(), &running)?;
        // Detached commands that run now were restarted by the boot. They do not show that somebody
        // uses the sandbox, and the next boot restarts them again.
        let mut restarted = running_commands(&guest).await;
        restarted.retain(|command| command.detached);

        let done = work(&running).await;
        is_used = running_commands(&guest)
            .await
            .iter()
            .any(|command| restarted.iter().all(|earlier| earlier.exec_id != command.exec_id));
        done
    };
    let done = signals.or(Box::pin(run)).await;
    drop(signals);
    let done = done.unwrap_or_else(|signal| Err(Failure::other(Interrupted(signal))));

    // Stop it again, unless somebody has run a command in it or changed its state meanwhile.
    if is_used {
        return done;
    }
    let stop = async {
        match cluster.set_desired_if_unchanged(&starting, Desired::Stopped).await {
            Err(error) if error.kind() == ErrorKind::SandboxChanged => return Ok(()),
            stopping => *sandbox = stopping?,
        }
        sandbox::wait_stopped(cluster, sandbox, frontend.reporter()).await
    };
    let stopped = stop.await;
    done.and_then(|done| stopped.map(|()| done))
}

/// Returns the running commands, other than those that examine the sandbox.
async fn running_commands(guest: &Guest<'_>) -> Vec<v1::ExecInfo> {
    let own = program_name(REPOSITORIES).into_bytes();
    let mut commands = processes::commands(guest).await.unwrap_or_default();
    commands.retain(|command| command.exited.is_none() && command.argv.first() != Some(&own));
    commands
}

/// Returns the commands that review and apply a sandbox's changes.
pub fn advice(name: &str) -> String {
    format!("`tow diff {name} --folder` shows its changes, `tow apply {name}` applies them")
}

/// Adds the next step to an error.
pub(crate) fn explain(error: ReviewError, name: &str) -> Failure {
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
        ReviewError::BranchName(_) => return Failure::usage(error.to_string()),
        _ => return error.into(),
    };
    Failure::new(error.to_string()).hint(hint)
}

/// Returns the totals, such as `2 files, +10 -3`.
pub fn summary(changes: &Changes) -> String {
    let (added, removed) = changes.lines();
    match changes.files.len() {
        0 => "no changes".to_owned(),
        1 => format!("1 file, +{added} -{removed}"),
        files => format!("{files} files, +{added} -{removed}"),
    }
}

/// The request to apply a sandbox's changes. The default applies all that are not guarded.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ApplyOptions {
    /// The changes to apply.
    pub selection: Selection,
    /// The new branch that gets a commit instead of the working tree.
    pub branch: Option<String>,
    /// The digest that the changes must have.
    pub expected_digest: Option<String>,
}

/// Applies a sandbox's changes to its folder. Returns `None` if a branch would get no changes.
pub async fn apply(
    cluster: &Cluster,
    sandbox: &v1::Sandbox,
    changes: &Changes,
    options: ApplyOptions,
    reporter: &dyn Reporter,
) -> Result<Option<Applied>> {
    let ApplyOptions { selection, branch, expected_digest } = options;
    let name = sandbox::name(sandbox);
    if expected_digest.is_some_and(|expected| expected != changes.digest()) {
        let text = format!("the changes of sandbox {name} do not have the expected digest");
        let hint = format!("nothing was changed; `tow diff {name} --folder` shows them");
        return Err(Failure::new(text).hint(hint));
    }

    let review = of(sandbox)?;
    let rules = rules(cluster, sandbox).await?;
    let _progress = reporter.progress("applying the changes");
    let applied = match branch {
        None => review.apply(changes.clone(), rules, selection).await,
        Some(branch) => {
            let selected = changes.files.iter().filter(|change| !selection.excludes(&change.path));
            let files: Vec<_> =
                selected.map(|change| (change.path.clone(), change.status())).collect();
            if files.is_empty() {
                return Ok(None);
            }
            let message = format!("Apply the changes of sandbox {name}\n");
            let committed = review.commit(changes.clone(), rules, selection, branch, message);
            committed.await.map(|()| Applied { files, backup: None })
        }
    };
    applied.map(Some).map_err(|error| explain(error, &name))
}
