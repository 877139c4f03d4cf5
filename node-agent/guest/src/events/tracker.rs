//! Follows the workload's processes, and turns the sensors' records into events.
//!
//! Only a process that executes a program has events of its own. Whatever a forked copy does, such as
//! a subshell, belongs to its nearest ancestor that has.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use towline_proto::v1::{
    ConnectEvent, ExitStatus, FileAction, FileEvent, PortAction, PortEvent, ProcessEvent,
    exit_status::How, feed_entry::What,
};

use super::bpf::record::{Kind, PATH_UNREACHABLE, Record};
use super::millis;
use super::queue::Queue;
use crate::net::Network;

/// Maximum processes and threads that are followed. Only lost records can leave that many.
const TRACKED_MAX: usize = 1 << 16;
/// The workload's init.
const INIT: u32 = 1;
/// Directories whose files are interfaces of the kernel.
const NOT_FILES: [&[u8]; 2] = [b"/proc/", b"/sys/"];

#[derive(Debug, Default)]
pub(super) struct Tracker {
    /// The exec id of each starting or running command, by the id of its cgroup.
    pub(super) commands: HashMap<u64, Vec<u8>>,
    pub(super) network: Option<Network>,
    pub(super) processes: HashMap<u32, Process>,
    /// The earlier records of each thread's unfinished event.
    parts: HashMap<u32, Parts>,
}

#[derive(Debug, Clone)]
pub(super) struct Process {
    exec_id: Vec<u8>,
    /// The nearest ancestor that has executed a program.
    parent: u32,
    pub(super) since: Duration,
    pub(super) has_executed: bool,
}

#[derive(Debug, Default)]
struct Parts {
    time_ns: u64,
    arguments: Vec<u8>,
    arguments_len: u64,
    path: Vec<u8>,
    /// A change that waits for its result.
    change: Option<FileEvent>,
}

impl Tracker {
    pub(super) fn take(&mut self, record: &Record<'_>, queue: &mut Queue) {
        let time = Duration::from_nanos(record.time_ns);
        let pid = self.owner(record.pid);
        let number = u32::try_from(record.value).unwrap_or_default();

        match record.kind {
            Kind::Fork => self.fork(time, record.pid, number),
            Kind::Arguments => {
                let parts = self.parts(record);
                parts.arguments.extend_from_slice(record.data);
                parts.arguments_len = record.value;
            }
            Kind::Path => self.parts(record).path = record.path(),
            Kind::Exec => self.take_exec(time, record, queue),
            Kind::Exit => {
                let status = number.cast_signed();
                let how = if libc::WIFSIGNALED(status) {
                    How::Signal(libc::WTERMSIG(status))
                } else {
                    How::Code(libc::WEXITSTATUS(status))
                };
                self.parts.remove(&record.thread);
                self.exit(time, record.pid, Some(how), queue);
            }
            // An overlay writes to its layers on behalf of the process, outside its root.
            Kind::Write if record.value == u64::from(PATH_UNREACHABLE) => {}
            Kind::Write => push_change(time, file_event(FileAction::Write, record, pid), queue),
            Kind::Delete => {
                self.parts(record).change = Some(file_event(FileAction::Delete, record, pid));
            }
            Kind::Link => {
                self.parts(record).change = Some(file_event(FileAction::Link, record, pid));
            }
            Kind::Rename => {
                let parts = self.parts(record);
                let old_path = std::mem::take(&mut parts.path);
                parts.change =
                    Some(FileEvent { old_path, ..file_event(FileAction::Rename, record, pid) });
            }
            Kind::Result => {
                let change = self.parts.remove(&record.thread).and_then(|parts| parts.change);
                if record.value == 0
                    && let Some(change) = change
                {
                    push_change(time, change, queue);
                }
            }
            Kind::Connect => {
                if let Some((address, port)) = destination(record.data) {
                    let name = self.network.as_ref().and_then(|it| it.name_of(address));
                    let target = name.unwrap_or_else(|| address.to_string());
                    let event = ConnectEvent { target, port: port.into(), pid, count: 1 };
                    queue.push(time, What::Connect(event));
                }
            }
            Kind::Listen => {
                let action = PortAction::Listen.into();
                let event = PortEvent { action, port: number, pid, count: 1, ..Default::default() };
                queue.push(time, What::Port(event));
            }
        }
    }

    pub(super) fn fork(&mut self, since: Duration, parent: u32, child: u32) {
        self.processes.remove(&child);
        if self.processes.len() < TRACKED_MAX
            && let Some(known) = self.processes.get(&parent)
        {
            let exec_id = known.exec_id.clone();
            let parent = self.owner(parent);
            self.processes.insert(child, Process { exec_id, parent, since, has_executed: false });
        }
    }

    /// Records that a process executed a program. A known process has its own command and parent.
    pub(super) fn exec(&mut self, since: Duration, mut event: ProcessEvent, queue: &mut Queue) {
        if let Some(known) = self.processes.remove(&event.pid) {
            event.exec_id = known.exec_id;
            event.parent_pid = known.parent;
        }

        if self.processes.len() < TRACKED_MAX {
            let exec_id = event.exec_id.clone();
            let parent = event.parent_pid;
            self.processes
                .insert(event.pid, Process { exec_id, parent, since, has_executed: true });
        }
        queue.push(since, What::Process(event));
    }

    pub(super) fn exit(&mut self, time: Duration, pid: u32, how: Option<How>, queue: &mut Queue) {
        let Some(process) = self.processes.remove(&pid).filter(|it| it.has_executed) else {
            return;
        };
        let event = ProcessEvent {
            pid,
            parent_pid: process.parent,
            exec_id: process.exec_id,
            exit: Some(ExitStatus { how, ..ExitStatus::default() }),
            duration_ms: millis(time.saturating_sub(process.since)),
            ..ProcessEvent::default()
        };
        queue.push(time, What::Process(event));
    }

    fn take_exec(&mut self, time: Duration, record: &Record<'_>, queue: &mut Queue) {
        let Parts { arguments, arguments_len, path: cwd, .. } = std::mem::take(self.parts(record));
        self.parts.remove(&record.thread);

        let argv = split_arguments(&arguments);
        let is_helper = argv == [crate::exec::HELPER_NAME.to_bytes()];
        if record.pid == INIT || is_helper && !self.processes.contains_key(&record.pid) {
            return;
        }

        let event = ProcessEvent {
            pid: record.pid,
            exec_id: self.commands.get(&record.cgroup).cloned().unwrap_or_default(),
            argv,
            truncated: arguments_len == 0 || (arguments.len() as u64) < arguments_len,
            executable: record.path(),
            cwd,
            uid: record.uid,
            ..ProcessEvent::default()
        };
        self.exec(time, event, queue);
    }

    /// Returns the process that events of `pid` belong to.
    fn owner(&self, pid: u32) -> u32 {
        self.processes.get(&pid).filter(|it| !it.has_executed).map_or(pid, |it| it.parent)
    }

    /// Returns the earlier records of the same event, without any that a lost record left behind.
    fn parts(&mut self, record: &Record<'_>) -> &mut Parts {
        if self.parts.len() >= TRACKED_MAX {
            self.parts.clear();
        }
        let parts = self.parts.entry(record.thread).or_default();
        if parts.time_ns != record.time_ns {
            *parts = Parts { time_ns: record.time_ns, ..Parts::default() };
        }
        parts
    }
}

/// Splits arguments that each end in NUL.
pub(super) fn split_arguments(bytes: &[u8]) -> Vec<Vec<u8>> {
    let bytes = bytes.strip_suffix(b"\0").unwrap_or(bytes);
    bytes.split(|byte| *byte == 0).map(<[u8]>::to_vec).collect()
}

/// Returns the event for a change that `pid` has made to the record's path.
fn file_event(action: FileAction, record: &Record<'_>, pid: u32) -> FileEvent {
    FileEvent { action: action.into(), path: record.path(), old_path: Vec::new(), pid, count: 1 }
}

fn push_change(time: Duration, change: FileEvent, queue: &mut Queue) {
    if !NOT_FILES.iter().any(|directory| change.path.starts_with(directory)) {
        queue.push(time, What::File(change));
    }
}

/// Parses a socket address. Returns `None` if it is of this machine, or not an IP address.
fn destination(bytes: &[u8]) -> Option<(IpAddr, u16)> {
    let (family, rest) = bytes.split_first_chunk()?;
    let (port, rest) = rest.split_first_chunk()?;
    let address: IpAddr = match i32::from(u16::from_ne_bytes(*family)) {
        libc::AF_INET => Ipv4Addr::from(*rest.first_chunk::<4>()?).into(),
        libc::AF_INET6 => Ipv6Addr::from(*rest.get(4..)?.first_chunk::<16>()?).to_canonical(),
        _ => return None,
    };
    let is_own = address.is_loopback() || address.is_unspecified();
    (!is_own).then_some((address, u16::from_be_bytes(*port)))
}

#[cfg(test)]
mod tests {
    use towline_proto::events::summary;
    use towline_proto::v1::GuestEventsOpen;

    use super::*;

    #[test]
    fn a_subshell_acts_for_its_shell_and_a_failed_change_is_no_event() {
        let mut tracker = Tracker::default();
        let mut queue = Queue::default();
        let records: [(Kind, u32, u64, u64, &[u8]); 12] = [
            (Kind::Arguments, 2, 1, 7, b"sh\0-c\0\0"),
            (Kind::Exec, 2, 1, 0, b"sh\0bin\0"),
            (Kind::Fork, 2, 2, 3, b""),
            (Kind::Write, 3, 3, 0, b"x\0tmp\0"),
            (Kind::Write, 3, 3, 0, b"oom_score_adj\0self\0proc\0"),
            (Kind::Delete, 3, 4, 0, b"passwd\0etc\0"),
            (Kind::Result, 3, 5, 0xfff3, b""),
            (Kind::Path, 3, 6, 0, b"x\0tmp\0"),
            (Kind::Rename, 3, 6, 0, b"y\0tmp\0"),
            (Kind::Result, 3, 7, 0, b""),
            (Kind::Exit, 3, 8, 0, b""),
            (Kind::Exit, 2, 9, 3 << 8, b""),
        ];
        for (kind, pid, time_ns, value, data) in records {
            let record = Record { kind, pid, thread: pid, uid: 0, value, time_ns, cgroup: 0, data };
            tracker.take(&record, &mut queue);
        }
        let entries = queue.batch(Duration::ZERO, GuestEventsOpen::default(), b"").0.entries;
        assert_eq!(
            entries.iter().map(summary).collect::<Vec<_>>(),
            [
                "process 2: sh -c ''",
                "process 2 wrote /tmp/x",
                "process 2 renamed /tmp/x to /tmp/y",
                "process 2 exited with 3 after 0 ms",
            ]
        );
        assert!(tracker.processes.is_empty() && tracker.parts.is_empty());
    }
}
