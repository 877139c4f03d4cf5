//! Signals the main command, or kills the whole workload.
#![expect(unsafe_code, reason = "rustix has no type for real-time signals")]

use std::io;

use towline_proto::v1::{KillOpen, StreamErrorCode};

use crate::exec::{ExecKey, ExecTable};
use crate::refusal::Refusal;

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

/// Signals only the command's own process, as Docker does. A server passes it on to its workers.
fn signal_main(execs: &ExecTable, signal: i32) -> Result<(), Refusal> {
    let none = || Refusal::new(StreamErrorCode::UnknownExec, "no main command is running");
    let mut newest_first = execs.list().execs.into_iter().rev();
    let info = newest_first.find(|info| info.main && info.exited.is_none()).ok_or_else(none)?;
    let exec = execs.find(ExecKey::try_from(&info.exec_id[..]).ok())?;
    let state = exec.lock();
    let running = state.running().filter(|running| running.exited.is_none()).ok_or_else(none)?;
    // SAFETY: kill has no memory effects, and the pid is positive, so it names one process.
    match unsafe { libc::kill(running.pid.as_raw_nonzero().get(), signal) } {
        0 => Ok(()),
        _ => Err(Refusal::io("cannot send the signal", &io::Error::last_os_error())),
    }
}
