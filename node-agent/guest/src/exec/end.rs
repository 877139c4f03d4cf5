//! Collects a process's exit status, resource usage and out-of-memory reason.
#![expect(unsafe_code, reason = "wait4 is the only call that returns status and usage together")]

use std::io;
use std::sync::Arc;

use rustix::process::Pid;
use towline_proto::v1::{ExitStatus, Usage, exit_status::How};

use super::{Exec, Phase, memory};
use crate::containers::Engine;
use crate::fuse::stale;
use crate::nonblocking::NonBlocking;
use crate::workload::ExecCgroup;

/// How a process has ended.
pub(crate) struct Ending {
    pub(crate) status: ExitStatus,
    /// The reason in the status is that a file of the local image changed while it was in use.
    pub(crate) is_stale: bool,
}

/// Waits for the process to exit, records its status and returns it.
pub(crate) async fn wait_for_exit(
    exec: &Arc<Exec>,
    pid: Pid,
    exit: NonBlocking,
    cgroup: Option<&ExecCgroup>,
    engine: Option<&Arc<Engine>>,
) -> Ending {
    let ready = tokio::select! {
        biased;
        ready = exit.ready() => ready,
        never = memory::watch(exec, cgroup) => never,
    };
    let mut status = match ready.and_then(|()| wait4(pid)) {
        Ok(status) => status,
        Err(error) => ExitStatus {
            how: Some(How::Signal(libc::SIGKILL)),
            reason: format!("the guest agent could not read its exit status: {error}"),
            usage: None,
        },
    };

    let wall = exec.started.elapsed().as_micros();
    if let Some(usage) = &mut status.usage {
        usage.wall_us = u64::try_from(wall).unwrap_or(u64::MAX);
    }

    // Find a reason for the exit. A later one replaces an earlier one.
    if matches!(status.how, Some(How::Code(1..)))
        && let Some(fault) = engine.and_then(|engine| engine.fault_since(exec.started))
    {
        status.reason = fault;
    }
    let mut is_stale = stale::latest().is_some_and(|at| at.elapsed() <= exec.started.elapsed());
    if is_stale {
        status.reason = stale::EXPLANATION.into();
    }

    // The command's own process may have outlived the one that was killed.
    let out_of_memory = if status.how == Some(How::Signal(libc::SIGKILL)) {
        cgroup.and_then(ExecCgroup::out_of_memory)
    } else {
        cgroup.and_then(|cgroup| memory::record(exec, cgroup))
    };
    if let Some(reason) = out_of_memory {
        status.reason = reason;
        is_stale = false;
    }

    exec.change(|state| {
        if let Phase::Running(running) = &mut state.phase {
            running.exited = Some(status.clone());
        }
    });
    Ending { status, is_stale }
}

pub(super) fn wait4(pid: Pid) -> io::Result<ExitStatus> {
    let mut status = 0;
    // SAFETY: an all-zero rusage is a valid value.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: both pointers are valid for writing.
    let result = unsafe {
        libc::wait4(pid.as_raw_nonzero().get(), &raw mut status, libc::WNOHANG, &raw mut usage)
    };

    match result {
        -1 => Err(io::Error::last_os_error()),
        0 => Err(io::Error::other("the pidfd became readable before the process exited")),
        _ => Ok(ExitStatus {
            how: Some(if libc::WIFSIGNALED(status) {
                How::Signal(libc::WTERMSIG(status))
            } else {
                How::Code(libc::WEXITSTATUS(status))
            }),
            reason: String::new(),
            usage: Some(Usage {
                user_us: micros(usage.ru_utime),
                system_us: micros(usage.ru_stime),
                rss_max_kib: u64::try_from(usage.ru_maxrss).unwrap_or(0),
                wall_us: 0,
            }),
        }),
    }
}

fn micros(time: libc::timeval) -> u64 {
    let parts = (u64::try_from(time.tv_sec), u64::try_from(time.tv_usec));
    let (Ok(seconds), Ok(micros)) = parts else { return 0 };
    seconds.saturating_mul(1_000_000).saturating_add(micros)
}
