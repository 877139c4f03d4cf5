//! Downloads the guest kernel's Debian package with apt. It needs no privileges and installs
//! nothing.
//!
//! If apt's package lists are missing or stale, fresh ones are fetched into a private directory.

use std::fs;
use std::io::{Read, Seek};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use towline_system::time::Poll;

use super::KernelError;
use super::contents::version_key;
use super::error::failed;
use super::parts::is_part;

/// The metapackage that depends on the current cloud kernel.
pub(super) const META_PACKAGE: &str = "linux-image-cloud-amd64";
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Bytes from the end of a failed tool's output that are shown.
const OUTPUT_SHOWN: usize = 600;

/// Downloads the package and its parts into `work`, and returns the package's path.
pub(super) fn download(work: &Path, progress: &dyn Fn(&str)) -> Result<PathBuf, KernelError> {
    progress("downloading the guest kernel");
    download_with(work, &[]).or_else(|_| download_newest(work, progress))
}

/// Like [`download`], with fresh package lists.
pub(super) fn download_newest(
    work: &Path,
    progress: &dyn Fn(&str),
) -> Result<PathBuf, KernelError> {
    progress("fetching package lists to find the guest kernel");
    let options = private_lists(work)?;
    let updated = update_lists(&options);
    progress("downloading the guest kernel");
    // The update also fails for a broken source that does not hold the kernel.
    download_with(work, &options).map_err(|error| updated.err().unwrap_or(error))
}

/// Downloads the packages with a kernel's headers and build scripts into `work`.
pub(crate) fn download_headers(work: &Path, release: &str) -> Result<(), KernelError> {
    let headers = format!("linux-headers-{release}");
    download_headers_with(work, &headers, &[]).or_else(|_| {
        let options = private_lists(work)?;
        let updated = update_lists(&options);
        download_headers_with(work, &headers, &options)
            .map_err(|error| updated.err().unwrap_or(error))
    })
}

fn download_headers_with(
    work: &Path,
    headers: &str,
    options: &[String],
) -> Result<(), KernelError> {
    let mut needed = dependencies("looking for the guest kernel's headers", headers, options)?;
    needed.retain(|name| name.contains("-headers-") || name.starts_with("linux-kbuild-"));

    let mut get = apt("apt-get", options);
    get.args(["download", headers]).args(needed).current_dir(work);
    run("downloading the guest kernel's headers", get, DOWNLOAD_TIMEOUT).map(drop)
}

fn update_lists(options: &[String]) -> Result<String, KernelError> {
    let mut update = apt("apt-get", options);
    update.arg("update");
    run("fetching package lists", update, DOWNLOAD_TIMEOUT)
}

/// Returns the names of the packages that a package depends on.
fn dependencies(
    doing: &'static str,
    package: &str,
    options: &[String],
) -> Result<Vec<String>, KernelError> {
    let mut query = apt("apt-cache", options);
    query.args(["depends", package]);
    let output = run(doing, query, QUERY_TIMEOUT)?;
    let names = output.lines().filter_map(|line| line.trim().strip_prefix("Depends: "));
    Ok(names.map(str::to_owned).collect())
}

/// Returns the name of the kernel's package, if the host's package lists have it.
pub(super) fn listed() -> Option<String> {
    resolve(&[]).ok()
}

fn resolve(options: &[String]) -> Result<String, KernelError> {
    let names = dependencies("looking for the guest kernel's package", META_PACKAGE, options)?;
    names.into_iter().find(|name| name.starts_with("linux-image-")).ok_or_else(|| {
        KernelError::Package {
            package: META_PACKAGE.into(),
            problem: "it depends on no kernel image".into(),
        }
    })
}

pub(super) fn download_with(work: &Path, options: &[String]) -> Result<PathBuf, KernelError> {
    let package = resolve(options)?;
    let mut parts = dependencies("looking for the guest kernel's parts", &package, options)?;
    parts.retain(|name| is_part(name));

    let mut get = apt("apt-get", options);
    get.args(["download", &package]).args(parts).current_dir(work);
    run("downloading the guest kernel", get, DOWNLOAD_TIMEOUT)?;

    let files = fs::read_dir(work).map_err(failed("read", work))?.flatten();
    let prefix = format!("{package}_");
    let debs = files.filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix));
    // An attempt with stale lists may have left an older version.
    let newest = debs.map(|entry| entry.path()).max_by_key(|path| version_key(path));
    newest.ok_or_else(|| KernelError::Package {
        package,
        problem: "apt-get downloaded no file of it".into(),
    })
}

fn apt(program: &str, options: &[String]) -> Command {
    let mut command = Command::new(program);
    command.args(["-q", "-o", "Acquire::Retries=2", "-o", "Acquire::http::Timeout=30"]);
    command.args(options);
    command.env("LC_ALL", "C").env("DEBIAN_FRONTEND", "noninteractive");
    command
}

fn private_lists(work: &Path) -> Result<Vec<String>, KernelError> {
    let mut options = Vec::new();
    for (key, name) in [("Dir::State::lists", "lists/"), ("Dir::Cache", "cache/")] {
        let dir = work.join(name);
        let partial = dir.join("partial");
        fs::create_dir_all(&partial).map_err(failed("create", &partial))?;
        options.extend(["-o".to_owned(), format!("{key}={}", dir.display())]);
    }
    Ok(options)
}

/// Runs a tool with a timeout and returns its output.
pub(crate) fn run(
    doing: &'static str,
    mut command: Command,
    bound: Duration,
) -> Result<String, KernelError> {
    // Unlike a pipe, a file never fills up while we wait for the tool.
    let temp = std::env::temp_dir();
    let mut output = tempfile::tempfile().map_err(failed("create a file in", &temp))?;
    let stdout = output.try_clone().map_err(failed("open a file in", &temp))?;
    let stderr = output.try_clone().map_err(failed("open a file in", &temp))?;
    command.stdin(Stdio::null()).stdout(stdout).stderr(stderr);
    let spawned = command.spawn();
    let mut child = spawned
        .map_err(|cause| tool_error(doing, &command, format!("could not be started: {cause}")))?;

    let poll = Poll::new(bound, POLL_INTERVAL);
    let status = loop {
        match child.try_wait() {
            Ok(Some(status)) => break status,
            Ok(None) if !poll.pause() => {
                let _ = child.kill();
                let _ = child.wait();
                let problem = format!("timed out after {} s", bound.as_secs());
                return Err(tool_error(doing, &command, problem));
            }
            Ok(None) => {}
            Err(cause) => {
                return Err(tool_error(
                    doing,
                    &command,
                    format!("could not be waited for: {cause}"),
                ));
            }
        }
    };

    let mut text = Vec::new();
    let read = output.rewind().and_then(|()| output.read_to_end(&mut text));
    read.map_err(failed("read a file in", &temp))?;
    let text = String::from_utf8_lossy(&text).into_owned();

    if !status.success() {
        let from = text.len().saturating_sub(OUTPUT_SHOWN);
        let from = (from..=text.len()).find(|&at| text.is_char_boundary(at)).unwrap_or(0);
        let problem = format!("failed ({status}): {}", text[from..].trim());
        return Err(tool_error(doing, &command, problem));
    }
    Ok(text)
}

fn tool_error(doing: &'static str, command: &Command, problem: String) -> KernelError {
    KernelError::Tool { doing, command: format!("{command:?}").replace('"', ""), problem }
}
