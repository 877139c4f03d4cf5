//! Git on this machine: where a folder's repository is, its settings, and the identity for commits in
//! a sandbox.

pub(crate) mod command;
pub(crate) mod config;
pub(crate) mod hooks;
#[doc(hidden)] // internal
pub mod jujutsu;
mod notices;
pub(crate) mod outer;
pub(crate) mod settings;
pub(crate) mod worktree;

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use towline_proto::v1::{GitIdentity, GitState};

pub use notices::notices;

/// Short, because the user is waiting and git reads only a few files.
const GIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum length of a name or address, as enforced by the control plane.
const TEXT_MAX: usize = 256;

/// Returns the identity that is effective in a folder; `None` if git is absent, slow or unconfigured.
pub async fn identity(folder: &Path) -> Option<GitIdentity> {
    let mut git = Command::new("git");
    git.args(["config", "--null", "--get-regexp", r"^user\.(name|email)$"])
        .current_dir(folder)
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true);
    let output = tokio::time::timeout(GIT_TIMEOUT, git.output()).await.ok()?.ok()?;
    read(&output.stdout)
}

/// Returns the commit of the repository that a folder is part of; `None` if there is none, or if git
/// is absent or slow.
pub async fn state(folder: &Path) -> Option<GitState> {
    let worktree =
        worktree::Worktree::around(folder).ok()?.filter(|worktree| worktree.config().exists())?;
    let mut git = command::git(&worktree.git_directory, &worktree.top);
    // Git would run the programs that a submodule configures, and a sandbox can create one.
    git.args(["--no-optional-locks", "status", "--porcelain=v2", "--branch", "--no-ahead-behind"]);
    git.arg("--ignore-submodules=all");
    let output = tokio::time::timeout(GIT_TIMEOUT, command::output(git, b"")).await.ok()?.ok()?;

    let output = String::from_utf8_lossy(&output);
    let commit = output.lines().find_map(|line| line.strip_prefix("# branch.oid "))?;
    let dirty = output.lines().any(|line| !line.starts_with('#'));
    if commit == "(initial)" { None } else { Some(GitState { commit: commit.to_owned(), dirty }) }
}

/// Parses records of `key LF value NUL`. The last value of a key wins.
fn read(output: &[u8]) -> Option<GitIdentity> {
    let mut identity = GitIdentity::default();
    for record in output.split(|&b| b == 0) {
        let Some((key, value)) = std::str::from_utf8(record).ok().and_then(|r| r.split_once('\n'))
        else {
            continue;
        };
        if value.len() > TEXT_MAX || value.chars().any(char::is_control) {
            continue;
        }
        match key {
            "user.name" => value.clone_into(&mut identity.name),
            "user.email" => value.clone_into(&mut identity.email),
            _ => {}
        }
    }
    if identity == GitIdentity::default() { None } else { Some(identity) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::print_stderr, reason = "reports a skipped test")]

    use super::*;

    #[test]
    fn the_last_value_of_each_key_counts_and_odd_ones_do_not() {
        let output = b"user.name\nOld\0user.email\na@example.org\0user.name\nAda \"B\" L\0";
        let identity = read(output).unwrap();
        assert_eq!(
            (identity.name.as_str(), identity.email.as_str()),
            ("Ada \"B\" L", "a@example.org")
        );
        assert_eq!(read(b""), None);
        assert_eq!(read(b"user.name\nA\nB\0"), None, "a line break is no name");
        assert_eq!(read(b"user.name\0"), None, "a key without a value");
    }

    #[tokio::test]
    async fn a_folders_own_identity_is_found() {
        let folder = tempfile::tempdir().unwrap();
        let run = |args: &[&str]| {
            let mut git = std::process::Command::new("git");
            git.args(args).current_dir(folder.path()).output()
        };
        if run(&["init", "--quiet"]).is_err() {
            eprintln!("SKIPPED: git is not installed");
            return;
        }
        run(&["config", "user.name", "Ada in here"]).unwrap();
        run(&["config", "user.email", "ada@example.org"]).unwrap();
        let identity = identity(folder.path()).await.unwrap();
        assert_eq!(
            (identity.name.as_str(), identity.email.as_str()),
            ("Ada in here", "ada@example.org")
        );
    }
}
