//! The sandbox's user namespace. It maps an exclusive range of the node's ids, so root in the
//! sandbox is unprivileged outside, and file ownership on its disks is the same on every node.
#![expect(unsafe_code, reason = "clone3, mount_setattr and setresuid have no safe form")]

use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, Signal, WaitOptions};
use rustix::thread::LinkNameSpaceType;
use towline_proto::process::IDS;

use super::context;

/// Creates a user namespace that maps the ids from `first`. `proc` must be this pid namespace's
/// procfs.
pub(super) fn namespace(proc: &Path, first: u32) -> io::Result<OwnedFd> {
    let keeper = Keeper::start()?;
    let folder = proc.join(keeper.0.as_raw_nonzero().to_string());
    for map in ["uid_map", "gid_map"] {
        fs::write(folder.join(map), format!("0 {first} {IDS}\n"))
            .map_err(context("cannot map ids"))?;
    }
    let flags = OFlags::RDONLY | OFlags::CLOEXEC;
    Ok(rustix::fs::open(folder.join("ns/user"), flags, Mode::empty())?)
}

/// A child process that keeps a user namespace alive until it has been opened.
struct Keeper(Pid);

impl Keeper {
    fn start() -> io::Result<Self> {
        // `struct clone_args` up to tls: flags, pidfd, child_tid, parent_tid, exit_signal, ….
        let mut args = [0u64; 8];
        args[0] = u64::from(libc::CLONE_NEWUSER.cast_unsigned());
        args[4] = u64::from(libc::SIGCHLD.cast_unsigned());

        // SAFETY: without CLONE_VM this is fork(2); the child makes no call but pause(2).
        let pid = unsafe { libc::syscall(libc::SYS_clone3, args.as_mut_ptr(), size_of_val(&args)) };
        if pid == 0 {
            loop {
                // SAFETY: has no arguments.
                unsafe { libc::pause() };
            }
        }

        let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
        pid.filter(|pid| pid.as_raw_nonzero().get() > 0)
            .map(Self)
            .ok_or_else(|| context("cannot create a user namespace")(io::Error::last_os_error()))
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        let _ = rustix::process::kill_process(self.0, Signal::KILL);
        let _ = rustix::process::waitpid(Some(self.0), WaitOptions::empty());
    }
}

/// Enters the user namespace, gaining all capabilities in it and losing those outside.
pub(super) fn enter(users: &OwnedFd) -> io::Result<()> {
    rustix::thread::move_into_link_name_space(users.as_fd(), Some(LinkNameSpaceType::User))
        .map_err(context("cannot enter the user namespace"))
}

/// Becomes the user namespace's root, without any of the node's groups.
pub(super) fn become_root() -> io::Result<()> {
    // SAFETY: plain system calls; there is one thread only.
    let done = unsafe {
        libc::setgroups(0, std::ptr::null()) == 0
            && libc::setresgid(0, 0, 0) == 0
            && libc::setresuid(0, 0, 0) == 0
            // Changing ids clears the dumpable flag, which blocks access to /proc/self.
            && libc::prctl(libc::PR_SET_DUMPABLE, 1, 0, 0, 0) == 0
    };
    if done { Ok(()) } else { Err(context("cannot become root")(io::Error::last_os_error())) }
}

/// Idmaps a detached mount through the user namespace.
pub(super) fn map_mount(mount: BorrowedFd<'_>, users: &OwnedFd) -> io::Result<()> {
    const MOUNT_ATTR_IDMAP: u64 = 0x0010_0000;
    // `struct mount_attr`: attr_set, attr_clr, propagation, userns_fd.
    let fd = u64::try_from(users.as_raw_fd()).map_err(io::Error::other)?;
    let attributes = [MOUNT_ATTR_IDMAP, 0, 0, fd];
    // SAFETY: an open descriptor, an empty path, and a struct of the given size.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            attributes.as_ptr(),
            size_of_val(&attributes),
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
