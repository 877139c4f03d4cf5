//! Reports what keeps the sandbox from being idle: its commands, its servers and its CPU time. Blocks.

use std::fs;

use towline_proto::v1::Activity;

use crate::exec::{ExecKey, ExecTable, HELPER_NAME};
use crate::listening;
use crate::workload::Cgroups;

/// The process names of shells.
const SHELLS: [&str; 11] =
    ["sh", "ash", "bash", "dash", "zsh", "fish", "ksh", "mksh", "csh", "tcsh", "nu"];

/// A command that has not exited.
#[derive(Debug, Clone, Copy)]
struct Command {
    key: ExecKey,
    is_detached: bool,
    restarts: bool,
}

impl Command {
    /// Returns whether the process with this `/proc/PID/cgroup` file belongs to the command.
    fn owns(&self, cgroups: &str) -> bool {
        cgroups.contains(&hex::encode(self.key))
    }

    /// Returns whether the command is detached and one of its processes listens on a port.
    fn is_server(&self, listeners: &[String]) -> bool {
        self.is_detached && listeners.iter().any(|cgroups| self.owns(cgroups))
    }
}

pub(crate) fn measure(execs: &ExecTable) -> Activity {
    let running = execs.list().execs.into_iter().filter(|exec| exec.exited.is_none());
    let commands = running.filter_map(|exec| {
        let key = ExecKey::try_from(exec.exec_id).ok()?;
        let is_abandoned = exec.terminal && !exec.detached && exec.unheard == Some(true);
        if is_abandoned && has_only_shells(execs, &key) {
            return None;
        }
        Some(Command { key, is_detached: exec.detached, restarts: execs.restarts().has(&key) })
    });
    let listeners: Vec<_> = listening::processes().into_iter().filter_map(cgroups_of).collect();
    let mut activity = count(&commands.collect::<Vec<_>>(), &listeners);

    let abandoned = execs.workload().cgroups().map(Cgroups::left_behind).unwrap_or_default();
    if !abandoned.is_empty() {
        let local: Vec<_> =
            listening::unix_processes().into_iter().filter_map(cgroups_of).collect();
        add_left_behind(&mut activity, &abandoned, &listeners, &local);
    }

    Activity { cpu_us: cpu_us(execs).unwrap_or(0), ..activity }
}

/// Returns whether a command's processes are all shells. With a terminal, it then waits at a prompt.
fn has_only_shells(execs: &ExecTable, key: &ExecKey) -> bool {
    let Some(cgroups) = execs.workload().cgroups() else { return false };
    let processes = cgroups.processes(key);

    !processes.is_empty()
        && processes.iter().all(|pid| {
            let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
            let name = name.trim_end();
            SHELLS.contains(&name) || name.as_bytes() == HELPER_NAME.to_bytes()
        })
}

/// Reads the list of a process's cgroups. Returns `None` if the process is gone.
fn cgroups_of(pid: impl std::fmt::Display) -> Option<String> {
    fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()
}

/// Adds the cgroups in which exited commands have left processes, as `nohup … &` does. Those with a
/// listener on a Unix socket, such as tmux or ssh-agent, wait for clients as a server does.
fn add_left_behind(
    activity: &mut Activity,
    abandoned: &[String],
    on_ports: &[String],
    on_unix_sockets: &[String],
) {
    for name in abandoned {
        // A listener on a port has been counted as a server already.
        if on_ports.iter().any(|cgroups| cgroups.contains(name)) {
            continue;
        }

        if on_unix_sockets.iter().any(|cgroups| cgroups.contains(name)) {
            activity.servers_without_restart += 1;
        } else {
            activity.commands += 1;
        }
    }
}

/// Classifies the commands. `listeners` has the cgroups of each listening process. One that belongs to
/// no running command, such as a daemon or a container, is a server that nothing starts again.
fn count(commands: &[Command], listeners: &[String]) -> Activity {
    let working = commands.iter().filter(|command| !command.is_server(listeners));
    let without_restart = listeners.iter().filter(|cgroups| {
        !commands.iter().any(|command| command.restarts && command.owns(cgroups))
    });

    Activity {
        commands: u32::try_from(working.count()).unwrap_or(u32::MAX),
        servers_without_restart: u32::try_from(without_restart.count()).unwrap_or(u32::MAX),
        cpu_us: 0,
    }
}

/// Returns the workload's total CPU time.
pub(crate) fn cpu_us(execs: &ExecTable) -> Option<u64> {
    let stat = fs::read_to_string(execs.workload().cgroups()?.workload().join("cpu.stat")).ok()?;
    stat.lines().find_map(|line| line.strip_prefix("usage_usec "))?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_detached_listener_is_a_server_and_only_a_recorded_one_restarts() {
        let cgroups = |number: u8| format!("0::/workload/{}\n", hex::encode([number; 16]));
        for (is_detached, restarts, listener, expected) in [
            (true, true, Some(1), (0, 0)),
            (true, false, Some(1), (0, 1)),
            (false, false, Some(1), (1, 1)),
            (true, true, None, (1, 0)),
            (true, true, Some(2), (1, 1)),
        ] {
            let command = Command { key: [1; 16], is_detached, restarts };
            let found = count(&[command], listener.map(cgroups).as_slice());
            assert_eq!((found.commands, found.servers_without_restart), expected, "{command:?}");
        }
    }
}
