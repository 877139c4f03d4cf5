//! Keeps a repository, submodule or linked worktree whole when a sandbox adds or removes it.
//!
//! Its git directory, its `.git`, its working files and its registration in the superproject form a
//! unit. If one part needs a review, all are held under the name of the `.git`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use towline_filesync::guard::{self, Held};
use towline_filesync::reconcile::{Step, below};
use towline_filesync::tree::Scan;
use towline_filesync::{Entry, Kind, TreePath};

use super::admission::{is_git_directory, repository_of_worktree};
use crate::engine::Engine;
use crate::paths::ancestors;
use crate::plan::RoundMode;

type Steps = BTreeMap<TreePath, Step>;

/// The sandbox's change to a unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Added,
    Removed,
}

/// A repository, submodule or linked worktree that only one side has.
#[derive(Debug)]
pub(crate) struct Unit {
    pub(super) change: Change,
    pub(super) dot_git: TreePath,
    /// The top of the working tree if the other side has nothing in it, and otherwise the `.git`.
    scope: TreePath,
    /// `None` if the `.git` is a file that points to no git directory in the folder.
    pub(super) git_directory: Option<TreePath>,
    /// The superproject's `config`, if it is held only for the URLs of new submodules.
    registration: Option<TreePath>,
    /// Another unit has the same git directory, as after `git worktree move`.
    pub(super) has_moved: bool,
    pub(super) is_accepted: bool,
}

impl Unit {
    pub(super) fn has_working_files(&self) -> bool {
        self.scope != self.dot_git
    }

    fn has_own_git_directory(&self) -> bool {
        self.git_directory.as_ref() == Some(&self.dot_git)
    }

    /// Returns the git directory if it lies apart from `.git`, as for a submodule or linked worktree.
    fn separate_git_directory(&self) -> Option<&TreePath> {
        if self.has_own_git_directory() { None } else { self.git_directory.as_ref() }
    }

    /// Returns a separate git directory and its parents up to the repository's, if they have steps.
    pub(super) fn directories<'a>(&self, steps: &'a Steps) -> impl Iterator<Item = &'a TreePath> {
        let separate = self.separate_git_directory().into_iter();
        let upwards = separate
            .flat_map(|directory| std::iter::once(directory.clone()).chain(ancestors(directory)));
        let inside = upwards.take_while(|path| path.name() != b".git");
        inside.filter_map(|path| steps.get_key_value(&path).map(|(path, _)| path))
    }

    /// Returns the paths of the unit that have steps. The empty directory of a submodule is none of
    /// them: git needs it while the submodule is not checked out.
    pub(super) fn paths<'a>(&'a self, steps: &'a Steps) -> impl Iterator<Item = &'a TreePath> {
        let is_part = self.has_own_git_directory()
            || !self.has_working_files()
            || self.change == Change::Removed;
        let scope =
            if is_part && steps.contains_key(&self.scope) { Some(&self.scope) } else { None };
        let separate = self.separate_git_directory().into_iter();
        scope
            .into_iter()
            .chain(below(steps, &self.scope))
            .chain(separate.flat_map(|directory| below(steps, directory)))
            .chain(self.directories(steps))
            .chain(&self.registration)
    }

    /// Returns whether a path belongs to git, and not to the working files.
    fn is_metadata(&self, path: &TreePath) -> bool {
        *path == self.dot_git
            || path.is_below(&self.dot_git)
            || *path != self.scope && !path.is_below(&self.scope)
    }

    /// For a submodule, returns the `config` of its superproject, and its name there.
    fn registered_as(&self, local: &Scan) -> Option<(TreePath, String)> {
        let directory =
            self.git_directory.as_ref().filter(|directory| directory.name() != b".git")?;
        ancestors(directory).filter(|above| above.name() == b"modules").find_map(|modules| {
            let checkout = modules.parent()?;
            let config =
                repository_of_worktree(&checkout).unwrap_or(checkout).join(b"config").ok()?;
            let name =
                str::from_utf8(&directory.as_bytes()[modules.as_bytes().len() + 1..]).ok()?;
            if local.entries.contains_key(&config) { Some((config, name.to_owned())) } else { None }
        })
    }
}

impl Engine {
    /// Returns the units in a plan, outermost first.
    pub(super) fn find_units(&self, steps: &Steps, local: &Scan) -> Vec<Unit> {
        let dot_gits = steps.iter().filter(|(path, _)| path.name() == b".git");
        let mut units: Vec<Unit> =
            dot_gits.filter_map(|(path, step)| self.unit_at(path, *step, local)).collect();
        units.sort_by(|one, other| one.scope.cmp(&other.scope));

        // Units that share a git directory are the two ends of a move. Accepting one accepts both.
        let mut by_directory: BTreeMap<TreePath, Vec<&mut Unit>> = BTreeMap::new();
        for unit in &mut units {
            if let Some(directory) = unit.git_directory.clone() {
                by_directory.entry(directory).or_default().push(unit);
            }
        }
        for sharing in by_directory.into_values().filter(|sharing| sharing.len() > 1) {
            let is_accepted = sharing.iter().any(|unit| unit.is_accepted);
            for unit in sharing {
                unit.has_moved = true;
                unit.is_accepted = is_accepted;
            }
        }
        units
    }

    fn unit_at(&self, dot_git: &TreePath, step: Step, local: &Scan) -> Option<Unit> {
        if !is_git_directory(dot_git) || local.ways.of(dot_git, true).is_some() {
            return None;
        }

        // An outer repository is not the sandbox's to add or remove.
        if self.folder.git.grafts.checkout_in(dot_git).is_some() {
            return None;
        }

        let was_synced = self.ledger.bases().contains_key(dot_git);
        let (change, entry, other_side) =
            match (local.entries.get(dot_git), self.ledger.guest().get(dot_git)) {
                (None, Some(entry)) if !was_synced => (Change::Added, entry, &local.entries),
                (Some(entry), None) if was_synced => (Change::Removed, entry, self.ledger.guest()),
                _ => return None,
            };
        let git_directory = match (entry.kind, step) {
            (Kind::Directory, _) => Some(dot_git.clone()),
            (_, Step::ToGuest(_) | Step::Compare) => return None,
            _ => self.pointed_to(dot_git, change, local),
        };

        let top = dot_git.parent().filter(|top| below(other_side, top).next().is_none());
        let is_accepted = self.guards.accepts(dot_git)
            || git_directory.as_ref().is_some_and(|directory| self.guards.accepts(directory));
        Some(Unit {
            change,
            dot_git: dot_git.clone(),
            scope: top.unwrap_or_else(|| dot_git.clone()),
            git_directory,
            registration: None,
            has_moved: false,
            is_accepted,
        })
    }

    /// Returns the git directory of a submodule or linked worktree that a `.git` file names.
    fn pointed_to(&self, dot_git: &TreePath, change: Change, local: &Scan) -> Option<TreePath> {
        let (text, listing) = match change {
            Change::Added => {
                (self.repositories.admissions.text(dot_git)?.to_vec(), self.ledger.guest())
            }
            Change::Removed => (self.read_listed(dot_git, local)?, &local.entries),
        };
        let directory = self.resolve(text.strip_prefix(b"gitdir: ")?, dot_git.parent().as_ref())?;
        let is_submodule = directory.name() != b".git" && is_git_directory(&directory);
        let has_head = listing.contains_key(&directory.join(b"HEAD").ok()?);
        if has_head && (is_submodule || repository_of_worktree(&directory).is_some()) {
            Some(directory)
        } else {
            None
        }
    }

    /// Returns the path in the folder that a line names. It is absolute, or relative to a directory
    /// with `..` only at its start, so that no symlink can change its meaning.
    pub(super) fn resolve(&self, line: &[u8], directory: Option<&TreePath>) -> Option<TreePath> {
        let mut rest = line.strip_suffix(b"\n")?;
        // Git would trim or stop at such a character.
        if rest.iter().any(u8::is_ascii_control) || rest.ends_with(b" ") {
            return None;
        }

        let grafts = &self.folder.git.grafts;
        let mut start = grafts.on_disk(directory.map_or(Path::new(""), TreePath::as_path));
        if let Some(after) = rest.strip_prefix(b"/") {
            start = PathBuf::from("/");
            rest = after;
        }
        while let Some(after) = rest.strip_prefix(b"../") {
            start = start.parent()?.to_owned();
            rest = after;
        }
        grafts.in_tree(&start.join(TreePath::from_bytes(rest).ok()?.as_path()))
    }

    /// Adds the `config` of each superproject to its new submodules, if they explain all of its
    /// changes.
    pub(super) fn add_registrations(&mut self, units: &mut [Unit], steps: &Steps, local: &Scan) {
        let mut by_config: BTreeMap<TreePath, (Vec<String>, Vec<&mut Unit>)> = BTreeMap::new();
        for unit in units.iter_mut().filter(|unit| unit.change == Change::Added) {
            if let Some((config, name)) = unit.registered_as(local) {
                let (names, units) = by_config.entry(config).or_default();
                names.push(name);
                units.push(unit);
            }
        }

        for (config, (names, units)) in by_config {
            if steps.get(&config) == Some(&Step::Held(Held::Git))
                && self.is_harmless_config(&config, &names, local)
            {
                for unit in units {
                    unit.registration = Some(config.clone());
                }
            }
        }
    }

    /// Returns whether a path is among the working files of a unit that the user has accepted.
    pub(super) fn is_in_accepted_unit(&self, path: &TreePath) -> bool {
        self.repositories.units.iter().any(|unit| unit.is_accepted && path.is_below(&unit.scope))
    }

    /// Holds each unit of which a part is held. Returns the paths of the others if they must wait,
    /// because git may still be writing them.
    pub(super) fn keep_units_whole(
        &mut self,
        steps: &mut Steps,
        local: &Scan,
        round_mode: RoundMode,
    ) -> Vec<TreePath> {
        let mut postponed = Vec::new();
        for unit in std::mem::take(&mut self.repositories.units) {
            let parts: BTreeSet<TreePath> = unit
                .paths(steps)
                .filter(|path| self.is_changed_with(&unit, path, steps))
                .cloned()
                .collect();
            if !parts.contains(&unit.dot_git) {
                // It is in another unit, which is held or waits.
                continue;
            }

            if parts
                .iter()
                .any(|path| needs_review(&unit, path, steps[path], local.entries.get(path)))
            {
                hold(&unit, parts, steps);
            } else if parts.iter().any(|path| steps[path] == Step::Held(Held::GitLocked)) {
                steps.extend(parts.into_iter().map(|path| (path, Step::Held(Held::GitLocked))));
            } else if round_mode == RoundMode::Live {
                steps.retain(|path, _| !parts.contains(path));
                postponed.extend(parts);
            }
        }
        postponed
    }

    /// Returns whether a path's step belongs to the addition or removal of a unit.
    fn is_changed_with(&self, unit: &Unit, path: &TreePath, steps: &Steps) -> bool {
        let is_shared = unit.registration.as_ref() == Some(path)
            || unit.git_directory.as_ref().is_some_and(|directory| directory.is_below(path))
                && unit.is_metadata(path);
        match steps.get(path) {
            // It was admitted for another unit, which needs it.
            Some(Step::ToLaptop(_)) if is_shared => false,
            None | Some(Step::Adopt | Step::Forget | Step::Compare | Step::RemoveGuest) => false,
            Some(Step::Held(Held::PartOfOperation | Held::OneWay(_))) => false,
            // An upload would restore a part of what the sandbox removed.
            Some(Step::ToGuest(_)) => {
                unit.change == Change::Removed && !self.ledger.guest().contains_key(path)
            }
            Some(_) => true,
        }
    }
}

/// Returns whether a part of a unit keeps the others from syncing.
fn needs_review(unit: &Unit, path: &TreePath, step: Step, local: Option<&Entry>) -> bool {
    // In a repository that the sandbox made itself, working files are held one by one as usual.
    let is_checked_out = unit.change == Change::Removed || !unit.has_own_git_directory();
    match step {
        Step::Held(Held::Git | Held::Tool | Held::Symlink | Held::MassDeletion) => {
            is_checked_out || unit.is_metadata(path)
        }
        // The repository has changed on this machine since the sandbox removed it.
        Step::ToGuest(_) => {
            !unit.is_accepted
                && unit.is_metadata(path)
                && local.is_some_and(|entry| entry.kind == Kind::File)
        }
        _ => false,
    }
}

/// Holds all parts of a unit. Guarded working files keep their own reasons, so that they are listed.
fn hold(unit: &Unit, parts: BTreeSet<TreePath>, steps: &mut Steps) {
    for path in parts {
        let is_listed = matches!(steps[&path], Step::Held(Held::Tool | Held::Symlink))
            && guard::git_directory(&path).is_none();
        if !is_listed {
            steps.insert(path, Step::Held(Held::PartOfOperation));
        }
    }
    steps.insert(unit.dot_git.clone(), Step::Held(Held::Repository));
}
