//! Finds and signals the processes of one cluster: those whose command line, environment or working
//! directory names its directory. Processes started by a helper (`TOWLINE_HELPER`) belong to other
//! users, so they are listed and killed through the helper.

use std::path::Path;

use rustix::process::{Pid, Signal, kill_process};
use towline_node_helper::client::Helper;
use towline_node_helper::protocol::Name;

use crate::cluster::SHORT;
use crate::run::wait_for;

/// A process of a cluster.
#[derive(Debug, Clone)]
pub struct Process {
    /// The process id.
    pub pid: i32,
    /// The arguments, joined by spaces.
    pub command_line: String,
    started: Vec<u8>,
    /// The helper's name for the process, if the helper started it.
    name: Option<Name>,
}

/// Returns the processes that belong to `folder`.
pub fn of(folder: &Path) -> Vec<Process> {
    let own_id = std::process::id().to_string();
    let mut processes = Vec::new();
    for entry in std::fs::read_dir("/proc").expect("/proc").flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let Ok(pid) = name.parse::<i32>() else { continue };

        // A process that has just exited, or that belongs to another user, reads as empty.
        let command = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let environment = std::fs::read(entry.path().join("environ")).unwrap_or_default();
        let works_in = std::fs::read_link(entry.path().join("cwd")).unwrap_or_default();

        let belongs = mentions(&command, folder)
            || mentions(&environment, folder)
            || mentions(works_in.as_os_str().as_encoded_bytes(), folder);
        if name != own_id && !command.is_empty() && belongs {
            processes.push(Process {
                pid,
                command_line: text(&command),
                started: start_time(pid),
                name: None,
            });
        }
    }

    processes.extend(of_helper(folder));
    processes
}

/// Returns whether the path of `folder` occurs anywhere in `bytes`.
fn mentions(bytes: &[u8], folder: &Path) -> bool {
    let folder = folder.as_os_str().as_encoded_bytes();
    bytes.windows(folder.len()).any(|part| part == folder)
}

/// Returns the helper's processes whose directory is under `folder`.
fn of_helper(folder: &Path) -> Vec<Process> {
    let running = helper().map(|helper| helper.list().unwrap_or_default());
    let within = running.into_iter().flatten().filter(|it| Path::new(&it.dir).starts_with(folder));
    within
        .map(|it| {
            let command = std::fs::read(format!("/proc/{}/cmdline", it.pid)).unwrap_or_default();
            let command_line = text(&command);
            let started = start_time(it.pid);
            Process { pid: it.pid, command_line, started, name: Some(it.name) }
        })
        .collect()
}

fn helper() -> Option<Helper> {
    std::env::var_os("TOWLINE_HELPER").map(Helper::new)
}

fn text(command: &[u8]) -> String {
    String::from_utf8_lossy(command).replace('\0', " ")
}

impl Process {
    /// Sends a signal, unless the process has exited or its id was reused.
    pub fn signal(&self, signal: Signal) {
        if !self.started.is_empty() && start_time(self.pid) == self.started {
            // The process may exit between the check and the signal, which is harmless.
            let _gone = Pid::from_raw(self.pid).map(|pid| send_signal(pid, signal));
        }
    }

    /// Sends SIGKILL.
    pub fn kill(&self) {
        match (&self.name, helper()) {
            (Some(name), Some(helper)) => {
                let _gone = helper.end(name.clone(), true);
            }
            _ => self.signal(Signal::KILL),
        }
    }

    /// Returns whether the process is running. A zombie is not.
    pub fn alive(&self) -> bool {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.pid)).unwrap_or_default();
        let zombie = stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with('Z'));
        !zombie && !self.started.is_empty() && start_time(self.pid) == self.started
    }
}

/// Sends a signal. For SIGSTOP, also waits until the process has stopped.
///
/// The kernel hands SIGSTOP to one thread, and the other threads keep working until that one gets
/// a CPU. On a busy machine, a server could otherwise answer a test's next request in that time.
pub(crate) fn send_signal(pid: Pid, signal: Signal) -> rustix::io::Result<()> {
    kill_process(pid, signal)?;
    if signal == Signal::STOP {
        wait_for("a process to stop", SHORT, || are_all_threads_stopped(pid).then_some(()));
    }
    Ok(())
}

/// Returns whether every thread of a process is stopped.
fn are_all_threads_stopped(pid: Pid) -> bool {
    let directory = format!("/proc/{}/task", pid.as_raw_nonzero());
    let threads = std::fs::read_dir(directory).expect("the process exists");
    threads.flatten().all(|thread| {
        let status = std::fs::read_to_string(thread.path().join("status")).unwrap_or_default();
        status.lines().any(|line| line.starts_with("State:\tT"))
    })
}

/// Returns field 22 of `/proc/PID/stat`, or nothing if the process does not exist.
fn start_time(pid: i32) -> Vec<u8> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let rest = stat.rsplit(") ").next().unwrap_or_default();
    rest.split(' ').nth(19).unwrap_or_default().as_bytes().to_vec()
}
