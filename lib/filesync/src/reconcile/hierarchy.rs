//! Makes per-path steps form a valid tree: a directory survives if a child does, and an entry
//! without a parent directory becomes a conflict.
//!
//! Pure. Where the two structures are incompatible, the client's wins.

use std::collections::{BTreeMap, BTreeSet};

use super::{Step, Trees};
use crate::decide::{NodeKind, Side};
use crate::direction::SyncDirection;
use crate::guard::Held;
use crate::path::TreePath;

/// Keeps directories that are to be removed or replaced but in which something survives.
pub(super) fn keep_needed_directories(trees: &Trees<'_>, steps: &mut BTreeMap<TreePath, Step>) {
    let mut needed: BTreeSet<TreePath> = BTreeSet::new();
    let mut needed_remotely: BTreeSet<TreePath> = BTreeSet::new();
    // Directories needed only for one-way paths that were modified at their destination.
    let mut needed_one_sided: BTreeSet<TreePath> = BTreeSet::new();

    // Children come first, so each directory's step sees what survives in it.
    for (path, step) in steps.iter_mut().rev() {
        if needed.contains(path) {
            *step = keep(trees, path, *step);
        } else if needed_one_sided.contains(path) {
            *step = keep_one_sided(trees, path, *step);
        }

        // The guest's deletion is held, but the client has a new entry in the directory.
        if matches!(step, Step::Held(_))
            && needed_remotely.contains(path)
            && let Some(directory) = trees.laptop.get(path)
            && !trees.guest.contains_key(path)
        {
            *step = Step::ToGuest(directory.mode);
        }

        if let (Step::ToGuest(_), Some(parent)) = (&step, path.parent()) {
            needed_remotely.insert(parent);
        }
        if survives(trees, path, *step)
            && let Some(parent) = path.parent()
        {
            let is_one_way = matches!(step, Step::Held(Held::OneWay(_)));
            let needed = if is_one_way { &mut needed_one_sided } else { &mut needed };
            needed.insert(parent);
        }
    }
}

/// Returns the step for a directory that is still needed.
fn keep(trees: &Trees<'_>, path: &TreePath, step: Step) -> Step {
    let laptop_mode = trees.laptop.get(path).map_or(0o755, |node| node.mode);
    let guest_mode = trees.guest.get(path).map_or(0o755, |node| node.mode);
    let is_on_laptop = trees.is_directory(Side::Laptop, path);
    let is_in_guest = trees.is_directory(Side::Guest, path);

    match step {
        Step::RemoveGuest | Step::RemoveLaptop if trees.only_direction(path).is_some() => {
            keep_one_sided(trees, path, step)
        }
        Step::RemoveGuest if is_in_guest => Step::ToLaptop(guest_mode),
        Step::RemoveLaptop if is_on_laptop => Step::ToGuest(laptop_mode),
        Step::ToLaptop(_) if is_on_laptop && !is_in_guest => match trees.only_direction(path) {
            Some(SyncDirection::Down) => Step::Held(Held::OtherHere),
            Some(SyncDirection::Up) | None => Step::Conflict,
        },
        // The directory was deleted or replaced at its destination.
        Step::Held(Held::OneWay(SyncDirection::Up)) if is_on_laptop && !is_in_guest => {
            Step::ToGuest(laptop_mode)
        }
        Step::Held(Held::OneWay(SyncDirection::Down)) if is_in_guest && !is_on_laptop => {
            let is_replaced = trees.laptop.contains_key(path);
            if is_replaced { Step::Held(Held::OtherHere) } else { Step::ToLaptop(guest_mode) }
        }
        other => other,
    }
}

/// Returns the step for a directory that is needed only on the side that has it. The other side's
/// deletion is not propagated.
fn keep_one_sided(trees: &Trees<'_>, path: &TreePath, step: Step) -> Step {
    match step {
        Step::RemoveGuest => Step::Held(Held::OneWay(SyncDirection::Down)),
        Step::RemoveLaptop => Step::Held(Held::OneWay(SyncDirection::Up)),
        Step::ToLaptop(_) => keep(trees, path, step),
        other => other,
    }
}

/// Returns whether the path exists after the step, and so needs its parent directory.
fn survives(trees: &Trees<'_>, path: &TreePath, step: Step) -> bool {
    match step {
        Step::Forget | Step::RemoveGuest | Step::RemoveLaptop => false,
        Step::Adopt
        | Step::ToGuest(_)
        | Step::ToLaptop(_)
        | Step::Mode(_)
        | Step::Compare
        | Step::Conflict => true,
        Step::Held(_) => trees.laptop.contains_key(path) || trees.guest.contains_key(path),
    }
}

/// Walks the tree top-down and applies each directory's [`Rule`] to its descendants.
pub(super) fn apply_ancestor_rules(trees: &Trees<'_>, steps: &mut BTreeMap<TreePath, Step>) {
    // The nearest ancestor that has a rule.
    let mut ancestor: Option<(TreePath, Rule)> = None;
    for (path, step) in steps.iter_mut() {
        if ancestor.as_ref().is_some_and(|(above, _)| !path.is_below(above)) {
            ancestor = None;
        }
        match &ancestor {
            Some((_, rule)) => *step = rule.apply(trees, path, *step),
            None => ancestor = Rule::of(trees, path, *step).map(|rule| (path.clone(), rule)),
        }
    }
}

/// A constraint on all descendants of a path.
#[derive(Debug, Clone, Copy)]
enum Rule {
    /// The client's non-directory stays, so the guest's entries have no parent.
    NoParent,
    /// The laptop's directory stays although the guest replaced it.
    LaptopStays,
    /// The guest's change from or to a directory is held, and so are all descendants.
    AllHeld(Held),
}

impl Rule {
    fn of(trees: &Trees<'_>, path: &TreePath, step: Step) -> Option<Self> {
        let is_laptop_directory = trees.is_directory(Side::Laptop, path);
        let is_guest_directory = trees.is_directory(Side::Guest, path);
        let is_laptop_file = !is_laptop_directory && trees.laptop.contains_key(path);
        match step {
            Step::ToGuest(_) | Step::Conflict if is_guest_directory && is_laptop_file => {
                Some(Self::NoParent)
            }
            Step::Conflict if is_laptop_directory && !is_guest_directory => Some(Self::LaptopStays),
            Step::Held(Held::OneWay(_)) if !trees.laptop.contains_key(path) => None,
            Step::Held(held)
                if is_laptop_directory != is_guest_directory && trees.guest.contains_key(path) =>
            {
                Some(Self::AllHeld(held))
            }
            _ => None,
        }
    }

    fn apply(self, trees: &Trees<'_>, path: &TreePath, step: Step) -> Step {
        match self {
            // The file may turn out to be unchanged, and then nothing conflicts.
            Self::NoParent | Self::LaptopStays if step == Step::Compare => step,
            Self::NoParent => match step {
                Step::ToLaptop(_) | Step::Conflict | Step::Held(_)
                    if trees.guest.contains_key(path) =>
                {
                    let is_directory = trees.guest[path].what == NodeKind::Directory;
                    if is_directory { Step::RemoveGuest } else { Step::Conflict }
                }
                other => other,
            },
            Self::LaptopStays if trees.only_direction(path) == Some(SyncDirection::Down) => {
                Step::Held(Held::OneWay(SyncDirection::Down))
            }
            Self::LaptopStays => match trees.laptop.get(path) {
                Some(node) => Step::ToGuest(node.mode),
                None => step,
            },
            Self::AllHeld(held) => Step::Held(held),
        }
    }
}
