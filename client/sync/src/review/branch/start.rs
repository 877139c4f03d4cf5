//! Puts a sandbox on its branch, at first and after the user has changed the branch.
//!
//! Like a new worktree, the sandbox starts from a commit. It must not have the user's uncommitted
//! changes, because `git commit -a` would add them to the branch of every agent.

use std::path::Path;
use std::sync::Arc;

use towline_filesync::TreePath;
use towline_filesync::restrictions::Restrictions;
use towline_sdk::config::write_private;
use towline_sdk::transport::Transport;

use super::record::{Record, Tip};
use super::{Branch, RECORD};
use crate::review::base::{self, Base};
use crate::review::local_git::{LocalGit, ref_name};
use crate::review::sandbox_git::SandboxGit;
use crate::review::{BASE, OWN_CHECKOUT, ReviewError, failed};

/// Maximum number of paths in one command.
const PATHS_AT_ONCE: usize = 128;

/// A branch, and the commit at which a new sandbox starts on it.
#[derive(Debug, Clone)]
pub struct Start {
    name: String,
    commit: String,
    /// The local branch exists.
    pub exists: bool,
    /// A worktree has it checked out, or is rebasing it.
    pub is_in_use: bool,
}

impl Start {
    /// Finds the start as `git switch` would: the local branch, or else the only remote branch of this
    /// name. A new branch starts at the folder's current commit.
    pub async fn find(folder: &Path, name: &str) -> Result<Self, ReviewError> {
        let git = LocalGit::of(folder)?;
        git.check_branch_name(name).await?;

        let local = git.commit_of(&ref_name(name)).await?;
        let pattern = format!("refs/remotes/*/{name}");
        let remote = git.text(&["for-each-ref", "--format=%(objectname)", &pattern]).await?;
        let commit = match &local {
            Some(commit) => commit.clone(),
            None if remote.lines().count() == 1 => remote,
            None => git.commit_of("HEAD").await?.ok_or(ReviewError::NoCommit)?,
        };

        let is_in_use = git.is_in_use(name).await?;
        Ok(Self { name: name.to_owned(), commit, exists: local.is_some(), is_in_use })
    }

    /// Gives the branch to the new sandbox with this state directory.
    pub fn assign(&self, state: &Path) -> Result<(), ReviewError> {
        let record =
            Record { name: self.name.clone(), given: self.commit.clone(), ..Record::default() };
        record.store(&state.join(RECORD))
    }
}

impl Branch {
    /// Checks out the branch in a sandbox that has just received the folder, and creates the local
    /// branch if it is new. After an interruption, this can be repeated.
    pub async fn start(
        &self,
        transport: &impl Transport,
        rules: Restrictions,
    ) -> Result<(), ReviewError> {
        let _lock = self.lock().await?;
        let git = self.git()?;
        let sandbox = SandboxGit(transport);
        let mut record = self.load()?;
        let commit = record.given.clone();
        let uploaded = Base::open(&self.review.file(BASE))?;

        // A checkout would write out the files that the policy hides, or overwrite those of a named disk.
        self.check_rules(&rules)?;
        let tree = git.tree(&commit).await?;
        if let Some(hidden) = tree.keys().find(|path| rules.hides(path)) {
            return Err(ReviewError::Protected(hidden.clone()));
        }

        let tips = ["for-each-ref", "--format=%(objectname)", "refs/heads", "refs/stash"];
        record.uploaded_tips = sandbox.ids(&tips).await?;
        self.check_out(&sandbox, &commit, &uploaded).await?;
        record.agreed = Tip::in_reflog(commit.clone(), &self.reflog(&sandbox).await?);
        self.save(&record)?;

        // Reviews compare with the checkout. Otherwise `tow apply` would undo the uncommitted changes.
        let path = self.review.file(BASE);
        let rebased =
            self.review.with_remote(transport, rules, Arc::new(|_| {}), move |local, remote| {
                base::record_checkout(&uploaded, commit, &tree, local, remote, &path)
            });
        rebased.await?;

        if git.commit_of(&ref_name(&self.name)).await?.is_none() {
            git.move_branch(&self.name, None, &record.given, "tow: created for a sandbox").await?;
        }
        let marker = self.review.file(OWN_CHECKOUT);
        write_private(&marker, b"").map_err(failed("write", &marker))
    }

    async fn check_out(
        &self,
        sandbox: &SandboxGit<'_, impl Transport>,
        commit: &str,
        uploaded: &Base,
    ) -> Result<(), ReviewError> {
        // Delete only files that were uploaded. A volume or a named disk in the folder is untracked too.
        let untracked =
            sandbox.paths(&["ls-files", "-z", "--others", "--exclude-standard"]).await?;
        let untracked: Vec<TreePath> =
            untracked.into_iter().filter(|path| uploaded.files.contains_key(path)).collect();
        for paths in untracked.chunks(PATHS_AT_ONCE) {
            sandbox.run_on(&["clean", "--force", "--quiet", "--"], paths).await?;
        }

        // The user may be in the middle of a rebase. Without a refresh of the index, the checkout would
        // write every file again.
        attempt(sandbox, &["rebase", "--quit"]).await?;
        attempt(sandbox, &["update-index", "-q", "--refresh"]).await?;
        let checkout = ["-c", "core.logAllRefUpdates=true", "checkout", "--quiet", "--force"];
        let target = ["--ignore-other-worktrees", "-B", &self.name, commit, "--"];
        sandbox.run(&[checkout, target].concat(), b"").await?;

        // A branch that existed may have no reflog, and git adds no entry unless the branch moves.
        if self.reflog(sandbox).await?.last().map(String::as_str) != Some(commit) {
            let name = ref_name(&self.name);
            sandbox.run(&["update-ref", "-d", &name], b"").await?;
            sandbox.run(&["update-ref", "--create-reflog", &name, commit], b"").await?;
        }

        if uploaded.files.keys().any(|path| path.as_bytes() == b".gitmodules") {
            attempt(sandbox, &["submodule", "update", "--no-fetch", "--force", "--recursive"])
                .await?;
        }
        Ok(())
    }

    /// Moves the sandbox's checkout to the local branch, if all of its commits have been delivered. A
    /// branch that the user has deleted starts anew. Uncommitted changes stay, or make this fail.
    pub async fn catch_up(
        &self,
        transport: &impl Transport,
        rules: &Restrictions,
    ) -> Result<(), ReviewError> {
        let _lock = self.lock().await?;
        let git = self.git()?;
        let sandbox = SandboxGit(transport);
        let mut record = self.load()?;

        let start = Start::find(&self.review.target.folder, &self.name).await?;
        if !start.exists && !start.is_in_use {
            git.move_branch(&self.name, None, &start.commit, "tow: created for a sandbox").await?;
        }

        let tip = sandbox.commit_of(&ref_name(&self.name)).await?;
        let Some(tip) = tip.filter(|tip| *tip != start.commit) else { return Ok(()) };
        let is_delivered = tip == record.agreed.commit || git.contains(&start.commit, &tip).await?;
        if !is_delivered || self.leftovers(transport).await?.other_branch.is_some() {
            return Ok(());
        }

        if let Some(hidden) = git.tree(&start.commit).await?.keys().find(|path| rules.hides(path)) {
            return Err(ReviewError::Protected(hidden.clone()));
        }

        let revisions = format!("{}\n^{tip}\n", start.commit);
        let pack =
            git.run(&["pack-objects", "--revs", "--stdout", "-q"], revisions.as_bytes()).await?;
        sandbox.run(&["unpack-objects", "-q"], &pack).await?;
        attempt(&sandbox, &["update-index", "-q", "--refresh"]).await?;
        sandbox.run(&["reset", "--quiet", "--keep", &start.commit], b"").await?;

        record.agreed = Tip::in_reflog(start.commit.clone(), &self.reflog(&sandbox).await?);
        record.given = start.commit;
        self.save(&record)
    }
}

/// Runs a command whose exit status does not matter.
async fn attempt(
    sandbox: &SandboxGit<'_, impl Transport>,
    arguments: &[&str],
) -> Result<(), ReviewError> {
    match sandbox.run(arguments, b"").await {
        Ok(_) | Err(ReviewError::SandboxGit(_)) => Ok(()),
        Err(error) => Err(error),
    }
}
