//! Three trees in, one step per path out.
//!
//! Pure. `decide.rs` rules on single paths; here directories are kept where something in them
//! survives, what would have no place is put aside, and what may not reach the laptop is held.
//! Steps come in path order: parents before what is in them.

pub mod groups;
mod one_way;
mod places;
mod region;

use std::collections::BTreeMap;
use std::fmt;

use crate::decide::{Decision, Node, Side, What, decide, may_be_unchanged};
use crate::guard::{self, Held};
use crate::path::TreePath;
use crate::ways::{Way, Ways};

pub use region::{Row, below, region, together};

/// A tree as decisions see it.
pub type Nodes = BTreeMap<TreePath, Node>;

/// What to do about one path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Both sides have the same: it becomes the ancestor.
    Adopt,
    /// Neither side has it: the ancestor goes.
    Forget,
    /// The laptop's version goes to the guest; both get this mode.
    ToGuest(u32),
    /// The guest's version goes to the laptop; both get this mode.
    ToLaptop(u32),
    /// Contents agree; both get this mode.
    Mode(u32),
    /// Remove it from the guest.
    RemoveGuest,
    /// Remove it from the laptop.
    RemoveLaptop,
    /// Both contents must be read; then reconcile again.
    Compare,
    /// The guest's version is kept aside; then the guest gets what the laptop has there, if
    /// anything.
    Conflict,
    /// Nothing moves.
    Held(Held),
}

/// A removal of more than half of at least this many files by the guest is held.
pub const MASS_DELETION_FILES: usize = 100;

/// What a plan must know besides the trees.
#[derive(Clone, Copy)]
pub struct Facts<'a> {
    /// A git command holds a lock on either side.
    pub git_locked: bool,
    /// What the user takes over although it is guarded.
    pub accepted: &'a dyn Fn(&TreePath) -> bool,
    /// Counts the files and links that both sides had when they last agreed, in the whole folder.
    pub files: &'a dyn Fn() -> usize,
    /// Files that the guest has removed from the laptop since its last command ended: a tree that vanishes
    /// slowly vanishes all the same.
    pub removed: usize,
    /// Files that nobody removes by mistake, because git has them. (Who means harm could as well write rubbish
    /// into every file.)
    pub kept_by_git: &'a dyn Fn(&TreePath) -> bool,
    /// What goes one way only.
    pub ways: &'a Ways,
    /// What goes this way only comes back where it was removed.
    pub brings_back: Option<Way>,
    /// Whether both sides have the files of a linked worktree, told the `gitdir` that says where they are.
    pub has_worktree: &'a dyn Fn(&TreePath) -> bool,
}

impl fmt::Debug for Facts<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Facts").field("git_locked", &self.git_locked).finish_non_exhaustive()
    }
}

/// Plans how both sides come to agree. The trees may be the part of the folder's that [`region()`] names.
pub fn reconcile(
    bases: &Nodes,
    laptop: &Nodes,
    guest: &Nodes,
    facts: Facts<'_>,
) -> BTreeMap<TreePath, Step> {
    let trees = Trees { bases, laptop, guest, facts };
    let mut steps: BTreeMap<TreePath, Step> = trees.first_steps();
    hold_mass_deletion(facts, bases, &mut steps);
    places::keep_needed_directories(&trees, &mut steps);
    places::find_places(&trees, &mut steps);
    steps
}

/// The three trees.
struct Trees<'a> {
    bases: &'a Nodes,
    laptop: &'a Nodes,
    guest: &'a Nodes,
    facts: Facts<'a>,
}

impl Trees<'_> {
    fn first_steps(&self) -> BTreeMap<TreePath, Step> {
        let mut steps = BTreeMap::new();
        for path in self.bases.keys().chain(self.laptop.keys()).chain(self.guest.keys()) {
            if !steps.contains_key(path) {
                steps.insert(path.clone(), self.first_step(path));
            }
        }
        steps
    }

    fn first_step(&self, path: &TreePath) -> Step {
        let (base, laptop, guest) =
            (self.bases.get(path), self.laptop.get(path), self.guest.get(path));
        let decision = decide(base, laptop, guest);
        let way = self.way(path);
        if guard::goes_up_only(path) {
            // It never comes down, and not up either where all else only comes down.
            let stays = way == Some(Way::Down) && decision != Decision::Settled;
            let held = Step::Held(Held::OneWay(Way::Down));
            return if stays { held } else { self.up_only(path, decision) };
        }
        let left = way.map_or(Ok(decision), |way| one_way::one_way(self, way, path, decision));
        let decision = match left {
            Ok(decision) => decision,
            Err(held) => return Step::Held(held),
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
            // It does not come, which would tell whether it was changed at all.
            Some(_) if matches!(step, Step::ToLaptop(_)) && may_be_unchanged(base, guest) => {
                Step::Compare
            }
            held => held.map_or(step, Step::Held),
        }
    }

    /// The laptop's version wins always; the guest's never comes down.
    fn up_only(&self, path: &TreePath, decision: Decision) -> Step {
        let laptop = self.laptop.get(path);
        if self.facts.git_locked {
            return Step::Held(Held::GitLocked);
        }
        let is_linked = path.parent().is_some_and(|git| git.name() != b".git");
        match (laptop, decision) {
            // It goes with its linked worktree.
            (Some(_), Decision::RemoveFrom(_)) if is_linked => {
                let accepted = (self.facts.accepted)(path);
                if accepted { Step::RemoveLaptop } else { Step::Held(Held::Git) }
            }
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

    /// Whether the guest's part in this step may not reach the laptop.
    fn held(&self, path: &TreePath, step: Step) -> Option<Held> {
        if self.facts.git_locked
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
        self.guarded(path).filter(|_| !(self.facts.accepted)(path))
    }

    /// Whether the guest's version of a path is guarded.
    fn guarded(&self, path: &TreePath) -> Option<Held> {
        let guest = self.guest.get(path);
        // Git writes it anew every now and then, and says the same.
        let is_renewed =
            path.name() == b"gitdir" && guest.is_some() && self.laptop.contains_key(path);
        let by_name = guard::guarded(path, |directory| self.is_git_directory(directory))
            .filter(|_| !self.is_of_worktree(path))
            .map(|held| if is_renewed { Held::UpOnly } else { held });
        let by_kind = match guest.map(|node| &node.what) {
            Some(What::Symlink(target)) => {
                guard::symlink_held(path, target).or_else(|| self.new_kind_held(path))
            }
            Some(What::File { .. }) => self.new_kind_held(path),
            Some(What::Directory) => None,
            None => guard::dot_git_held(path).filter(|_| !self.is_directory(Side::Laptop, path)),
        };
        by_name.or(by_kind).or_else(|| self.completes_repository(path).then_some(Held::Git))
    }

    /// Returns whether this is a new `objects` beside a `HEAD` on the laptop. The directory was not
    /// guarded without it, so the guest may have written the config that git would then read.
    fn completes_repository(&self, path: &TreePath) -> bool {
        let has_head = |directory: TreePath| {
            let head = directory.join(b"HEAD").ok().and_then(|head| self.laptop.get(&head));
            head.is_some_and(|node| node.what != What::Directory)
        };
        path.name().eq_ignore_ascii_case(b"objects")
            && !self.laptop.contains_key(path)
            && !path.components().any(|name| name == b".git")
            && path.parent().is_some_and(has_head)
    }

    /// A `.git` that is not a directory leads git elsewhere, and a new HEAD makes a directory into
    /// a repository whose config git obeys.
    fn new_kind_held(&self, path: &TreePath) -> Option<Held> {
        let in_git = path.components().any(|name| name == b".git");
        let has_head = self.laptop.contains_key(path) && !self.is_directory(Side::Laptop, path);
        let new_head = !in_git && path.name() == b"HEAD" && !has_head;
        guard::dot_git_held(path).or_else(|| new_head.then_some(Held::Git))
    }

    /// Whether this says how a linked worktree stands that both sides have. The files of others would not
    /// follow.
    fn is_of_worktree(&self, path: &TreePath) -> bool {
        guard::gitdir_of(path).is_some_and(|gitdir| {
            self.laptop.contains_key(&gitdir)
                && self.guest.contains_key(&gitdir)
                && (self.facts.has_worktree)(&gitdir)
        })
    }

    /// Whether the laptop has a bare repository there.
    fn is_git_directory(&self, directory: &TreePath) -> bool {
        let has =
            |name: &[u8]| directory.join(name).is_ok_and(|path| self.laptop.contains_key(&path));
        has(b"HEAD") && has(b"objects")
    }

    /// The only way that a path goes; `None`: both.
    fn way(&self, path: &TreePath) -> Option<Way> {
        if self.facts.ways.is_empty() {
            return None;
        }
        let is_directory = [self.bases, self.laptop, self.guest]
            .iter()
            .any(|tree| tree.get(path).is_some_and(|node| node.what == What::Directory));
        self.facts.ways.of(path, is_directory)
    }

    fn node(&self, side: Side, path: &TreePath) -> Option<&Node> {
        match side {
            Side::Laptop => self.laptop.get(path),
            Side::Guest => self.guest.get(path),
        }
    }

    fn is_directory(&self, side: Side, path: &TreePath) -> bool {
        self.node(side, path).is_some_and(|node| node.what == What::Directory)
    }
}

fn hold_mass_deletion(facts: Facts<'_>, bases: &Nodes, steps: &mut BTreeMap<TreePath, Step>) {
    let is_file =
        |path: &TreePath| bases.get(path).is_some_and(|node| node.what != What::Directory);
    let counts = |(path, step): &(&TreePath, &Step)| {
        **step == Step::RemoveLaptop && is_file(path) && !(facts.kept_by_git)(path)
    };
    let removed = steps.iter().filter(counts).count();
    if removed == 0 || (removed + facts.removed) * 2 < MASS_DELETION_FILES {
        return;
    }
    let (removed, files) = (removed + facts.removed, (facts.files)() + facts.removed);
    if files < MASS_DELETION_FILES || removed * 2 <= files {
        return;
    }
    for (path, step) in steps.iter_mut().filter(|(_, step)| **step == Step::RemoveLaptop) {
        if !(facts.accepted)(path) && !(facts.kept_by_git)(path) {
            *step = Step::Held(Held::MassDeletion);
        }
    }
}

#[cfg(test)]
mod tests;
