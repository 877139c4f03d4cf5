//! Three-way reconciliation: turns the base, client and guest trees into one step per path.
//!
//! Pure. `decide.rs` handles single paths. This module then retains directories with surviving
//! children, turns entries without a parent directory into conflicts, and holds changes that must
//! not reach the client. Steps are in path order, parents first.

pub mod groups;
mod hierarchy;
mod mass_deletion;
mod one_way;
mod region;

use std::collections::BTreeMap;
use std::fmt;

use crate::decide::{Decision, Node, NodeKind, Side, decide, may_be_unchanged};
use crate::direction::{DirectionRules, SyncDirection};
use crate::guard::{self, Held};
use crate::names::folds_to;
use crate::path::TreePath;

pub use region::{Row, below, region, zip_trees};

#[doc(hidden)]
pub use crate::compat::aliases::{Facts, together};

/// A tree, reduced to the data that decisions need.
pub type Nodes = BTreeMap<TreePath, Node>;

/// The planned action for one path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Both sides agree: record the version as the base.
    Adopt,
    /// Neither side has the path: drop its base.
    Forget,
    /// Upload the client's version; both sides get this mode.
    ToGuest(u32),
    /// Download the guest's version; both sides get this mode.
    ToLaptop(u32),
    /// Contents agree; both get this mode.
    Mode(u32),
    /// Remove it from the guest.
    RemoveGuest,
    /// Remove it from the laptop.
    RemoveLaptop,
    /// Both contents must be read; then reconcile again.
    Compare,
    /// Save the guest's version as a conflict copy, then replace it with the client's, if any.
    Conflict,
    /// Transfer nothing.
    Held(Held),
}

/// Minimum folder size, in files, at which a deletion of more than half by the guest is held.
pub const MASS_DELETION_FILES: usize = 100;

/// The inputs of a plan other than the trees.
#[derive(Clone, Copy)]
pub struct PlanContext<'a> {
    /// A git command has taken a lock on either side.
    pub git_locked: bool,
    /// Reports whether the user accepted a guarded path.
    pub accepted: &'a dyn Fn(&TreePath) -> bool,
    /// Counts the files and links that the deletion guard protects, in the whole folder.
    pub files: &'a dyn Fn() -> usize,
    /// Files that the guest has deleted from the client since its last command ended, so that a
    /// gradual mass deletion is also detected.
    pub removed: usize,
    /// Reports whether the deletion guard disregards a file, for example because git has a copy.
    /// (A malicious guest could just as well overwrite every file.)
    pub kept_by_git: &'a dyn Fn(&TreePath) -> bool,
    /// The upload-only and download-only rules.
    pub ways: &'a DirectionRules,
    /// One-way paths with this direction are restored if deleted at their destination.
    pub brings_back: Option<SyncDirection>,
    /// Reports whether both sides have the files of the linked worktree with this `gitdir` file.
    pub has_worktree: &'a dyn Fn(&TreePath) -> bool,
}

impl fmt::Debug for PlanContext<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Facts").field("git_locked", &self.git_locked).finish_non_exhaustive()
    }
}

/// Plans the steps that make both sides agree. The trees may be limited to the paths that
/// [`region()`] returns.
pub fn reconcile(
    bases: &Nodes,
    laptop: &Nodes,
    guest: &Nodes,
    context: PlanContext<'_>,
) -> BTreeMap<TreePath, Step> {
    let recorded = Recorded { owner: &|_| None, is_deletion_held: &|_| false };
    reconcile_recorded(bases, laptop, guest, context, recorded)
}

/// The earlier decisions that a plan must respect.
#[doc(hidden)] // internal
#[derive(Clone, Copy)]
pub struct Recorded<'a> {
    /// Returns the side whose version of a one-way path stands, whatever the other side has.
    pub owner: &'a dyn Fn(&TreePath) -> Option<Side>,
    /// Reports whether the user has been told that the deletion of a path is held.
    pub is_deletion_held: &'a dyn Fn(&TreePath) -> bool,
}

impl fmt::Debug for Recorded<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Recorded").finish_non_exhaustive()
    }
}

/// Like [`reconcile()`], for a folder with a record of earlier decisions.
#[doc(hidden)] // internal
pub fn reconcile_recorded(
    bases: &Nodes,
    laptop: &Nodes,
    guest: &Nodes,
    context: PlanContext<'_>,
    recorded: Recorded<'_>,
) -> BTreeMap<TreePath, Step> {
    let trees = Trees { bases, laptop, guest, context, owner: recorded.owner };
    let mut steps = trees.first_steps();
    mass_deletion::hold(&trees, recorded.is_deletion_held, &mut steps);
    hierarchy::keep_needed_directories(&trees, &mut steps);
    hierarchy::apply_ancestor_rules(&trees, &mut steps);
    steps
}

/// Like [`reconcile()`], for trees with dependency directories. `owner` returns the side whose version
/// of an upload-only path stands, whatever the other side has done to it.
#[doc(hidden)] // internal
pub fn reconcile_with_owners(
    bases: &Nodes,
    laptop: &Nodes,
    guest: &Nodes,
    context: PlanContext<'_>,
    owner: &dyn Fn(&TreePath) -> Option<Side>,
) -> BTreeMap<TreePath, Step> {
    let recorded = Recorded { owner, is_deletion_held: &|_| false };
    reconcile_recorded(bases, laptop, guest, context, recorded)
}

/// The three trees.
struct Trees<'a> {
    bases: &'a Nodes,
    laptop: &'a Nodes,
    guest: &'a Nodes,
    context: PlanContext<'a>,
    owner: &'a dyn Fn(&TreePath) -> Option<Side>,
}

impl Trees<'_> {
    fn first_steps(&self) -> BTreeMap<TreePath, Step> {
        let rows = zip_trees(self.bases, self.laptop, self.guest);
        rows.map(|row @ (path, ..)| (path.clone(), self.first_step(row))).collect()
    }

    fn first_step(&self, (path, base, laptop, guest): region::Row<'_, Node, Node, Node>) -> Step {
        let decision = decide(base, laptop, guest);
        let direction = self.only_direction(path);
        if guard::goes_up_only(path) {
            // Never downloaded, and not uploaded either inside a download-only directory.
            if direction == Some(SyncDirection::Down) && decision != Decision::Settled {
                return Step::Held(Held::OneWay(SyncDirection::Down));
            }
            return self.up_only(path, decision);
        }

        let decision = match direction {
            Some(direction) => match one_way::one_way(self, direction, path, decision) {
                Ok(decision) => decision,
                Err(held) => return Step::Held(held),
            },
            None => decision,
        };
        let step = match decision {
            Decision::Settled if laptop.is_some() => Step::Adopt,
            Decision::Settled => Step::Forget,
            Decision::Take(Side::Laptop, mode) => Step::ToGuest(mode),
            Decision::Take(Side::Guest, mode) => Step::ToLaptop(mode),
            Decision::Mode(mode) => Step::Mode(mode),
            Decision::RemoveFrom(Side::Laptop) => Step::RemoveLaptop,
            Decision::RemoveFrom(Side::Guest) => Step::RemoveGuest,
            Decision::Compare => Step::Compare,
            Decision::Conflict => Step::Conflict,
        };

        match self.held(path, step) {
            // A held file is not fetched, so only a comparison shows whether it changed at all.
            Some(_) if matches!(step, Step::ToLaptop(_)) && may_be_unchanged(base, guest) => {
                Step::Compare
            }
            held => held.map_or(step, Step::Held),
        }
    }

    /// Plans an upload-only git file: the client's version always wins.
    fn up_only(&self, path: &TreePath, decision: Decision) -> Step {
        let laptop = self.laptop.get(path);
        if self.context.git_locked {
            return Step::Held(Held::GitLocked);
        }

        let is_linked = path.parent().is_some_and(|git| git.name() != b".git");
        match (laptop, decision) {
            // The index is deleted together with its repository or linked worktree.
            (Some(_), Decision::RemoveFrom(_)) if (self.context.accepted)(path) => {
                Step::RemoveLaptop
            }
            (Some(_), Decision::RemoveFrom(_)) if is_linked => Step::Held(Held::Git),
            (None, Decision::Take(..) | Decision::Compare)
                if is_linked && self.bases.contains_key(path) =>
            {
                Step::RemoveGuest
            }
            (Some(_), Decision::Settled) => Step::Adopt,
            (
                Some(laptop),
                Decision::Take(Side::Laptop, _) | Decision::Conflict | Decision::Compare,
            ) => Step::ToGuest(laptop.mode),
            (Some(laptop), Decision::RemoveFrom(_)) => Step::ToGuest(laptop.mode),
            (None, Decision::RemoveFrom(Side::Guest)) => Step::RemoveGuest,
            (None, Decision::Settled) => Step::Forget,
            (_, Decision::Take(Side::Guest, _) | Decision::Mode(_)) => Step::Held(Held::UpOnly),
            (None, _) => Step::Held(Held::UpOnly),
        }
    }

    /// Returns the reason that this step must not be applied to the client, if any.
    fn held(&self, path: &TreePath, step: Step) -> Option<Held> {
        if self.context.git_locked
            && guard::waits_for_git(path)
            && !matches!(step, Step::Adopt | Step::Forget)
        {
            return Some(Held::GitLocked);
        }

        let laptop_mode = self.laptop.get(path).map(|node| node.mode);
        match step {
            Step::ToLaptop(_) | Step::RemoveLaptop | Step::Conflict => {}
            Step::Mode(mode) if laptop_mode != Some(mode) => {}
            Step::Adopt
            | Step::Forget
            | Step::ToGuest(_)
            | Step::Mode(_)
            | Step::RemoveGuest
            | Step::Compare
            | Step::Held(_) => return None,
        }

        // Only its mode protects annexed content, so root in a sandbox writes through the link unnoticed.
        // That would replace what may be the user's only copy.
        let replaces_annexed = matches!(step, Step::ToLaptop(_) | Step::Conflict)
            && laptop_mode.is_some()
            && guard::annex::is_object(path);

        let held = if replaces_annexed { Held::Git } else { self.guarded(path)? };
        if (self.context.accepted)(path) { None } else { Some(held) }
    }

    /// Returns the reason that the guest's version of a path is guarded, if any.
    fn guarded(&self, path: &TreePath) -> Option<Held> {
        let guest = self.guest.get(path);

        let mut by_name = guard::guarded(path, |directory| self.is_git_directory(Some(directory)));
        if by_name.is_none() && self.is_git_directory(None) {
            by_name = guard::guarded_in_bare_root(path);
        }
        if by_name.is_some() && !self.is_of_worktree(path) {
            // Git periodically rewrites this file with the same content.
            let is_renewed =
                path.name() == b"gitdir" && guest.is_some() && self.laptop.contains_key(path);
            return if is_renewed { Some(Held::UpOnly) } else { by_name };
        }

        let by_kind = match guest.map(|node| &node.what) {
            Some(NodeKind::Symlink(target)) => {
                guard::symlink_held(path, target).or_else(|| self.new_kind_held(path))
            }
            Some(NodeKind::File { .. }) => self.new_kind_held(path),
            Some(NodeKind::Directory) => None,
            None if self.is_directory(Side::Laptop, path) => None,
            None => guard::dot_git_held(path),
        };
        if by_kind.is_none() && self.completes_repository(path) {
            return Some(Held::Git);
        }
        by_kind
    }

    /// Returns whether this is a new `objects` beside a `HEAD` on the laptop. The directory was not
    /// guarded without it, so the guest may have written the config that git would then read.
    fn completes_repository(&self, path: &TreePath) -> bool {
        folds_to(path.name(), b"objects")
            && !self.laptop.contains_key(path)
            && !path.components().any(|name| name == b".git")
            && self
                .laptop_child(path.parent().as_ref(), b"HEAD")
                .is_some_and(|node| node.what != NodeKind::Directory)
    }

    /// Holds a `.git` that is not a directory, which redirects git, and a new `HEAD`, which turns a
    /// directory into a repository whose config git reads.
    fn new_kind_held(&self, path: &TreePath) -> Option<Held> {
        let in_git = path.components().any(|name| name == b".git");
        let has_head = self.laptop.contains_key(path) && !self.is_directory(Side::Laptop, path);
        let is_new_head = !in_git && folds_to(path.name(), b"head") && !has_head;
        if is_new_head { Some(Held::Git) } else { guard::dot_git_held(path) }
    }

    /// Returns whether this is a state file of a linked worktree that both sides have. For any
    /// other worktree, the checked-out files would not be updated to match.
    fn is_of_worktree(&self, path: &TreePath) -> bool {
        guard::gitdir_of(path).is_some_and(|gitdir| {
            self.laptop.contains_key(&gitdir)
                && self.guest.contains_key(&gitdir)
                && (self.context.has_worktree)(&gitdir)
        })
    }

    /// Returns whether this directory is a bare repository on the client.
    fn is_git_directory(&self, directory: Option<&TreePath>) -> bool {
        self.laptop_child(directory, b"HEAD").is_some()
            && self.laptop_child(directory, b"objects").is_some()
    }

    /// Returns the laptop's entry `name` in a directory; `None` stands for the folder's root.
    fn laptop_child(&self, directory: Option<&TreePath>, name: &[u8]) -> Option<&Node> {
        let path = match directory {
            Some(directory) => directory.join(name),
            None => TreePath::from_components(&[name]),
        };
        self.laptop.get(&path.ok()?)
    }

    /// Returns the only direction in which a path syncs; `None` for both.
    fn only_direction(&self, path: &TreePath) -> Option<SyncDirection> {
        if self.context.ways.is_empty() {
            return None;
        }
        let is_directory = [self.bases, self.laptop, self.guest]
            .iter()
            .any(|tree| tree.get(path).is_some_and(|node| node.what == NodeKind::Directory));
        self.context.ways.of(path, is_directory)
    }

    fn node(&self, side: Side, path: &TreePath) -> Option<&Node> {
        match side {
            Side::Laptop => self.laptop.get(path),
            Side::Guest => self.guest.get(path),
        }
    }

    fn is_directory(&self, side: Side, path: &TreePath) -> bool {
        self.node(side, path).is_some_and(|node| node.what == NodeKind::Directory)
    }
}

#[cfg(test)]
mod tests;
