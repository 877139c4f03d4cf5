//! Review of a private copy of the folder: its changes as a patch, and their merge into the folder.
//!
//! The *base* (`base.rs`) is the last state on which the folder and the copy agreed. A sandbox's
//! [`Changes`] are its files compared with the base (`capture.rs`). Applying them is planned in
//! `merge.rs` and carried out by `write.rs`, or by `repository.rs` for a branch.
//!
//! A sandbox's commits arrive through `quarantine.rs`: on request in `history.rs`, and continuously in
//! `branch.rs`.

mod adopt;
mod base;
#[doc(hidden)] // internal
pub mod branch;
mod capture;
mod changes;
mod git_work;
#[doc(hidden)] // internal
pub mod history;
mod lfs;
mod local;
mod local_git;
mod merge;
mod patch;
mod quarantine;
mod remote;
mod repository;
mod restored;
mod sandbox_git;
#[cfg(test)]
mod tests;
mod text;
mod write;

use std::path::{Path, PathBuf};
use std::{fs, io};

use towline_filesync::TreePath;
use towline_filesync::restoration::is_restored;
use towline_filesync::restrictions::Restrictions;
use towline_proto::limits::GUEST_PROTOCOL;
use towline_proto::v1::{FilesOpen, stream_open::Kind};
use towline_sdk::config::{ensure_private_dir, write_private};
use towline_sdk::human;
use towline_sdk::transport::Transport;

use crate::error::SyncError;
use crate::request::Progress;
use crate::target::SyncTarget;
use crate::transfer::link;
use base::Base;
pub use changes::{Change, Changes, Mode, Skipped, Version};
use local::Local;
use remote::Remote;
use repository::Repository;
#[doc(hidden)] // internal
pub use sandbox_git::is_own_git_command;

/// Size limit of a changed file. Larger ones are skipped.
pub const FILE_BYTES_MAX: usize = 64 << 20;
/// Size limit of all changed files together.
pub const TOTAL_BYTES_MAX: u64 = 512 << 20;

/// The files of a review, in the sandbox's state directory.
const BASE: &str = "review-base";
const APPLIED: &str = "review-applied";
/// The incarnation of the sandbox's tree that `APPLIED` was last compared with.
const APPLIED_TREE: &str = "review-applied-tree";
const SAVED: &str = "review-saved";
/// An empty file which says that the base is the checkout of a branch, and not a state of the folder.
const OWN_CHECKOUT: &str = "own-checkout";

/// The reason that a review failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReviewError {
    /// The stream to the sandbox could not be opened.
    #[error(transparent)]
    Open(#[from] towline_sdk::Error),
    /// The transfer, or an operation on this machine, failed.
    #[error(transparent)]
    Sync(#[from] SyncError),
    /// A stored file is damaged, or of a newer format.
    #[error("`{}` is damaged, or was written by a newer version of Towline", .0.display())]
    Damaged(PathBuf),
    /// The changes exceed [`TOTAL_BYTES_MAX`]. The path is that of the largest file.
    #[error("the changed files exceed {}; the largest is `{}`", human::bytes(TOTAL_BYTES_MAX), .0)]
    TooLarge(TreePath),
    /// A file changed while it was read or replaced.
    #[error("`{0}` is being written; try again")]
    Raced(TreePath),
    /// These paths changed on both sides, each with a description.
    #[error("the changes conflict with the folder:{}", list(.0))]
    Conflict(Vec<(TreePath, &'static str)>),
    /// These changes need the user's acceptance, each for a reason.
    #[error("some changes are held:{}", list(.0))]
    Held(Vec<(TreePath, &'static str)>),
    /// The folder is not in a git repository.
    #[error("the folder is not in a git repository, so it has no branches")]
    NoRepository,
    /// The branch's name is invalid.
    #[error("`{}` is not a valid branch name", human::excerpt(.0))]
    BranchName(String),
    /// The branch exists.
    #[error("the branch `{0}` already exists")]
    BranchExists(String),
    /// The repository has no commit at which a branch could start.
    #[error("the folder's repository has no commit yet")]
    NoCommit,
    /// The sandbox's image lacks git.
    #[error("git is not installed in the sandbox")]
    NoGit,
    /// Git has failed in the sandbox, with this message.
    #[error("git failed in the sandbox: {0}")]
    SandboxGit(String),
    /// The sandbox's commits exceed this size.
    #[error("the sandbox's new commits exceed {}", human::bytes(*.0))]
    CommitsTooLarge(u64),
    /// The sandbox has more than this number of commits.
    #[error("the sandbox has more than {0} new commits")]
    TooManyCommits(usize),
    /// A commit changes this path, which the user or a rule leaves out.
    #[error("a commit changes `{0}`, which is left out")]
    Inseparable(TreePath),
    /// Work on a branch needs this path, which a file rule or a named disk covers.
    #[error("the branch needs `{0}`, which the sandbox's policy protects or a named disk covers")]
    Protected(TreePath),
}

/// Formats the first few paths, one per line.
fn list(paths: &[(TreePath, &str)]) -> String {
    const SHOWN_MAX: usize = 20;
    let mut lines: Vec<String> =
        paths.iter().take(SHOWN_MAX).map(|(path, why)| format!("\n  {path}: {why}")).collect();
    if paths.len() > SHOWN_MAX {
        lines.push(format!("\n  and {} more", paths.len() - SHOWN_MAX));
    }
    lines.concat()
}

/// Wraps the error of an operation on a local file. `action` is a verb.
fn failed(action: &str, path: &Path) -> impl FnOnce(io::Error) -> ReviewError + use<> {
    let wrap =
        SyncError::local(format!("{action} `{}`", human::printable(&path.to_string_lossy())));
    move |error| wrap(error).into()
}

/// The user's choices for applying changes. A path includes its descendants.
#[derive(Debug, Clone, Default)]
pub struct Selection {
    /// Guarded paths to apply.
    pub accept: Vec<TreePath>,
    /// Apply all guarded paths.
    pub accept_all: bool,
    /// Paths to leave as they are.
    pub exclude: Vec<TreePath>,
}

impl Selection {
    /// Returns whether a path is accepted, or is a directory on the way to an accepted one.
    fn accepts(&self, path: &TreePath) -> bool {
        self.accept_all
            || self.accept.iter().any(|accepted| {
                accepted == path || path.is_below(accepted) || accepted.is_below(path)
            })
    }

    /// Returns whether a path is left as it is.
    pub fn excludes(&self, path: &TreePath) -> bool {
        self.exclude.iter().any(|excluded| excluded == path || path.is_below(excluded))
    }
}

/// The result of applying changes to the folder.
#[derive(Debug, Default)]
pub struct Applied {
    /// The paths that were written or deleted, each with `added`, `modified`, `merged` or `deleted`.
    pub files: Vec<(TreePath, &'static str)>,
    /// The directory with the earlier versions that git does not have, if there were any.
    pub backup: Option<TreePath>,
}

/// The review of one sandbox's copy of a folder.
#[derive(Debug, Clone)]
pub struct Review {
    target: SyncTarget,
}

impl Review {
    /// Opens the review whose files are in the target's state directory.
    pub fn new(target: SyncTarget) -> Self {
        Self { target }
    }

    /// Returns the folder and the state directory.
    pub fn target(&self) -> &SyncTarget {
        &self.target
    }

    /// Returns whether a base has been recorded.
    pub fn has_base(&self) -> bool {
        self.file(BASE).exists()
    }

    /// Records the base from the saved sync state. No session may be using that state.
    pub async fn record(&self) -> Result<(), ReviewError> {
        let this = self.clone();
        blocking(move || {
            base::record(&this.target, &this.file(BASE))?;
            [APPLIED, SAVED].iter().try_for_each(|name| remove(&this.file(name)))
        })
        .await
    }

    /// Shares the base of another review, for a copy of its sandbox.
    pub fn inherit(&self, source: &Self) -> Result<(), ReviewError> {
        ensure_private_dir(&self.target.state).map_err(failed("create", &self.target.state))?;
        // These files are replaced, never modified, so they can be linked.
        for name in [OWN_CHECKOUT, SAVED, APPLIED, APPLIED_TREE, BASE] {
            let from = source.file(name);
            let to = self.file(name);
            if from.exists() && !to.exists() {
                let result = fs::hard_link(&from, &to).or_else(|_| fs::copy(&from, &to).map(drop));
                result.map_err(failed("write", &to))?;
            }
        }
        Ok(())
    }

    /// Reads the changes of a running sandbox. `rules` are the file rules of its policy.
    pub async fn changes(
        &self,
        sandbox: &impl Transport,
        rules: Restrictions,
        progress: Progress,
    ) -> Result<Changes, ReviewError> {
        let base = Base::open(&self.file(BASE))?;
        let this = self.clone();
        self.with_remote(sandbox, rules, progress, move |local, remote| {
            let changes = capture::capture(&base, local, remote)?;
            let changes = restored::without_outdated(changes, &this.target, &remote.incarnation);
            let applied = this.applied_from(&remote.incarnation, &changes)?;
            Ok(merge::with_reverts(changes, &applied))
        })
        .await
    }

    /// Returns the changes that were applied earlier.
    fn applied(&self) -> Result<Changes, ReviewError> {
        Ok(Changes::load(&self.file(APPLIED))?.unwrap_or_default())
    }

    /// Like [`Self::applied`], but first forgets the applied changes that the sandbox has lost in a
    /// restore. They would otherwise look reverted, and a restore must never undo anything in the
    /// folder.
    fn applied_from(&self, incarnation: &[u8], current: &Changes) -> Result<Changes, ReviewError> {
        let mut applied = self.applied()?;
        let marker = self.file(APPLIED_TREE);
        if is_restored(incarnation) && !fs::read(&marker).is_ok_and(|known| known == incarnation) {
            let listed = merge::listed_paths(current);
            applied.files.retain(|change| listed.contains(&change.path));
            applied.store(&self.file(APPLIED))?;
            write_private(&marker, incarnation).map_err(failed("write", &marker))?;
        }
        Ok(applied)
    }

    /// Returns the part of the changes that differs from the base.
    fn own_part(&self, changes: &Changes) -> Changes {
        merge::without_reverts(changes.clone(), &self.applied().unwrap_or_default())
    }

    /// Runs `work` on a blocking thread, with the folder and a running sandbox's copy of it.
    async fn with_remote<T: Send + 'static>(
        &self,
        sandbox: &impl Transport,
        rules: Restrictions,
        progress: Progress,
        work: impl FnOnce(&mut Local, &mut Remote) -> Result<T, ReviewError> + Send + 'static,
    ) -> Result<T, ReviewError> {
        // Without a session id, the guest knows that this client keeps no state.
        let open = FilesOpen { protocol: GUEST_PROTOCOL, ..FilesOpen::default() };
        let stream = sandbox.open_stream(Kind::Files(open)).await?;

        let (_requests, mut request_rx) = tokio::sync::mpsc::channel(1);
        let this = self.clone();
        link::with_stream(stream.reader, stream.writer, &mut request_rx, move |out, incoming| {
            let mut local = Local::scan(&this.target, rules)?;
            let mut remote = Remote::open(out, incoming, local.layout_for_guest(), progress)?;
            work(&mut local, &mut remote)
        })
        .await
    }

    /// Merges changes into the folder. Either all selected changes are applied, or none.
    pub async fn apply(
        &self,
        changes: Changes,
        rules: Restrictions,
        selection: Selection,
    ) -> Result<Applied, ReviewError> {
        let this = self.clone();
        blocking(move || {
            let mut local = Local::scan(&this.target, rules)?;
            let earlier = this.applied()?;
            let edits = merge::plan(&changes, &earlier, &selection, |path| local.read(path))?;
            let new_versions: Vec<_> =
                edits.iter().map(|edit| (&edit.path, edit.new.as_ref())).collect();
            local.check(&new_versions, &selection)?;

            let applied = write::write(&mut local, &edits)?;

            let digest = this.own_part(&changes).digest();
            merge::applied_after(changes, earlier, &selection).store(&this.file(APPLIED))?;
            this.mark_saved(&digest)?;
            Ok(applied)
        })
        .await
    }

    /// Commits changes to a new branch, on top of the commit that was current at the base. The
    /// working tree and the index stay as they are.
    pub async fn commit(
        &self,
        changes: Changes,
        rules: Restrictions,
        selection: Selection,
        branch: String,
        message: String,
    ) -> Result<(), ReviewError> {
        let this = self.clone();
        blocking(move || {
            let local = Local::scan(&this.target, rules)?;
            let repository =
                Repository::of(&this.target.folder).ok_or(ReviewError::NoRepository)?;

            // The commit's parent is the base, which has no applied changes to take back.
            let changes = this.own_part(&changes);
            let files: Vec<_> =
                changes.files.iter().filter(|change| !selection.excludes(&change.path)).collect();
            let new_versions: Vec<_> =
                files.iter().map(|change| (&change.path, change.new.as_ref())).collect();
            local.check(&new_versions, &selection)?;

            repository.commit(&Base::open(&this.file(BASE))?.commit, &files, &branch, &message)?;
            this.mark_saved(&changes.digest())
        })
        .await
    }

    /// Returns whether removing the sandbox would lose changes that were never applied.
    pub fn is_unsaved(&self, changes: &Changes) -> bool {
        let changes = &self.own_part(changes);
        let has_work = !changes.is_empty() || changes.skipped.iter().any(|skipped| skipped.is_work);
        has_work && !self.is_saved(changes)
    }

    /// Returns whether these are the changes that were last applied or committed.
    fn is_saved(&self, changes: &Changes) -> bool {
        fs::read(self.file(SAVED)).is_ok_and(|saved| saved == changes.digest().as_bytes())
    }

    fn mark_saved(&self, digest: &str) -> Result<(), ReviewError> {
        let path = self.file(SAVED);
        write_private(&path, digest.as_bytes()).map_err(failed("write", &path))
    }

    fn file(&self, name: &str) -> PathBuf {
        self.target.state.join(name)
    }
}

fn remove(path: &Path) -> Result<(), ReviewError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map_err(failed("remove", path)),
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}
