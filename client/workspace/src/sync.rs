//! The sync barriers before and after a command, and their output.
//!
//! The daemon does the work, and syncs continuously from the first barrier on. Before a command,
//! all local edits are in the sandbox. After it, all of its changes that are not ignored are in the
//! local folder. Forks are exempt: see [`fork`]. Each request also covers the sandbox's volumes.

pub mod conflicts;
pub mod file_rules;
pub mod fork;
#[doc(hidden)] // internal
pub mod granted;
pub mod hooks;
mod messages;
pub(crate) mod repository;
pub mod settings;
mod trees;
pub(crate) mod volumes;

use std::cell::Cell;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use towline_daemon::client::{DaemonClient, OpenError};
use towline_filesync::{TreePath, guard};
use towline_proto::v1;
use towline_sdk::{ErrorKind, config, human};
use towline_sync::SyncTarget;
use towline_sync::review::branch::Branch;

use crate::error::{Context as _, Failure, Result};
use crate::folder::ProjectFolder;
use crate::frontend::Frontend;
use crate::guest::Guest;
use crate::{branch, lock, state};

pub use messages::ignored_output;

/// Number of attempts if the daemon dies during a request.
const ATTEMPTS: u32 = 3;

/// Number of attempts at a complete upload to a sandbox that works on a branch.
const UPLOAD_ATTEMPTS: u32 = 3;
/// Time between those attempts, in which a git command can finish.
const UPLOAD_PAUSE: Duration = Duration::from_secs(1);

/// Delay before a retry, and before continuous sync is requested so that short commands pay nothing
/// for it.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Time after which a slow barrier is logged. It is logged again each time the elapsed time has
/// doubled.
const LOG_AFTER: Duration = Duration::from_secs(10);

/// The file in a state directory that each sync session locks.
const STATE_LOCK: &str = "lock";

/// Returns the current workspace folder if it has ever had a sandbox that syncs. Checks only the
/// file system, so that `tow exec` in other directories makes no RPC.
pub fn known_folder() -> Option<ProjectFolder> {
    let folder = ProjectFolder::current()?;
    let is_known = is_marked(folder.path.as_os_str().as_bytes())
        || folder.moved_from().values().any(|place| is_marked(&place.path));
    is_known.then_some(folder)
}

/// Returns whether [`set_mark`] was called for the folder at `path`.
fn is_marked(path: &[u8]) -> bool {
    let path = Path::new(std::ffi::OsStr::from_bytes(path));
    state::folder_mark(path).is_ok_and(|mark| mark.exists())
}

/// Returns whether a sandbox's folder was on this machine, and has been deleted, moved or replaced.
#[doc(hidden)] // internal
pub fn is_folder_gone(sandbox: &v1::Sandbox) -> bool {
    let Some(spec) = &sandbox.spec else { return false };
    let was_here = spec.folder.as_ref().is_some_and(|folder| is_marked(&folder.path));
    was_here && ProjectFolder::of_sandbox(spec).is_none()
}

/// Makes a folder known to [`known_folder`].
pub(crate) fn set_mark(folder: &Path) -> Result<()> {
    let mark = state::folder_mark(folder)?;
    if !mark.exists() {
        config::write_private(&mark, folder.as_os_str().as_bytes())
            .with_context(|| format!("could not write `{}`", mark.display()))?;
    }
    Ok(())
}

/// A guard that keeps a folder syncing until it is dropped, even across daemon restarts.
#[derive(Debug, Default)]
pub struct Leased {
    task: JoinSet<()>,
    /// The reason why local edits have not reached the sandbox.
    problem: Option<String>,
}

impl Leased {
    fn new(daemon: &DaemonClient, request: &v1::SyncFolder) -> Result<Self> {
        let mut task = JoinSet::new();
        for tree in trees::split(request)? {
            task.spawn(keep_syncing(daemon.clone(), tree.request));
        }
        Ok(Self { task, problem: None })
    }

    /// Returns the warning of [`before_command`], if the command starts without the latest edits.
    #[doc(hidden)] // internal
    pub fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    /// Whether nothing is being synced, because sync is paused or the sandbox is a fork.
    fn is_empty(&self) -> bool {
        self.task.is_empty()
    }
}

async fn keep_syncing(daemon: DaemonClient, request: v1::SyncFolder) {
    loop {
        tokio::time::sleep(RETRY_DELAY).await;
        if towline_sync::pause_mark(&request.sandbox_id).is_ok_and(|mark| mark.exists()) {
            continue;
        }
        match daemon.sync(request.clone(), |_| {}).await {
            Ok((_, mut lease)) => lease.lost().await,
            Err(error) => tracing::debug!(%error, "could not resume continuous sync"),
        }
    }
}

/// Runs the barrier before a command, then syncs continuously until the returned guard is dropped.
pub async fn before(
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    folder: &ProjectFolder,
    frontend: &dyn Frontend,
) -> Result<Leased> {
    if let Some(branch) = branch::of(sandbox)? {
        // The box keeps the checkout out of the future of every other command.
        return Box::pin(before_on_branch(&branch, guest, sandbox, folder, frontend)).await;
    }

    // A private copy gets the folder once, before its first command, and never syncs by itself.
    if state::is_fork(sandbox) {
        if state::awaits_upload(sandbox) {
            set_mark(&folder.path)?;
            let once = fork::merge(guest, sandbox, folder, frontend, v1::SyncFolder::default());
            messages::before(sandbox, &once.await?, frontend.reporter());
        }
        return Ok(Leased::default());
    }

    set_mark(&folder.path)?;
    if is_paused(sandbox)? {
        frontend.reporter().warning("this folder's sync is paused: `tow sync resume` resumes it");
        return Ok(Leased::default());
    }

    // A large file that is on its way now is another command's output, so this one need not wait.
    let options = v1::SyncFolder { is_for_command: true, ..v1::SyncFolder::default() };
    let synced = sync_once(guest, sandbox, folder, frontend, options).await?;
    guest.set_downloading(&synced.downloading);

    messages::before(sandbox, &synced, frontend.reporter());
    lease(guest, sandbox, folder)
}

/// Uploads the folder to a sandbox that will check out a branch. A commit on this machine can leave an
/// upload without the latest refs, and no later sync would add them, so such an upload is repeated.
async fn upload_for_branch(
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    folder: &ProjectFolder,
    frontend: &dyn Frontend,
) -> Result<()> {
    set_mark(&folder.path)?;
    for attempt in 1..=UPLOAD_ATTEMPTS {
        let synced =
            fork::merge(guest, sandbox, folder, frontend, v1::SyncFolder::default()).await?;
        if !lacks_refs(&synced) && (is_complete(&synced) || attempt == UPLOAD_ATTEMPTS) {
            messages::before(sandbox, &synced, frontend.reporter());
            return Ok(());
        }

        state::mark_if_private(sandbox)?;
        tokio::time::sleep(UPLOAD_PAUSE).await;
    }

    let text = "a git command on this machine holds a lock, so the branch could not be uploaded";
    let hint =
        "finish that command, or remove the `.lock` file that it left in `.git`, and try again";
    Err(Failure::new(text).hint(hint))
}

/// Returns whether an upload has left out git's refs or index, as it does while git has a lock.
fn lacks_refs(synced: &v1::FolderSynced) -> bool {
    let mut held = synced.held.iter().filter_map(|held| TreePath::from_bytes(&held.path).ok());
    held.any(|path| guard::waits_for_git(&path))
}

/// Puts a new sandbox on its branch. The daemon then delivers its commits, and is started again if it
/// dies while the guard lives.
async fn before_on_branch(
    branch: &Branch,
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    folder: &ProjectFolder,
    frontend: &dyn Frontend,
) -> Result<Leased> {
    if !branch.is_started() {
        // An upload syncs in both directions. If another command repeated it during the checkout, it
        // would bring that checkout to the user's folder.
        let name = format!("branch-{}", &blake3::hash(&sandbox.id).to_hex()[..32]);
        let _lock = lock::take(&name, "another command's upload", frontend.reporter()).await?;
        if state::awaits_upload(sandbox) {
            upload_for_branch(guest, sandbox, folder, frontend).await?;
        }
        if !branch.is_started() {
            branch::start(branch, guest, sandbox, folder).await?;
        }
    }
    Leased::new(guest.daemon(), &branch::follow(guest, sandbox, folder).await?)
}

/// Like [`before`], but only warns if the sandbox's disk is full, because the command may free it. If
/// it does not, the barrier after the command fails.
#[doc(hidden)] // internal
pub async fn before_command(
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    folder: &ProjectFolder,
    frontend: &dyn Frontend,
) -> Result<Leased> {
    // A sandbox that never had the folder is too small for it, and has nothing to delete.
    let has_folder = !state::is_fork(sandbox) && has_synced(&state::directory(&sandbox.id)?);
    match before(guest, sandbox, folder, frontend).await {
        Err(error) if has_folder && is_disk_full(&error) => {
            tracing::debug!(error = format!("{error:#}"), "the barrier before a command failed");
            let problem = format!(
                "the disk of sandbox {} is full, so this command runs without your latest edits; \
                 they arrive once there is space",
                guest.name()
            );
            frontend.reporter().warning(&problem);
            Ok(Leased { problem: Some(problem), ..lease(guest, sandbox, folder)? })
        }
        synced => synced,
    }
}

fn lease(guest: &Guest<'_>, sandbox: &v1::Sandbox, folder: &ProjectFolder) -> Result<Leased> {
    let keep = request(sandbox, folder, v1::SyncFolder { keep: true, ..Default::default() })?;
    Leased::new(guest.daemon(), &keep)
}

/// Returns whether a barrier failed because the sandbox's disk is full.
fn is_disk_full(error: &Failure) -> bool {
    error.sdk_kind() == Some(ErrorKind::Stream(v1::StreamErrorCode::NoSpace))
}

/// Builds a request to the daemon. Every sync except [`fork::merge`] passes through this function,
/// so that no command syncs a fork by accident.
fn request(
    sandbox: &v1::Sandbox,
    folder: &ProjectFolder,
    options: v1::SyncFolder,
) -> Result<v1::SyncFolder> {
    if state::is_fork(sandbox) {
        return Err(fork::refusal(sandbox));
    }
    address(sandbox, folder, options)
}

/// Fills in the sandbox and the paths.
fn address(
    sandbox: &v1::Sandbox,
    folder: &ProjectFolder,
    options: v1::SyncFolder,
) -> Result<v1::SyncFolder> {
    Ok(v1::SyncFolder {
        sandbox_id: sandbox.id.clone(),
        folder: folder.path.as_os_str().as_bytes().to_vec(),
        state: state::directory(&sandbox.id)?.into_os_string().into_vec(),
        changed_revision: sandbox.spec.as_ref().map_or(0, |spec| spec.changed_revision),
        ..options
    })
}

/// Whether the user has paused sync for a sandbox.
pub fn is_paused(sandbox: &v1::Sandbox) -> Result<bool> {
    Ok(towline_sync::pause_mark(&sandbox.id).map_err(Failure::other)?.exists())
}

/// Stops continuous sync and disables the barriers around commands.
pub async fn pause(
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    folder: &ProjectFolder,
    frontend: &dyn Frontend,
) -> Result<()> {
    let request = request(sandbox, folder, v1::SyncFolder { pause: true, ..Default::default() })?;
    let mark = towline_sync::pause_mark(&sandbox.id).map_err(Failure::other)?;
    config::write_private(&mark, b"")
        .with_context(|| format!("could not write `{}`", mark.display()))?;
    send(Duration::ZERO, guest, request, frontend).await?;
    Ok(())
}

/// Re-enables sync, starting with the next barrier.
pub fn resume(sandbox: &v1::Sandbox) -> Result<()> {
    let mark = towline_sync::pause_mark(&sandbox.id).map_err(Failure::other)?;
    match std::fs::remove_file(&mark) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        other => other.with_context(|| format!("could not remove `{}`", mark.display())),
    }
}

/// Runs the barrier after a command, waiting for an unreachable sandbox as long as an exec would.
/// Returns whether all changes that should be synced have arrived.
pub async fn after(
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    folder: &ProjectFolder,
    frontend: &dyn Frontend,
) -> Result<bool> {
    if branch::of(sandbox)?.is_some() {
        return branch::deliver_and_warn(guest, sandbox).await.map(|()| true);
    }
    let Some(synced) = final_barrier(guest, sandbox, folder, frontend).await? else {
        return Ok(false);
    };

    let reporter = frontend.reporter();
    // A script or a coding agent would look for the output too, so this is not only a hint.
    if !reporter.is_quiet()
        && let Some(output) = messages::new_output(sandbox, &synced, reporter)
    {
        reporter.note(format!(
            "{output}; `tow cp {}:PATH .` fetches one, and `!PATH` in .towignore syncs it",
            guest.name()
        ));
    }
    Ok(!synced.only_there)
}

/// Like [`after`], but returns the result and leaves ignored paths to the caller. Returns `None` if
/// sync is paused or the sandbox is a fork.
pub async fn final_barrier(
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    folder: &ProjectFolder,
    frontend: &dyn Frontend,
) -> Result<Option<v1::FolderSynced>> {
    let downloading = guest.take_downloading();
    let options = v1::SyncFolder { is_for_command: true, downloading, ..Default::default() };
    barrier_after(guest, sandbox, folder, frontend, options).await
}

/// Like [`final_barrier`], but compares fresh scans of both trees. It precedes the loss of a disk.
pub(crate) async fn verified_barrier(
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    folder: &ProjectFolder,
    frontend: &dyn Frontend,
) -> Result<Option<v1::FolderSynced>> {
    let options = v1::SyncFolder { verify: true, ..Default::default() };
    barrier_after(guest, sandbox, folder, frontend, options).await
}

async fn barrier_after(
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    folder: &ProjectFolder,
    frontend: &dyn Frontend,
    options: v1::SyncFolder,
) -> Result<Option<v1::FolderSynced>> {
    if state::is_fork(sandbox) || is_paused(sandbox)? {
        return Ok(None);
    }
    let after = request(sandbox, folder, v1::SyncFolder { after: true, ..options })?;
    let synced = send(frontend.reconnect_timeout(), guest, after, frontend).await?;
    messages::after(sandbox, &synced, frontend.reporter());
    Ok(Some(synced))
}

/// Whether no path failed to sync or is still being written.
pub fn is_complete(synced: &v1::FolderSynced) -> bool {
    outcome(synced).unsynced == 0
}

/// Returns the result of a barrier for decisions. A command that outlives an upgrade or a downgrade can
/// meet a daemon that sends only its messages, whose released wording is then read here.
pub fn outcome(synced: &v1::FolderSynced) -> v1::SyncOutcome {
    if let Some(outcome) = &synced.outcome {
        return outcome.clone();
    }

    let lines = &synced.lines;
    let others =
        lines.iter().filter(|line| !line.starts_with("held: ") && !line.starts_with("conflict: "));
    v1::SyncOutcome {
        conflicts: lines.iter().filter(|line| line.starts_with("conflict: ")).count() as u64,
        unsynced: lines.iter().filter(|line| line.starts_with("not synced")).count() as u64,
        why_is_blocked: ["held", "not synced"].iter().any(|label| synced.why.starts_with(label)),
        other_lines: others.cloned().collect(),
        ..v1::SyncOutcome::default()
    }
}

/// Returns whether a sync session has ever used a state directory.
pub(crate) fn has_synced(state: &Path) -> bool {
    state.join(STATE_LOCK).exists()
}

/// Returns the folder and each volume whose changes sync back, with their paths in the sandbox.
pub(crate) fn downloaded_trees(
    sandbox: &v1::Sandbox,
    folder: &ProjectFolder,
) -> Result<Vec<(SyncTarget, PathBuf)>> {
    let own = SyncTarget::new(&folder.path, &sandbox.id).map_err(Failure::other)?;
    let mut trees = vec![(own.clone(), folder.path.clone())];
    for volume in volumes::of_sandbox(&sandbox.id)?.iter().filter(|volume| !volume.is_upload_only())
    {
        let target = SyncTarget { folder: volume.host.clone(), state: volume.state(&own.state) };
        trees.push((target, volume.guest.clone()));
    }
    Ok(trees)
}

/// Syncs once with the given options. The sandbox and the paths are filled in.
pub async fn sync_once(
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    folder: &ProjectFolder,
    frontend: &dyn Frontend,
    options: v1::SyncFolder,
) -> Result<v1::FolderSynced> {
    send(Duration::ZERO, guest, request(sandbox, folder, options)?, frontend).await
}

/// Sends a request for the folder and for each volume, and merges the results. A tree that fails
/// does not keep the others from syncing, unless it is the folder.
pub(crate) async fn send(
    retry_for: Duration,
    guest: &Guest<'_>,
    request: v1::SyncFolder,
    frontend: &dyn Frontend,
) -> Result<v1::FolderSynced> {
    let mut all = v1::FolderSynced::default();
    let mut failure = None;
    for trees::Tree { request, volume } in trees::split(&request)? {
        let synced = send_tree(retry_for, guest, request, frontend).await;
        // The folder comes first, and the results of the volumes are merged into its own.
        let Some(volume) = volume else {
            all = synced?;
            all.outcome = Some(outcome(&all));
            guest.set_missing_dependencies(&all.missing_dependencies);
            continue;
        };

        match synced {
            Ok(synced) => trees::merge(&mut all, &volume, synced),
            Err(error) if volume.origin == volumes::Origin::Virtualenv => {
                let line = format!("the activated virtualenv is not uploaded: {error:#}");
                all.outcome.get_or_insert_default().other_lines.push(line.clone());
                all.lines.push(line);
            }
            Err(error) => failure = failure.or(Some(volume_failed(&volume, error, guest))),
        }
    }

    // The caller gets only the error, so print the messages of the trees that did sync.
    if failure.is_some() {
        report(&all, frontend);
    }
    failure.map_or(Ok(all), Err)
}

fn volume_failed(volume: &volumes::Volume, error: Failure, guest: &Guest<'_>) -> Failure {
    let text = format!("could not sync the volume `{}`", volume.text());
    if is_disk_full(&error) {
        return error.context(text);
    }

    let failure = Failure::new(text);
    let name = guest.name();
    let kind = error.sdk_kind();
    let hint = if !volume.host.is_dir() {
        "restore the folder, or create a sandbox without it: `tow run --new`".to_owned()
    } else if kind == Some(ErrorKind::Stream(v1::StreamErrorCode::Unsupported)) {
        format!("the sandbox predates volumes: upgrade its node, then `tow stop {name}` and repeat")
    } else {
        return failure.because(error);
    };
    failure.hint(hint).because(error)
}

/// Sends a request to the daemon, and retries for `retry_for` while the sandbox is unreachable.
async fn send_tree(
    retry_for: Duration,
    guest: &Guest<'_>,
    request: v1::SyncFolder,
    frontend: &dyn Frontend,
) -> Result<v1::FolderSynced> {
    let what = match (request.after, &request.volume) {
        (true, _) => "syncing changes back",
        (false, None) => "syncing the folder",
        (false, Some(_)) => "syncing a volume",
    };

    let line = frontend.reporter().progress(what);
    let begin = Instant::now();
    let log_at = Cell::new(LOG_AFTER);
    // The daemon reports progress every few seconds.
    let on_progress = |status: String| {
        let status = format!("{what}: {}", human::printable(&status));
        let waited = begin.elapsed();
        if !frontend.reporter().is_terminal() && is_due(&log_at, waited) {
            let waited = human::duration(waited);
            frontend.reporter().warning(format!("still syncing after {waited}: {status}"));
        }
        line.set(status);
    };

    // `attempt` counts consecutive deaths of the daemon. Any answer from it resets the count.
    let mut attempt = 1;
    loop {
        match guest.daemon().sync(request.clone(), &on_progress).await {
            // The next attempt starts a new daemon.
            Err(OpenError::Daemon(error)) if attempt < ATTEMPTS => {
                tracing::debug!(%error, attempt, "the daemon exited");
                attempt += 1;
            }
            // A move or a restore ends by itself, so it is waited for regardless of `retry_for`.
            Err(OpenError::Refused(failure))
                if failure.retry && guest.is_switching_disks().await =>
            {
                on_progress("waiting for the sandbox's move or restore".to_owned());
                tokio::time::sleep(RETRY_DELAY).await;
                attempt = 1;
            }
            Err(OpenError::Refused(failure)) if failure.retry && begin.elapsed() < retry_for => {
                on_progress(format!("{failure}, trying again"));

                // Do not wait out the timeout for a sandbox that is known to be stopped or removed.
                if let Some(error) = guest.why_gone().await {
                    return Err(error);
                }
                tokio::time::sleep(RETRY_DELAY).await;
                attempt = 1;
            }
            Err(OpenError::Refused(failure)) if failure.code == v1::StreamErrorCode::NoSpace => {
                let hint = "delete files in the sandbox, as with `tow run -- rm -r DIR`, or enlarge \
                            its disk: `tow resize --disk-size SIZE`";
                return Err(Failure::from(OpenError::Refused(failure)).hint(hint));
            }
            done => return done.map(|(synced, _)| synced).map_err(Failure::from),
        }
    }
}

/// Returns whether a progress line is due, and if so schedules the next one.
fn is_due(log_at: &Cell<Duration>, waited: Duration) -> bool {
    let is_due = waited >= log_at.get();
    if is_due {
        log_at.set(waited * 2);
    }
    is_due
}

/// Prints a warning for each path that was not synced.
pub(crate) fn report(synced: &v1::FolderSynced, frontend: &dyn Frontend) {
    for line in &synced.lines {
        frontend.reporter().warning(human::printable(line));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_read_only_if_the_daemon_sends_no_outcome() {
        let lines = ["conflict: a", "held: b", "not synced yet: c", "stayed here: d"];
        let older = v1::FolderSynced { lines: lines.map(Into::into).into(), ..Default::default() };
        let read = outcome(&older);
        assert_eq!((read.conflicts, read.unsynced), (1, 1));
        assert_eq!(read.other_lines, lines[2..]);
        let current = v1::FolderSynced { outcome: Some(v1::SyncOutcome::default()), ..older };
        assert_eq!(outcome(&current), v1::SyncOutcome::default());
    }

    #[test]
    fn slow_barriers_are_logged_at_doubling_intervals() {
        let log_at = Cell::new(LOG_AFTER);
        let told = (0..60).filter(|second| is_due(&log_at, Duration::from_secs(*second)));
        assert_eq!(told.collect::<Vec<_>>(), [10, 20, 40]);
    }
}
