//! Processes that the guest agent runs in the workload for itself. They are not execs: no client can
//! list them or attach to them.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};

use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Pid, Signal};
use towline_proto::v1::{ExecStart, exit_status::How};

use super::child::Child;
use super::plan::plan;
use super::start::{child_result, describe};
use super::{ExecTable, end};
use crate::configure::blocking;
use crate::nonblocking::NonBlocking;
use crate::refusal::Refusal;

/// A started process.
#[derive(Debug)]
pub(crate) struct Daemon {
    pid: Pid,
    pidfd: NonBlocking,
}

fn cannot_create(error: &io::Error) -> Refusal {
    Refusal::io("cannot create a process", error)
}

impl Daemon {
    /// Starts a process in the workload's child cgroup of this name, with both outputs on `output`.
    pub(crate) async fn spawn(
        table: &ExecTable,
        start: ExecStart,
        cgroup: &str,
        output: BorrowedFd<'_>,
    ) -> Result<Self, Refusal> {
        let workload = table.workload();
        let settings = table.settings();
        let become_user = workload.becomes_users();
        let plan = blocking(move || Ok(plan(&start, &settings, become_user)));
        let plan = plan.await.map_err(|error| cannot_create(&error))??;
        let description = describe(&plan);

        let entry = workload.enter().await?;
        let spawn = async {
            let cgroup = workload.cgroups().map(|cgroups| {
                let path = cgroups.workload().join(cgroup);
                fs::create_dir_all(&path).and_then(|()| File::open(path)).map(OwnedFd::from)
            });
            let stdio = [
                File::open("/dev/null")?.into(),
                output.try_clone_to_owned()?,
                output.try_clone_to_owned()?,
            ];
            let (report, child_report) = pipe_with(PipeFlags::CLOEXEC)?;
            let child = Child::new(plan, stdio, child_report, entry.init, cgroup.transpose()?);
            let (pid, pidfd) = entry.spawner.spawn(child).await?;
            io::Result::Ok((Self { pid, pidfd: NonBlocking::new(pidfd)? }, report))
        };
        let (daemon, report) = spawn.await.map_err(|error| cannot_create(&error))?;

        // A child that could not execute its program must still be reaped.
        if let Err(refusal) = child_result(report, &description).await {
            let _ = daemon.exit().await;
            return Err(refusal);
        }
        Ok(daemon)
    }

    /// Sends SIGTERM.
    pub(crate) fn terminate(&self) {
        let _ = rustix::process::pidfd_send_signal(self.pidfd.as_fd(), Signal::TERM);
    }

    /// Kills the process and its group. It must not have been reaped.
    pub(crate) fn kill(&self) {
        crate::workload::signal_group(self.pid, libc::SIGKILL);
    }

    /// Waits for the process to exit, and reaps it.
    pub(crate) async fn exit(&self) -> io::Result<How> {
        self.pidfd.ready().await?;
        end::wait4(self.pid)?.how.ok_or_else(|| io::ErrorKind::InvalidData.into())
    }
}
