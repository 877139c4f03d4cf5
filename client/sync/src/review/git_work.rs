//! Finds the git work of a sandbox that neither sync nor a review brings to this machine.

use std::collections::BTreeSet;
use std::io;

use tokio::runtime::Handle;
use towline_filesync::TreePath;
use towline_filesync::reconcile::below;
use towline_filesync::restrictions::Restrictions;
use towline_proto::v1;
use towline_sdk::human;
use towline_sdk::removal::Loss;
use towline_sdk::transport::Transport;

use super::base::Base;
use super::local::Local;
use super::local_git::LocalGit;
use super::sandbox_git::SandboxGit;
use super::{BASE, Change, Changes, Mode, Review, ReviewError, blocking, branch, history};
use crate::git::command::{git, output};
use crate::git::worktree::Worktree;
use crate::paths::ancestors;

/// Maximum number of working trees that are compared.
const TREES_MAX: usize = 1000;

impl Review {
    /// Returns the work in a sandbox's working trees that exists only there. `changes` are those of a
    /// private copy; without them, the sandbox must have just been synced.
    pub async fn git_work(
        &self,
        trees: v1::WorkingTrees,
        changes: Option<Changes>,
    ) -> Result<Vec<Loss>, ReviewError> {
        let this = self.clone();
        blocking(move || this.compare_trees(&trees, changes.as_ref())).await
    }

    /// Returns the changes of a running sandbox, without those that are in commits on this machine.
    #[doc(hidden)] // internal
    pub async fn without_delivered(
        &self,
        sandbox: &impl Transport,
        mut changes: Changes,
    ) -> Result<Changes, ReviewError> {
        let sandbox = SandboxGit(sandbox);
        let Ok(local) = LocalGit::of(&self.target.folder) else { return Ok(changes) };
        let Some(head) = history::head_of(&sandbox).await? else { return Ok(changes) };
        let is_delivered =
            branch::known_tips(&self.target.state).contains(&head) || local.keeps(&head).await;
        if !is_delivered || head == Base::open(&self.file(BASE))?.commit {
            return Ok(changes);
        }

        // Only the sandbox's git can tell whether a file is committed, because it may apply filters.
        let committed = sandbox.paths(&["ls-tree", "-r", "-z", "--name-only", &head]).await?;
        let diff = ["diff", "-z", "--name-only", "--relative", "--no-renames", &head, "--"];
        let mut modified = sandbox.paths(&diff).await?;

        // That comparison skips files with the flag assume-unchanged or skip-worktree, whose tag is not `H`.
        let tagged = sandbox.run(&["ls-files", "-z", "-v"], b"").await?;
        let flagged = tagged.split(|byte| *byte == 0).filter(|record| !record.starts_with(b"H "));
        modified.extend(flagged.filter_map(|record| TreePath::from_bytes(record.get(2..)?).ok()));

        changes.files.retain(|change| {
            modified.contains(&change.path)
                || ancestors(&change.path).any(|submodule| modified.contains(&submodule))
                || committed.contains(&change.path) != change.new.is_some()
                || is_annexed(change)
        });
        changes.skipped.retain(|skipped| {
            modified.contains(&skipped.path) || !committed.contains(&skipped.path)
        });
        Ok(changes)
    }

    fn compare_trees(
        &self,
        listed: &v1::WorkingTrees,
        changes: Option<&Changes>,
    ) -> Result<Vec<Loss>, ReviewError> {
        let trees = &listed.trees[..listed.trees.len().min(TREES_MAX)];
        let covered = self.covered_trees(trees, changes)?;
        let known_tips = branch::known_tips(&self.target.state);
        // A sandbox on a branch exists for its commits, so its files are no substitute for them.
        let is_applied = changes.is_some_and(|changes| self.is_saved(changes))
            && !branch::has_own_checkout(&self.target.state);

        let mut losses = Vec::new();
        for tree in trees {
            let top = TreePath::from_bytes(&tree.path).ok();
            let is_covered = tree.path.is_empty() || top.is_some_and(|top| covered.contains(&top));
            let display_path = self.shown(&tree.path);
            if tree.unreadable && !is_covered {
                losses.push(Loss::Unknown(format!(
                    "git is missing, or cannot read `{display_path}`"
                )));
            }
            if tree.dirty && !is_covered {
                losses.push(Loss::Uncommitted(display_path.clone()));
            }

            // Once a working tree's files are applied, the commit that they come from counts as saved.
            let is_head_saved = tree.head.is_empty() || is_covered && is_applied;
            let head = if is_head_saved { None } else { Some(&tree.head) };
            let own_tips = tree.tips.iter().chain(head).filter(|tip| !known_tips.contains(tip));
            let commits: Vec<&str> = own_tips.map(String::as_str).collect();
            if !commits.is_empty() && !self.has_commits(&tree.repository, &commits) {
                losses.push(Loss::Commits(display_path));
            }
        }

        if listed.truncated || listed.trees.len() > TREES_MAX {
            losses.push(Loss::Unknown("it has too many git repositories".to_owned()));
        }
        Ok(losses)
    }

    /// Returns the nested working trees whose files sync, or are part of the review.
    fn covered_trees(
        &self,
        trees: &[v1::WorkingTree],
        changes: Option<&Changes>,
    ) -> Result<BTreeSet<TreePath>, ReviewError> {
        let mut tops: BTreeSet<TreePath> =
            trees.iter().filter_map(|tree| TreePath::from_bytes(&tree.path).ok()).collect();
        if tops.is_empty() {
            return Ok(tops);
        }
        if let Some(changes) = changes {
            let base = Base::open(&self.file(BASE))?;
            tops.retain(|top| {
                below(&base.files, top).next().is_some()
                    || changes.files.iter().any(|change| change.path.is_below(top))
            });
        } else {
            // After a barrier, each directory that syncs is listed on both sides.
            let local = Local::scan(&self.target, Restrictions::default())?;
            let entries = &local.listed().entries;
            tops.retain(|top| entries.get(top).is_some_and(|entry| !entry.only_ignored));
        }
        Ok(tops)
    }

    /// Returns whether the refs or reflogs of the local repository at a sandbox's path reach all of the
    /// commits.
    fn has_commits(&self, repository: &[u8], commits: &[&str]) -> bool {
        let top = match TreePath::from_bytes(repository) {
            Ok(path) => self.target.folder.join(path.as_path()),
            Err(_) if repository.is_empty() => self.target.folder.clone(),
            Err(_) => return false,
        };
        let are_ids = commits.iter().all(|id| {
            matches!(id.len(), 40 | 64) && id.bytes().all(|byte| byte.is_ascii_hexdigit())
        });
        // The folder itself may be a subdirectory of its working tree.
        let Ok(Some(worktree)) = Worktree::around(&top) else { return false };
        if !are_ids || worktree.top != top && !repository.is_empty() {
            return false;
        }

        match unreached(&worktree, commits) {
            Ok(output) => output.is_empty(),
            // Without git on this machine, the presence of the repository has to do.
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }

    /// Returns the path of a working tree for display.
    fn shown(&self, path: &[u8]) -> String {
        let path = human::excerpt(&String::from_utf8_lossy(path));
        if path.is_empty() {
            self.target.folder.display().to_string()
        } else if self.target.is_volume() {
            self.target.folder.join(path).display().to_string()
        } else {
            path
        }
    }
}

/// Returns whether a change makes a link of git-annex, whose content no commit has.
fn is_annexed(change: &Change) -> bool {
    let link = change.new.as_ref().filter(|version| version.mode == Mode::Symlink);
    let target = link.and_then(|link| link.bytes.as_deref()).unwrap_or_default();
    String::from_utf8_lossy(target).contains("/annex/objects/")
}

/// Lists one commit that only `commits` reach. Fails if the repository lacks one of them.
fn unreached(worktree: &Worktree, commits: &[&str]) -> io::Result<Vec<u8>> {
    let mut command = git(&worktree.git_directory, &worktree.top);
    command.args(["rev-list", "-1", "--stdin", "--not", "--all", "--reflog"]);
    // A synced sandbox can write `refs/replace`.
    command.env("GIT_NO_REPLACE_OBJECTS", "1");
    Handle::current().block_on(output(command, (commits.join("\n") + "\n").as_bytes()))
}
