//! Finds out whether a command waits for its standard input.
//!
//! A client asks for this if it cannot look at its input without taking it, as with a terminal that
//! it shares with a pager. The kernel does not announce a reader, so the command's processes are
//! examined in `/proc`. If they cannot be examined, the command counts as waiting: it is better to
//! take input too early than never to deliver it.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use super::{Exec, ExecTable, State};

/// The command is examined soon after each input, and then at growing intervals.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(2);
const CHECK_INTERVAL_MAX: Duration = Duration::from_millis(200);
/// Maximum number of descriptors or threads that are examined of one process.
const EXAMINED_MAX: usize = 1024;

/// System calls that read the descriptor in their first argument.
const READS: [libc::c_long; 5] =
    [libc::SYS_read, libc::SYS_readv, libc::SYS_preadv2, libc::SYS_splice, libc::SYS_tee];
#[cfg(target_arch = "x86_64")]
const POLLS: &[libc::c_long] = &[libc::SYS_ppoll, libc::SYS_poll];
#[cfg(not(target_arch = "x86_64"))]
const POLLS: &[libc::c_long] = &[libc::SYS_ppoll];
#[cfg(target_arch = "x86_64")]
const SELECTS: &[libc::c_long] = &[libc::SYS_pselect6, libc::SYS_select];
#[cfg(not(target_arch = "x86_64"))]
const SELECTS: &[libc::c_long] = &[libc::SYS_pselect6];

/// A command's standard input.
#[derive(Debug, Clone, Copy)]
pub(super) enum Input {
    Pipe { inode: u64 },
    Terminal,
}

impl Input {
    /// Identifies a pipe by either of its ends.
    pub(super) fn pipe(end: impl AsFd) -> Self {
        Self::Pipe { inode: rustix::fs::fstat(end).map_or(0, |stat| stat.st_ino) }
    }

    /// Returns whether a link in `/proc/PID/fd` leads to this input.
    fn is_target(self, link: &str) -> bool {
        match self {
            Self::Pipe { inode } => link == format!("pipe:[{inode}]"),
            Self::Terminal => link.contains("/dev/pts/") || link.ends_with("/dev/tty"),
        }
    }
}

/// Keeps `Stdin::awaited` current whenever a client wants it, until the input has ended.
pub(super) async fn watch(table: Arc<ExecTable>, exec: Arc<Exec>, input: Input) {
    let mut interval = CHECK_INTERVAL_MIN;

    while let Some(offset) = exec.until(next_check).await {
        let table = Arc::clone(&table);
        let key = exec.key;
        let examined = tokio::task::spawn_blocking(move || {
            let cgroups = table.workload().cgroups();
            cgroups.is_none_or(|cgroups| is_awaited(&cgroups.processes(&key), input))
        });
        let awaited = if examined.await.unwrap_or(true) { Some(offset) } else { None };
        if exec.lock().stdin.awaited != awaited {
            exec.change(|state| state.stdin.awaited = awaited);
        }

        interval = tokio::select! {
            () = exec.until(|state| (state.stdin.consumed != offset).then_some(())) => {
                tokio::time::sleep(CHECK_INTERVAL_MIN).await;
                CHECK_INTERVAL_MIN
            }
            () = tokio::time::sleep(interval) => (interval * 2).min(CHECK_INTERVAL_MAX),
        };
    }
}

/// Returns `Some` once a check is wanted, with the amount of input written, or once none ever will be.
fn next_check(state: &mut State) -> Option<Option<u64>> {
    if state.has_exited() || !state.stdin.is_open() {
        return Some(None);
    }
    let is_wanted = state.is_owned() && state.stdin.is_watched();
    if is_wanted { Some(Some(state.stdin.consumed)) } else { None }
}

/// Returns whether one of these processes waits for the input. Blocks.
fn is_awaited(pids: &[u32], input: Input) -> bool {
    let mut is_nonblocking = false;
    let mut has_event_loop = false;

    for &pid in pids {
        let examined = Process::open(pid, input).and_then(|process| {
            has_event_loop |= !process.epolls.is_empty();
            is_nonblocking |= process.has_nonblocking_input();
            process.waits()
        });
        match examined {
            Ok(true) => return true,
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return true,
            // The process may have exited meanwhile.
            Ok(false) | Err(_) => {}
        }
    }

    // A program that tries a read now and then is never seen waiting, but has made the input
    // non-blocking. So has an event loop such as Node's that only checked for a terminal.
    is_nonblocking && !has_event_loop
}

/// The descriptors of a process that matter for its input.
struct Process {
    pid: u32,
    inputs: Vec<u64>,
    epolls: Vec<u64>,
}

impl Process {
    fn open(pid: u32, input: Input) -> io::Result<Self> {
        let mut process = Self { pid, inputs: Vec::new(), epolls: Vec::new() };

        for entry in fs::read_dir(format!("/proc/{pid}/fd"))?.take(EXAMINED_MAX) {
            let entry = entry?;
            let Ok(number) = entry.file_name().to_string_lossy().parse() else { continue };
            let link = match fs::read_link(entry.path()) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                link => link?,
            };

            let link = link.to_string_lossy();
            if input.is_target(&link) {
                process.inputs.push(number);
            } else if link == "anon_inode:[eventpoll]" {
                process.epolls.push(number);
            }
        }
        Ok(process)
    }

    /// Returns the first value of each line of a descriptor's details that has this label.
    fn details(&self, descriptor: u64, label: &str) -> Vec<String> {
        let path = format!("/proc/{}/fdinfo/{descriptor}", self.pid);
        let text = fs::read_to_string(path).unwrap_or_default();
        let values = text.lines().filter_map(|line| line.strip_prefix(label));
        values.filter_map(|value| value.split_whitespace().next()).map(str::to_owned).collect()
    }

    fn has_nonblocking_input(&self) -> bool {
        let flags = self.inputs.iter().flat_map(|&input| self.details(input, "flags:"));
        let mut flags = flags.filter_map(|flags| i32::from_str_radix(&flags, 8).ok());
        flags.any(|flags| flags & libc::O_NONBLOCK != 0)
    }

    fn waits(&self) -> io::Result<bool> {
        if self.inputs.is_empty() {
            return Ok(false);
        }

        let mut registered = self.epolls.iter().flat_map(|&epoll| self.details(epoll, "tfd:"));
        if registered.any(|number| number.parse().is_ok_and(|it| self.inputs.contains(&it))) {
            return Ok(true);
        }

        for thread in fs::read_dir(format!("/proc/{}/task", self.pid))?.take(EXAMINED_MAX) {
            let call = fs::read_to_string(thread?.path().join("syscall"))?;
            if let Some((number, arguments)) = parse_call(&call)
                && self.is_waiting_call(number, arguments)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn is_waiting_call(&self, number: libc::c_long, [first, second]: [u64; 2]) -> io::Result<bool> {
        if READS.contains(&number) {
            return Ok(self.inputs.contains(&first));
        }

        if POLLS.contains(&number) {
            // Each entry is a `struct pollfd`: the descriptor, the wanted events and the result.
            let entries = self.memory(first, second.min(EXAMINED_MAX as u64) * 8)?;
            let (entries, _) = entries.as_chunks::<8>();
            return Ok(entries.iter().any(|entry| {
                let descriptor = u32::from_ne_bytes([entry[0], entry[1], entry[2], entry[3]]);
                let events = i16::from_ne_bytes([entry[4], entry[5]]);
                self.inputs.contains(&descriptor.into()) && events & libc::POLLIN != 0
            }));
        }

        if SELECTS.contains(&number) && second != 0 {
            // The second argument has one bit for each descriptor that is to be read.
            let bits = self.memory(second, first.min(EXAMINED_MAX as u64).div_ceil(8))?;
            return Ok(self.inputs.iter().any(|&input| {
                let byte = usize::try_from(input / 8).ok().and_then(|index| bits.get(index));
                byte.is_some_and(|byte| (byte >> (input % 8)) & 1 == 1)
            }));
        }
        Ok(false)
    }

    fn memory(&self, address: u64, len: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
        File::open(format!("/proc/{}/mem", self.pid))?.read_exact_at(&mut bytes, address)?;
        Ok(bytes)
    }
}

/// Returns the number and the first two arguments of the system call in which a thread is blocked.
fn parse_call(line: &str) -> Option<(libc::c_long, [u64; 2])> {
    let mut words = line.split_whitespace();
    let number = words.next()?.parse().ok()?;
    let mut arguments = words.map(|word| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok());
    Some((number, [arguments.next()??, arguments.next()??]))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::process::{Command, Stdio};

    use super::*;

    /// Returns whether a Python statement is seen to wait for its input within some checks.
    fn is_seen_waiting(statement: &str, checks: u32) -> bool {
        let script = format!("import os, select, time; print(flush=True); {statement}");
        let mut python = Command::new("python3");
        python.args(["-c", &script]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = python.spawn().unwrap();
        BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();

        let input = Input::pipe(child.stdin.as_ref().unwrap());
        let is_seen = (0..checks).any(|_| {
            std::thread::sleep(Duration::from_millis(10));
            is_awaited(&[child.id()], input)
        });
        child.kill().unwrap();
        child.wait().unwrap();
        is_seen
    }

    #[test]
    fn every_way_to_wait_for_input_is_seen() {
        for statement in [
            "os.read(0, 1)",
            "os.read(os.open('/dev/stdin', os.O_RDONLY), 1)",
            "select.select([0], [], [])",
            "p = select.poll(); p.register(0); p.poll()",
            "p = select.epoll(); p.register(0); p.poll()",
            "os.set_blocking(0, False); time.sleep(60)",
        ] {
            assert!(is_seen_waiting(statement, 1000), "{statement}");
        }
    }

    #[test]
    fn a_wait_for_something_else_is_not_one_for_input() {
        for statement in [
            "time.sleep(60)",
            "os.read(os.pipe()[0], 1)",
            "select.select([os.pipe()[0]], [], [])",
            "p = select.poll(); p.register(os.pipe()[0]); p.poll()",
            "p = select.epoll(); os.set_blocking(0, False); p.poll()",
        ] {
            assert!(!is_seen_waiting(statement, 10), "{statement}");
        }
    }
}
