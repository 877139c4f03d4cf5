//! Updates the local git index when the sandbox commits, pulls or switches branches.
//!
//! The sandbox's index is never downloaded, because git trusts an index's content. Instead, git
//! moves the local index from the old commit to the new one: locally staged changes are preserved,
//! and nothing else appears staged.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use towline_filesync::{TreePath, guard};

use super::git_layout::Layout;
use crate::git::command;

/// Maximum number of linked worktrees examined per repository.
const WORKTREES_MAX: usize = 100;

/// A repository in the folder whose branches are about to move, or a submodule or linked worktree of one.
#[derive(Debug)]
pub(super) struct Repository {
    /// Its index.
    pub(super) index: TreePath,
    /// The git directory, which holds `HEAD` and the index.
    directory: PathBuf,
    top: PathBuf,
    /// `top` relative to the folder; `None` for the folder itself.
    below: Option<TreePath>,
    /// The tree id of the commit before the update.
    before: String,
}

impl Repository {
    /// Returns the repositories that have refs at these paths. Empty if git is not installed.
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
                    // There is no commit yet, or it is not available locally.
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

    /// Creates a repository whose commit is not known yet. `below` is its working tree.
    fn at(folder: &Path, directory: &TreePath, below: Option<TreePath>) -> Option<Self> {
        let top = match &below {
            Some(below) => folder.join(below.as_path()),
            None => folder.to_owned(),
        };
        let index = directory.join(b"index").ok()?;
        let directory = folder.join(directory.as_path());
        Some(Self { index, directory, top, below, before: String::new() })
    }

    /// Moves the index to the current commit.
    ///
    /// Paths in the index are synced even if they are ignored or look like secrets. So paths for
    /// which `stays` is true are never added, regardless of the sandbox's commits.
    pub(super) async fn update_index(
        &self,
        mut stays: impl FnMut(&TreePath) -> bool,
    ) -> io::Result<IndexUpdate> {
        let mut update = IndexUpdate::default();
        if !self.directory.exists() {
            // The user accepted the repository's deletion.
            return Ok(update);
        }
        let after = text(&self.head().await?);
        if after == self.before {
            return Ok(update);
        }
        let compare = ["-z", "--no-renames", &self.before];
        let moved = [&["diff-tree", "-r"], &compare[..], &[&after]].concat();
        let moved = self.git(&moved, b"").await?;
        let staged = [&["diff-index", "--cached", "--name-only"], &compare[..]].concat();
        let staged = self.git(&staged, b"").await?;
        let staged: BTreeSet<&[u8]> = staged.split(|byte| *byte == 0).collect();
        let mut gone = Vec::new();
        let changes = changes(&moved, |path, is_removal, before| {
            let folder_path = self.folder_path(path).filter(|path| !is_removal && stays(path));
            let is_applied = folder_path.is_none() && !staged.contains(path);
            update.left_out.extend(folder_path);
            if is_removal && is_applied {
                gone.push((path.to_vec(), before.to_vec()));
            } else {
                update.others.extend(self.folder_path(path));
            }
            is_applied
        });
        update.gone = self.unchanged(gone).await.unwrap_or_default();
        if !changes.is_empty() {
            self.git(&["update-index", "-z", "--index-info"], &changes).await?;
        }
        update.has_changed = !changes.is_empty();
        Ok(update)
    }

    /// Returns those of these files that still match their object id in the previous commit. Writes
    /// nothing, because the files may be behind a symlink that the sandbox created.
    async fn unchanged(&self, gone: Vec<(Vec<u8>, Vec<u8>)>) -> io::Result<Vec<TreePath>> {
        let is_file = |path: &[u8]| {
            let found = self.top.join(OsStr::from_bytes(path)).symlink_metadata();
            found.is_ok_and(|found| found.is_file())
        };
        // One path per line; skip the rare names that would need quoting.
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
        Ok(same.filter_map(|((path, _), _)| self.folder_path(path)).collect())
    }

    /// Converts a repository path to a folder path.
    fn folder_path(&self, path: &[u8]) -> Option<TreePath> {
        match &self.below {
            None => TreePath::from_bytes(path).ok(),
            Some(top) => TreePath::from_bytes(&[top.as_bytes(), b"/", path].concat()).ok(),
        }
    }

    async fn head(&self) -> io::Result<Vec<u8>> {
        self.git(&["rev-parse", "--verify", "--quiet", "HEAD^{tree}"], b"").await
    }

    /// Runs git in the user's repository, with hooks and other configured programs disabled.
    async fn git(&self, arguments: &[&str], input: &[u8]) -> io::Result<Vec<u8>> {
        let mut git = command::git(&self.directory, &self.top);
        git.args(arguments);
        command::output(git, input).await
    }
}

/// The result of an index update.
#[derive(Debug, Default)]
pub(super) struct IndexUpdate {
    pub(super) has_changed: bool,
    /// Paths that the sandbox committed but that stay local-only.
    pub(super) left_out: Vec<TreePath>,
    /// Paths that the commits deleted and that are unmodified locally.
    pub(super) gone: Vec<TreePath>,
    /// All other paths that the commits changed.
    pub(super) others: Vec<TreePath>,
}

/// Returns the linked worktrees of a repository that are also in the folder.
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

/// Returns the `.git` of a linked worktree if it is in the folder. `gitdir` is the repository's
/// file that points to it.
pub(super) fn dot_git_of(folder: &Path, gitdir: &TreePath) -> Option<TreePath> {
    let gitdir = folder.join(gitdir.as_path());
    let target = fs::read_to_string(&gitdir).ok()?;
    // The path is absolute or relative to that file's directory.
    let dot_git = fs::canonicalize(gitdir.parent()?.join(target.trim_end())).ok()?;
    TreePath::from_bytes(dot_git.strip_prefix(folder).ok()?.as_os_str().as_bytes()).ok()
}

fn text(output: &[u8]) -> String {
    String::from_utf8_lossy(output).trim().to_owned()
}

/// Converts the output of `git diff-tree -z` (alternating `:MODE MODE ID ID LETTER` and path) to
/// input for `git update-index -z --index-info`. `is_applied` selects the changes, given the path,
/// whether it is deleted, and its previous id.
fn changes(moved: &[u8], mut is_applied: impl FnMut(&[u8], bool, &[u8]) -> bool) -> Vec<u8> {
    let mut changes = Vec::new();
    let mut fields = moved.split(|byte| *byte == 0);
    while let (Some(what), Some(path)) = (fields.next(), fields.next()) {
        let words: Vec<&[u8]> = what.split(|byte| *byte == b' ').collect();
        if let [_, mode, before, id, _] = words[..]
            && is_applied(path, mode.iter().all(|digit| *digit == b'0'), before)
        {
            changes.extend([mode, b" ", id, b" 0\t", path, b"\0"].concat());
        }
    }
    changes
}
