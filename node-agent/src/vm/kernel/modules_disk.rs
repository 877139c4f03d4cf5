//! Builds a read-only disk with all modules of the guest kernel, which every guest mounts at
//! /lib/modules. If its image has `modprobe`, root in a sandbox can load the modules that Docker
//! and others need.
//!
//! The disk is built once per kernel. depmod generates the indexes (`modules.dep` and others).

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::package::run;
use super::{KernelError, failed};

const TOOL_TIMEOUT: Duration = Duration::from_secs(300);

/// Builds the disk at `path` from a module tree (`lib/modules/<release>`).
pub(super) fn make(tree: &Path, path: &Path) -> Result<(), KernelError> {
    let (Some(modules), Some(release)) = (tree.parent(), tree.file_name()) else { return Ok(()) };
    let work = path.with_extension("work");
    // depmod expects lib/modules under its base directory, wherever the package puts it.
    let base = work.join("lib");
    fs::create_dir_all(&base).map_err(failed("create", &base))?;
    let link = base.join("modules");
    std::os::unix::fs::symlink(modules, &link).map_err(failed("create", &link))?;
    let mut depmod = tool("depmod");
    depmod.arg("-b").arg(&work).arg(release);
    let indexed =
        run("listing the guest kernel's modules (package kmod)", depmod, &work, TOOL_TIMEOUT);
    fs::remove_dir_all(&work).map_err(failed("remove", &work))?;
    indexed?;
    let mut squash = tool("mksquashfs");
    squash.arg(modules).arg(path).args(["-noappend", "-quiet", "-no-progress", "-no-xattrs"]);
    squash.args(["-all-root", "-comp", "lz4", "-mkfs-time", "0"]);
    let made = run("building the disk of the guest kernel's modules", squash, path, TOOL_TIMEOUT);
    if made.is_err() {
        // Do not leave a partial disk behind.
        let _ = fs::remove_file(path);
    }
    made.map(drop)
}

/// Returns a command for a tool that Debian may install outside an ordinary user's PATH.
fn tool(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env("PATH", std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin");
    command.env_remove("SOURCE_DATE_EPOCH");
    command
}
