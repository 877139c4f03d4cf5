//! The folder on this machine: its files, and the rules by which sync would treat a change to it.

use std::collections::BTreeSet;
use std::path::PathBuf;

use towline_filesync::classes::may_be_secret;
use towline_filesync::decide::{Content, Node, NodeKind};
use towline_filesync::direction::{DirectionRules, SyncDirection};
use towline_filesync::reconcile::{Nodes, PlanContext, Step, below, reconcile};
use towline_filesync::restrictions::Restrictions;
use towline_filesync::tree::{Listing, Root, Scan, read_small};
use towline_filesync::{Kind, TreePath};

use super::changes::{Mode, Version};
use super::merge::LocalFile;
use super::{FILE_BYTES_MAX, ReviewError, Selection, failed};
use crate::folder::layout::Layout;
use crate::ledger::withheld::Withheld;
use crate::paths::ancestors;
use crate::target::SyncTarget;

/// A path and its next version; `None` deletes it.
pub(super) type NewVersion<'a> = (&'a TreePath, Option<&'a Version>);

/// A scan of the folder.
#[derive(Debug)]
pub(super) struct Local {
    pub(super) folder: PathBuf,
    pub(super) root: Root,
    listing: Listing,
    layout: Layout,
    withheld: Withheld,
}

impl Local {
    pub(super) fn scan(target: &SyncTarget, rules: Restrictions) -> Result<Self, ReviewError> {
        let mut root = Root::open(&target.folder).map_err(failed("open", &target.folder))?;
        let mut listing = Listing::default();
        let mut layout = Layout::new(target);
        layout.grafts.attach(&mut root, &rules).map_err(failed("open", &target.folder))?;
        listing.set_restrictions(rules);
        layout.refresh(&root, &mut listing, &|_| true).map_err(failed("list", &target.folder))?;
        let withheld = Withheld::new(target.shared_state());
        Ok(Self { folder: target.folder.clone(), root, listing, layout, withheld })
    }

    pub(super) fn listed(&self) -> &Scan {
        self.listing.scan()
    }

    /// Returns the encoded git layout, with which a guest lists its copy.
    pub(super) fn layout_for_guest(&mut self) -> Vec<u8> {
        self.layout.for_hello()
    }

    /// Returns whether a path is outside of any review: the own files of git and Jujutsu, and
    /// installed packages.
    pub(super) fn is_out_of_scope(&self, path: &TreePath) -> bool {
        path.components().any(|name| name == b".git" || name == b".jj")
            || self.listed().ways.dependencies().contains(path)
    }

    /// Returns the reason that a rule forbids a sandbox to change a path.
    pub(super) fn refusal(&self, path: &TreePath, is_symlink: bool) -> Option<&'static str> {
        let path_rules = &self.listed().ways;
        if path_rules.restrictions().protects(path, is_symlink) {
            Some("the sandbox's policy protects it")
        } else if path_rules.of(path, false) == Some(SyncDirection::Up) {
            Some("it is upload-only")
        } else {
            None
        }
    }

    /// Returns whether the local ignore rules exclude a path. The sandbox's own copy of them may differ.
    pub(super) fn ignores(&mut self, path: &TreePath) -> Result<bool, ReviewError> {
        if self.listed().entries.contains_key(path) {
            return Ok(false);
        }
        // A name that looks like a secret is excluded only from uploads, so its directory is judged
        // instead.
        let judged_path = if may_be_secret(path) { path.parent() } else { Some(path.clone()) };
        let Some(judged_path) = judged_path else { return Ok(self.listed().leaves(path)) };
        let is_excluded = self.listing.is_excluded_if_untracked(&self.root, &judged_path);
        is_excluded.map_err(failed("classify", path.as_path()))
    }

    /// Reads a file or a symlink; `None` if the path is missing or a directory.
    pub(super) fn read(&self, path: &TreePath) -> Result<Option<LocalFile>, ReviewError> {
        let entry = self.root.stat(path).map_err(failed("read", path.as_path()))?;
        let Some(entry) = entry.filter(|entry| entry.kind != Kind::Directory) else {
            return Ok(None);
        };
        if entry.stamp.size > FILE_BYTES_MAX as u64 {
            return Err(ReviewError::Conflict(vec![(path.clone(), "the local file is too large")]));
        }

        let bytes = match entry.kind {
            Kind::Symlink => Some(entry.target().to_vec()),
            _ => read_small(&self.root, path, FILE_BYTES_MAX)
                .map_err(failed("read", path.as_path()))?,
        };
        match bytes {
            Some(bytes) if self.root.is_unchanged(path, &entry) => {
                Ok(Some(LocalFile { version: Version::new(Mode::of(&entry), bytes), entry }))
            }
            _ => Err(ReviewError::Raced(path.clone())),
        }
    }

    /// Fails if a rule forbids one of the changes, or if one is guarded and not accepted.
    pub(super) fn check(
        &self,
        new_versions: &[NewVersion<'_>],
        selection: &Selection,
    ) -> Result<(), ReviewError> {
        let mut held = self.held(new_versions, selection);
        held.extend(new_versions.iter().filter_map(|(path, new)| {
            let is_symlink = new.is_some_and(|version| version.mode == Mode::Symlink);
            Some(((*path).clone(), self.refusal(path, is_symlink)?))
        }));
        if held.is_empty() { Ok(()) } else { Err(ReviewError::Held(held)) }
    }

    /// Returns the changes that sync would hold, by planning them as a sandbox's changes to the
    /// folder as it is now.
    pub(super) fn held(
        &self,
        new_versions: &[NewVersion<'_>],
        selection: &Selection,
    ) -> Vec<(TreePath, &'static str)> {
        let nodes = self.listed().entries.iter().map(|(path, entry)| {
            let what = match entry.kind {
                Kind::Directory => NodeKind::Directory,
                Kind::Symlink => NodeKind::Symlink(entry.target().to_vec()),
                Kind::File => NodeKind::File { content: Content::Base, size: entry.stamp.size },
            };
            (path.clone(), Node { what, mode: entry.mode })
        });
        let before: Nodes = nodes.collect();

        // Build the tree that the folder would have after the changes. It plays the sandbox's part.
        let mut after = before.clone();
        for (path, _) in new_versions {
            if before.get(*path).is_some_and(|node| node.what != NodeKind::Directory) {
                after.remove(*path);
            }
        }
        for (path, new) in new_versions {
            let Some(new) = new else { continue };
            for inside in below(&before, path) {
                after.remove(inside);
            }
            for parent in ancestors(path) {
                if after.get(&parent).is_none_or(|node| node.what != NodeKind::Directory) {
                    after.insert(parent, Node { what: NodeKind::Directory, mode: 0o755 });
                }
            }
            let bytes = new.bytes.as_deref().unwrap_or_default();
            let what = match new.mode {
                Mode::Symlink => NodeKind::Symlink(bytes.to_vec()),
                _ => NodeKind::File { content: Content::Known(new.id), size: bytes.len() as u64 },
            };
            after.insert((*path).clone(), Node { what, mode: new.mode as u32 & 0o777 });
        }

        let context = PlanContext {
            git_locked: false,
            accepted: &|path| selection.accepts(path),
            files: &|| {
                before
                    .iter()
                    .filter(|(path, node)| {
                        node.what != NodeKind::Directory && !self.is_out_of_scope(path)
                    })
                    .count()
            },
            removed: 0,
            kept_by_git: &|_| false,
            ways: &DirectionRules::default(),
            brings_back: None,
            has_worktree: &|_| false,
        };

        let mut steps = reconcile(&before, &before, &after, context);
        self.layout.hooks.hold_changes(
            &mut steps,
            |path| after.get(path).is_some_and(|node| node.what == NodeKind::Directory),
            |path| selection.accepts(path),
        );

        let mut held_paths = Vec::new();
        for (path, _) in new_versions {
            if let Some(Step::Held(held)) = steps.get(*path) {
                held_paths.push(((*path).clone(), held.reason()));
            }
        }
        held_paths
    }

    /// Returns the changes that would turn a local file into a directory, or the reverse, although
    /// it is not deleted.
    pub(super) fn obstacles(
        &self,
        new_versions: &[NewVersion<'_>],
    ) -> Vec<(TreePath, &'static str)> {
        let Scan { entries, left: unlisted, .. } = self.listed();
        let deleted: BTreeSet<_> =
            new_versions.iter().filter(|(_, new)| new.is_none()).map(|(path, _)| *path).collect();

        let mut obstacles = Vec::new();
        for (path, _) in new_versions.iter().filter(|(_, new)| new.is_some()) {
            if ancestors(path).any(|parent| self.remains_as_file(&parent, &deleted)) {
                obstacles.push(((*path).clone(), "one of its parents is not a directory here"));
            } else if below(entries, path).any(|inside| self.remains_as_file(inside, &deleted))
                || below(unlisted, path).next().is_some()
            {
                obstacles.push(((*path).clone(), "it is a directory with other files here"));
            }
        }
        obstacles
    }

    /// Returns whether a path is a local file or symlink that is not among the deleted ones.
    fn remains_as_file(&self, path: &TreePath, deleted: &BTreeSet<&TreePath>) -> bool {
        self.listed().entries.get(path).is_some_and(|entry| entry.kind != Kind::Directory)
            && !deleted.contains(path)
    }

    /// Runs `write`, which changes these paths. If they include ignore rules, the files that are
    /// ignored now stay withheld from all sandboxes.
    pub(super) fn withholding<T>(
        &mut self,
        new_versions: &[NewVersion<'_>],
        write: impl FnOnce(&Self) -> Result<T, ReviewError>,
    ) -> Result<T, ReviewError> {
        let paths = new_versions.iter().map(|(path, _)| *path);
        let rules =
            paths.filter(|path| path.name() == b".gitignore" || self.layout.has_rules_from(path));
        let rules: Vec<TreePath> = rules.cloned().collect();
        if rules.is_empty() {
            return write(self);
        }

        let scan = self.listing.scan();
        let ignored = scan.ignored().chain(scan.ways.dependencies().iter()).cloned();
        let lock = self.withheld.before_change(&rules, ignored)?;
        let result = write(self);
        drop(lock);
        self.withheld.refresh_rules(&self.root)?;
        result
    }
}
