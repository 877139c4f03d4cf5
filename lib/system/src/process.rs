//! Control of other processes, for the embedded cluster. Only Linux has these calls; elsewhere they
//! fail with [`io::ErrorKind::Unsupported`].

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::process::{Pid, Signal};

use crate::descriptors::{self, Operation};

/// A handle that refers to one process, even after its pid is reused.
#[derive(Debug)]
pub struct Process(OwnedFd);

impl Process {
    /// Opens a process. Returns `None` if there is none with this pid.
    pub fn open(pid: Pid) -> io::Result<Option<Self>> {
        Ok(calls::open(pid)?.map(Self))
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        calls::signal(&self.0, signal)
    }

    /// Waits for the process to exit. Returns `false` on timeout.
    pub fn wait(&self, timeout: Duration) -> io::Result<bool> {
        Ok(descriptors::wait(&self.0, Operation::Read, Some(timeout))?)
    }
}

/// Makes the kernel kill this process when the thread that started it ends. Async-signal-safe.
pub fn die_with(parent: Pid) -> io::Result<()> {
    calls::die_with_parent()?;

    // If the parent died before the call above, the signal would never arrive.
    if rustix::process::getppid() != Some(parent) {
        return Err(io::ErrorKind::BrokenPipe.into());
    }
    Ok(())
}

#[cfg(target_os = "linux")]
mod calls {
    use rustix::process::{self, PidfdFlags};

    use super::{OwnedFd, Pid, Signal, io};

    pub(super) fn open(pid: Pid) -> io::Result<Option<OwnedFd>> {
        match process::pidfd_open(pid, PidfdFlags::empty()) {
            Err(rustix::io::Errno::SRCH) => Ok(None),
            opened => Ok(Some(opened?)),
        }
    }

    pub(super) fn signal(process: &OwnedFd, signal: Signal) -> io::Result<()> {
        Ok(process::pidfd_send_signal(process, signal)?)
    }

    pub(super) fn die_with_parent() -> io::Result<()> {
        Ok(process::set_parent_process_death_signal(Some(Signal::KILL))?)
    }
}

#[cfg(not(target_os = "linux"))]
mod calls {
    use super::{OwnedFd, Pid, Signal, io};

    pub(super) fn open(_: Pid) -> io::Result<Option<OwnedFd>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) fn signal(_: &OwnedFd, _: Signal) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) fn die_with_parent() -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
