//! The folder's barriers around a command, and what a person hears of them.
//!
//! Leaves all of the work to the daemon, which keeps the folder from the first one on. Before a
//! command everything edited here is in the sandbox; after it, everything it made and that is not
//! ignored is here. Forks are exempt: see [`fork`].

pub mod fork;

use std::cell::Cell;
use std::io::IsTerminal as _;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use tokio::task::JoinSet;
use tokio::time::Instant;
use towline_daemon::client::{DaemonClient, OpenError};
use towline_proto::v1;
use towline_sdk::{config, env_vars, human};
use towline_sync;

use crate::env::Env;
use crate::folder::ProjectFolder;
use crate::tunnel::exec::{Dialer as _, Verdict, patience};
use crate::tunnel::guest::{Guest, open_failed};
use crate::tunnel::terminal;

/// How many daemons are tried.
const ATTEMPTS: u32 = 3;

/// Before a daemon is asked to go on: a command that ends at once costs nothing more.
const PAUSE: Duration = Duration::from_secs(1);

/// A barrier that takes so long is told to a log, and again each time after twice as long.
const LOG_AFTER: Duration = Duration::from_secs(10);

/// Returns the folder that `tow` was typed in, if a sandbox has been synchronised with it: a look
/// at the file system only, so that `tow exec` elsewhere asks nobody.
pub fn known_folder() -> Option<ProjectFolder> {
    let folder = ProjectFolder::current()?;
    mark(&folder.path).ok()?.exists().then_some(folder)
}

fn mark(folder: &Path) -> anyhow::Result<PathBuf> {
    let hash = blake3::hash(folder.as_os_str().as_bytes()).to_hex();
    Ok(env_vars::state_dir()?.join("folders").join(&hash.as_str()[..32]))
}

fn set_mark(folder: &Path) -> anyhow::Result<()> {
    let mark = mark(folder)?;
    if !mark.exists() {
        config::write_private(&mark, folder.as_os_str().as_bytes())
            .with_context(|| format!("could not write `{}`", mark.display()))?;
    }
    Ok(())
}

/// A folder that is kept for as long as this lives: where its daemon dies, the next one goes on.
#[derive(Debug, Default)]
pub struct Leased {
    keeping: JoinSet<()>,
}

impl Leased {
    fn new(daemon: DaemonClient, request: v1::SyncFolder) -> Self {
        let mut keeping = JoinSet::new();
        keeping.spawn(async move {
            loop {
                tokio::time::sleep(PAUSE).await;
                if towline_sync::pause_mark(&request.sandbox_id).is_ok_and(|mark| mark.exists()) {
                    continue;
                }
                match daemon.sync(request.clone(), |_| {}).await {
                    Ok((_, mut lease)) => lease.lost().await,
                    Err(error) => tracing::debug!(%error, "the folder is not kept"),
                }
            }
        });
        Self { keeping }
    }

    /// Whether no folder is kept: sync is paused, or the sandbox is a fork.
    fn is_empty(&self) -> bool {
        self.keeping.is_empty()
    }
}

/// Makes the sandbox see what is in the folder now, and what is edited while the lease lives.
pub async fn before(
    guest: &Guest<'_>,
    found: &v1::Sandbox,
    folder: &ProjectFolder,
    env: &Env,
) -> anyhow::Result<Leased> {
    if fork::is_fork(found) {
        return Ok(Leased::default());
    }
    set_mark(&folder.path)?;
    if is_paused(found)? {
        env.printer
            .warning("this folder's sync is paused: `tow sync resume` makes both sides the same");
        return Ok(Leased::default());
    }
    let synced = ask(guest, found, folder, env, v1::SyncFolder::default()).await?;
    say(&synced, env);
    let keep = request(found, folder, v1::SyncFolder { keep: true, ..Default::default() })?;
    Ok(Leased::new(guest.daemon().clone(), keep))
}

/// Builds a request to the daemon. Every sync but [`fork::merge`] passes here, so that no command
/// syncs a fork by accident.
fn request(
    found: &v1::Sandbox,
    folder: &ProjectFolder,
    wish: v1::SyncFolder,
) -> anyhow::Result<v1::SyncFolder> {
    if fork::is_fork(found) {
        return Err(fork::refusal(found).into());
    }
    address(found, folder, wish)
}

/// Fills in the sandbox and the paths.
fn address(
    found: &v1::Sandbox,
    folder: &ProjectFolder,
    wish: v1::SyncFolder,
) -> anyhow::Result<v1::SyncFolder> {
    Ok(v1::SyncFolder {
        sandbox_id: found.id.clone(),
        folder: folder.path.as_os_str().as_bytes().to_vec(),
        state: towline_sync::state_directory(&found.id)?.into_os_string().into_vec(),
        ..wish
    })
}

/// Whether the user has paused the folder of a sandbox.
pub fn is_paused(found: &v1::Sandbox) -> anyhow::Result<bool> {
    Ok(towline_sync::pause_mark(&found.id)?.exists())
}

/// Keeps the folder no longer, and has commands make no barrier.
pub async fn pause(
    guest: &Guest<'_>,
    found: &v1::Sandbox,
    folder: &ProjectFolder,
    env: &Env,
) -> anyhow::Result<()> {
    let request = request(found, folder, v1::SyncFolder { pause: true, ..Default::default() })?;
    let mark = towline_sync::pause_mark(&found.id)?;
    config::write_private(&mark, b"")
        .with_context(|| format!("could not write `{}`", mark.display()))?;
    send(Duration::ZERO, guest, request, env).await?;
    Ok(())
}

/// Has the folder be kept again, from the next barrier on.
pub fn resume(found: &v1::Sandbox) -> anyhow::Result<()> {
    let mark = towline_sync::pause_mark(&found.id)?;
    match std::fs::remove_file(&mark) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        other => other.with_context(|| format!("could not remove `{}`", mark.display())),
    }
}

/// Brings back what the command changed; a sandbox that is away is waited for as long as a command
/// in it. Returns whether all is here that should be.
pub async fn after(
    guest: &Guest<'_>,
    found: &v1::Sandbox,
    folder: &ProjectFolder,
    env: &Env,
) -> anyhow::Result<bool> {
    let Some(synced) = final_barrier(guest, found, folder, env).await? else { return Ok(false) };
    if !synced.ignored.is_empty() {
        env.printer.hint(human::printable(&synced.ignored));
    }
    Ok(!synced.only_there)
}

/// As [`after`], but returns the result and leaves ignored paths to the caller. `None`: sync is
/// paused, or the sandbox is a fork.
pub async fn final_barrier(
    guest: &Guest<'_>,
    found: &v1::Sandbox,
    folder: &ProjectFolder,
    env: &Env,
) -> anyhow::Result<Option<v1::FolderSynced>> {
    if fork::is_fork(found) || is_paused(found)? {
        return Ok(None);
    }
    let after = request(found, folder, v1::SyncFolder { after: true, ..Default::default() })?;
    let synced = send(patience(terminal::is_watched()), guest, after, env).await?;
    say(&synced, env);
    Ok(Some(synced))
}

/// Whether nothing has failed, or is still being written.
pub fn is_whole(synced: &v1::FolderSynced) -> bool {
    !synced.lines.iter().any(|line| line.starts_with("not synced"))
}

/// Makes both sides agree, and what else is wished: the sandbox and the paths are filled in.
pub async fn ask(
    guest: &Guest<'_>,
    found: &v1::Sandbox,
    folder: &ProjectFolder,
    env: &Env,
    wish: v1::SyncFolder,
) -> anyhow::Result<v1::FolderSynced> {
    send(Duration::ZERO, guest, request(found, folder, wish)?, env).await
}

/// Sends a request to the daemon, and retries for `patience` while the sandbox is unreachable.
async fn send(
    patience: Duration,
    guest: &Guest<'_>,
    request: v1::SyncFolder,
    env: &Env,
) -> anyhow::Result<v1::FolderSynced> {
    let what = if request.after { "bringing changes back" } else { "bringing the folder in" };
    let shown = env.printer.progress(what);
    let (begin, log_at) = (Instant::now(), Cell::new(LOG_AFTER));
    // The daemon says something every few seconds.
    let tell = |doing: String| {
        let doing = format!("{what}: {}", human::printable(&doing));
        let waited = begin.elapsed();
        if !std::io::stderr().is_terminal() && is_due(&log_at, waited) {
            let waited = human::duration(waited);
            env.printer.warning(format!("this takes long, {waited} by now: {doing}"));
        }
        shown.set(doing);
    };
    let mut attempt = 1;
    loop {
        match guest.daemon().sync(request.clone(), &tell).await {
            // A daemon that died is started anew.
            Err(OpenError::Daemon(error)) if attempt < ATTEMPTS => {
                tracing::debug!(%error, attempt, "the daemon left");
                attempt += 1;
            }
            Err(OpenError::Refused(failure)) if failure.retry && begin.elapsed() < patience => {
                tell(format!("{failure}, trying again"));
                if let Verdict::Gone(error) = Box::pin(guest.verdict()).await {
                    return Err(error);
                }
                tokio::time::sleep(PAUSE).await;
                attempt = 1;
            }
            done => return done.map(|(synced, _)| synced).map_err(open_failed),
        }
    }
}

/// Whether a log is to be told now.
fn is_due(log_at: &Cell<Duration>, waited: Duration) -> bool {
    let is_due = waited >= log_at.get();
    if is_due {
        log_at.set(waited * 2);
    }
    is_due
}

/// What did not pass must not be missed.
fn say(synced: &v1::FolderSynced, env: &Env) {
    synced.lines.iter().for_each(|line| env.printer.warning(human::printable(line)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_told_of_what_takes_long_and_ever_less_often() {
        let log_at = Cell::new(LOG_AFTER);
        let told = (0..60).filter(|second| is_due(&log_at, Duration::from_secs(*second)));
        assert_eq!(told.collect::<Vec<_>>(), [10, 20, 40]);
    }
}
