//! Signals the main command or all processes of one command, or kills the whole workload.
#![expect(unsafe_code, reason = "rustix has no type for real-time signals")]

use std::io;
use std::time::Duration;

use tokio::time::timeout;
use towline_proto::v1::{CommandSignalOpen, KillOpen, StreamErrorCode};

use crate::exec::{ExecKey, ExecTable};
use crate::refusal::Refusal;
use crate::workload::signal_group;

/// The largest signal number on Linux.
const SIGNAL_MAX: i32 = 64;
/// Time allowed for a command to start before it is signalled, and for its exit status after SIGKILL.
const EXEC_TIMEOUT: Duration = Duration::from_secs(10);

/// Carries out a request.
pub(crate) fn kill(execs: &ExecTable, open: KillOpen) -> Result<(), Refusal> {
    if !open.all {
        return signal_main(execs, open.signal);
    }

    execs.restarts().remove_all();
    let cgroups = execs.workload().cgroups();
    let cgroups = cgroups.ok_or_else(|| Refusal::invalid("this workload has no cgroup"))?;
    std::fs::write(cgroups.workload().join("cgroup.kill"), "1")
        .map_err(|error| Refusal::io("cannot kill the sandbox's processes", &error))
}

/// Signals all processes of a command. It is no error if none is left.
pub(crate) async fn signal_command(
    execs: &ExecTable,
    open: &CommandSignalOpen,
) -> Result<(), Refusal> {
    let key = ExecKey::try_from(&open.exec_id[..])
        .map_err(|_| Refusal::invalid("an exec id must be 16 bytes"))?;
    if !(1..=SIGNAL_MAX).contains(&open.signal) {
        return Err(Refusal::invalid(format!("a signal is a number from 1 to {SIGNAL_MAX}")));
    }

    let exec = match execs.find(Some(key)) {
        Ok(exec) => Some(exec),
        // The table forgets an ended command sooner, and its descendants may still run.
        Err(_) if execs.workload().logs().has(&key) => None,
        Err(unknown) => return Err(unknown),
    };
    if let Some(exec) = &exec {
        let text = "the command is still starting: try again";
        let started = timeout(EXEC_TIMEOUT, exec.until_started()).await;
        started.map_err(|_| Refusal::new(StreamErrorCode::TimedOut, text))??;
    }

    let is_kill = open.signal == libc::SIGKILL;
    if is_kill {
        // Otherwise the record outlives the command for a moment, and a stop would keep it.
        execs.restarts().remove(&key).await;
    }

    if let Some(cgroups) = execs.workload().cgroups() {
        let sent = cgroups.signal_exec(&key, open.signal).await;
        sent.map_err(|error| Refusal::io("cannot end the command's processes", &error))?;
    } else if let Some(group) = exec.as_ref().and_then(|exec| Some(exec.lock().running()?.pid)) {
        signal_group(group, open.signal);
    }

    if is_kill && let Some(exec) = exec {
        let _ = timeout(EXEC_TIMEOUT, exec.until(|state| state.has_exited().then_some(()))).await;
    }
    Ok(())
}

fn no_main_command() -> Refusal {
    Refusal::new(StreamErrorCode::UnknownExec, "no main command is running")
}

/// Signals only the command's own process, as Docker does. A server passes it on to its workers.
fn signal_main(execs: &ExecTable, signal: i32) -> Result<(), Refusal> {
    let mut newest_first = execs.list().execs.into_iter().rev();
    let info =
        newest_first.find(|info| info.main && info.exited.is_none()).ok_or_else(no_main_command)?;

    let exec = execs.find(ExecKey::try_from(&info.exec_id[..]).ok())?;
    let state = exec.lock();
    let running =
        state.running().filter(|running| running.exited.is_none()).ok_or_else(no_main_command)?;

    // SAFETY: kill has no memory effects, and the pid is positive, so it names one process.
    match unsafe { libc::kill(running.pid.as_raw_nonzero().get(), signal) } {
        0 => Ok(()),
        _ => Err(Refusal::io("cannot send the signal", &io::Error::last_os_error())),
    }
}
