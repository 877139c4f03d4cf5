//! Makes a sandbox follow updates of this machine and moves of its folder. A guest gets the local
//! image's current programs and the folder's path when it boots, so a sandbox is restarted, with its
//! disk, before the next command.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use towline_proto::v1::{self, StreamErrorCode};
use towline_sdk::{ErrorKind, human, processes};

use crate::cluster::Cluster;
use crate::error::{Failure, Result, TOWLINE_FAILED};
use crate::frontend::Frontend;
use crate::guest::Guest;
use crate::local_image::follows_this_machine;
use crate::reported::Reported;
use crate::spec::host;
use crate::toolchains::watch;
use crate::{lock, sandbox, state, user};

/// Files that the system's package manager rewrites when it installs anything.
const PACKAGE_DATABASES: [&str; 5] = [
    "/etc/ld.so.cache",
    "/var/lib/dpkg/status",
    "/var/lib/pacman/local",
    "/var/lib/rpm/rpmdb.sqlite",
    "/lib/apk/db/installed",
];
/// The marker in a sandbox's state directory whose time is that of its last read of a changed file.
const STALE_READ_MARKER: &str = "stale-read";
/// The topic under which the user has been told that a sandbox's programs are out of date.
const TOPIC: &str = "system-update";

/// Restarts the sandbox if this machine's programs or the folder's path have changed since it booted,
/// and returns its current record. Running processes are ended only with the user's consent.
#[doc(hidden)] // internal
pub async fn follow(
    cluster: &Cluster,
    sandbox: v1::Sandbox,
    argv: &[Vec<u8>],
    frontend: &dyn Frontend,
) -> Result<v1::Sandbox> {
    let is_running = sandbox.lifecycle().is_running();
    let keeps_its_guest = is_running || sandbox.wakes_on_use();
    if !keeps_its_guest || cause(cluster, &sandbox, argv).is_none() {
        return Ok(sandbox);
    }
    restart(cluster, sandbox, argv, frontend).await
}

/// Returns the reason why a sandbox needs a restart.
fn cause(cluster: &Cluster, sandbox: &v1::Sandbox, argv: &[Vec<u8>]) -> Option<String> {
    let name = sandbox::name(sandbox);
    if state::has_moved(sandbox) {
        return Some(format!("the folder has moved since sandbox {name} started"));
    }
    if !follows_this_machine(cluster, sandbox) {
        return None;
    }
    let change = change(sandbox, argv)?;
    Some(format!("{change} has changed on this machine since sandbox {name} started"))
}

async fn restart(
    cluster: &Cluster,
    sandbox: v1::Sandbox,
    argv: &[Vec<u8>],
    frontend: &dyn Frontend,
) -> Result<v1::Sandbox> {
    let reporter = frontend.reporter();
    let name = sandbox::name(&sandbox);

    // Several commands may notice the change at once. The lock lets one of them restart the sandbox,
    // and the others then read its new record.
    let lock_name = format!("restart-{}", &blake3::hash(&sandbox.id).to_hex()[..16]);
    let other = format!("the restart of sandbox {name}");
    let guard = lock::take(&lock_name, &other, reporter).await?;

    let sandbox = cluster.sandbox_by_id(&sandbox.id).await?.unwrap_or(sandbox);
    let running = sandbox::ensure_running(cluster, sandbox, reporter).await?;
    // Another command may have restarted it, or it may have woken without its memory.
    let Some(cause) = cause(cluster, &running, argv) else { return Ok(running) };

    // A sandbox without processes is restarted without a question.
    let guest = Guest::of(frontend, cluster.clone(), &running)?;
    let stats = processes::stats(&guest, false).await;
    let is_idle = match stats {
        Ok(stats) => stats.threads == 0,
        // After a reboot of this machine, the record can lag behind a guest that has gone.
        Err(error) => error.kind() == ErrorKind::Stream(StreamErrorCode::NotRunning),
    };

    let _guard = if is_idle {
        reporter.hint(format!("{cause}; restarting it with the same disk"));
        guard
    } else {
        // Other commands must not wait for the user's answer.
        drop(guard);
        let question = format!("{cause}. Restart it? That keeps its disk, and ends its processes.");
        if state::has_moved(&running) {
            // Without a restart no command could find its working directory, so a refusal is an error.
            if frontend.ask(&question) != Some(true) {
                let hint = format!("`tow restart {name}` keeps its disk, and ends its processes");
                return Err(Failure::new(cause).hint(hint).code(TOWLINE_FAILED));
            }
        } else if !may_end_processes(&running, &cause, &question, frontend) {
            return Ok(running);
        }
        lock::take(&lock_name, &other, reporter).await?
    };

    let stopped = sandbox::stop(cluster, &running, reporter).await?;
    let starting = sandbox::request_start(cluster, &stopped, reporter).await?;
    sandbox::wait_running(cluster, &starting, reporter).await
}

/// Asks the user, or else warns them, once for each boot.
fn may_end_processes(
    running: &v1::Sandbox,
    cause: &str,
    question: &str,
    frontend: &dyn Frontend,
) -> bool {
    let reporter = frontend.reporter();
    let boot = format!("{:?}", state::boot_time(running));
    if Reported::of(running, reporter).conditions(TOPIC, vec![boot]).is_empty() {
        return false;
    }
    frontend.ask(question).unwrap_or_else(|| {
        let name = sandbox::name(running);
        reporter.warning(format!(
            "{cause}; it gets the new version at the first command after its processes have ended, \
             or with `tow restart {name}`"
        ));
        false
    })
}

/// Records that a command could not read a changed file, so that the next one restarts the sandbox.
pub(crate) fn note_stale_read(sandbox: &v1::Sandbox) -> Result<()> {
    state::write(&state::directory(&sandbox.id)?.join(STALE_READ_MARKER), b"")
}

/// Describes something in a sandbox's image that has changed since it booted.
fn change(sandbox: &v1::Sandbox, argv: &[Vec<u8>]) -> Option<String> {
    let since = state::boot_time(sandbox);
    let home = user::home();

    // Look for the most telling change first: the command itself, then any program on the `PATH`, and
    // then the traces of a package manager.
    let command = argv.first().and_then(|word| host::resolve(Path::new(OsStr::from_bytes(word))));
    let command = command.filter(|program| host::is_served(program, home.as_deref()));
    let in_home = home.as_deref().into_iter().flat_map(watch::directories);
    let mut indicators = PACKAGE_DATABASES.iter().map(PathBuf::from).chain(in_home);

    let changed = command
        .filter(|program| has_changed(program, since))
        .or_else(|| changed_program(since))
        .or_else(|| indicators.find(|path| has_changed(path, since)));
    if let Some(path) = changed {
        return Some(format!("`{}`", human::printable(&path.to_string_lossy())));
    }

    let marker = state::directory(&sandbox.id).ok()?.join(STALE_READ_MARKER);
    has_changed(&marker, since).then(|| "a file of the local image".to_owned())
}

/// Returns a program of the local image on the `PATH` that was installed or replaced after a time.
pub(crate) fn changed_program(since: SystemTime) -> Option<PathBuf> {
    let directories = host::served_path().into_iter().filter(|dir| has_changed(dir, since));
    let entries = directories.flat_map(fs::read_dir).flatten().flatten();
    entries.map(|entry| entry.path()).find(|path| has_changed(path, since))
}

/// Returns whether a file has changed after a time. A time in the future is from a wrong clock, and
/// would count after every restart.
pub(crate) fn has_changed(path: &Path, since: SystemTime) -> bool {
    path.symlink_metadata().is_ok_and(|link| is_recent(&link, since))
        || path.metadata().is_ok_and(|target| is_recent(&target, since))
}

fn is_recent(metadata: &fs::Metadata, since: SystemTime) -> bool {
    let seconds = u64::try_from(metadata.ctime()).unwrap_or(0);
    let nanoseconds = u32::try_from(metadata.ctime_nsec()).unwrap_or(0);
    let changed = UNIX_EPOCH + Duration::new(seconds, nanoseconds);
    since < changed && changed <= SystemTime::now()
}
