//! Volumes: further synced folders, stored beside the workspace folder on the sandbox's disk.
//!
//! A volume is created by its first files stream, while the workload runs. It is then mounted twice:
//! in the guest agent's mount namespace, which a later init inherits, and in the running init's. A
//! record beside it mounts it again at each boot.

use std::fs;
use std::io::{self, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use prost::Message as _;
use rustix::fs::{CWD, Gid, StatVfsMountFlags, Uid};
use rustix::mount::{MountFlags, MoveMountFlags, OpenTreeFlags};
use rustix::thread::{ThreadNameSpaceType, UnshareFlags};
use tokio::sync::Mutex;
use towline_proto::limits::VOLUMES_MAX;
use towline_proto::v1::{StreamErrorCode, User, Volume};

use crate::refusal::Refusal;
use crate::workload::Workload;
use crate::{files, root};

/// The parent of each volume's directory, which contains [`FOLDER`] and [`RECORD`].
pub(crate) const VOLUMES: &str = "/run/towline/upper/volumes";
const FOLDER: &str = "folder";
/// The encoded [`Volume`].
const RECORD: &str = "volume.v1";

/// The ids of the volumes that have been mounted since the boot.
static MOUNTED: Mutex<Vec<Vec<u8>>> = Mutex::const_new(Vec::new());
/// `GuestConfigure.restored_ms` of this boot.
static RESTORED_MS: AtomicU64 = AtomicU64::new(0);

/// Returns the guest agent's path to a volume, which is created and mounted if necessary.
pub(crate) async fn open(
    volume: &Volume,
    owner: &User,
    workload: &Workload,
) -> Result<PathBuf, Refusal> {
    if volume.id.len() != 16 || volume.path.first() != Some(&b'/') || volume.path == b"/" {
        return Err(Refusal::invalid("a volume needs an id and an absolute path below `/`"));
    }

    // The lock is kept during the mount, so that two streams cannot both add the volume.
    let mut mounted = MOUNTED.lock().await;
    if !mounted.contains(&volume.id) {
        if mounted.len() >= VOLUMES_MAX {
            return Err(Refusal::invalid(format!("a sandbox has at most {VOLUMES_MAX} volumes")));
        }
        let Some(init) = workload.enter().await?.init else {
            return Err(Refusal::new(StreamErrorCode::Unsupported, "this sandbox has no mounts"));
        };

        let added = volume.clone();
        let owner = owner.clone();
        let result = tokio::task::spawn_blocking(move || add(&added, &owner, &init)).await;
        result.map_err(io::Error::other).and_then(|result| result).map_err(|error| {
            let path = String::from_utf8_lossy(&volume.path);
            Refusal::invalid(format!("cannot mount the volume at `{path}`: {error}"))
        })?;
        mounted.push(volume.id.clone());
    }
    Ok(directory(volume).join(FOLDER))
}

/// Mounts the volumes of earlier boots, before the workload starts. Blocks.
///
/// A volume that cannot be mounted does not stop the boot. Its next stream reports the error.
pub(crate) fn mount_all(owner: &User, restored_ms: u64) -> io::Result<()> {
    RESTORED_MS.store(restored_ms, Relaxed);
    for directory in directories() {
        let record = match fs::read(directory.join(RECORD)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            record => record?,
        };
        if let Ok(volume) = Volume::decode(&record[..])
            && mount(&volume, owner).is_ok()
        {
            MOUNTED.blocking_lock().push(volume.id);
        }
    }
    Ok(())
}

/// Returns the guest agent's paths to all volumes.
pub(crate) fn folders() -> Vec<PathBuf> {
    directories().into_iter().map(|directory| directory.join(FOLDER)).collect()
}

/// Returns the paths of all volumes in the sandbox.
pub(crate) fn mount_points() -> Vec<Vec<u8>> {
    let records = directories().into_iter().flat_map(|directory| fs::read(directory.join(RECORD)));
    records.flat_map(|record| Volume::decode(&record[..])).map(|volume| volume.path).collect()
}

fn directories() -> Vec<PathBuf> {
    fs::read_dir(VOLUMES).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn directory(volume: &Volume) -> PathBuf {
    let name = hex::encode(&volume.id);
    Path::new(VOLUMES).join(name)
}

fn add(volume: &Volume, owner: &User, init: &OwnedFd) -> io::Result<()> {
    let directory = directory(volume);
    fs::create_dir_all(directory.join(FOLDER))?;
    let uid = Uid::from_raw(owner.uid);
    let gid = Gid::from_raw(owner.gid);
    rustix::fs::chown(directory.join(FOLDER), Some(uid), Some(gid))?;

    let mut record = fs::File::create(directory.join(RECORD))?;
    record.write_all(&volume.encode_to_vec())?;
    record.sync_all()?;

    show_to_workload(&mount(volume, owner)?, &volume.path, init)
}

/// Returns a detached copy of a mount, with the mounts below it.
fn clone_mount(mounted: &OwnedFd) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_EMPTY_PATH
        | OpenTreeFlags::AT_RECURSIVE;
    Ok(rustix::mount::open_tree(mounted, c"", flags)?)
}

/// Repeats a mount of the guest agent's namespace at `path` in the running init's.
pub(crate) fn show_to_workload(mounted: &OwnedFd, path: &[u8], init: &OwnedFd) -> io::Result<()> {
    let clone = clone_mount(mounted)?;
    // Use a throwaway thread, because it stays in the namespace that it joins.
    std::thread::scope(|scope| scope.spawn(|| attach(&clone, path, init)).join())
        .map_err(|_| io::Error::other("the mounting thread died"))?
}

/// Mounts a volume in the guest agent's namespace, and returns the mount's root.
fn mount(volume: &Volume, owner: &User) -> io::Result<OwnedFd> {
    files::open_tree(&directory(volume).join(FOLDER), RESTORED_MS.load(Relaxed));

    // A volume may be the main checkout of the folder's repository, and git must still find the one copy
    // of that repository which syncs together with the folder.
    let repository = crate::outer_repository::mount_points();
    let mounted = bind(&directory(volume).join(FOLDER), &volume.path, &repository, owner)?;
    if volume.read_only {
        make_read_only(&mounted)?;
    }
    Ok(mounted)
}

/// Mounts a directory at a path of the sandbox, in the guest agent's namespace, and returns the mount's
/// root. Those of the `visible` mounts that it covers are mounted again on top of it.
pub(crate) fn bind(
    source: &Path,
    path: &[u8],
    visible: &[Vec<u8>],
    owner: &User,
) -> io::Result<OwnedFd> {
    let mut covered = Vec::new();
    for place in visible.iter().filter(|place| place.starts_with(&[path, b"/"].concat())) {
        covered.push((place, clone_mount(&root::make_mount_point(place, owner)?)?));
    }

    let target = root::make_mount_point(path, owner)?;
    rustix::mount::mount_bind(source, root::proc_fd_path(target.as_fd()))?;

    // New directories belong to the owner only if they lie in the owner's home.
    let owner = User { home: path.to_vec(), ..owner.clone() };
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    for (place, clone) in covered {
        rustix::mount::move_mount(&clone, c"", root::make_mount_point(place, &owner)?, c"", flags)?;
    }

    // Open the path again, because `target` still refers to the directory under the new mount.
    root::make_mount_point(path, &owner)
}

/// Makes a bind mount read-only. It keeps its other restrictions, which the kernel does not let a process
/// sandbox drop.
pub(crate) fn make_read_only(mounted: &OwnedFd) -> io::Result<()> {
    let current = rustix::fs::fstatvfs(mounted)?.f_flag;
    let mut flags = MountFlags::BIND | MountFlags::RDONLY;
    flags.set(MountFlags::NOSUID, current.contains(StatVfsMountFlags::NOSUID));
    flags.set(MountFlags::NODEV, current.contains(StatVfsMountFlags::NODEV));
    flags.set(MountFlags::NOEXEC, current.contains(StatVfsMountFlags::NOEXEC));
    Ok(rustix::mount::mount_remount(root::proc_fd_path(mounted.as_fd()), flags, c"")?)
}

/// Moves this thread into the init's mount namespace, and attaches a detached mount there.
#[expect(unsafe_code, reason = "unshare has no safe form")]
fn attach(mount: &OwnedFd, path: &[u8], init: &OwnedFd) -> io::Result<()> {
    // SAFETY: only the root and working directory are unshared, not the descriptor table.
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FS) }?;
    rustix::thread::move_into_thread_name_spaces(init.as_fd(), ThreadNameSpaceType::MOUNT)?;
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_SYMLINKS;
    Ok(rustix::mount::move_mount(mount, c"", CWD, path, flags)?)
}
