//! Review of a fork or a private sandbox, as `tow` performs it: [`towline_sync::review`], plus starting
//! the sandbox, progress and hints.

pub mod base;

use std::sync::Arc;
use std::time::Duration;

use towline_filesync::TreePath;
use towline_proto::builtin::{REPOSITORIES, program_name};
use towline_proto::lifecycle::{Action, Lifecycle};
use towline_proto::v1::{self, Desired};
use towline_sdk::{ErrorKind, processes};
use towline_sync::review::history::{Commit, History, NewBranch};
use towline_sync::review::{Applied, Changes, Review, ReviewError, Selection, is_own_git_command};

use crate::branch::{rules_of, warn_of_guarded};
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

const SQUASH_ADVICE: &str = "`--squash` commits only the sandbox's files";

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

/// Reads a sandbox's changes. A stopped sandbox is started for that, and stopped again.
pub async fn changes(
    cluster: &Cluster,
    sandbox: &v1::Sandbox,
    frontend: &dyn Frontend,
) -> Result<Changes> {
    check_base(cluster, sandbox).await?;
    let name = sandbox::name(sandbox);
    let rules = rules_of(cluster, sandbox).await?;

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

/// Like [`changes`], and passes them to `work` while the sandbox still runs.
#[doc(hidden)] // internal
pub async fn with_changes<T>(
    cluster: &Cluster,
    sandbox: &v1::Sandbox,
    frontend: &dyn Frontend,
    work: impl AsyncFnOnce(&v1::Sandbox, Changes) -> T,
) -> Result<T> {
    check_base(cluster, sandbox).await?;
    while_running(cluster, &mut sandbox.clone(), frontend, async |running| {
        let changes = changes(cluster, running, frontend).await?;
        // The box keeps the caller's work from being copied into each way of starting the sandbox.
        Ok(Box::pin(work(running, changes)).await)
    })
    .await
}

/// Returns the commits that a running sandbox has made, oldest first. A review of its files is of use
/// without them, so a failure is only a warning.
#[doc(hidden)] // internal
pub async fn commits(
    cluster: &Cluster,
    running: &v1::Sandbox,
    frontend: &dyn Frontend,
) -> Vec<Commit> {
    let read = async {
        let guest = Guest::of(frontend, cluster.clone(), running)?;
        let _progress = frontend.reporter().progress("reading the commits");
        Ok::<_, Failure>(
            History::read(&of(running)?, &guest, rules_of(cluster, running).await?).await?,
        )
    };
    match read.await {
        Ok(history) => history.map(|history| history.commits).unwrap_or_default(),
        Err(error) => {
            frontend.reporter().warning(format!("could not read the commits: {error:#}"));
            Vec::new()
        }
    }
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
    commands.retain(|command| !is_own_git_command(&command.argv));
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
    check_digest(expected_digest.as_deref(), changes, &name)?;

    let review = of(sandbox)?;
    let rules = rules_of(cluster, sandbox).await?;
    let _progress = reporter.progress("applying the changes");
    let applied = match branch {
        None => review.apply(changes.clone(), rules, selection).await,
        Some(branch) => {
            let files = selected_files(changes, &selection);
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

/// Like [`apply`], but a branch gets the commits of the running sandbox, and its uncommitted work as a
/// last one. Also returns those commits.
#[doc(hidden)] // internal
pub async fn apply_with_commits(
    cluster: &Cluster,
    running: &v1::Sandbox,
    changes: &Changes,
    options: ApplyOptions,
    frontend: &dyn Frontend,
) -> Result<Option<(Applied, Vec<Commit>)>> {
    if let Some(commits) = bring_commits(cluster, running, changes, &options, frontend).await? {
        let files = selected_files(changes, &options.selection);
        return Ok(Some((Applied { files, backup: None }, commits)));
    }
    let applied = apply(cluster, running, changes, options, frontend.reporter()).await?;
    Ok(applied.map(|applied| (applied, Vec::new())))
}

/// Creates the requested branch from a sandbox's commits. Returns `None` if it has none that can be kept.
async fn bring_commits(
    cluster: &Cluster,
    running: &v1::Sandbox,
    changes: &Changes,
    options: &ApplyOptions,
    frontend: &dyn Frontend,
) -> Result<Option<Vec<Commit>>> {
    let Some(branch) = &options.branch else { return Ok(None) };
    let name = sandbox::name(running);
    check_digest(options.expected_digest.as_deref(), changes, &name)?;

    let reporter = frontend.reporter();
    let review = of(running)?;
    let rules = rules_of(cluster, running).await?;
    let guest = Guest::of(frontend, cluster.clone(), running)?;
    let _progress = reporter.progress("fetching the commits");
    let history = History::read(&review, &guest, rules.clone()).await.map_err(|error| {
        let text = format!("could not read the commits of sandbox {name}");
        Failure::new(text).hint(SQUASH_ADVICE).because(error)
    });
    let Some(history) = history? else { return Ok(None) };
    warn_of_guarded(history.commits.iter().filter_map(Commit::warning).collect(), reporter);

    let message = format!("Apply the uncommitted changes of sandbox {name}\n");
    let new = NewBranch { name: branch, message: &message, selection: &options.selection };
    match history.create_branch(&review, &guest, changes, rules, new).await {
        Ok(()) => Ok(Some(history.commits)),
        Err(error @ ReviewError::Inseparable(_)) => {
            reporter.warning(format!("{error}, so the branch gets a single commit instead"));
            Ok(None)
        }
        Err(error) => Err(explain(error, &name)),
    }
}

fn check_digest(expected: Option<&str>, changes: &Changes, name: &str) -> Result<()> {
    if expected.is_none_or(|expected| expected == changes.digest()) {
        return Ok(());
    }
    let text = format!("the changes of sandbox {name} do not have the expected digest");
    let hint = format!("nothing was changed; `tow diff {name} --folder` shows them");
    Err(Failure::new(text).hint(hint))
}

/// Returns the paths that are not excluded, each with its status.
fn selected_files(changes: &Changes, selection: &Selection) -> Vec<(TreePath, &'static str)> {
    let selected = changes.files.iter().filter(|change| !selection.excludes(&change.path));
    selected.map(|change| (change.path.clone(), change.status())).collect()
}
