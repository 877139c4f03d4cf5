//! Admits the changes to guarded files that ordinary git commands make, if their content is harmless.
//!
//! The guards judge a path by its name, and would split such a command: its refs and working files
//! would arrive, and its configuration would not. An admission lasts for one round, and is valid
//! only for the version that was examined.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use towline_filesync::guard::{self, Held};
use towline_filesync::reconcile::{Step, below};
use towline_filesync::tree::{Exclusion, Scan, read_small};
use towline_filesync::{ContentId, Entry, Kind, TreePath};

use super::snapshot::File;
use super::whole::{Change, Unit};
use crate::engine::Engine;
use crate::error::SyncError;
use crate::git::config::{Circumstances, Config};
use crate::git::worktree::Worktree;
use crate::transfer::link::{Receiver, Sender};

/// Size limit of a file that is examined. A larger one stays held.
const FILE_BYTES_MAX: usize = 256 << 10;

/// Limit on the total size of the files that one round examines.
const ROUND_BYTES_MAX: u64 = 16 << 20;

/// The names of the files that are admitted by their content.
const EXAMINED: [&[u8]; 5] = [b"config", b"config.worktree", b".git", b"gitdir", b"commondir"];

type Steps = BTreeMap<TreePath, Step>;

/// The engine's state for admissions.
#[derive(Debug, Default)]
pub(crate) struct Admissions {
    /// The sandbox's version of each path that this round admits; `None` for a removal.
    admitted: BTreeMap<TreePath, Option<Entry>>,
    /// The sandbox's version of the held files that were examined.
    files: BTreeMap<TreePath, File>,
    /// A cache of parsed configurations, by their content; `None` for a malformed one.
    configs: HashMap<ContentId, Option<Arc<Config>>>,
}

impl Admissions {
    /// Ends the admissions of the last round.
    pub(super) fn expire(&mut self) {
        self.admitted.clear();
    }

    /// Returns whether a path is admitted, given the sandbox's version of it.
    pub(crate) fn admits(&self, path: &TreePath, guest: Option<&Entry>) -> bool {
        self.admitted.get(path).is_some_and(|admitted| match (admitted, guest) {
            (Some(admitted), Some(guest)) => guest.survived_as(admitted),
            (admitted, guest) => admitted.is_none() && guest.is_none(),
        })
    }

    /// Returns the paths that are admitted, given the sandbox's tree.
    pub(crate) fn admitted_paths(&self, guest: &BTreeMap<TreePath, Entry>) -> BTreeSet<TreePath> {
        self.admitted.keys().filter(|path| self.admits(path, guest.get(*path))).cloned().collect()
    }

    /// Returns whether a download differs from the content for which it was admitted. The file is
    /// then examined again.
    pub(crate) fn was_swapped(&mut self, path: &TreePath, content: ContentId) -> bool {
        let differs = self.admitted.contains_key(path)
            && self.files.get(path).is_some_and(|file| ContentId::of(&file.bytes) != content);
        if differs {
            self.files.remove(path);
        }
        differs
    }

    /// Returns the content of the sandbox's version of a held file.
    pub(super) fn text(&self, path: &TreePath) -> Option<&[u8]> {
        self.files.get(path).map(|file| &file.bytes[..])
    }

    fn config(&mut self, text: Bytes) -> Option<Arc<Config>> {
        let cached = self.configs.entry(ContentId::of(&text));
        cached.or_insert_with(|| Config::parse(text).map(Arc::new)).clone()
    }
}

impl Engine {
    /// Finds the repositories and worktrees that the sandbox added or removed, and admits what is
    /// harmless or accepted with them. Returns whether the plan must be made again.
    pub(crate) fn admit_git_changes(
        &mut self,
        steps: &Steps,
        local: &Scan,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<bool, SyncError> {
        let held = steps.iter().filter(|(_, step)| **step == Step::Held(Held::Git));
        let held: Vec<TreePath> = held.map(|(path, _)| path.clone()).collect();

        // An accepted `.git` is not held, but still names the git directory that comes with it.
        let accepted = steps
            .iter()
            .filter(|(path, step)| path.name() == b".git" && matches!(step, Step::ToLaptop(_)))
            .map(|(path, _)| path);
        self.fetch_for_examination(held.iter().chain(accepted), out, incoming)?;

        // The order matters: worktrees, sparse settings and sample hooks are harmless only in a
        // repository whose `config` exists or is already admitted.
        let mut units = self.find_units(steps, local);
        for path in held.iter().filter(|path| path.name() == b"config") {
            if self.is_harmless_config(path, &[], local) {
                self.admit(path);
            }
        }

        self.add_registrations(&mut units, steps, local);
        for unit in &units {
            let admitted: Vec<TreePath> = match unit.change {
                _ if unit.is_accepted => unit.paths(steps).cloned().collect(),
                _ if unit.has_moved => Vec::new(),
                Change::Added => self.harmless_worktree_files(unit, steps, local),
                Change::Removed => self.harmless_removals(unit, steps, local),
            };
            admitted.iter().for_each(|path| self.admit(path));
        }

        for path in &held {
            if self.is_sparse_setting(path, local) || self.is_sample_hook(path, local) {
                self.admit(path);
            }
        }

        self.repositories.units = units;
        Ok(!self.repositories.admissions.admitted.is_empty())
    }

    fn admit(&mut self, path: &TreePath) {
        let version = self.ledger.guest().get(path).cloned();
        self.repositories.admissions.admitted.insert(path.clone(), version);
    }

    fn is_admitted(&self, path: &TreePath) -> bool {
        self.repositories.admissions.admitted.contains_key(path)
    }

    /// Fetches the files that are judged by their content, unless that version was fetched before.
    fn fetch_for_examination<'a>(
        &mut self,
        paths: impl Iterator<Item = &'a TreePath>,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        let admissions = &mut self.repositories.admissions;
        let mut cached_files = std::mem::take(&mut admissions.files);
        let mut to_fetch = Vec::new();
        let mut bytes = 0;
        for path in paths.filter(|path| EXAMINED.contains(&path.name())) {
            let Some(entry) = self.ledger.guest().get(path) else { continue };
            if entry.kind != Kind::File || entry.stamp.size > FILE_BYTES_MAX as u64 {
                continue;
            }

            bytes += entry.stamp.size;
            if bytes > ROUND_BYTES_MAX {
                break;
            }
            match cached_files.remove(path).filter(|file| entry.is_version(&file.entry)) {
                Some(file) => {
                    admissions.files.insert(path.clone(), file);
                }
                None => to_fetch.push((path.clone(), entry.clone())),
            }
        }

        // Only the configurations of unchanged files are worth keeping.
        if !to_fetch.is_empty() || admissions.files.is_empty() {
            admissions.configs.clear();
        }

        let mut fetched = self.fetch_files(&to_fetch, out, incoming)?;
        self.repositories.admissions.files.append(&mut fetched);
        Ok(())
    }

    /// Returns the content of a local file, if it still is the listed version.
    pub(super) fn read_listed(&self, path: &TreePath, local: &Scan) -> Option<Vec<u8>> {
        let listed = local.entries.get(path)?;
        let bytes = read_small(&self.folder.root, path, FILE_BYTES_MAX).ok()??;
        if self.folder.root.is_unchanged(path, listed) { Some(bytes) } else { None }
    }

    /// Returns whether a held `config` is that of a repository, and differs only harmlessly.
    pub(super) fn is_harmless_config(
        &mut self,
        path: &TreePath,
        new_submodules: &[String],
        local: &Scan,
    ) -> bool {
        let Some(directory) = path.parent().filter(is_git_directory) else { return false };
        let is_submodule = directory.name() != b".git";
        let is_new_repository = !local.entries.contains_key(path);
        if is_new_repository && (is_submodule || self.has_ignored(directory.parent(), local)) {
            return false;
        }
        let circumstances = Circumstances { is_new_repository, is_submodule, new_submodules };
        self.changes_harmlessly(path, circumstances, local)
    }

    fn changes_harmlessly(
        &mut self,
        path: &TreePath,
        circumstances: Circumstances<'_>,
        local: &Scan,
    ) -> bool {
        let old = if local.entries.contains_key(path) {
            self.read_listed(path, local)
        } else {
            Some(Vec::new())
        };

        let admissions = &mut self.repositories.admissions;
        let new = admissions.files.get(path).filter(|file| is_private(&file.entry)).cloned();
        let (Some(old), Some(new)) = (old, new) else { return false };

        let old = admissions.config(old.into());
        let new = admissions.config(new.bytes);
        let (Some(old), Some(new)) = (old, new) else { return false };
        old.may_become(&new, circumstances)
    }

    /// Returns whether a directory has ignored paths that would be uploaded if it became, or ceased
    /// to be, a working tree with its own rules. `None` is the folder.
    fn has_ignored(&self, top: Option<TreePath>, local: &Scan) -> bool {
        let Some(top) = top else {
            let is_top_or_outside = Worktree::around(&self.folder.path)
                .is_ok_and(|around| around.is_none_or(|worktree| worktree.top == self.folder.path));
            let keeps_rules = is_top_or_outside && !self.folder.root.ignores_case();
            return !keeps_rules && local.ignored().next().is_some();
        };
        below(&local.left, &top).any(|path| local.left[path] == Exclusion::Ignored)
    }

    /// Returns whether the laptop has a configured repository in this git directory, or gets one.
    fn is_configured(&self, directory: &TreePath, local: &Scan) -> bool {
        is_git_directory(directory)
            && directory.join(b"config").is_ok_and(|config| {
                local.entries.contains_key(&config) || self.is_admitted(&config)
            })
    }

    /// Returns the guarded files of a new linked worktree, if they only connect it with a repository
    /// in the folder.
    fn harmless_worktree_files(&self, unit: &Unit, steps: &Steps, local: &Scan) -> Vec<TreePath> {
        let Some(directory) = &unit.git_directory else { return Vec::new() };
        let points_back = self
            .examined_text(directory, b"gitdir")
            .and_then(|target| self.resolve(target, Some(directory)))
            .is_some_and(|target| target == unit.dot_git);
        let is_harmless = points_back
            && self.examined_text(directory, b"commondir") == Some(b"../..\n")
            && repository_of_worktree(directory).is_some_and(|own| self.is_configured(&own, local))
            && below(&local.entries, directory)
                .all(|path| local.entries[path].kind == Kind::Directory)
            && !self.has_ignored(unit.dot_git.parent(), local);
        if !is_harmless {
            return Vec::new();
        }

        // Admit the files that link the worktree, and those that would not be guarded in a main `.git`.
        let data_files = below(steps, directory).filter(|path| {
            let inside = &path.as_bytes()[directory.as_bytes().len()..];
            let in_main = TreePath::from_bytes(&[b".git", inside].concat());
            matches!(inside, b"/gitdir" | b"/commondir" | b"/locked")
                || in_main.is_ok_and(|path| guard::guarded(&path, |_| false).is_none())
        });
        let mut paths: Vec<TreePath> = data_files
            .chain([directory, &unit.dot_git])
            .cloned()
            .chain(directory.parent())
            .collect();
        paths.retain(|path| {
            !local.entries.contains_key(path)
                && self.ledger.guest().get(path).is_some_and(|entry| entry.kind != Kind::Symlink)
        });
        paths
    }

    /// Returns the sandbox's content of a file in a directory, if it was fetched for examination.
    fn examined_text(&self, directory: &TreePath, name: &[u8]) -> Option<&[u8]> {
        self.repositories.admissions.text(&directory.join(name).ok()?)
    }

    /// Returns the guarded files of a repository or worktree that was removed with its working files.
    fn harmless_removals(&self, unit: &Unit, steps: &Steps, local: &Scan) -> Vec<TreePath> {
        if !unit.has_working_files() || self.has_ignored(unit.dot_git.parent(), local) {
            return Vec::new();
        }

        let guest = self.ledger.guest();
        let mut paths = vec![unit.dot_git.clone()];
        if let Some(directory) = &unit.git_directory
            && !guest.contains_key(directory)
        {
            let git_paths = below(steps, directory).chain(unit.directories(steps));
            paths.extend(git_paths.filter(|path| !guest.contains_key(*path)).cloned());
        }
        paths
    }

    /// Returns whether a held path is the patterns of a sparse checkout, or a `config.worktree` that
    /// differs only harmlessly.
    fn is_sparse_setting(&mut self, path: &TreePath, local: &Scan) -> bool {
        // These would apply to the files outside the folder too.
        if !self.folder.git.grafts.subdirectory().is_empty() {
            return false;
        }

        let is_patterns = path.as_bytes().ends_with(b"/info/sparse-checkout");
        let directory = match path.name() {
            _ if is_patterns => path.parent().and_then(|info| info.parent()),
            b"info" | b"config.worktree" => path.parent(),
            _ => None,
        };
        if !directory.is_some_and(|directory| self.is_checkout(&directory, local)) {
            return false;
        }

        let entries = [local.entries.get(path), self.ledger.guest().get(path)];
        match path.name() {
            b"info" => entries.iter().flatten().all(|entry| entry.kind == Kind::Directory),
            _ if is_patterns => entries.iter().flatten().all(|entry| entry.kind == Kind::File),
            _ => self.changes_harmlessly(path, Circumstances::default(), local),
        }
    }

    /// Returns whether a git directory belongs to a working tree that both sides have, or get.
    fn is_checkout(&self, directory: &TreePath, local: &Scan) -> bool {
        match repository_of_worktree(directory) {
            Some(_) => directory.join(b"gitdir").is_ok_and(|gitdir| {
                self.is_admitted(&gitdir) || self.linked_worktree(&gitdir, local).is_some()
            }),
            None => self.is_configured(directory, local),
        }
    }

    /// Returns whether a held path is one of the inactive hooks that `git init` copies, or their
    /// directory.
    fn is_sample_hook(&self, path: &TreePath, local: &Scan) -> bool {
        let hooks = match self.ledger.guest().get(path).map(|entry| entry.kind) {
            Some(Kind::Directory) => Some(path.clone()),
            Some(Kind::File) if is_sample(path) => path.parent(),
            _ => None,
        };
        let Some(hooks) = hooks.filter(|hooks| hooks.name() == b"hooks") else { return false };
        let Some(dot_git) = hooks.parent().filter(|parent| parent.name() == b".git") else {
            return false;
        };

        let is_new_repository = dot_git
            .join(b"config")
            .is_ok_and(|config| self.is_admitted(&config) && !local.entries.contains_key(&config));
        // An interrupted transfer leaves a nested repository with only some of its sample hooks.
        let is_incomplete = dot_git.depth() > 1 && local.entries.contains_key(&hooks);
        !local.entries.contains_key(path)
            && self.is_configured(&dot_git, local)
            && (is_new_repository || is_incomplete)
            && below(&local.entries, &hooks).all(is_sample)
    }
}

fn is_sample(path: &TreePath) -> bool {
    path.name().ends_with(b".sample")
}

/// Returns whether a path has the place of a repository's or a submodule's git directory, outside of
/// another repository's data and of guarded directories.
pub(super) fn is_git_directory(directory: &TreePath) -> bool {
    directory.join(b"HEAD").is_ok_and(|head| {
        guard::git_directory(&head).as_ref() == Some(directory)
            && guard::guarded(&head, |_| false).is_none()
    })
}

/// For the git directory of a linked worktree, returns that of its repository.
pub(super) fn repository_of_worktree(directory: &TreePath) -> Option<TreePath> {
    let worktrees = directory.parent().filter(|parent| parent.name() == b"worktrees")?;
    worktrees.parent().filter(is_git_directory)
}

/// Returns whether a file's mode lets its owner read it, and no stranger write it.
fn is_private(entry: &Entry) -> bool {
    entry.mode & 0o402 == 0o400
}
