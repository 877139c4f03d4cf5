//! Keeps what is staged here right when the sandbox commits, pulls or changes branches.
//!
//! Its index never comes to this machine, because git trusts what an index says. So git itself takes ours
//! along from the old commit to the new one: what was staged here stays as it is, and nothing else is
//! staged then.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use towline_filesync::{TreePath, guard};

use super::git_layout::Layout;
use crate::git::command;

/// Linked worktrees of a repository that are looked at.
const WORKTREES_MAX: usize = 100;

/// A repository in the folder whose branches are about to move, or a submodule or linked worktree of one.
#[derive(Debug)]
pub(super) struct Repository {
    /// Its index.
    pub(super) index: TreePath,
    /// Where git has its HEAD and its index.
    directory: PathBuf,
    top: PathBuf,
    /// The same below the folder; `None`: the folder itself.
    below: Option<TreePath>,
    /// The files of the commit that it is at.
    before: String,
}

impl Repository {
    /// All whose branches are at these paths. None where git is not installed.
    pub(super) async fn all<'a>(
        folder: &Path,
        layout: &Layout,
        moving: impl Iterator<Item = &'a TreePath>,
    ) -> Vec<Self> {
        let directories =
            moving.filter(|path| guard::waits_for_git(path)).filter_map(guard::git_directory);
        let mut all = Vec::new();
        for directory in directories.collect::<BTreeSet<_>>() {
            let main = if directory.name() == b".git" {
                Self::at(folder, &directory, directory.parent())
            } else {
                // A submodule that is not checked out has no index to update.
                let top = directory.join(b"index").ok().and_then(|index| layout.top_of(&index));
                top.and_then(|top| Self::at(folder, &directory, Some(top)))
            };
            if let Some(mut main) = main {
                let before = match main.head().await {
                    Ok(before) => Ok(before),
                    // No commit yet, or none that is here.
                    Err(_) => main.git(&["hash-object", "-t", "tree", "--stdin"], b"").await,
                };
                if let Ok(before) = before {
                    main.before = text(&before);
                    all.push(main);
                }
            }
            for mut worktree in worktrees(folder, &directory) {
                if let Ok(before) = worktree.head().await {
                    worktree.before = text(&before);
                    all.push(worktree);
                }
            }
        }
        all
    }

    /// One whose commit is not known yet. `below`: where its files are.
    fn at(folder: &Path, directory: &TreePath, below: Option<TreePath>) -> Option<Self> {
        let top = match &below {
            Some(below) => folder.join(below.as_path()),
            None => folder.to_owned(),
        };
        let index = directory.join(b"index").ok()?;
        let directory = folder.join(directory.as_path());
        Some(Self { index, directory, top, below, before: String::new() })
    }

    /// Takes the index along to the commit that is there now.
    ///
    /// Git's index says what is synced although it is ignored or looks like a secret. So what `stays` here
    /// does not come into it, whatever the sandbox commits.
    pub(super) async fn follow(
        &self,
        mut stays: impl FnMut(&TreePath) -> bool,
    ) -> io::Result<Followed> {
        let mut followed = Followed::default();
        if !self.directory.exists() {
            // It was removed, as was accepted.
            return Ok(followed);
        }
        let after = text(&self.head().await?);
        if after == self.before {
            return Ok(followed);
        }
        let compare = ["-z", "--no-renames", &self.before];
        let moved = [&["diff-tree", "-r"], &compare[..], &[&after]].concat();
        let moved = self.git(&moved, b"").await?;
        let staged = [&["diff-index", "--cached", "--name-only"], &compare[..]].concat();
        let staged = self.git(&staged, b"").await?;
        let staged: BTreeSet<&[u8]> = staged.split(|byte| *byte == 0).collect();
        let mut gone = Vec::new();
        let changes = changes(&moved, |path, is_removal, before| {
            let path_here = self.here(path).filter(|path| !is_removal && stays(path));
            let is_taken = path_here.is_none() && !staged.contains(path);
            followed.left_out.extend(path_here);
            if is_removal && is_taken {
                gone.push((path.to_vec(), before.to_vec()));
            } else {
                followed.others.extend(self.here(path));
            }
            is_taken
        });
        followed.gone = self.unchanged(gone).await.unwrap_or_default();
        if !changes.is_empty() {
            self.git(&["update-index", "-z", "--index-info"], &changes).await?;
        }
        followed.has_changed = !changes.is_empty();
        Ok(followed)
    }

    /// Which of these files are here as they were in the commit before, told with their ids. Nothing is
    /// written: they may lie behind a link that the sandbox made.
    async fn unchanged(&self, gone: Vec<(Vec<u8>, Vec<u8>)>) -> io::Result<Vec<TreePath>> {
        let is_file = |path: &[u8]| {
            let found = self.top.join(OsStr::from_bytes(path)).symlink_metadata();
            found.is_ok_and(|found| found.is_file())
        };
        // A line for each; few names would need quotes.
        let fits =
            |path: &[u8]| !path.contains(&b'\n') && !path.starts_with(b"\"") && is_file(path);
        let gone: Vec<_> = gone.into_iter().filter(|(path, _)| fits(path)).collect();
        if gone.is_empty() {
            return Ok(Vec::new());
        }
        let lines: Vec<u8> =
            gone.iter().flat_map(|(path, _)| [path, &b"\n"[..]].concat()).collect();
        let ids = self.git(&["hash-object", "--no-filters", "--stdin-paths"], &lines).await?;
        let same = gone.iter().zip(ids.split(|byte| *byte == b'\n'));
        let same = same.filter(|((_, before), now)| before == now);
        Ok(same.filter_map(|((path, _), _)| self.here(path)).collect())
    }

    /// One of its paths, below the folder.
    fn here(&self, path: &[u8]) -> Option<TreePath> {
        match &self.below {
            None => TreePath::from_bytes(path).ok(),
            Some(top) => TreePath::from_bytes(&[top.as_bytes(), b"/", path].concat()).ok(),
        }
    }

    async fn head(&self) -> io::Result<Vec<u8>> {
        self.git(&["rev-parse", "--verify", "--quiet", "HEAD^{tree}"], b"").await
    }

    /// Runs git in a repository of the user's, without what the repository would have it run.
    async fn git(&self, arguments: &[&str], input: &[u8]) -> io::Result<Vec<u8>> {
        let mut git = command::git(&self.directory, &self.top);
        git.args(arguments);
        command::output(git, input).await
    }
}

/// What became of an index.
#[derive(Debug, Default)]
pub(super) struct Followed {
    pub(super) has_changed: bool,
    /// What the sandbox committed and stays here.
    pub(super) left_out: Vec<TreePath>,
    /// What is gone from its commits, and is here as git has it.
    pub(super) gone: Vec<TreePath>,
    /// All else that they changed.
    pub(super) others: Vec<TreePath>,
}

/// The linked worktrees of a repository whose files are in the folder, too.
fn worktrees(folder: &Path, directory: &TreePath) -> Vec<Repository> {
    let Ok(all) = directory.join(b"worktrees") else { return Vec::new() };
    let found = fs::read_dir(folder.join(all.as_path())).into_iter().flatten().flatten();
    let worktree = |found: fs::DirEntry| {
        let directory = all.join(found.file_name().as_bytes()).ok()?;
        let below = dot_git_of(folder, &directory.join(b"gitdir").ok()?)?.parent()?;
        Repository::at(folder, &directory, Some(below))
    };
    found.take(WORKTREES_MAX).filter_map(worktree).collect()
}

/// The `.git` of a linked worktree, if that is in the folder. `gitdir`: the repository's file that says where.
pub(super) fn dot_git_of(folder: &Path, gitdir: &TreePath) -> Option<TreePath> {
    let gitdir = folder.join(gitdir.as_path());
    let said = fs::read_to_string(&gitdir).ok()?;
    // From there or from the root.
    let dot_git = fs::canonicalize(gitdir.parent()?.join(said.trim_end())).ok()?;
    TreePath::from_bytes(dot_git.strip_prefix(folder).ok()?.as_os_str().as_bytes()).ok()
}

fn text(output: &[u8]) -> String {
    String::from_utf8_lossy(output).trim().to_owned()
}

/// Input of `git update-index -z --index-info` from what `git diff-tree -z` says (`:MODE MODE ID ID LETTER`
/// and a path, in turns), of those that are taken: told the path, whether it is removed, and its id before.
fn changes(moved: &[u8], mut is_taken: impl FnMut(&[u8], bool, &[u8]) -> bool) -> Vec<u8> {
    let mut changes = Vec::new();
    let mut fields = moved.split(|byte| *byte == 0);
    while let (Some(what), Some(path)) = (fields.next(), fields.next()) {
        let words: Vec<&[u8]> = what.split(|byte| *byte == b' ').collect();
        if let [_, mode, before, id, _] = words[..]
            && is_taken(path, mode.iter().all(|digit| *digit == b'0'), before)
        {
            changes.extend([mode, b" ", id, b" 0\t", path, b"\0"].concat());
        }
    }
    changes
}
