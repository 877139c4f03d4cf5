//! A private sandbox whose commits arrive on one local branch.
//!
//! The sandbox gets the folder like any private one, and then checks out the branch (`start.rs`). A
//! *delivery* fetches its new commits through a quarantine, and moves the local branch if
//! `decision.rs` allows that. It changes no other ref, no index and no working file. The daemon
//! delivers whenever `watch.rs` sees a change, and `tow` does so after a command and before a removal.
//!
//! The record (`record.rs`) belongs to one sandbox. A fork does not inherit it, and delivers nothing.

mod decision;
mod record;
mod start;
#[cfg(test)]
mod tests;
mod watch;

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use towline_filesync::TreePath;
use towline_filesync::restrictions::Restrictions;
use towline_sdk::transport::Transport;

use super::history::{self, Commit};
use super::local_git::{LocalGit, ref_name, short_id};
use super::quarantine::Quarantine;
use super::sandbox_git::SandboxGit;
use super::{OWN_CHECKOUT, Review, ReviewError, failed};
use crate::error::printable;
use crate::target::SyncTarget;
pub use decision::Obstacle;
use decision::{Decision, Relation, Situation, decide};
use record::{Record, Tip};
pub use start::Start;
pub use watch::{RefFiles, RefWatch};

/// The files of a branch, in the sandbox's state directory.
const RECORD: &str = "branch";
const LOCK: &str = "branch.lock";

/// Time for which a delivery waits for another one.
const LOCK_TIMEOUT: Duration = Duration::from_secs(20 * 60);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Commits that have been fetched, but cannot be put on the local branch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Waiting {
    /// The short id of the sandbox's tip, which local git knows.
    pub commit: String,
    /// The reason.
    pub obstacle: Obstacle,
}

/// The state of a branch, as far as it is known without the sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Status {
    /// The number of its commits that the folder's checkout lacks; `None` if the branch is gone.
    pub ahead: Option<u64>,
    /// The sandbox has commits that could not be put on the branch.
    pub is_waiting: bool,
}

/// The work in a sandbox's checkout that no delivery brings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leftovers {
    /// It has modified or untracked files.
    pub is_dirty: bool,
    /// It is on this other branch.
    pub other_branch: Option<String>,
}

/// Returns the branch of the sandbox with this state directory.
pub fn name_in(state: &Path) -> Option<String> {
    Some(Record::load(&state.join(RECORD)).ok()??.name)
}

/// Returns whether a sandbox, or the one that it was forked from, has checked out a branch of its own.
pub fn has_own_checkout(state: &Path) -> bool {
    state.join(OWN_CHECKOUT).exists()
}

/// Returns the tips that came from this machine or were delivered to it. They are not lost with the
/// sandbox, even if the user has deleted their branches since.
pub(super) fn known_tips(state: &Path) -> Vec<String> {
    let Ok(Some(record)) = Record::load(&state.join(RECORD)) else { return Vec::new() };
    [record.uploaded_tips, vec![record.given, record.agreed.commit]].concat()
}

/// The branch of one sandbox.
#[derive(Debug, Clone)]
pub struct Branch {
    review: Review,
    name: String,
}

impl Branch {
    /// Returns a sandbox's branch, if it has one.
    pub fn open(target: SyncTarget) -> Result<Option<Self>, ReviewError> {
        let record = Record::load(&target.state.join(RECORD))?;
        Ok(record.map(|record| Self { review: Review::new(target), name: record.name }))
    }

    /// Returns its name, without `refs/heads/`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns whether the sandbox has checked out the branch.
    pub fn is_started(&self) -> bool {
        has_own_checkout(&self.review.target.state)
    }

    /// Brings the commits of a running sandbox to the local branch. `rules` are the file rules of its
    /// policy.
    pub async fn deliver(
        &self,
        sandbox: &impl Transport,
        rules: &Restrictions,
    ) -> Result<Option<Waiting>, ReviewError> {
        if !self.is_started() {
            return Ok(None);
        }
        self.check_rules(rules)?;
        let _lock = self.lock().await?;
        let git = self.git()?;

        // An earlier delivery may have been killed after it moved the branch. Finish it first, or that
        // move would look like the user's.
        let mut record = self.load()?;
        let local = git.commit_of(&ref_name(&self.name)).await?;
        if let Some(tip) = record.pending.take_if(|tip| Some(&tip.commit) == local.as_ref()) {
            record.agreed = tip;
        }

        let fetched = self.fetch(&git, &SandboxGit(sandbox), &mut record).await;
        // A sandbox that has just stopped or fallen asleep may have nothing new.
        if !matches!(fetched, Err(ReviewError::Open(_))) {
            record.has_failed = fetched.is_err();
        }
        self.save(&record)?;
        fetched?;

        self.settle(&git, record).await
    }

    /// Puts commits that are waiting on the branch, if their obstacle is gone. This needs no sandbox.
    pub async fn retry(&self) -> Result<(), ReviewError> {
        if self.load()?.pending.is_some()
            && let Some(_lock) = self.try_lock()?
        {
            self.settle(&self.git()?, self.load()?).await?;
        }
        Ok(())
    }

    /// Returns the branch's state.
    pub async fn status(&self) -> Result<Status, ReviewError> {
        let record = self.load()?;
        let range = format!("HEAD..{}", ref_name(&self.name));
        let count = self.git()?.text(&["rev-list", "--count", &range, "--"]).await;
        Ok(Status {
            ahead: count.ok().and_then(|count| count.parse().ok()),
            is_waiting: record.pending.is_some() || record.has_failed,
        })
    }

    /// Returns the commits that the sandbox has sent since it last got any from this machine.
    pub async fn commits(&self, rules: Restrictions) -> Result<Vec<Commit>, ReviewError> {
        let record = self.load()?;
        let tip = record.pending.unwrap_or(record.agreed).commit;
        history::list(&self.review, &self.git()?, &record.given, &tip, rules).await
    }

    /// Looks for work in a running sandbox that is not on the branch.
    pub async fn leftovers(&self, sandbox: &impl Transport) -> Result<Leftovers, ReviewError> {
        let arguments = ["status", "--porcelain=v2", "--branch", "--untracked-files=normal"];
        let output = SandboxGit(sandbox).run(&arguments, b"").await?;
        let status = String::from_utf8_lossy(&output);

        let current = status.lines().find_map(|line| line.strip_prefix("# branch.head "));
        Ok(Leftovers {
            is_dirty: status.lines().any(|line| !line.starts_with('#')),
            other_branch: current.filter(|current| *current != self.name).map(printable),
        })
    }

    /// Fetches the sandbox's tip if it is new, and makes it the record's pending one.
    async fn fetch(
        &self,
        git: &LocalGit,
        sandbox: &SandboxGit<'_, impl Transport>,
        record: &mut Record,
    ) -> Result<(), ReviewError> {
        // A sandbox that deletes its branch does not delete the local one.
        let Some(commit) = sandbox.commit_of(&ref_name(&self.name)).await? else { return Ok(()) };
        let reflog = self.reflog(sandbox).await?;
        let tip = Tip::in_reflog(commit, &reflog);
        if tip.commit == record.agreed.commit {
            record.agreed = tip;
            record.pending = None;
            return Ok(());
        }

        let mut known = vec![record.given.as_str(), record.agreed.commit.as_str()];
        if let Some(pending) = &record.pending {
            known.push(&pending.commit);
        }
        let state = &self.review.target.state;
        let quarantine = Quarantine::fetch(git, sandbox, &tip.commit, &known, state).await?;
        quarantine.admit(git, sandbox).await?;

        record.remembers_agreed = record.agreed.is_in(&reflog);
        record.pending = Some(tip);
        Ok(())
    }

    /// Returns the commits at which the sandbox's branch has been, oldest first.
    async fn reflog(
        &self,
        sandbox: &SandboxGit<'_, impl Transport>,
    ) -> Result<Vec<String>, ReviewError> {
        let mut reflog =
            sandbox.ids(&["rev-list", "--walk-reflogs", &ref_name(&self.name), "--"]).await?;
        reflog.reverse();
        Ok(reflog)
    }

    /// Moves the local branch to the pending tip, if there is one and nothing speaks against it.
    async fn settle(
        &self,
        git: &LocalGit,
        mut record: Record,
    ) -> Result<Option<Waiting>, ReviewError> {
        let Some(tip) = record.pending.take() else { return Ok(None) };
        let local = git.commit_of(&ref_name(&self.name)).await?;

        let relation = relation(git, &tip.commit, local.as_deref()).await?;
        let has_moved_here = local.as_ref() != Some(&record.agreed.commit);
        let is_rewrite = matches!(relation, Relation::Behind | Relation::Diverged);
        let situation = Situation {
            relation,
            has_moved_here,
            remembers_agreed: record.remembers_agreed,
            drops_given_commits: is_rewrite
                && !has_moved_here
                && self.drops(git, &record.given, &tip.commit).await?,
            is_in_use: git.is_in_use(&self.name).await?,
        };

        match decide(situation) {
            Decision::Wait(obstacle) => {
                return Ok(Some(Waiting { commit: short_id(&tip.commit).to_owned(), obstacle }));
            }
            Decision::Stay if relation == Relation::Behind => {}
            Decision::Stay => record.agreed = tip,
            Decision::Move => {
                let reason = if is_rewrite {
                    "tow: rewritten in a sandbox"
                } else {
                    "tow: committed in a sandbox"
                };
                git.move_branch(&self.name, local.as_deref(), &tip.commit, reason).await?;

                // The sandbox has got hold of the user's newer commits, which it must keep from now on.
                if has_moved_here && let Some(local) = local {
                    record.given = local;
                }
                record.agreed = tip;
            }
        }
        self.save(&record)?;
        Ok(None)
    }

    /// Returns whether the history of `given` has a change that neither `tip` nor another ref has. A
    /// commit still counts as present if it has kept its patch, or its author, date and subject.
    async fn drops(&self, git: &LocalGit, given: &str, tip: &str) -> Result<bool, ReviewError> {
        let range = format!("{given}...{tip}");
        let own = format!("--exclude={}", self.name);
        let missing = ["--left-only", &range, "--not", &own, "--branches", "--tags", "--"];

        // A merge has a change of its own only where somebody has resolved a conflict.
        let merges = git.run(&[&["rev-list", "--merges"], &missing[..]].concat(), b"").await?;
        let resolutions =
            git.run(&["diff-tree", "--stdin", "--cc", "--no-commit-id"], &merges).await?;
        if !resolutions.trim_ascii().is_empty() {
            return Ok(true);
        }

        // A rebase changes a patch if the new base has changed the lines around it.
        let list = ["rev-list", "--no-merges", "--format=%an %ae %at %s"];
        let dropped = git.text(&[&list[..], &["--cherry-pick"], &missing[..]].concat()).await?;
        let added = git.text(&[&list[..], &["--right-only", &range, "--"]].concat()).await?;
        Ok(!descriptions(&dropped).is_subset(&descriptions(&added)))
    }

    /// Fails if the policy keeps the sandbox from changing the branch.
    fn check_rules(&self, rules: &Restrictions) -> Result<(), ReviewError> {
        let path = self.ref_file()?;
        if rules.protects(&path, false) { Err(ReviewError::Protected(path)) } else { Ok(()) }
    }

    /// Returns the path under which sync knows the branch's ref.
    fn ref_file(&self) -> Result<TreePath, ReviewError> {
        let path = format!(".git/{}", ref_name(&self.name));
        TreePath::from_bytes(path.as_bytes())
            .map_err(|_| ReviewError::BranchName(self.name.clone()))
    }

    fn git(&self) -> Result<LocalGit, ReviewError> {
        LocalGit::of(&self.review.target.folder)
    }

    fn load(&self) -> Result<Record, ReviewError> {
        let path = self.review.file(RECORD);
        Record::load(&path)?.ok_or_else(|| failed("read", &path)(io::ErrorKind::NotFound.into()))
    }

    /// Replaces the record. This fails if the sandbox has been removed, whose state must stay deleted.
    fn save(&self, record: &Record) -> Result<(), ReviewError> {
        if self.load()? == *record { Ok(()) } else { record.store(&self.review.file(RECORD)) }
    }

    /// Takes the lock on the record, which the daemon and each `tow` share.
    async fn lock(&self) -> Result<File, ReviewError> {
        let began = Instant::now();
        while began.elapsed() < LOCK_TIMEOUT {
            if let Some(lock) = self.try_lock()? {
                return Ok(lock);
            }
            tokio::time::sleep(LOCK_POLL_INTERVAL).await;
        }
        Err(failed("lock", &self.review.file(LOCK))(io::ErrorKind::TimedOut.into()))
    }

    fn try_lock(&self) -> Result<Option<File>, ReviewError> {
        let path = self.review.file(LOCK);
        let file = File::options().create(true).append(true).open(&path);
        let file = file.map_err(failed("lock", &path))?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(failed("lock", &path)(error)),
        }
    }
}

/// Returns the formatted lines in the output of `git rev-list`, which prints each after a line with an id.
fn descriptions(output: &str) -> BTreeSet<&str> {
    output.lines().skip(1).step_by(2).collect()
}

async fn relation(git: &LocalGit, tip: &str, local: Option<&str>) -> Result<Relation, ReviewError> {
    let Some(local) = local else { return Ok(Relation::Ahead) };
    Ok(if tip == local {
        Relation::Same
    } else if git.contains(tip, local).await? {
        Relation::Ahead
    } else if git.contains(local, tip).await? {
        Relation::Behind
    } else {
        Relation::Diverged
    })
}
