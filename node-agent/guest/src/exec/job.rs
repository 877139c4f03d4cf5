//! Job control for a command with a terminal: ctrl-z suspends it, and the client is told.
//!
//! A command leads its own session, so its process group is orphaned, and the kernel discards
//! SIGTSTP for such a group. A group is not orphaned while a member has a parent in another group
//! of the same session. Two idle helper processes provide that pair, which leaves the command a
//! session leader and a direct child of the guest agent.
#![expect(unsafe_code, reason = "between clone and execve only raw system calls are allowed")]

use std::ffi::CStr;
use std::sync::Arc;
use std::{io, mem, ptr};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use super::{Exec, State};
use crate::workload::signal_group;

/// The `argv[0]` that makes `main` run as a job control helper.
pub const HELPER_NAME: &CStr = c"towline-tty";

/// Whether a command is suspended, and how far the report of that has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Job {
    Running,
    /// Suspended. The terminal may contain unread output.
    Stopping,
    /// Suspended, and all output has been read.
    Stopped,
    /// Suspended, and the client has been told.
    Reported,
}

impl State {
    /// Continues a suspended command, whose client can no longer do that.
    pub(crate) fn continue_job(&mut self) {
        if mem::replace(&mut self.job, Job::Running) != Job::Running
            && let Some(running) = self.running().filter(|running| running.exited.is_none())
        {
            signal_group(running.pid, libc::SIGCONT);
        }
    }
}

/// Starts a thread that records when the process stops and continues, until it exits.
pub(crate) fn watch(exec: Arc<Exec>, pid: Pid) -> io::Result<()> {
    let changes = WaitIdOptions::STOPPED | WaitIdOptions::CONTINUED;
    // NOWAIT leaves the exit status for `end::wait_for_exit`.
    let peek = changes | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;

    let thread = std::thread::Builder::new().name("job".into()).spawn(move || {
        loop {
            match waitid(WaitId::Pid(pid), peek) {
                Ok(Some(status)) if status.stopped() || status.continued() => {}
                Err(Errno::INTR) => continue,
                Ok(_) | Err(_) => return,
            }

            // Consume the change, so that the next wait blocks again.
            if let Ok(Some(status)) = waitid(WaitId::Pid(pid), changes | WaitIdOptions::NOHANG) {
                let job = if status.stopped() { Job::Stopping } else { Job::Running };
                exec.change(|state| state.job = job);
            }
        }
    });
    thread.map(drop)
}

/// Starts the two helpers. If that fails, the command runs but cannot be suspended.
///
/// # Safety
/// Must be called only in the child, once it leads its session and has descriptors 0 to 2 open.
pub(super) unsafe fn start_helpers() {
    let argv = [HELPER_NAME.as_ptr(), ptr::null()];
    let env = [ptr::null()];

    // SAFETY: plain system calls on local values; the arrays end with NULL. Without CLONE_VM each
    // clone has its own memory. CLONE_VFORK makes its parent wait until it executes or exits, so
    // both helpers are in place when this function returns.
    unsafe {
        let command = libc::getpid();
        match fork() {
            0 => {}
            ..0 => return,
            _ => {
                libc::wait(ptr::null_mut());
                return;
            }
        }

        // This intermediate process exits, so that the command has no child that it did not create.
        let pidfd = i32::try_from(libc::syscall(libc::SYS_pidfd_open, command, 0)).unwrap_or(-1);
        if libc::dup2(pidfd, 0) == 0 && fork() == 0 {
            let mut all: libc::sigset_t = mem::zeroed();
            libc::sigfillset(&raw mut all);
            libc::sigprocmask(libc::SIG_SETMASK, &raw const all, ptr::null_mut());
            libc::close(1);
            libc::close(2);

            // The first helper leads a group of its own, and its child joins the command's group.
            libc::setpgid(0, 0);
            if fork() == 0 {
                libc::setpgid(0, command);
            }

            // Executing discards the copy of the guest agent's memory.
            libc::execve(c"/proc/self/exe".as_ptr(), argv.as_ptr(), env.as_ptr());
        }
        libc::_exit(0);
    }
}

/// Forks, and suspends the parent until the child executes a program or exits.
///
/// # Safety
/// The child may only make system calls.
unsafe fn fork() -> libc::c_long {
    // SAFETY: without CLONE_VM the child has its own memory. The caller vouches for what it runs.
    unsafe { libc::syscall(libc::SYS_clone, libc::CLONE_VFORK | libc::SIGCHLD, 0, 0, 0, 0) }
}

/// Runs a helper: waits for the command, whose pidfd is standard input, to exit.
pub fn run_helper() {
    // The name that `ps` shows in the sandbox.
    let _ = rustix::thread::set_name(HELPER_NAME);
    let command = io::stdin();
    while poll(&mut [PollFd::new(&command, PollFlags::IN)], None) == Err(Errno::INTR) {}
}
