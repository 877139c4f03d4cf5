//! A minimal Debian root file system of the host's release, built from the host's configured
//! mirror.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::cluster::in_path;
use crate::run::Running;

/// Timeout in seconds for `mmdebstrap` and its children, which download and unpack about 40 MB.
const MMDEBSTRAP_TIMEOUT_S: &str = "300";
/// Outer timeout, slightly longer than [`MMDEBSTRAP_TIMEOUT_S`].
const BUILD_TIMEOUT: Duration = Duration::from_secs(360);
/// Directories under `/usr/share` that slim images omit.
const EXCLUDED: [&str; 3] = ["doc", "locale", "man"];

/// Builds the root file system archive in `folder`, unless it exists. The error names a missing
/// prerequisite.
pub fn archive(folder: &Path) -> Result<PathBuf, String> {
    let release = release().ok_or("the host is not Debian")?;
    let archive = folder.join(format!("debian-{release}.tar"));
    if archive.is_file() {
        return Ok(archive);
    }
    if !in_path("mmdebstrap") {
        return Err("`mmdebstrap` is not installed: make test installs it".into());
    }
    let mirror = mirror(&release).ok_or("apt knows no mirror of this machine's release")?;
    let scratch = tempfile::tempdir_in(folder).map_err(|error| error.to_string())?;
    let made = scratch.path().join("debian.tar");
    let mut command = Command::new("timeout");
    command.args([MMDEBSTRAP_TIMEOUT_S, "mmdebstrap", "--quiet", "--variant=essential"]);
    command.args(EXCLUDED.map(|share| format!("--dpkgopt=path-exclude=/usr/share/{share}/*")));
    command.arg(release).arg(&made).arg(mirror).env("TMPDIR", scratch.path());
    let done = Running::start(&mut command, None).finish(BUILD_TIMEOUT);
    if done.code != 0 {
        return Err(format!("mmdebstrap ended with {}: {}", done.code, done.err().trim_end()));
    }
    std::fs::rename(made, &archive).map_err(|error| error.to_string())?;
    Ok(archive)
}

/// Returns the codename of the host's Debian release.
fn release() -> Option<String> {
    let text = std::fs::read_to_string("/etc/os-release").ok()?;
    let id = text.lines().find_map(|line| line.strip_prefix("ID="))?;
    if id != "debian" {
        return None;
    }
    text.lines().find_map(|line| line.strip_prefix("VERSION_CODENAME=")).map(str::to_owned)
}

fn mirror(release: &str) -> Option<String> {
    let mut command = Command::new("apt-get");
    command.args(["indextargets", "--format", "$(CODENAME) $(COMPONENT) $(REPO_URI)"]);
    command.args(["Created-By: Packages", "Origin: Debian"]);
    let targets = String::from_utf8(command.output().ok()?.stdout).ok()?;
    let main = format!("{release} main ");
    targets.lines().find_map(|line| line.strip_prefix(&main)).map(str::to_owned)
}
