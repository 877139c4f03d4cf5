//! Sandboxes that work on a branch, as `tow` and the MCP server use them:
//! [`towline_sync::review::branch`], plus the choice of a sandbox, messages and hints.

use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::time::Duration;

use towline_filesync::restrictions::Restrictions;
use towline_proto::v1;
use towline_sdk::processes;
use towline_sync::review::branch::{self, Branch, Obstacle, Start, Waiting};
use towline_sync::review::history::Commit;
use towline_sync::review::{ReviewError, is_own_git_command};
use towline_sync::{SyncTarget, git};

use crate::cluster::Cluster;
use crate::error::{Failure, Result};
use crate::folder::ProjectFolder;
use crate::frontend::{Frontend, Reporter};
use crate::guest::Guest;
use crate::reported::Reported;
use crate::{folder_move, lock, sandbox, select, state};

/// Maximum number of guarded commits that are named at once.
const WARNINGS_MAX: usize = 10;
/// The highest number that is added to a branch's name to make it unique.
const SUFFIX_MAX: u32 = 1000;
/// Timeout for the delivery before a stop. A sandbox that hangs must still be stopped.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);

/// A failure to bring a sandbox's commits to this machine.
#[derive(Debug, thiserror::Error)]
#[error("the commits of sandbox {sandbox} did not reach the branch {branch}")]
pub(crate) struct Undelivered {
    sandbox: String,
    branch: String,
    source: ReviewError,
}

/// A sandbox's branch in a list.
#[derive(Debug, Clone, serde::Serialize)]
pub struct Listed {
    /// Its name.
    pub name: String,
    /// The number of its commits that the folder's checkout lacks; `None` if either is gone.
    pub ahead: Option<u64>,
    /// The sandbox has commits that could not be put on the branch.
    pub waiting: bool,
}

/// Returns the name of the branch to which a sandbox delivers on this machine.
pub fn name(sandbox: &v1::Sandbox) -> Option<String> {
    branch::name_in(&state::directory(&sandbox.id).ok()?)
}

/// Returns a sandbox's branch, if it has one and its folder is here.
pub(crate) fn of(sandbox: &v1::Sandbox) -> Result<Option<Branch>> {
    let private = sandbox.spec.as_ref().filter(|spec| spec.private_folder);
    let Some(folder) = private.and_then(ProjectFolder::of_sandbox) else { return Ok(None) };
    Ok(Branch::open(SyncTarget::new(&folder.path, &sandbox.id).map_err(Failure::other)?)?)
}

/// Returns the user's reusable sandboxes that work on a branch of a folder.
pub(crate) async fn sandboxes(
    cluster: &Cluster,
    folder: &ProjectFolder,
    branch: &str,
) -> Result<Vec<v1::Sandbox>> {
    let mut all = folder_move::sandboxes_of(cluster, folder).await?;
    all.retain(|sandbox| {
        select::usable(sandbox)
            && !select::is_colleagues(cluster, sandbox)
            && name(sandbox).as_deref() == Some(branch)
    });
    Ok(all)
}

/// Returns the start of a new sandbox on a branch, or explains why it cannot have that branch.
pub async fn plan(folder: &ProjectFolder, branch: &str) -> Result<Start> {
    let start = Start::find(&folder.path, branch).await.map_err(explain)?;
    if start.is_in_use {
        let text = format!(
            "the branch {branch} is checked out on this machine, so no commit could arrive on it"
        );
        let hint = "name another branch, switch away from this one, or omit `--branch` to work in your checkout";
        return Err(Failure::new(text).hint(hint));
    }
    Ok(start)
}

/// Gives a new private sandbox a branch. If another sandbox has `wanted`, it gets a new branch with
/// that name and a number.
pub async fn assign_unused(
    cluster: &Cluster,
    created: &v1::Sandbox,
    folder: &ProjectFolder,
    wanted: &str,
) -> Result<()> {
    let _lock = lock::take_folder(folder, Duration::ZERO).await?;
    let others = folder_move::sandboxes_of(cluster, folder).await?;
    let taken: Vec<String> = others.iter().filter_map(name).collect();
    let state = state::directory(&created.id)?;
    if !taken.iter().any(|name| name == wanted) {
        return Ok(plan(folder, wanted).await?.assign(&state)?);
    }

    let numbered = (2..=SUFFIX_MAX).map(|number| format!("{wanted}-{number}"));
    for name in numbered.filter(|name| !taken.contains(name)) {
        let start = Start::find(&folder.path, &name).await.map_err(explain)?;
        if !start.exists {
            return Ok(start.assign(&state)?);
        }
    }
    let text = format!("the branches {wanted}-2 to {wanted}-{SUFFIX_MAX} all exist");
    Err(Failure::new(text).hint("delete some, or choose another `--branch`"))
}

/// Fails unless an existing sandbox works on this branch.
pub(crate) fn check_reuse(sandbox: &v1::Sandbox, wanted: &str) -> Result<()> {
    let difference = match name(sandbox) {
        Some(branch) if branch == wanted => return Ok(()),
        Some(branch) => format!("works on the branch {branch}"),
        None => "was created without `--branch`".to_owned(),
    };
    let text = format!("sandbox {} {difference}", sandbox::name(sandbox));
    Err(Failure::new(text).hint("omit `--name`, or choose a new one"))
}

/// Fails for a sandbox with a checkout of its own. A sync would switch the user's checkout to that
/// branch, and take the user's uncommitted changes for reverted.
pub(crate) fn refuse_sync(sandbox: &v1::Sandbox) -> Result<()> {
    let has_begun = name(sandbox).is_some() && !state::awaits_upload(sandbox);
    if !has_begun && !branch::has_own_checkout(&state::directory(&sandbox.id)?) {
        return Ok(());
    }

    let name = sandbox::name(sandbox);
    let text = format!(
        "sandbox {name} works on a branch of its own, so it does not sync with your checkout"
    );
    let hint = format!(
        "`tow apply {name}` merges its files into the folder, and `tow cp {name}:PATH .` copies others"
    );
    Err(Failure::new(text).hint(hint))
}

/// Checks out the branch in a sandbox that has just received the folder.
pub(crate) async fn start(
    branch: &Branch,
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    folder: &ProjectFolder,
) -> Result<()> {
    let reporter = guest.reporter();
    let name = branch.name();
    let progress = reporter.progress(format!("checking out {name}"));
    if let Err(error) = branch.start(guest, rules(guest, sandbox).await?).await {
        let text = format!("sandbox {} could not check out {name}", sandbox::name(sandbox));
        return Err(explain(error).context(text));
    }
    drop(progress);

    if !reporter.is_quiet() && git::state(&folder.path).await.is_some_and(|state| state.dirty) {
        reporter.note(format!("the branch {name} starts without your uncommitted changes"));
    }
    Ok(())
}

/// Makes the daemon deliver a sandbox's commits from now on. Returns the request that does so.
pub(crate) async fn follow(
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    folder: &ProjectFolder,
) -> Result<v1::SyncFolder> {
    let request = v1::SyncFolder {
        sandbox_id: sandbox.id.clone(),
        folder: folder.path.as_os_str().as_bytes().to_vec(),
        state: state::directory(&sandbox.id)?.into_os_string().into_vec(),
        keep: true,
        ..v1::SyncFolder::default()
    };
    guest.daemon().sync(request.clone(), |_| {}).await?;
    Ok(request)
}

/// Gives a sandbox the commits that the local branch has gained, unless a command is running in it.
/// A failure is only a warning, because the next command may be meant to repair it.
pub(crate) async fn catch_up(guest: &Guest<'_>, sandbox: &v1::Sandbox) -> Result<()> {
    let Some(branch) = of(sandbox)? else { return Ok(()) };
    let commands = processes::commands(guest).await?;
    if commands.iter().any(|command| command.exited.is_none() && !is_own_git_command(&command.argv))
    {
        return Ok(());
    }

    let rules = rules(guest, sandbox).await?;
    let result = match branch.deliver(guest, &rules).await {
        Ok(None) => {
            // Once the sandbox has caught up, its earlier commits count as the user's.
            warn_of_new_guarded(guest, sandbox).await?;
            branch.catch_up(guest, &rules).await
        }
        delivered => delivered.map(drop),
    };
    if let Err(error) = result {
        let text = format!(
            "sandbox {} may lack your latest commits on {}",
            sandbox::name(sandbox),
            branch.name()
        );
        guest.reporter().warning(format!("{text}: {:#}", Failure::from(error)));
    }
    Ok(())
}

/// Brings a running sandbox's commits to its branch, if it has one. Returns the explanation if they have
/// to wait.
pub async fn deliver(guest: &Guest<'_>, sandbox: &v1::Sandbox) -> Result<Option<String>> {
    let Some(branch) = of(sandbox)? else { return Ok(None) };
    let name = sandbox::name(sandbox);
    let rules = rules(guest, sandbox).await?;

    let _progress = guest.reporter().progress(format!("fetching the commits of {name}"));
    // The box keeps the delivery out of the future of every barrier.
    match Box::pin(branch.deliver(guest, &rules)).await {
        Ok(waiting) => Ok(waiting.map(|waiting| describe(&waiting, &name, branch.name()))),
        Err(source) => {
            let hint = format!(
                "they are still in the sandbox, and each command tries again; `tow shell {name}` opens a shell in it"
            );
            let branch = branch.name().to_owned();
            Err(Failure::other(Undelivered { sandbox: name, branch, source }).hint(hint))
        }
    }
}

/// Delivers before a sandbox stops or its disk is replaced. Any problem is only a warning.
pub async fn flush(cluster: &Cluster, sandbox: &v1::Sandbox, frontend: &dyn Frontend) {
    if name(sandbox).is_none() || !sandbox.lifecycle().is_running() {
        return;
    }
    let delivery =
        async { deliver(&Guest::of(frontend, cluster.clone(), sandbox)?, sandbox).await };
    let problem = match tokio::time::timeout(FLUSH_TIMEOUT, delivery).await {
        Ok(Ok(None)) => return,
        Ok(Ok(Some(waiting))) => waiting,
        Ok(Err(error)) => format!("{error:#}"),
        Err(_) => {
            format!("sandbox {} did not send its latest commits in time", sandbox::name(sandbox))
        }
    };
    frontend.reporter().warning(problem);
}

fn describe(waiting: &Waiting, sandbox: &str, branch: &str) -> String {
    let cause = match waiting.obstacle {
        Obstacle::InUse => "it is checked out on this machine; they arrive once you switch away",
        Obstacle::OtherCommits => "it has other commits, which they would overwrite",
        Obstacle::Restored => "it has commits that the sandbox has lost, as in a restore",
    };
    format!(
        "the latest commits of sandbox {sandbox} are not on the branch {branch}, because {cause}. \
         The sandbox keeps them, and `git merge {}` on that branch takes them now",
        waiting.commit
    )
}

/// Delivers after a command, and names the commits that are waiting or guarded.
pub(crate) async fn deliver_and_warn(guest: &Guest<'_>, sandbox: &v1::Sandbox) -> Result<()> {
    if let Some(waiting) = deliver(guest, sandbox).await? {
        guest.reporter().warning(waiting);
    }
    warn_of_new_guarded(guest, sandbox).await
}

/// Names the guarded commits on a sandbox's branch, each only once.
async fn warn_of_new_guarded(guest: &Guest<'_>, sandbox: &v1::Sandbox) -> Result<()> {
    let Some(branch) = of(sandbox)?.filter(Branch::is_started) else { return Ok(()) };
    let warnings = match branch.commits(rules(guest, sandbox).await?).await {
        Ok(commits) => commits.iter().filter_map(Commit::warning).collect(),
        Err(error) => vec![format!("the commits were not checked for guarded files: {error}")],
    };

    let reporter = guest.reporter();
    warn_of_guarded(Reported::of(sandbox, reporter).unmentioned("commits", warnings), reporter);
    Ok(())
}

/// Prints the first of the warnings about guarded commits.
pub(crate) fn warn_of_guarded(warnings: Vec<String>, reporter: &dyn Reporter) {
    warnings.iter().take(WARNINGS_MAX).for_each(|warning| reporter.warning(warning));
    if let more @ 1.. = warnings.len().saturating_sub(WARNINGS_MAX) {
        reporter.warning(format!("and {more} more guarded commits"));
    }
}

/// Tells the user what a command has left on the branch, and what only in its sandbox.
pub(crate) async fn summarise(branch: &Branch, guest: &Guest<'_>, sandbox: &v1::Sandbox) {
    let reporter = guest.reporter();
    let sandbox = sandbox::name(sandbox);
    let name = branch.name();
    if reporter.shows_hints()
        && let Some(ahead) = branch.status().await.ok().and_then(|status| status.ahead)
    {
        let commits = if ahead == 1 { "commit" } else { "commits" };
        reporter.hint(format!("the branch {name} is {ahead} {commits} ahead of your checkout"));
    }

    let Ok(leftovers) = branch.leftovers(guest).await else { return };
    let advice = format!("`tow apply {sandbox} --branch NEW` brings its work");
    if let Some(other) = leftovers.other_branch {
        reporter.warning(format!(
            "sandbox {sandbox} has switched to {other}, but only {name} arrives; {advice}"
        ));
    } else if leftovers.is_dirty && !reporter.is_quiet() {
        reporter.note(format!(
            "sandbox {sandbox} has uncommitted changes, which are not on {name}; {advice}"
        ));
    }
}

/// Returns a sandbox's branch for a list, without contacting the sandbox.
pub async fn listed(sandbox: &v1::Sandbox) -> Option<Listed> {
    let mut listed = Listed { name: name(sandbox)?, ahead: None, waiting: false };
    if let Ok(Some(branch)) = of(sandbox)
        && let Ok(status) = branch.status().await
    {
        listed.ahead = status.ahead;
        listed.waiting = status.is_waiting;
    }
    Some(listed)
}

/// Makes sure that the daemon follows a sandbox's branch. After a reboot of this machine, nothing else
/// may have started the daemon.
pub async fn resume(cluster: &Cluster, sandbox: &v1::Sandbox, frontend: &dyn Frontend) {
    if let Ok(Some(branch)) = of(sandbox)
        && branch.is_started()
        && let Some(folder) = sandbox.spec.as_ref().and_then(ProjectFolder::of_sandbox)
        && let Ok(guest) = Guest::of(frontend, cluster.clone(), sandbox)
        && let Err(error) = follow(&guest, sandbox, &folder).await
    {
        tracing::debug!(%error, "could not resume the delivery of commits");
    }
}

async fn rules(guest: &Guest<'_>, sandbox: &v1::Sandbox) -> Result<Restrictions> {
    rules_of(guest.cluster().await?, sandbox).await
}

/// Returns the file rules of a sandbox's policy.
pub(crate) async fn rules_of(cluster: &Cluster, sandbox: &v1::Sandbox) -> Result<Restrictions> {
    let policy = sandbox.spec.as_ref().map_or("", |spec| &spec.policy);
    let rules = cluster.file_rules(&sandbox.project, policy).await?;
    Ok(sandbox.spec.iter().fold(rules, Restrictions::with_disks_of))
}

/// Adds the next step to an error about a new branch.
fn explain(error: ReviewError) -> Failure {
    let hint = match &error {
        ReviewError::BranchName(_) => {
            return Failure::usage(error.to_string()).hint("use a name such as `fix/parser`");
        }
        ReviewError::BranchExists(_) => {
            "git cannot have this branch beside it; choose another name"
        }
        ReviewError::NoRepository | ReviewError::NoCommit => {
            "commit the folder to a git repository first, or use `--private` instead of `--branch`"
        }
        ReviewError::NoGit => "`--new --image IMAGE` creates a sandbox from an image that has git",
        ReviewError::Protected(_) => "use `--private` instead of `--branch`, and then `tow apply`",
        _ => return error.into(),
    };
    Failure::new(error.to_string()).hint(hint)
}
