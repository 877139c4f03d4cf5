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
use rustix::fs::{CWD, Gid, Uid};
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

    let mounted = mount(volume, owner)?;
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_EMPTY_PATH;
    let clone = rustix::mount::open_tree(&mounted, c"", flags)?;
    // Use a throwaway thread, because it stays in the namespace that it joins.
    std::thread::scope(|scope| scope.spawn(|| attach(&clone, &volume.path, init)).join())
        .map_err(|_| io::Error::other("the mounting thread died"))?
}

/// Mounts a volume in the guest agent's namespace, and returns the mount's root.
fn mount(volume: &Volume, owner: &User) -> io::Result<OwnedFd> {
    files::open_tree(&directory(volume).join(FOLDER), RESTORED_MS.load(Relaxed));
    let target = root::make_mount_point(&volume.path, owner)?;
    rustix::mount::mount_bind(directory(volume).join(FOLDER), root::proc_fd_path(target.as_fd()))?;

    // Open the path again, because `target` still refers to the directory under the new mount.
    let mounted = root::make_mount_point(&volume.path, owner)?;
    if volume.read_only {
        let flags = MountFlags::BIND | MountFlags::RDONLY;
        rustix::mount::mount_remount(root::proc_fd_path(mounted.as_fd()), flags, c"")?;
    }
    Ok(mounted)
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
