//! The parts of a Linux machine that a container engine needs and a plain sandbox lacks: cgroups, a
//! writable /sys, more devices, and runtime directories that are empty at each boot.

use std::fs;
use std::io;
use std::path::Path;

use rustix::fs::{FileType, makedev};
use rustix::mount::{MountFlags, mount_bind, mount_remount};
use rustix::thread::UnshareFlags;

use super::in_folder;
use crate::boot;
use crate::gpu::make_node;

/// The guest agent's mount of the workload's cgroup.
const CGROUPS: &str = "/run/towline/cgroup";
/// The controllers that containers get if the kernel has them.
const CONTROLLERS: [&str; 5] = ["cpu", "cpuset", "io", "memory", "pids"];
/// An OCI image's /run is on the disk, where an engine would find the state of the last boot.
/// containerd creates empty directories in /opt, which would count as the workload's changes.
const RUNTIME_FOLDERS: [&str; 8] = [
    "/opt/containerd",
    "/run/containerd",
    "/run/containers",
    "/run/crun",
    "/run/docker",
    "/run/libpod",
    "/run/netns",
    "/run/runc",
];
/// Character devices that containers commonly ask for.
const DEVICES: [(&str, u32, u32); 3] = [("fuse", 10, 229), ("kmsg", 1, 11), ("net/tun", 10, 200)];
const HARDENED: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV).union(MountFlags::NOEXEC);

/// Makes the workload's cgroup the root of a cgroup namespace, so that containers are inside it:
/// they count towards its limits, and freeze with it for a fork or a save.
///
/// Must run on the main thread, from which the workload's processes inherit the namespace, and
/// before that cgroup has controllers.
#[expect(unsafe_code, reason = "unshare has no safe form")]
pub(crate) fn delegate_cgroups(base: &Path) -> io::Result<()> {
    let workload = base.join("workload");
    fs::create_dir(&workload)?;

    // The root of a new namespace is the caller's cgroup. So enter the workload's cgroup for the
    // call, and leave it again even if the call fails.
    fs::write(workload.join("cgroup.procs"), "0")?;
    // SAFETY: the descriptor table is not unshared.
    let unshared = unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWCGROUP) };
    fs::write(base.join("cgroup.procs"), "0")?;
    unshared?;

    let available = fs::read_to_string(base.join("cgroup.controllers"))?;
    let wanted = available.split_whitespace().filter(|name| CONTROLLERS.contains(name));
    let wanted: Vec<String> = wanted.map(|name| format!("+{name}")).collect();
    for cgroup in [base, &workload] {
        fs::write(cgroup.join("cgroup.subtree_control"), wanted.join(" "))?;
    }

    boot::mount("cgroup2", Path::new(CGROUPS), "cgroup2", HARDENED, "")
}

/// Mounts everything in the sandbox's root, and returns the mount points.
pub(super) fn mount() -> io::Result<Vec<&'static str>> {
    in_folder("/sys", |sys| Ok(mount_remount(sys, MountFlags::BIND | HARDENED, c"")?))?;
    in_folder("/sys/fs/cgroup", |target| Ok(mount_bind(CGROUPS, target)?))?;
    for (name, major, minor) in DEVICES {
        let number = makedev(major, minor);
        in_folder("/dev", |dev| make_node(&dev.join(name), FileType::CharacterDevice, number))?;
    }
    for folder in RUNTIME_FOLDERS {
        let flags = MountFlags::NOSUID | MountFlags::NODEV;
        in_folder(folder, |target| boot::mount("tmpfs", target, "tmpfs", flags, "mode=755"))?;
    }
    Ok(RUNTIME_FOLDERS.into())
}
