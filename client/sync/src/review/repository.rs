//! The folder's git repository: its committed blobs, and new branches.
//!
//! Only plumbing commands run, which start no hook, filter or pager. All of them block.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use tokio::runtime::Handle;
use towline_filesync::TreePath;

use super::ReviewError;
use super::changes::{Change, Version};
use super::local::NewVersion;
use super::patch::quoted;
use crate::error::SyncError;
use crate::git::command::{git, output};
use crate::git::worktree::Worktree;

/// The message of the commit that precedes a sandbox's, if it started from uncommitted files.
const UNCOMMITTED: &str = "Add the uncommitted changes that the sandbox started with\n";

#[derive(Debug)]
pub(super) struct Repository {
    worktree: Worktree,
    /// The path from the top of the working tree to the folder: empty, or ending in a slash.
    prefix: Vec<u8>,
}

impl Repository {
    pub(super) fn of(folder: &Path) -> Option<Self> {
        let worktree = Worktree::around(folder).ok()??;
        let names = folder.strip_prefix(&worktree.top).ok()?.iter();
        let prefix = names.flat_map(|name| [name.as_bytes(), b"/"].concat()).collect();
        Some(Self { worktree, prefix })
    }

    fn run(&self, arguments: &[&str], input: &[u8]) -> io::Result<Vec<u8>> {
        let mut command = git(&self.worktree.git_directory, &self.worktree.top);
        // A synced sandbox can write `refs/replace`.
        command.args(arguments).env("GIT_NO_REPLACE_OBJECTS", "1");
        Handle::current().block_on(output(command, input))
    }

    /// Returns the output of a command that prints one line; `None` if it fails.
    fn ask(&self, arguments: &[&str]) -> Option<String> {
        Some(String::from_utf8(self.run(arguments, b"").ok()?).ok()?.trim_end().to_owned())
    }

    /// Returns the id of the current commit.
    pub(super) fn head(&self) -> Option<String> {
        self.ask(&["rev-parse", "--verify", "--quiet", "HEAD^{commit}"])
    }

    /// Returns the mode and id of each of the folder's files in a commit; none if it is unreadable.
    pub(super) fn blobs(&self, commit: &str) -> BTreeMap<TreePath, (String, String)> {
        let records = self.run(&["ls-tree", "-r", "-z", commit], b"").unwrap_or_default();
        let blobs = records.split(|byte| *byte == 0).filter_map(|record| {
            let (fields, path) = record.split_at(record.iter().position(|byte| *byte == b'\t')?);
            let path = TreePath::from_bytes(path[1..].strip_prefix(&self.prefix[..])?).ok()?;
            let (mode, id) = str::from_utf8(fields).ok()?.split_once(" blob ")?;
            Some((path, (mode.to_owned(), id.to_owned())))
        });
        blobs.collect()
    }

    /// Returns the contents of those blobs that exist, by id.
    pub(super) fn read(&self, ids: &[&str]) -> BTreeMap<String, Vec<u8>> {
        let input: String = ids.iter().flat_map(|id| [*id, "\n"]).collect();
        let output = self.run(&["cat-file", "--batch"], input.as_bytes()).unwrap_or_default();

        let mut rest = &output[..];
        let mut blobs = BTreeMap::new();
        while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
            let header = String::from_utf8_lossy(&rest[..end]);
            rest = &rest[end + 1..];
            let Some((id, size)) = header.split_once(" blob ") else { continue };
            let Some(content) = size.parse::<usize>().ok().and_then(|size| rest.get(..size)) else {
                break;
            };
            blobs.insert(id.to_owned(), content.to_vec());
            rest = rest.get(content.len() + 1..).unwrap_or_default();
        }
        blobs
    }

    /// Creates a branch with the changes on top of `parent`, which is empty for no commit.
    pub(super) fn commit(
        &self,
        parent: &str,
        changes: &[&Change],
        branch: &str,
        message: &str,
    ) -> Result<(), ReviewError> {
        let name = format!("refs/heads/{branch}");
        let is_special = branch.starts_with('-') || branch == "HEAD" || branch.contains('\0');
        if is_special || self.ask(&["check-ref-format", &name]).is_none() {
            return Err(ReviewError::BranchName(branch.to_owned()));
        }
        if self.ask(&["rev-parse", "--verify", "--quiet", &name]).is_some() {
            return Err(ReviewError::BranchExists(branch.to_owned()));
        }

        // The sandbox may have started from uncommitted files. Those go into a commit of their own, so
        // that the second commit has only the sandbox's changes.
        let committed = if parent.is_empty() { BTreeMap::new() } else { self.blobs(parent) };
        let uncommitted = changes.iter().filter(|change| {
            let old =
                change.old.as_ref().map(|version| (version.mode.octal(), version.git_id.clone()));
            old.as_ref() != committed.get(&change.path)
                && change.old.as_ref().is_none_or(|version| version.bytes.is_some())
        });
        let before: Vec<_> =
            uncommitted.map(|change| (&change.path, change.old.as_ref())).collect();
        let after = changes.iter().map(|change| (&change.path, change.new.as_ref())).collect();
        let first = if before.is_empty() { None } else { Some((UNCOMMITTED, before)) };

        let commits: Vec<_> = first.into_iter().chain([(message, after)]).collect();
        self.import(parent, commits, branch)
    }

    /// Creates a branch with commits on top of `parent`, each of which has a message and its files.
    pub(super) fn import<'a>(
        &self,
        parent: &str,
        commits: impl IntoIterator<Item = (&'a str, Vec<NewVersion<'a>>)>,
        branch: &str,
    ) -> Result<(), ReviewError> {
        let name = format!("refs/heads/{branch}");
        let committer = self.ask(&["var", "GIT_COMMITTER_IDENT"]);
        let person = committer.as_deref().and_then(|ident| ident.split_inclusive('>').next());
        let person = person.unwrap_or("Towline <>");
        let mut script = Vec::new();
        let mut parent = Some(parent).filter(|parent| !parent.is_empty());
        for (message, mut files) in commits {
            script.extend(format!("commit {name}\ncommitter {person} now\n").bytes());
            data(&mut script, message.as_bytes());
            if let Some(parent) = parent.take() {
                script.extend(format!("from {parent}\n").bytes());
            }
            files.sort_by_key(|(_, version)| version.is_some());
            for (path, version) in files {
                self.file(&mut script, path, version);
            }
        }
        script.extend(b"done\n");

        let result = self.run(&["fast-import", "--quiet", "--done", "--date-format=now"], &script);
        result.map_err(SyncError::local(format!("create the branch `{branch}`")))?;
        Ok(())
    }

    /// Appends the `git fast-import` command that writes or deletes a file.
    fn file(&self, script: &mut Vec<u8>, path: &TreePath, version: Option<&Version>) {
        let path = quoted(&[&self.prefix[..], path.as_bytes()].concat());
        let Some(version) = version else { return script.extend(format!("D {path}\n").bytes()) };
        script.extend(format!("M {} inline {path}\n", version.mode.octal()).bytes());
        data(script, version.bytes.as_deref().unwrap_or_default());
    }
}

fn data(script: &mut Vec<u8>, bytes: &[u8]) {
    script.extend(format!("data {}\n", bytes.len()).bytes());
    script.extend_from_slice(bytes);
    script.push(b'\n');
}
