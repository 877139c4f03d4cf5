//! Reads process identities and statistics from /proc.

use std::fs;
use std::path::{Path, PathBuf};

pub(super) use towline_node_helper::process::start_time;

/// Returns the process's executable.
pub(super) fn executable(pid: i32) -> Option<PathBuf> {
    let path = fs::read_link(format!("/proc/{pid}/exe")).ok()?;
    // The process is still the same after its executable has been upgraded.
    let text = path.to_str()?;
    Some(PathBuf::from(text.strip_suffix(" (deleted)").unwrap_or(text)))
}

/// Returns this program's processes whose working directory under `folder` has been deleted.
pub(super) fn running_in_removed(folder: &Path, program: &Path) -> Vec<(i32, PathBuf)> {
    let folder = fs::canonicalize(folder).unwrap_or_else(|_| folder.to_owned());
    of_program(program)
        .filter_map(|pid| {
            let cwd = fs::read_link(format!("/proc/{pid}/cwd")).ok()?;
            let dir = PathBuf::from(cwd.to_str()?.strip_suffix(" (deleted)")?);
            dir.starts_with(&folder).then_some((pid, dir))
        })
        .collect()
}

/// Returns this program's processes with this working directory.
pub(super) fn running_in(dir: &Path, program: &Path) -> Vec<i32> {
    let Ok(dir) = fs::canonicalize(dir) else { return Vec::new() };
    of_program(program).filter(|&pid| directory(pid).as_ref() == Some(&dir)).collect()
}

/// Returns whether the process has this working directory.
pub(super) fn runs_in(pid: i32, dir: &Path) -> bool {
    let dir = fs::canonicalize(dir).ok();
    dir.is_some() && directory(pid) == dir
}

fn directory(pid: i32) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{pid}/cwd")).ok()
}

/// Returns the processes that run this program.
pub(super) fn of_program(program: &Path) -> impl Iterator<Item = i32> + use<> {
    let program = fs::canonicalize(program).unwrap_or_else(|_| program.to_owned());
    fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(move |&pid: &i32| executable(pid).as_deref() == Some(&program))
}

/// Returns the process's resident plus swapped memory.
pub(super) fn touched_bytes(pid: i32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    Some((kib_of(&status, "VmRSS:")? + kib_of(&status, "VmSwap:")?) << 10)
}

fn kib_of(status: &str, name: &str) -> Option<u64> {
    let value = status.lines().find_map(|line| line.strip_prefix(name))?;
    value.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn a_process_is_found_by_its_directory_even_after_deletion() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("one/vm");
        fs::create_dir_all(&dir).unwrap();
        let mut child = Command::new("sleep").arg("1000").current_dir(&dir).spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        let program = executable(pid).unwrap();
        let found = (running_in(&dir, &program), running_in_removed(root.path(), &program));
        fs::remove_dir_all(root.path().join("one")).unwrap();
        let gone = running_in_removed(root.path(), &program);
        let other = running_in_removed(&root.path().join("two"), &program);
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(found, (vec![pid], vec![]));
        assert_eq!(gone, [(pid, fs::canonicalize(root.path()).unwrap().join("one/vm"))]);
        assert_eq!(other, []);
    }
}
