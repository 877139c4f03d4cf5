//! Brings the host's GPU nodes and driver files into the root of a `process` sandbox's guest agent.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{FileType, makedev};
use rustix::mount::{MountFlags, mount_bind, mount_remount};
use towline_proto::process::ProcessSetup;

use crate::boot::mount;
use crate::gpu::{DRIVER, make_node};

/// Adds the nodes and files under `root`. Needs the host's root user and its mounts.
pub(super) fn add(root: &Path, setup: &ProcessSetup) -> io::Result<()> {
    for node in &setup.devices {
        let path = root.join(node.path.trim_start_matches('/'));
        if !path.exists() {
            make_node(&path, FileType::CharacterDevice, makedev(node.major, node.minor))?;
        }
    }

    if setup.driver_files.is_empty() {
        return Ok(());
    }

    let driver = root.join(&DRIVER[1..]);
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    mount("tmpfs", &driver, "tmpfs", flags, "mode=755,size=1m")?;
    for file in &setup.driver_files {
        let target = driver.join(&file.name);
        fs::create_dir_all(target.parent().unwrap_or(&driver))?;
        File::create(&target)?;
        // A bind mount ignores flags, so it takes a remount to make it read-only.
        mount_bind(OsStr::from_bytes(&file.source), &target)?;
        mount_remount(&target, flags | MountFlags::BIND | MountFlags::RDONLY, "")?;
    }

    for file in &setup.driver_files {
        let target = driver.join(&file.name);
        for link in file.links.iter().map(|it| target.with_file_name(it)).filter(|it| !it.exists())
        {
            std::os::unix::fs::symlink(target.file_name().unwrap_or_default(), link)?;
        }
    }
    Ok(())
}
