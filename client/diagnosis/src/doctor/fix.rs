//! Automatic fixes for `tow doctor --fix`: the user's own directories, sockets, processes and
//! certificate, and a crashed embedded cluster.
//!
//! Fixes are idempotent, never switch user and never delete user data. The parent module runs the
//! checks.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::process::{Pid, Signal};
use towline_system::process::Process;
use towline_workspace::error::{Context as _, Result};

use crate::embedded::EmbeddedCluster;

/// A repair for a failed check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fix {
    /// Sets the mode of a directory that the user owns.
    Mode(PathBuf, u32),
    /// Removes a stale socket.
    Socket(PathBuf),
    /// Restarts the crashed embedded cluster.
    Start,
    /// Gets a new certificate from the embedded cluster.
    Renew,
    /// Kills VMs whose directory was removed.
    Kill(Vec<i32>),
}

impl Fix {
    /// Describes the fix for the user.
    pub fn describe(&self) -> String {
        match self {
            Self::Mode(path, mode) => format!("set the mode of `{}` to {mode:04o}", path.display()),
            Self::Socket(path) => format!("remove `{}`", path.display()),
            Self::Start => "start the embedded cluster".into(),
            Self::Renew => "get a new certificate from the embedded cluster".into(),
            Self::Kill(pids) => format!("kill the processes {pids:?}"),
        }
    }

    /// Applies the fix and returns a description of the change.
    pub async fn apply(&self, embedded: &dyn EmbeddedCluster) -> Result<String> {
        match self {
            Self::Mode(path, mode) => {
                fs::set_permissions(path, fs::Permissions::from_mode(*mode))
                    .with_context(|| format!("could not change `{}`", path.display()))?;
                Ok(format!("`{}` has mode {mode:04o} now", path.display()))
            }
            Self::Socket(path) => match fs::remove_file(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    Err(error).with_context(|| format!("could not remove `{}`", path.display()))
                }
                _ => Ok(format!("removed the stale socket `{}`", path.display())),
            },
            Self::Start => {
                embedded.ensure_started().await?;
                Ok("started the embedded cluster".into())
            }
            Self::Renew => {
                embedded.renew_user().await?;
                Ok("got a new certificate".into())
            }
            Self::Kill(pids) => {
                let orphans = orphans(embedded);
                let killed = pids.iter().filter(|pid| orphans.contains(pid) && kill(**pid)).count();
                Ok(format!("killed {killed} processes"))
            }
        }
    }
}

/// Checks that a directory is writable. On failure, returns the problem and a fix if there is one.
pub(super) fn folder(path: &Path) -> Result<(), (String, Option<Fix>)> {
    let meta = match fs::metadata(path) {
        // A missing directory is created on first use.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err((format!("`{}`: {error}", path.display()), None)),
        Ok(meta) => meta,
    };

    let is_own = meta.uid() == rustix::process::geteuid().as_raw();
    if !is_own && !rustix::process::geteuid().is_root() {
        return Err((format!("`{}` belongs to uid {}", path.display(), meta.uid()), None));
    }

    let mode = meta.mode() & 0o7777;
    if !meta.is_dir() {
        return Err((format!("`{}` is not a folder", path.display()), None));
    }
    if mode & 0o700 != 0o700 {
        let fix = Fix::Mode(path.to_owned(), mode | 0o700);
        return Err((format!("`{}` has mode {mode:04o}", path.display()), Some(fix)));
    }

    // The mode does not show a read-only mount or a full disk, so try to create a file.
    match tempfile::Builder::new().prefix(".tow-doctor-").tempfile_in(path) {
        Ok(_) => Ok(()),
        Err(error) => Err((format!("`{}` is not writable: {error}", path.display()), None)),
    }
}

/// Returns the embedded node's VMs whose directory was removed. Only a running node agent would
/// otherwise kill them.
pub(super) fn orphans(embedded: &dyn EmbeddedCluster) -> Vec<i32> {
    // The kernel reports a working directory with its symbolic links resolved, so compare both forms.
    let sandboxes = embedded.node_dir().join("sandboxes");
    let parent =
        fs::canonicalize(embedded.data_dir()).unwrap_or_else(|_| embedded.data_dir().to_owned());
    let real = parent.join("node/sandboxes");

    let mut orphans = Vec::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        if let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok())
            && is_qemu(pid)
            && let Some(dir) = deleted_working_directory(pid)
            && (dir.starts_with(&real) || dir.starts_with(&sandboxes))
        {
            orphans.push(pid);
        }
    }
    orphans
}

fn is_qemu(pid: i32) -> bool {
    let Ok(program) = fs::read_link(format!("/proc/{pid}/exe")) else { return false };
    program.file_name().is_some_and(|name| name.to_string_lossy().starts_with("qemu-system-"))
}

/// Returns the former path of a process's working directory, if that has been removed.
fn deleted_working_directory(pid: i32) -> Option<PathBuf> {
    let target = fs::read_link(format!("/proc/{pid}/cwd")).ok()?;
    Some(PathBuf::from(target.to_str()?.strip_suffix(" (deleted)")?))
}

fn kill(pid: i32) -> bool {
    let process = Pid::from_raw(pid).and_then(|pid| Process::open(pid).ok()?);
    process.is_some_and(|process| process.signal(Signal::KILL).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_without_write_permission_is_fixed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cache");
        assert_eq!(folder(&path), Ok(()), "a missing directory is created on first use");
        fs::create_dir(&path).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o500)).unwrap();
        let (_, fix) = folder(&path).unwrap_err();
        let Some(Fix::Mode(_, mode)) = fix else { panic!("{fix:?}") };
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        assert_eq!((mode, folder(&path)), (0o700, Ok(())));
        fs::write(dir.path().join("file"), "").unwrap();
        assert!(folder(&dir.path().join("file")).unwrap_err().0.contains("not a folder"));
    }
}
