//! The workload's init: the guest agent's binary, re-executed under another name as PID 1 of a new
//! pid namespace. At a signal from the guest agent it enters the sandbox's root and mounts /proc,
//! and then it reaps orphans.
//!
//! It keeps no descriptors and accepts no commands. When it exits, the whole workload is killed.
#![expect(unsafe_code, reason = "clone3 has no safe form")]

use std::ffi::CString;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::ptr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::mount::{MountFlags, MountPropagationFlags};
use rustix::process::{Pid, Signal};
use rustix::thread::UnshareFlags;
use tokio::io::AsyncReadExt;

use crate::nonblocking::NonBlocking;

/// The `argv[0]` that makes `main` run as the workload's init.
pub const INIT_NAME: &str = "towline-workload-init";
/// The socket on which the init waits for its root, and then reports readiness or an error.
const READY_FD: RawFd = 3;
/// Time allowed for the init to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(130);

/// An init that was started before the configuration, and its socket.
static SPARE: Mutex<Option<(Init, UnixStream)>> = Mutex::new(None);

/// Starts the first init ahead of its root file system.
pub(super) fn start_spare(root: &Path, cgroup: &Path) -> io::Result<()> {
    let spare = Init::spawn(root, cgroup)?;
    *SPARE.lock() = Some(spare);
    Ok(())
}

/// A running init.
#[derive(Debug)]
pub(crate) struct Init {
    pid: Pid,
    pidfd: Arc<OwnedFd>,
}

impl Init {
    /// Starts the init in new namespaces on the root file system mounted at `root`.
    pub(crate) async fn start(root: &Path, cgroup: PathBuf) -> io::Result<Self> {
        let spare = SPARE.lock().take();
        let (init, mut socket) = match spare {
            Some(spare) => spare,
            None => Self::spawn(root, &cgroup)?,
        };

        // The byte tells the init that the root is mounted.
        socket.write_all(&[0])?;
        socket.set_nonblocking(true)?;

        let mut message = String::new();
        let mut socket = AsyncReadExt::take(tokio::net::UnixStream::from_std(socket)?, 4096);
        let read = tokio::time::timeout(READY_TIMEOUT, socket.read_to_string(&mut message));
        match read.await {
            Ok(Ok(_)) if message == "ready" => Ok(init),
            Ok(Ok(_)) => Err(io::Error::other(format!("the workload's init failed: {message}"))),
            Ok(Err(error)) => Err(error),
            Err(_) => Err(io::Error::other("the workload's init was not ready in time")),
        }
    }

    /// Starts an init that waits for a byte on the returned socket.
    fn spawn(root: &Path, cgroup: &Path) -> io::Result<(Self, UnixStream)> {
        let (socket, theirs) = UnixStream::pair()?;
        let (pid, pidfd) = clone_init(root, &theirs.into())?;
        std::fs::write(cgroup.join("cgroup.procs"), pid.as_raw_nonzero().to_string())?;
        Ok((Self { pid, pidfd: Arc::new(pidfd) }, socket))
    }

    /// Returns the init's pidfd, for joining its namespaces.
    pub(crate) fn pidfd(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.pidfd)
    }

    /// Returns whether the init is running, and reaps it if not.
    pub(crate) fn is_alive(&self) -> bool {
        let options = rustix::process::WaitOptions::NOHANG;
        matches!(rustix::process::waitpid(Some(self.pid), options), Ok(None))
    }

    /// Kills the init and with it all processes in its namespace.
    pub(crate) async fn kill(self) {
        let _ = rustix::process::pidfd_send_signal(&self.pidfd, Signal::KILL);
        if let Ok(exit) = self.pidfd.try_clone().and_then(NonBlocking::new) {
            let _ = tokio::time::timeout(Duration::from_secs(5), exit.ready()).await;
        }
        self.is_alive();
    }
}

fn clone_init(root: &Path, socket: &OwnedFd) -> io::Result<(Pid, OwnedFd)> {
    // Everything is allocated beforehand, because the child may only make system calls.
    let name = CString::new(INIT_NAME)?;
    let root = CString::new(root.as_os_str().as_bytes())?;
    let argv = [name.as_ptr(), root.as_ptr(), ptr::null()];
    let env = [ptr::null()];

    let mut pidfd: RawFd = -1;
    let namespaces = libc::CLONE_NEWPID | libc::CLONE_NEWIPC;
    // `struct clone_args` up to tls: flags, pidfd, child_tid, parent_tid, exit_signal, stack, ….
    let mut args = [0u64; 8];
    args[0] = u64::from((libc::CLONE_PIDFD | namespaces).cast_unsigned());
    args[1] = ptr::from_mut(&mut pidfd) as u64;
    args[4] = u64::from(libc::SIGCHLD.cast_unsigned());

    let fd = socket.as_raw_fd();
    // SAFETY: without CLONE_VM this is fork(2); the child only makes system calls. All pointers are
    // valid, the arrays end with NULL.
    let pid = unsafe { libc::syscall(libc::SYS_clone3, args.as_mut_ptr(), size_of_val(&args)) };
    if pid == 0 {
        // SAFETY: as above. `fd` is at least 3: the agent keeps 0 to 2 open.
        unsafe {
            if fd == READY_FD {
                libc::fcntl(fd, libc::F_SETFD, 0);
            } else {
                libc::dup2(fd, READY_FD);
            }
            libc::execve(c"/proc/self/exe".as_ptr(), argv.as_ptr(), env.as_ptr());
            libc::_exit(127);
        }
    }

    if pid < 0 {
        return Err(io::Error::last_os_error());
    }
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    let pid = pid.ok_or_else(|| io::Error::other("clone3 returned no pid"))?;
    // SAFETY: clone3 returned a new descriptor that has no other owner.
    Ok((pid, unsafe { OwnedFd::from_raw_fd(pidfd) }))
}

/// Runs the init. Returns only if its setup fails.
pub fn run_init(root: &Path) -> io::Result<()> {
    // SAFETY: `clone_init` has put the socket there, and nothing else owns it.
    let mut socket = unsafe { UnixStream::from_raw_fd(READY_FD) };

    // The name that `ps` shows in the sandbox.
    rustix::thread::set_name(c"towline-init")?;
    socket.read_exact(&mut [0])?;
    match enter_root(root) {
        Ok(()) => socket.write_all(b"ready")?,
        Err(error) => {
            let _ = socket.write_all(error.to_string().as_bytes());
            return Err(error);
        }
    }
    drop(socket);
    reap_for_ever()
}

/// Returns a function that prefixes an error with the step that failed.
fn step(what: &'static str) -> impl Fn(rustix::io::Errno) -> io::Error {
    move |error| io::Error::other(format!("{what}: {error}"))
}

fn enter_root(root: &Path) -> io::Result<()> {
    // These namespaces start as copies, so they are created once the mounts and hostname are set.
    // SAFETY: the descriptor table is not unshared.
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNS | UnshareFlags::NEWUTS) }
        .map_err(step("cannot create namespaces"))?;
    rustix::mount::mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)
        .map_err(step("cannot make mounts private"))?;

    rustix::process::chdir(root).map_err(step("cannot enter the sandbox's root"))?;
    // The initramfs does not support pivot_root, so mount over it.
    rustix::mount::mount_move(".", "/").map_err(step("cannot move the sandbox's root"))?;
    rustix::process::chroot(".").map_err(step("cannot change to the sandbox's root"))?;
    rustix::process::chdir("/").map_err(step("cannot enter the sandbox's root"))?;

    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    rustix::mount::mount("proc", "/proc", "proc", flags, c"")
        .map_err(step("cannot mount the workload's /proc"))?;
    // Optional: the kernel may lack POSIX message queues.
    let _ = rustix::mount::mount("mqueue", "/dev/mqueue", "mqueue", flags, c"");
    Ok(())
}

fn reap_for_ever() -> io::Result<()> {
    // SAFETY: plain calls on a local set; SIGCHLD stays pending while it is blocked, so none is lost.
    let children = unsafe {
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        libc::sigaddset(&raw mut set, libc::SIGCHLD);
        libc::sigprocmask(libc::SIG_BLOCK, &raw const set, ptr::null_mut());
        set
    };
    loop {
        while let Ok(Some(_)) = rustix::process::wait(rustix::process::WaitOptions::NOHANG) {}
        // SAFETY: both pointers are valid.
        unsafe { libc::sigwaitinfo(&raw const children, ptr::null_mut()) };
    }
}
