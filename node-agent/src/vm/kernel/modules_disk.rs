//! Builds a read-only disk with the modules of the guest kernel, which every guest mounts at
//! /lib/modules. The guest agent loads them on demand, and root in a sandbox can load others, if
//! its image has `modprobe`.
//!
//! The disk is built once per kernel. depmod generates the indexes (`modules.dep` and others).

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::KernelError;
use super::error::failed;
use super::package::run;

const TOOL_TIMEOUT: Duration = Duration::from_secs(300);

/// Builds the disk at `path` from the modules in `lib/modules/<release>` under `root`.
pub(super) fn make(root: &Path, release: &str, path: &Path) -> Result<(), KernelError> {
    // depmod looks in lib/modules or in usr/lib/modules, depending on how it was built.
    let usr = root.join("usr");
    std::os::unix::fs::symlink(".", &usr).map_err(failed("create", &usr))?;

    let mut depmod = tool("depmod");
    depmod.arg("-b").arg(root).arg(release);
    run("listing the guest kernel's modules (package kmod)", depmod, TOOL_TIMEOUT)?;
    squash("building the disk of the guest kernel's modules", &root.join("lib/modules"), path)
}

/// Writes a directory to `path` as a file system that every guest kernel can mount.
pub(crate) fn squash(doing: &'static str, dir: &Path, path: &Path) -> Result<(), KernelError> {
    let mut squash = tool("mksquashfs");
    squash.arg(dir).arg(path);
    squash.args(["-noappend", "-quiet", "-no-progress", "-no-xattrs"]);
    squash.args(["-all-root", "-comp", "lz4", "-mkfs-time", "0"]);
    let result = run(doing, squash, TOOL_TIMEOUT);
    if result.is_err() {
        // Do not leave a partial disk behind.
        let _ = fs::remove_file(path);
    }
    result.map(drop)
}

/// Returns a command for a tool that Debian may install outside an ordinary user's PATH.
fn tool(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env("PATH", std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin");
    command.env_remove("SOURCE_DATE_EPOCH");
    command
}
