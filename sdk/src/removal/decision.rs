//! Decides whether a sandbox is removed. Sans-IO.
#![deny(clippy::wildcard_enum_match_arm)]

use std::fmt;

use towline_proto::lifecycle::Lifecycle;
use towline_proto::v1::{self};

use crate::{human, sandboxes};

/// Maximum number of losses in one description.
const DESCRIBED_MAX: usize = 8;

/// The reason why a sandbox is to be removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// The user has asked to discard it with whatever it contains.
    Forced,
    /// The user has named it.
    Requested,
    /// It is one of the stopped sandboxes that the user has asked to remove.
    Prune,
    /// It was temporary, and its purpose has ended.
    Automatic,
    /// It is an attempt of a run set that the user has named.
    RunSet,
}

/// The relation between a sandbox and a workspace folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FolderKind {
    /// It has no workspace folder.
    None,
    /// It syncs with the folder.
    Synced,
    /// It has a private copy, as the fork of a sandbox that syncs.
    Fork,
    /// It has a private copy, in which work stays until it is applied.
    Private,
}

/// Something that removing a sandbox would or might destroy. Its texts are only for display.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Loss {
    /// Changes that sync holds back, with the first of their paths.
    Held(String),
    /// Files that changed on both sides.
    Conflicts,
    /// Changes that failed to sync, or whose sync did not finish.
    Unsynced,
    /// Any changes since sync was paused.
    SyncPaused,
    /// The further work of a command that may still be running.
    RunningCommand,
    /// Changes to a private copy, with their summary.
    Unapplied(String),
    /// Changes to a private copy that are too large to apply, with the path of one.
    Oversized(String),
    /// Any changes to the private copies of volumes.
    Volumes,
    /// Uncommitted changes in the git working tree at this path, which is neither synced nor reviewed.
    Uncommitted(String),
    /// Commits of the git working tree at this path that the folder's machine does not have.
    Commits(String),
    /// Whatever could not be examined, with the cause.
    Unknown(String),
    /// Any changes in a stopped sandbox that its owner cannot start, having left its project.
    LeftProject,
    /// The data of the service with this name.
    ServiceData(String),
    /// The sandbox is stopped only for a move or a restore, and will continue afterwards.
    Relocating,
    /// The sandbox is leaving for another cluster, and this may be its only copy.
    InTransit,
    /// The checkpoints from which a sandbox of a lost node can be restored.
    Restorable,
    /// Whatever cannot be examined for now, with a cause that can pass, such as a full quota.
    Unavailable(String),
    /// The checkpoint with this name, which has work or a named disk's content that a restore has
    /// replaced.
    Replaced(String),
    /// Ignored files that are no caches and were never fetched, with some of their paths.
    Results(String),
    /// The paths of some of the changes that another loss describes.
    ChangedFiles(String),
}

impl Loss {
    /// Returns whether keeping the sandbox's own disk makes the loss recoverable.
    pub fn is_on_disk(&self) -> bool {
        match self {
            Self::Held(_)
            | Self::Conflicts
            | Self::Unsynced
            | Self::SyncPaused
            | Self::RunningCommand
            | Self::Unapplied(_)
            | Self::Oversized(_)
            | Self::Volumes
            | Self::Uncommitted(_)
            | Self::Commits(_)
            | Self::Unknown(_)
            | Self::LeftProject
            | Self::Unavailable(_)
            | Self::Results(_)
            | Self::ChangedFiles(_) => true,
            Self::ServiceData(_)
            | Self::Relocating
            | Self::InTransit
            | Self::Restorable
            | Self::Replaced(_) => false,
        }
    }
}

/// Formats a noun phrase that completes "the sandbox has".
impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Self::Held(path) => format!("the only copy of held files, such as `{path}`"),
            Self::Conflicts => "files that changed on both sides".to_owned(),
            Self::Unsynced => "changes that may not be synced".to_owned(),
            Self::SyncPaused => "changes that may not be synced, because sync is paused".to_owned(),
            Self::RunningCommand => "a command that may still be running".to_owned(),
            Self::Unapplied(summary) => format!("changes that were not applied ({summary})"),
            Self::Oversized(path) => {
                format!("changes that are too large to apply, such as `{path}`")
            }
            Self::Volumes => "volumes whose changes only `tow sync` brings back".to_owned(),
            Self::Uncommitted(path) => {
                format!("uncommitted changes in the git working tree `{path}`")
            }
            Self::Commits(path) => format!("commits in `{path}` that are not in the folder"),
            Self::Unknown(cause) => {
                format!(
                    "files that could not be checked for unsynced or unapplied changes ({cause})"
                )
            }
            Self::LeftProject => {
                "files that cannot be checked or fetched, because you have left its project"
                    .to_owned()
            }
            Self::ServiceData(name) => format!("the service {name} and its data"),
            Self::Relocating => "a move or a restore in progress".to_owned(),
            Self::InTransit => "an unfinished move between clusters".to_owned(),
            Self::Unavailable(cause) => format!("files that cannot be checked right now ({cause})"),
            Self::Replaced(name) => {
                format!("data that only its checkpoint {name} has kept since a restore")
            }
            Self::Results(paths) => format!("results that were never fetched ({paths})"),
            Self::ChangedFiles(paths) => format!("files that differ from the folder ({paths})"),
            Self::Restorable => "checkpoints from which it can still be restored".to_owned(),
        };
        f.write_str(&human::printable(&text))
    }
}

/// Lists the first few losses on one line.
pub fn describe(losses: &[Loss]) -> String {
    let mut texts: Vec<String> = losses.iter().take(DESCRIBED_MAX).map(Loss::to_string).collect();
    if losses.len() > DESCRIBED_MAX {
        texts.push(format!("and {} more", losses.len() - DESCRIBED_MAX));
    }
    texts.join("; ")
}

/// The known facts about one generation of a sandbox.
#[derive(Debug, Clone)]
pub struct Facts {
    /// The record of the generation that was examined.
    pub sandbox: Box<v1::Sandbox>,
    /// Its relation to a workspace folder.
    pub folder: FolderKind,
    /// The work and data that its removal would destroy.
    pub losses: Vec<Loss>,
}

impl Facts {
    /// Returns the facts in a sandbox's record. If it [has a folder to
    /// examine](Self::has_folder_to_examine), the caller adds the result, or [`Loss::Unknown`].
    pub fn of(sandbox: v1::Sandbox) -> Self {
        let folder = match sandbox.spec.as_ref().filter(|spec| spec.folder.is_some()) {
            None => FolderKind::None,
            Some(spec) if spec.private_folder => FolderKind::Private,
            Some(_) if sandbox.forked_from.is_some() => FolderKind::Fork,
            Some(_) => FolderKind::Synced,
        };

        let mut losses = Vec::new();
        if has_disk(&sandbox) {
            losses.extend(
                sandbox.services.iter().map(|service| Loss::ServiceData(service.name.clone())),
            );
        }
        losses.extend(storage_loss(&sandbox));
        Self { sandbox: Box::new(sandbox), folder, losses }
    }

    /// Returns whether the sandbox's disk has, or may have, the only copy of something.
    pub fn has_work_on_disk(&self) -> bool {
        self.losses.iter().any(Loss::is_on_disk)
    }

    /// Returns whether the sandbox has a copy of a folder that a removal would destroy. One in transit
    /// cannot be started, so it cannot be examined.
    pub fn has_folder_to_examine(&self) -> bool {
        self.folder != FolderKind::None
            && has_disk(&self.sandbox)
            && self.sandbox.transit().is_none()
    }
}

fn storage_loss(sandbox: &v1::Sandbox) -> Option<Loss> {
    match sandbox.lifecycle() {
        Lifecycle::Leaving => Some(Loss::InTransit),
        // The source still has an arriving sandbox, and the removal aborts the move.
        Lifecycle::Arriving => Some(Loss::Relocating),
        state @ (Lifecycle::Moving(..) | Lifecycle::Restoring(_)) if state.is_interrupted() => {
            Some(Loss::Relocating)
        }
        Lifecycle::Lost | Lifecycle::Moving(..) | Lifecycle::Restoring(_) | Lifecycle::Starting => {
            let is_restorable = sandbox.is_lost() && sandboxes::is_protected(sandbox);
            if is_restorable { Some(Loss::Restorable) } else { None }
        }
        Lifecycle::Running
        | Lifecycle::Pausing
        | Lifecycle::Paused(_)
        | Lifecycle::Resuming
        | Lifecycle::FallingAsleep(_)
        | Lifecycle::Asleep(..)
        | Lifecycle::Stopping
        | Lifecycle::Stopped
        | Lifecycle::Failed
        | Lifecycle::Unreachable(_)
        | Lifecycle::Deleting => None,
    }
}

fn has_disk(sandbox: &v1::Sandbox) -> bool {
    !sandbox.is_deleted() && !sandbox.is_lost()
}

/// The result of [`decide`].
#[derive(Debug)]
pub enum Decision<'a> {
    /// Remove the sandbox, and tell the user about [`Facts::losses`].
    Remove(Removal<'a>),
    /// Keep the sandbox, because of these losses.
    Keep(Vec<Loss>),
}

/// The permission to remove a sandbox, which only [`decide`] and [`insist`] give.
#[derive(Debug)]
pub struct Removal<'a> {
    sandbox: &'a v1::Sandbox,
    is_conditional: bool,
    keeps_disk: bool,
}

impl Removal<'_> {
    /// Returns the record that was examined.
    pub fn sandbox(&self) -> &v1::Sandbox {
        self.sandbox
    }

    /// Returns whether the permission covers only the generation of that record.
    pub fn is_conditional(&self) -> bool {
        self.is_conditional
    }

    /// Returns whether the node is asked to keep the sandbox's disk for a day.
    pub fn keeps_disk(&self) -> bool {
        self.keeps_disk
    }
}

/// Decides whether to remove a sandbox.
pub fn decide(facts: &Facts, intent: Intent) -> Decision<'_> {
    let obstacles = facts.losses.iter().filter(|loss| prevents(loss, facts.folder, intent));
    let obstacles: Vec<Loss> = obstacles.cloned().collect();
    if !obstacles.is_empty() {
        return Decision::Keep(obstacles);
    }

    let is_forced = intent == Intent::Forced;
    Decision::Remove(Removal {
        sandbox: &facts.sandbox,
        is_conditional: !is_forced,
        keeps_disk: !is_forced && facts.has_work_on_disk(),
    })
}

/// Permits a removal that nothing may prevent, although the user has not forced it. Unlike
/// [`Intent::Forced`], it leaves the sandbox's work recoverable.
pub fn insist(facts: &Facts) -> Removal<'_> {
    Removal { sandbox: &facts.sandbox, is_conditional: false, keeps_disk: facts.has_work_on_disk() }
}

/// Returns whether a loss prevents a removal. The less directly the user has asked for the removal, the
/// less it may destroy.
fn prevents(loss: &Loss, folder: FolderKind, intent: Intent) -> bool {
    // While the sandbox is in use, no command warns the user of uncommitted or unfetched git work.
    let is_git_work = matches!(loss, Loss::Uncommitted(_) | Loss::Commits(_));
    match (intent, folder) {
        (Intent::Forced, _) => false,
        // A set is removed once its best attempt has been applied, in order to discard the others.
        (Intent::RunSet, _) => false,
        // A service exists only for its owner.
        _ if matches!(loss, Loss::ServiceData(_)) => false,
        // Most sandboxes leave some output that nobody wants, and the disk is kept for the others.
        _ if matches!(loss, Loss::Results(_)) => false,
        // These paths only illustrate another loss, and that one decides.
        _ if matches!(loss, Loss::ChangedFiles(_)) => false,
        // Only the client that drives the move knows which of the two copies counts.
        _ if *loss == Loss::InTransit => true,
        // An operator's change must not make a removal lose what it would otherwise have synced.
        _ if *loss == Loss::LeftProject => true,
        // The removal deletes that checkpoint, and the user has not named it.
        _ if matches!(loss, Loss::Replaced(_)) => true,
        (Intent::Automatic, _) | (_, FolderKind::Private) | (Intent::Prune, FolderKind::Fork) => {
            true
        }
        // Sync has already reported held files and conflicts to the user. An unknown loss does not
        // count either, or a sandbox whose folder is gone could never be pruned.
        (Intent::Prune, _) => !matches!(loss, Loss::Held(_) | Loss::Conflicts | Loss::Unknown(_)),
        // Most forks are made to be discarded.
        (Intent::Requested, FolderKind::Fork) => false,
        // These exist nowhere else, or a later attempt could have synced them.
        (Intent::Requested, _) => is_git_work || matches!(loss, Loss::Unavailable(_)),
    }
}
