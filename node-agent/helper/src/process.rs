//! Process information from /proc.

use std::fs;
use std::path::PathBuf;

/// Returns the process's start time in clock ticks since boot, or `None` if it does not exist or is
/// a zombie.
pub fn start_time(pid: i32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The second field is the command name in parentheses, which may contain any character.
    let (_, fields) = stat.rsplit_once(')')?;
    let mut fields = fields.split_whitespace();
    if fields.next()? == "Z" {
        return None;
    }
    fields.nth(18)?.parse().ok()
}

/// Returns the process's real user id.
pub(crate) fn user(pid: i32) -> Option<u32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let ids = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    ids.split_whitespace().next()?.parse().ok()
}

/// Returns the process's working directory relative to its own root, even if it was deleted.
pub(crate) fn directory(pid: i32) -> Option<PathBuf> {
    link(pid, "cwd")
}

/// Returns the process's executable relative to its own root, even if it was replaced.
pub(crate) fn program(pid: i32) -> Option<PathBuf> {
    link(pid, "exe")
}

fn link(pid: i32, name: &str) -> Option<PathBuf> {
    let path = fs::read_link(format!("/proc/{pid}/{name}")).ok()?;
    let text = path.to_str()?;
    Some(PathBuf::from(text.strip_suffix(" (deleted)").unwrap_or(text)))
}
