//! Reads a sandbox's CPU time and memory from the host's /proc, so that the guest has no say in them.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

/// The unit of times in /proc (`USER_HZ`).
const TICK_MS: u64 = 10;

/// The resources that processes use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Used {
    /// Includes the time of reaped children.
    pub(crate) cpu: Duration,
    pub(crate) memory_bytes: u64,
}

/// Returns the usage of a process and, if `with_descendants`, of all processes below it. Blocks.
pub(crate) fn used(pid: i32, with_descendants: bool) -> Option<Used> {
    Processes::default().used(pid, with_descendants)
}

/// The host's processes by parent. They are read once, when they are first needed.
#[derive(Debug, Default)]
pub(crate) struct Processes(Option<BTreeMap<i32, Vec<(i32, Used)>>>);

impl Processes {
    /// Like [`used`]. Each descendant is counted by only one call.
    pub(crate) fn used(&mut self, pid: i32, with_descendants: bool) -> Option<Used> {
        let (_, mut total) = stat(pid)?;

        let mut parents = if with_descendants { vec![pid] } else { Vec::new() };
        while let Some(parent) = parents.pop() {
            let children = self.0.get_or_insert_with(by_parent);
            for (child, used) in children.remove(&parent).unwrap_or_default() {
                total.cpu += used.cpu;
                total.memory_bytes += used.memory_bytes;
                parents.push(child);
            }
        }
        Some(total)
    }
}

fn by_parent() -> BTreeMap<i32, Vec<(i32, Used)>> {
    let mut children: BTreeMap<i32, Vec<(i32, Used)>> = BTreeMap::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        if let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok())
            && let Some((parent, used)) = stat(pid)
        {
            children.entry(parent).or_default().push((pid, used));
        }
    }
    children
}

fn stat(pid: i32) -> Option<(i32, Used)> {
    parse(&fs::read(format!("/proc/{pid}/stat")).ok()?)
}

/// Returns a process's parent and its usage.
fn parse(stat: &[u8]) -> Option<(i32, Used)> {
    // The second field is the command name in parentheses, which may contain any byte.
    let fields = stat.rsplit(|byte| *byte == b')').next()?;
    let mut fields = str::from_utf8(fields).ok()?.split_whitespace();
    let parent = fields.nth(1)?.parse().ok()?;
    let ticks: Option<u64> = fields.by_ref().skip(9).take(4).map(|it| it.parse::<u64>().ok()).sum();
    let pages: u64 = fields.nth(6)?.parse().ok()?;
    let memory_bytes = pages * rustix::param::page_size() as u64;
    Some((parent, Used { cpu: Duration::from_millis(ticks? * TICK_MS), memory_bytes }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_name_cannot_hide_usage() {
        let stat = b"7 (a) R 1 \xff) S 42 7 7 0 -1 4194304 90 0 0 0 1000 200 30 4 20 0 1 0 99 5 3";
        let memory_bytes = 3 * rustix::param::page_size() as u64;
        let used = Used { cpu: Duration::from_millis(12_340), memory_bytes };
        assert_eq!(parse(stat), Some((42, used)));
    }

    #[test]
    fn only_existing_processes_have_a_usage() {
        let own = i32::try_from(std::process::id()).unwrap();
        let alone = used(own, false).unwrap();
        assert!(used(own, true).unwrap().cpu >= alone.cpu && alone.memory_bytes > 0);
        assert_eq!(used(i32::MAX, true), None);
    }
}
