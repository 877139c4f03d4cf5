//! Runs git's plumbing in the folder's repository, on objects that a sandbox may have made.
//!
//! No command here starts a hook or a filter, or contacts a host. A few small trees can describe
//! billions of paths, so each command has limits on its time, its memory and its output.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, Command};
use towline_filesync::TreePath;

use super::{ReviewError, failed};
use crate::error::{SyncError, printable};
use crate::git::command::git;
use crate::git::worktree::{Worktree, read_bounded};

const TIMEOUT: Duration = Duration::from_secs(5 * 60);
const OUTPUT_BYTES_MAX: u64 = 512 << 20;
/// Size limit of git's messages, and of a file that describes an operation in progress.
const TEXT_BYTES_MAX: usize = 1 << 20;
/// Length limit of a branch's name. Git stores a branch in a file, and adds `.lock` to its name.
const NAME_BYTES_MAX: usize = 200;

/// The files in a git directory that name the branches of an unfinished rebase or bisection.
const OPERATION_FILES: [&str; 4] = [
    "rebase-merge/head-name",
    "rebase-merge/update-refs",
    "rebase-apply/head-name",
    "BISECT_START",
];

/// Returns whether a text is the full id of an object, and therefore safe as an argument of git.
pub(super) fn is_object_id(text: &str) -> bool {
    matches!(text.len(), 40 | 64)
        && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Returns the start of an object's id, for messages.
pub(super) fn short_id(id: &str) -> &str {
    id.get(..12).unwrap_or(id)
}

/// Returns the full name of a branch's ref.
pub(super) fn ref_name(branch: &str) -> String {
    format!("refs/heads/{branch}")
}

/// A file, a symlink or a submodule in a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TreeEntry {
    pub(super) mode: String,
    pub(super) id: String,
}

/// The repository around a folder on this machine.
#[derive(Debug, Clone)]
pub(super) struct LocalGit {
    worktree: Worktree,
    /// The path from the top of the working tree to the folder: empty, or ending in a slash.
    prefix: Vec<u8>,
    /// The directory that replaces the repository's `objects`.
    quarantine: Option<PathBuf>,
}

impl LocalGit {
    pub(super) fn of(folder: &Path) -> Result<Self, ReviewError> {
        let worktree = Worktree::around(folder).map_err(failed("read", folder))?;
        let worktree = worktree.ok_or(ReviewError::NoRepository)?;
        let inside = folder.strip_prefix(&worktree.top).map_err(|_| ReviewError::NoRepository)?;
        let prefix = inside.iter().flat_map(|name| [name.as_bytes(), b"/"].concat()).collect();
        Ok(Self { worktree, prefix, quarantine: None })
    }

    /// Returns the same repository with its objects in another directory.
    pub(super) fn with_objects_in(&self, directory: &Path) -> Self {
        Self { quarantine: Some(directory.to_owned()), ..self.clone() }
    }

    pub(super) fn common_directory(&self) -> &Path {
        &self.worktree.common_directory
    }

    /// Converts a path in a commit to a path in the folder; `None` if it is outside.
    pub(super) fn in_folder(&self, path: &[u8]) -> Option<TreePath> {
        TreePath::from_bytes(path.strip_prefix(&self.prefix[..])?).ok()
    }

    /// Runs a command and returns its output.
    pub(super) async fn run(
        &self,
        arguments: &[&str],
        input: &[u8],
    ) -> Result<Vec<u8>, ReviewError> {
        let mut command = git(&self.worktree.git_directory, &self.worktree.top);
        command.args(arguments);
        // A synced sandbox can write `refs/replace`.
        command.env("GIT_NO_REPLACE_OBJECTS", "1");
        // In a partial clone, git before 2.45 would ask the remote for any object that is missing.
        command.env("GIT_ALLOW_PROTOCOL", "none");
        command.env("GIT_ALLOC_LIMIT", "1g");
        match &self.quarantine {
            Some(directory) => command.env("GIT_OBJECT_DIRECTORY", directory),
            None => command.env_remove("GIT_OBJECT_DIRECTORY"),
        };

        let what = format!("run `git {}`", arguments.first().unwrap_or(&""));
        Ok(bounded_output(command, input).await.map_err(SyncError::local(what))?)
    }

    /// Runs a command without input, and returns its output without the last line break.
    pub(super) async fn text(&self, arguments: &[&str]) -> Result<String, ReviewError> {
        let output = self.run(arguments, b"").await?;
        Ok(String::from_utf8_lossy(&output).trim_end().to_owned())
    }

    /// Returns the commit that a ref or an id stands for, if the repository has it.
    pub(super) async fn commit_of(&self, name: &str) -> Result<Option<String>, ReviewError> {
        let input = format!("{name}^{{commit}}\n");
        let output =
            self.run(&["cat-file", "--batch-check=%(objectname)"], input.as_bytes()).await?;
        let id = String::from_utf8_lossy(&output).trim_end().to_owned();
        Ok(Some(id).filter(|id| is_object_id(id)))
    }

    /// Returns whether the history of `tip` includes `commit`.
    pub(super) async fn contains(&self, tip: &str, commit: &str) -> Result<bool, ReviewError> {
        Ok(self.text(&["rev-list", "-1", commit, "--not", tip, "--"]).await?.is_empty())
    }

    /// Returns whether a ref or a reflog reaches a commit.
    pub(super) async fn keeps(&self, commit: &str) -> bool {
        let unreached =
            self.text(&["rev-list", "-1", commit, "--not", "--all", "--reflog", "--"]).await;
        unreached.is_ok_and(|unreached| unreached.is_empty())
    }

    /// Returns the folder's part of a commit.
    pub(super) async fn tree(
        &self,
        commit: &str,
    ) -> Result<BTreeMap<TreePath, TreeEntry>, ReviewError> {
        let records = self.run(&["ls-tree", "-r", "-z", commit], b"").await?;
        let entries = records.split(|byte| *byte == 0).filter_map(|record| {
            let (fields, path) = record.split_at(record.iter().position(|byte| *byte == b'\t')?);
            let mut fields = str::from_utf8(fields).ok()?.split(' ');
            let entry =
                TreeEntry { mode: fields.next()?.to_owned(), id: fields.nth(1)?.to_owned() };
            Some((self.in_folder(&path[1..])?, entry))
        });
        Ok(entries.collect())
    }

    pub(super) async fn blob(&self, id: &str) -> Result<Vec<u8>, ReviewError> {
        self.run(&["cat-file", "blob", id], b"").await
    }

    /// Fails unless a branch of this name exists or can be created.
    pub(super) async fn check_branch_name(&self, branch: &str) -> Result<(), ReviewError> {
        // This comes first, so that a missing git is not reported as an invalid name.
        let branches =
            self.text(&["for-each-ref", "--format=%(refname) %(symref)", "refs/heads"]).await?;

        let name = ref_name(branch);
        let is_special = branch.starts_with('-') || matches!(branch, "HEAD" | "@");
        if is_special
            || branch.len() > NAME_BYTES_MAX
            || self.text(&["check-ref-format", &name]).await.is_err()
        {
            return Err(ReviewError::BranchName(branch.to_owned()));
        }

        for line in branches.lines() {
            let (other, target) = line.split_once(' ').unwrap_or((line, ""));
            let is_nested =
                other.starts_with(&format!("{name}/")) || name.starts_with(&format!("{other}/"));
            let is_alias = other == name && !target.is_empty();
            if is_nested || is_alias {
                let other = other.strip_prefix("refs/heads/").unwrap_or(other);
                return Err(ReviewError::BranchExists(printable(other)));
            }
        }
        Ok(())
    }

    /// Returns whether any worktree has a branch checked out, or is rebasing or bisecting it. Case is
    /// ignored, as some file systems do.
    pub(super) async fn is_in_use(&self, branch: &str) -> Result<bool, ReviewError> {
        let name = ref_name(branch);
        let worktrees = self.text(&["worktree", "list", "--porcelain"]).await?;
        let mut checked_out = worktrees.lines().filter_map(|line| line.strip_prefix("branch "));
        if checked_out.any(|other| other.eq_ignore_ascii_case(&name)) {
            return Ok(true);
        }

        let common = self.common_directory();
        let linked = fs::read_dir(common.join("worktrees")).into_iter().flatten().flatten();
        for directory in linked.map(|entry| entry.path()).chain([common.to_owned()]) {
            for file in OPERATION_FILES.map(|file| directory.join(file)) {
                let bytes = read_bounded(&file, TEXT_BYTES_MAX).map_err(failed("read", &file))?;
                if String::from_utf8_lossy(&bytes)
                    .lines()
                    .any(|line| line == name || line == branch)
                {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Moves a branch, with an entry in its reflog. Fails unless the branch is still at `old`, where
    /// `None` means that it does not exist.
    pub(super) async fn move_branch(
        &self,
        branch: &str,
        old: Option<&str>,
        new: &str,
        reason: &str,
    ) -> Result<(), ReviewError> {
        let name = ref_name(branch);
        let old = old.unwrap_or_default();
        self.text(&["update-ref", "--no-deref", "--create-reflog", "-m", reason, &name, new, old])
            .await?;
        Ok(())
    }
}

/// Runs a command within the limits. If it fails, the error is the first line of its messages.
async fn bounded_output(mut command: Command, input: &[u8]) -> io::Result<Vec<u8>> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn()?;
    limit_memory(&child);

    let stdin = child.stdin.take();
    let feed = async {
        if let Some(mut stdin) = stdin {
            // If git stops reading, its exit status reports the cause.
            drop(stdin.write_all(input).await);
        }
        Ok(())
    };
    let stdout = read_at_most(child.stdout.take(), OUTPUT_BYTES_MAX);
    let stderr = read_at_most(child.stderr.take(), TEXT_BYTES_MAX as u64);
    let run = async { tokio::try_join!(feed, stdout, stderr, child.wait()) };
    let ((), stdout, stderr, status) = tokio::time::timeout(TIMEOUT, run).await??;

    if status.success() {
        return Ok(stdout);
    }
    let stderr = String::from_utf8_lossy(&stderr);
    Err(io::Error::other(printable(stderr.lines().next().unwrap_or("git failed"))))
}

async fn read_at_most(pipe: Option<impl AsyncRead + Unpin>, max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        pipe.take(max + 1).read_to_end(&mut bytes).await?;
    }
    if bytes.len() as u64 > max {
        return Err(io::Error::other("its output is too large"));
    }
    Ok(bytes)
}

#[cfg(target_os = "linux")]
fn limit_memory(child: &Child) {
    use rustix::process::{Pid, Resource, Rlimit, prlimit};
    const MEMORY_BYTES_MAX: Option<u64> = Some(4 << 30);

    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
        // This fails if the process has ended, or has a lower limit already.
        let limit = Rlimit { current: MEMORY_BYTES_MAX, maximum: MEMORY_BYTES_MAX };
        let _ = prlimit(Some(pid), Resource::Data, limit);
    }
}

/// Other systems cannot limit another process, so only git's own limit on one allocation applies.
#[cfg(not(target_os = "linux"))]
fn limit_memory(_child: &Child) {}
