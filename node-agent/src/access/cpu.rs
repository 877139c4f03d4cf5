//! Reads a sandbox's CPU time from the host's /proc, so that the guest has no say in it.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

/// The unit of times in /proc (`USER_HZ`).
const TICK_MS: u64 = 10;

/// Returns the CPU time of a process and, if `with_descendants`, of all processes below it. Blocks.
pub(crate) fn cpu_time(pid: i32, with_descendants: bool) -> Option<Duration> {
    let (_, mut ticks) = stat(pid)?;
    if with_descendants {
        let mut children: BTreeMap<i32, Vec<(i32, u64)>> = BTreeMap::new();
        for entry in fs::read_dir("/proc").ok()?.flatten() {
            if let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok())
                && let Some((parent, ticks)) = stat(pid)
            {
                children.entry(parent).or_default().push((pid, ticks));
            }
        }
        let mut parents = vec![pid];
        while let Some(parent) = parents.pop() {
            for (child, used) in children.remove(&parent).unwrap_or_default() {
                ticks += used;
                parents.push(child);
            }
        }
    }
    Some(Duration::from_millis(ticks * TICK_MS))
}

fn stat(pid: i32) -> Option<(i32, u64)> {
    parse(&fs::read(format!("/proc/{pid}/stat")).ok()?)
}

/// Returns a process's parent, and its ticks together with those of its reaped children.
fn parse(stat: &[u8]) -> Option<(i32, u64)> {
    // The second field is the command name in parentheses, which may contain any byte.
    let fields = stat.rsplit(|byte| *byte == b')').next()?;
    let mut fields = str::from_utf8(fields).ok()?.split_whitespace();
    let parent = fields.nth(1)?.parse().ok()?;
    let ticks: Option<u64> = fields.skip(9).take(4).map(|it| it.parse::<u64>().ok()).sum();
    Some((parent, ticks?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_name_cannot_hide_cpu_time() {
        let stat = b"7 (a) R 1 \xff) S 42 7 7 0 -1 4194304 90 0 0 0 1000 200 30 4 20 0 1 0 99";
        assert_eq!(parse(stat), Some((42, 1234)));
    }

    #[test]
    fn only_existing_processes_have_a_time() {
        let own = i32::try_from(std::process::id()).unwrap();
        let alone = cpu_time(own, false).unwrap();
        assert!(cpu_time(own, true).unwrap() >= alone);
        assert_eq!(cpu_time(i32::MAX, true), None);
    }
}
