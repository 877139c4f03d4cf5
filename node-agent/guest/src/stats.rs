//! Reports the workload's resource usage and processes from its cgroup and `/proc`, so that the
//! image needs no tools. Blocks.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::path::Path;

use prost::Message as _;
use rustix::time::{ClockId, clock_gettime};
use towline_proto::v1::{Process, Stats, User};

use crate::credentials;
use crate::exec::ExecTable;

/// Maximum bytes listed of a command line.
const COMMAND_MAX: u64 = 1024;
/// Maximum characters listed of a user's name.
const USER_MAX: usize = 32;
/// Maximum encoded size of the list, which must fit in a frame.
const LIST_BYTES_MAX: usize = 900 << 10;

/// A process, with its ids in the guest agent's pid namespace.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) pid: u32,
    pub(crate) parent: u32,
    pub(crate) uid: u32,
    threads: u32,
    name: String,
    /// It was forked, and has not executed a program.
    pub(crate) is_copy: bool,
    pub(crate) process: Process,
}

/// Measures the workload, whose root file system is mounted at `root`.
pub(crate) fn measure(execs: &ExecTable, root: &Path, with_processes: bool) -> Stats {
    let now = clock_gettime(ClockId::Boottime);
    let micros = |value: i64| u64::try_from(value).unwrap_or(0);
    let clock_us = micros(now.tv_sec) * 1_000_000 + micros(now.tv_nsec) / 1000;
    let cgroups = execs.workload().cgroups();
    let read = |name: &str| fs::read_to_string(cgroups?.workload().join(name)).ok();
    let field = |name: &str, key: &str| number(&read(name)?, key, 0);
    let cpu_us = field("cpu.stat", "usage_usec").unwrap_or(0);
    let found = scan(clock_us);
    // Like Docker, leave out the page cache that the kernel would reclaim first. Without the memory
    // controller, only the processes' sizes are known.
    let cached = field("memory.stat", "inactive_file").unwrap_or(0);
    let memory_bytes = match field("memory.current", "") {
        Some(current) => current.saturating_sub(cached),
        None => found.iter().map(|found| found.process.rss_bytes).sum(),
    };
    let disk = rustix::fs::statvfs(root).ok();
    let mut stats = Stats {
        clock_us,
        cpu_us,
        memory_bytes,
        memory_limit_bytes: cgroups.map_or(0, |cgroups| cgroups.limits().memory),
        disk_bytes: disk.map_or(0, |it| it.f_blocks.saturating_sub(it.f_bfree) * it.f_frsize),
        threads: found.iter().map(|found| found.threads).sum(),
        ..Stats::default()
    };
    if with_processes {
        let total = found.len();
        stats.processes = list(found, execs);
        stats.omitted = u32::try_from(total - stats.processes.len()).unwrap_or(u32::MAX);
    }
    stats
}

/// Returns the processes of the workload's pid namespace, without its init.
pub(crate) fn scan(clock_us: u64) -> Vec<Found> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let found = entries.filter_map(|entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let read = |name| fs::read(entry.path().join(name)).ok();
        let status = read("status")?;
        let stat = read("stat")?;
        parse(pid, &String::from_utf8_lossy(&status), &String::from_utf8_lossy(&stat), clock_us)
    });
    found.collect()
}

fn parse(pid: u32, status: &str, stat: &str, clock_us: u64) -> Option<Found> {
    let small = |key, index| u32::try_from(number(status, key, index)?).ok();
    let inner_pid = small("NSpid:", 1).filter(|pid| *pid != 1)?;
    // The name may contain spaces and parentheses.
    let (name, fields) = stat.split_once('(')?.1.rsplit_once(')')?;
    let fields: Vec<&str> = fields.split_ascii_whitespace().collect();
    // Numbered as in proc_pid_stat(5), where the state is field 3.
    let micros = |field: usize| {
        let ticks: u64 = fields.get(field - 3)?.parse().ok()?;
        Some(ticks.saturating_mul(1_000_000 / rustix::param::clock_ticks_per_second()))
    };
    let process = Process {
        pid: inner_pid,
        state: (*fields.first()?).to_owned(),
        cpu_us: micros(14)?.saturating_add(micros(15)?),
        elapsed_us: clock_us.saturating_sub(micros(22)?),
        rss_bytes: number(status, "VmRSS:", 0).unwrap_or(0) << 10,
        ..Process::default()
    };
    let parent = small("PPid:", 0)?;
    let uid = small("Uid:", 1)?;
    let threads = small("Threads:", 0)?;
    let is_copy = fields.get(9 - 3)?.parse::<i64>().ok()? & i64::from(libc::PF_FORKNOEXEC) != 0;
    Some(Found { pid, parent, uid, threads, name: name.to_owned(), is_copy, process })
}

/// Returns the number at `index` after `key`, in the first line that starts with `key`.
fn number(text: &str, key: &str, index: usize) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(key))?;
    rest.split_ascii_whitespace().nth(index)?.parse().ok()
}

/// Adds the parents, users and command lines, for as many processes as fit.
fn list(mut found: Vec<Found>, execs: &ExecTable) -> Vec<Process> {
    found.sort_by_key(|found| found.process.pid);
    let inner: BTreeMap<u32, u32> = found.iter().map(|it| (it.pid, it.process.pid)).collect();
    let settings = execs.settings();
    let user_name = |uid| {
        let own = settings.user.clone().filter(|user| user.uid == uid);
        let user = own.unwrap_or_else(|| User { uid, ..User::default() });
        let name = credentials::complete(user, &settings.files).map(|user| user.name);
        name.unwrap_or_else(|_| uid.to_string()).chars().take(USER_MAX).collect::<String>()
    };
    let mut users = BTreeMap::new();
    let mut size = 0;
    let processes = found.into_iter().map(|found| Process {
        // An orphan belongs to the init, and a command to the guest agent outside the namespace.
        parent_pid: inner.get(&found.parent).copied().unwrap_or(u32::from(found.parent != 1)),
        uid: found.uid,
        user: users.entry(found.uid).or_insert_with(|| user_name(found.uid)).clone(),
        argv: argv(found.pid).unwrap_or_else(|| vec![format!("[{}]", found.name).into()]),
        ..found.process
    });
    let fits = |process: &Process| {
        size += process.encoded_len() + 4;
        size <= LIST_BYTES_MAX
    };
    processes.take_while(fits).collect()
}

/// Returns the start of a process's command line. A zombie has none.
fn argv(pid: u32) -> Option<Vec<Vec<u8>>> {
    let mut bytes = Vec::new();
    let file = File::open(format!("/proc/{pid}/cmdline")).ok()?;
    file.take(COMMAND_MAX).read_to_end(&mut bytes).ok()?;
    let last = bytes.iter().rposition(|byte| *byte != 0)?;
    Some(bytes[..=last].split(|byte| *byte == 0).map(<[u8]>::to_vec).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAT: &str = "90 (a) Z (b) S 80 1 1 0 -1 0 0 0 0 0 150 50 0 0 20 0 3 0 1000 0 0";

    fn status(pids: &str) -> String {
        format!("PPid:\t80\nUid:\t0\t33\t0\t0\nNSpid:\t{pids}\nVmRSS:\t  2048 kB\nThreads:\t3\n")
    }

    #[test]
    fn a_process_is_described_as_the_workload_sees_it() {
        let Found { parent, uid, threads, name, process, .. } =
            parse(90, &status("90\t7\t1"), STAT, 12_000_000).unwrap();
        assert_eq!((parent, uid, threads, &name[..]), (80, 33, 3, "a) Z (b"));
        assert_eq!((process.pid, &process.state[..], process.rss_bytes), (7, "S", 2 << 20));
        assert_eq!((process.cpu_us, process.elapsed_us), (2_000_000, 2_000_000));
    }

    #[test]
    fn the_init_and_processes_outside_the_workload_are_left_out() {
        assert!(parse(90, &status("90"), STAT, 0).is_none());
        assert!(parse(90, &status("90\t1"), STAT, 0).is_none());
    }
}
