//! An incrementally updated scan.
//!
//! The paths to rescan come from an exact watcher (`watch.rs`), or from a comparison with the disk
//! (`compare.rs`). A change to the rules or a lost event triggers a full rescan, so the result equals
//! that of a new scan. The exception is a refresh from hints alone (`hints.rs`).

mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Bound;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;

use rustix::fs::{self as sys, Mode};
use rustix::io::Errno;

use super::compare::differences;
use super::hints::{HintSource, Hints};
use super::rule_files::{rules, track};
use super::scan::{DIRECTORY, Exclusion, NOTHING, RULE_FILES, UNREADABLE, Walk, differ};
use super::watch::{DirtyPaths, Extent, Watch};
use super::{Root, Scan, ScanOptions};
use crate::classes::{Class, Rules, is_never_synced};
use crate::content::ContentId;
use crate::entry::{Entry, Kind};
use crate::guard::goes_up_only;
use crate::layout::{GitLayout, plain_worktree};
use crate::names::fold;
use crate::path::TreePath;
use crate::restrictions::Restrictions;

pub use verify::{differ_visibly, differing_paths, digest};

/// The latest known state of a tree.
#[derive(Debug, Default)]
pub struct Listing {
    scan: Scan,
    state: Option<ScanState>,
    layout: Option<Arc<GitLayout>>,
    restrictions: Restrictions,
    /// Paths that are hidden in addition to those of the policy.
    hidden: Vec<TreePath>,
    /// Changed paths that `refresh` has not returned yet.
    changed: BTreeSet<TreePath>,
    /// [`Self::invalidate`] was called since the last refresh.
    is_invalidated: bool,
    /// The next refresh must not rely on the watcher.
    must_scan: bool,
    /// The last refresh rescanned only the paths that hints named.
    is_from_hints: bool,
    /// The watcher of an adopted tree, until the first refresh loads its rules.
    adopted: Option<Watch>,
    /// If set, they take the place of an exact watcher.
    hints: Option<Hints>,
}

/// The way in which a listing learns of changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Watching {
    /// A watcher reports every change in time for the next refresh.
    Exact,
    /// A watcher reports most changes, soon.
    Hints,
    /// Some or all directories are unwatched, so every refresh scans.
    Unwatched,
}

/// The state needed for an incremental rescan.
#[derive(Debug)]
struct ScanState {
    births: Vec<[u8; 16]>,
    git: bool,
    secrets_stay: bool,
    excludes: Vec<u8>,
    composes: bool,
    layout: Option<Arc<GitLayout>>,
    rules: Rules,
    /// The versions of git's indexes and exclude files before they were read.
    git_files: Vec<(TreePath, Option<Entry>)>,
    /// `None` without an exact watcher.
    watch: Option<Watch>,
    /// Files modified so shortly before the scan that a later change could leave the same stamp.
    racy: Vec<TreePath>,
}

impl Listing {
    /// Creates an empty listing that uses hints; `None`: an exact watcher, if the system has one.
    pub fn with_hints(source: Option<HintSource>) -> Self {
        Self { hints: source.map(Hints::new), ..Self::default() }
    }

    /// Forgets everything but the source of hints.
    pub fn clear(&mut self) {
        *self = Self { hints: self.hints.take(), ..Self::default() };
    }

    /// Watches a tree whose entries are known, without scanning it. Nothing may have changed the
    /// tree since it was written, and nothing may change it during this call.
    pub fn adopt(root: &Root, entries: BTreeMap<TreePath, Entry>) -> io::Result<Self> {
        let mut adopted = Watch::new(root);
        if let Some(watch) = &mut adopted {
            let top = root.canonical_path()?;
            watch.add_at(None, &top);
            for (path, _) in entries.iter().filter(|(_, entry)| entry.kind == Kind::Directory) {
                watch.add_at(Some(path), &top.join(path.as_path()));
            }
        }
        Ok(Self { scan: Scan { entries, ..Scan::default() }, adopted, ..Self::default() })
    }

    /// Returns the current scan.
    pub fn scan(&self) -> &Scan {
        &self.scan
    }

    /// Sets the git working trees for the next refresh; `None`: one repository, at the root.
    pub fn set_layout(&mut self, layout: Option<Arc<GitLayout>>) {
        self.layout = layout;
    }

    /// Returns the file rules of the sandbox's policy.
    pub fn restrictions(&self) -> &Restrictions {
        &self.restrictions
    }

    /// Sets the file rules for the next refresh.
    pub fn set_restrictions(&mut self, restrictions: Restrictions) {
        self.restrictions = restrictions;
    }

    /// Hides these paths and their content from the next refresh on, as a policy can.
    #[doc(hidden)] // internal
    pub fn set_hidden(&mut self, paths: Vec<TreePath>) {
        self.hidden = paths;
    }

    /// Returns a descriptor that becomes readable on a change; `None` without a watcher.
    pub fn descriptor(&self) -> Option<OwnedFd> {
        if let Some(hints) = &self.hints {
            return hints.descriptor();
        }
        let watch = self.state.as_ref().map_or(&self.adopted, |state| &state.watch);
        watch.as_ref()?.descriptor().ok()
    }

    /// Returns whether some or all directories are unwatched.
    pub fn watcher_degraded(&self) -> bool {
        self.state.is_some() && self.watching() == Watching::Unwatched
    }

    /// Returns how changes are noticed since the last refresh.
    pub fn watching(&self) -> Watching {
        let watch = self.state.as_ref().and_then(|state| state.watch.as_ref());
        match (&self.hints, watch) {
            (Some(hints), _) if hints.is_running() => Watching::Hints,
            (None, Some(watch)) if !watch.watcher_degraded() => Watching::Exact,
            _ => Watching::Unwatched,
        }
    }

    /// Returns whether the last refresh relied on hints, and so may have missed changes.
    pub fn is_from_hints(&self) -> bool {
        self.is_from_hints
    }

    /// Makes the next refresh look at every path, whatever the watcher reports.
    pub fn request_scan(&mut self) {
        self.must_scan = true;
    }

    /// Makes the next refresh look at every path, unless the watcher is exact.
    pub fn distrust_hints(&mut self) {
        self.must_scan |= self.hints.is_some();
    }

    /// Records an entry that the caller has observed.
    pub fn record(&mut self, path: &TreePath, entry: Option<&Entry>) {
        match entry {
            Some(entry) => self.scan.entries.insert(path.clone(), entry.clone()),
            None => self.scan.entries.remove(path),
        };
        self.scan.linked.remove(path);
        self.scan.lost_metadata.remove(path);
    }

    /// Makes the next refresh find what a watcher can miss, such as a write through another hard
    /// link. It also retries a watcher that has failed.
    pub fn invalidate(&mut self) {
        self.is_invalidated = true;
        self.distrust_hints();
    }

    /// Explains why a path is not listed; `None` if it is listed or does not exist.
    pub fn exclusion_reason(&mut self, root: &Root, path: &TreePath) -> io::Result<Option<String>> {
        let lineage = with_ancestors(Some(path.clone()));
        let Some(topmost) = lineage.iter().rev().find(|path| self.scan.left.contains_key(*path))
        else {
            if is_never_synced(path) && root.exists(path)? {
                return Ok(Some(
                    "it is a lock, a temporary file, or one of Towline's own files".to_owned(),
                ));
            }
            return Ok(None);
        };

        let above = if topmost == path { String::new() } else { format!("{topmost}: ") };
        let why = match &self.scan.left[topmost] {
            Exclusion::Secret => "it looks like a secret".to_owned(),
            Exclusion::GitLock => "it is a git lock file".to_owned(),
            Exclusion::Unfit(reason) => reason.clone(),
            Exclusion::Ignored => {
                self.rule_of(root, topmost)?.unwrap_or_else(|| "it is ignored".into())
            }
        };
        Ok(Some(above + &why))
    }

    fn rule_of(&mut self, root: &Root, path: &TreePath) -> io::Result<Option<String>> {
        let is_directory = root.stat(path)?.is_some_and(|entry| entry.kind == Kind::Directory);
        let rule = self.query_rules(root, path, |rules| rules.ignoring(path, is_directory))?;
        Ok(rule.flatten().map(|rule| format!("ignored by {rule}")))
    }

    /// Returns whether a `.towignore` explicitly includes a path.
    pub fn lets_through(&mut self, root: &Root, path: &TreePath) -> io::Result<bool> {
        let is_directory = root.stat(path)?.is_some_and(|entry| entry.kind == Kind::Directory);
        let is_included =
            self.query_rules(root, path, |rules| rules.lets_through(path, is_directory))?;
        Ok(is_included.unwrap_or(false))
    }

    /// Returns whether a path would be excluded if git did not track it. A missing path counts as a
    /// file.
    pub fn is_excluded_if_untracked(&mut self, root: &Root, path: &TreePath) -> io::Result<bool> {
        let is_directory =
            self.scan.entries.get(path).is_some_and(|entry| entry.kind == Kind::Directory);
        let class =
            self.query_rules(root, path, |rules| rules.class_untracked(path, is_directory))?;
        Ok(class != Some(Class::Sync))
    }

    /// Evaluates a query against the rules in effect at a path; `None` before the first scan.
    pub(super) fn query_rules<T>(
        &mut self,
        root: &Root,
        path: &TreePath,
        ask: impl FnOnce(&Rules) -> T,
    ) -> io::Result<Option<T>> {
        let Some(state) = &mut self.state else { return Ok(None) };
        let rules = &mut state.rules;
        let mut walk = Walk {
            root,
            rules,
            keep: &|_| false,
            scan: &mut self.scan,
            watch: None,
            skips: NOTHING,
        };
        let directories = with_ancestors(path.parent());

        // Load the rule files from the root down to the path's directory.
        walk.enter(None, false, |_| true)?;
        for directory in directories.iter().rev() {
            let ignored = walk.rules.class_untracked(directory, true) == Class::Ignored;
            walk.enter(Some(directory), ignored, |_| true)?;
        }

        let answer = ask(walk.rules);
        for _ in 0..=directories.len() {
            walk.rules.leave();
        }
        Ok(Some(answer))
    }

    /// Caches a file's content hash until it changes. The hash is dropped if the file changed since
    /// it was listed.
    pub fn learn(&mut self, root: &Root, path: &TreePath, content: Option<ContentId>) {
        if let Some(entry) = self.scan.entries.get_mut(path) {
            let is_valid = content.is_some() && root.is_unchanged(path, entry);
            entry.learn(if is_valid { content } else { None });
        }
    }

    /// Rescans the paths that may have changed and returns those that did. For `keep`, see
    /// [`super::scan()`].
    pub fn refresh(
        &mut self,
        root: &Root,
        options: ScanOptions<'_>,
        keep: &dyn Fn(&TreePath) -> bool,
    ) -> io::Result<BTreeSet<TreePath>> {
        // An adopted tree has its entries already, and needs only its rules.
        if let Some(watch) = self.adopted.take() {
            let git_files = self.git_files(root);
            let mut rules = self.load_rules(root, options)?;
            Walk {
                root,
                rules: &mut rules,
                keep,
                scan: &mut self.scan,
                watch: None,
                skips: NOTHING,
            }
            .enter(None, false, |_| true)?;
            rules.leave();
            self.set_state(root, options, rules, git_files, Some(watch))?;

            // The entries are those of the folder alone.
            self.must_scan |= !root.grafts.is_empty();
        }

        // An incremental scan is possible only if everything that classifies paths is as it was.
        let mut before = self.state.take();
        self.is_from_hints = false;
        if let Some(state) = &mut before
            && state.layout == self.layout
            && *state.rules.directions().restrictions() == self.restrictions
            && state.rules.directions().hidden() == self.hidden
            && state.is_of(root, options)?
            && let Some(mut dirty) = self.take_dirty(root, state)
            && self.incremental_scan(
                root,
                state,
                keep,
                self.add_changed_hard_links(root, &mut dirty),
            )?
        {
            self.state = before;
        } else {
            // Reuse the inotify instance, because a caller may be polling its descriptor.
            let mut watch = before.and_then(|state| state.watch).and_then(Watch::cleared);
            if watch.is_none() && self.hints.is_none() {
                watch = Watch::new(root);
            }
            if let Some(hints) = &mut self.hints {
                hints.follow(root);
                hints.take_dirty(&self.scan);
            }
            self.is_from_hints = false;
            self.full_scan(root, options, keep, watch)?;
        }

        if let Some(hints) = &self.hints {
            hints.ignore_as(&self.scan);
        }
        self.is_invalidated = false;
        self.must_scan = false;
        Ok(std::mem::take(&mut self.changed))
    }

    /// Returns the paths to rescan; `None` if a full scan is needed.
    fn take_dirty(&mut self, root: &Root, state: &mut ScanState) -> Option<DirtyPaths> {
        let dirty = match &mut state.watch {
            Some(watch) if !watch.watcher_degraded() => {
                // The events are consumed even if they are not used.
                let reported = watch.take_dirty()?;
                if self.must_scan {
                    return None;
                }
                in_all_spellings(root, &self.scan, reported)
            }
            _ => self.take_unwatched(root, state)?,
        };
        state.widen(dirty)
    }

    /// Like [`Self::take_dirty`], for a tree without an exact watcher.
    fn take_unwatched(&mut self, root: &Root, state: &mut ScanState) -> Option<DirtyPaths> {
        // Only the client compares its listing with the disk.
        if !state.secrets_stay {
            return None;
        }
        // After an invalidation, a full scan gives an exact watcher another chance.
        if self.is_invalidated
            && self.hints.is_none()
            && (state.watch.is_some() || Watch::new(root).is_some())
        {
            return None;
        }

        // Consume the pending events and hints before looking at the disk.
        if let Some(watch) = &mut state.watch {
            watch.take_dirty();
        }
        if self.is_invalidated
            && let Some(hints) = &mut self.hints
        {
            hints.follow(root);
        }
        let hinted = self.hints.as_ref().and_then(|hints| hints.take_dirty(&self.scan));
        root.forget_directories();

        // A change to an index or an exclude file can affect any path, so hints do not suffice then.
        let mut dirty = DirtyPaths::new();
        for (path, before) in &mut state.git_files {
            let now = root.stat(path).ok().flatten();
            if differ(before.as_ref(), now.as_ref()) {
                dirty.insert(path.clone(), Extent::Entry);
            }
            *before = now;
        }

        if !self.must_scan
            && dirty.is_empty()
            && let Some(hinted) = hinted
        {
            self.is_from_hints = true;
            return Some(in_all_spellings(root, &self.scan, hinted));
        }
        dirty.extend(differences(root, &self.scan)?);
        Some(dirty)
    }

    /// Stats the indexes and exclude files of the working trees.
    fn git_files(&self, root: &Root) -> Vec<(TreePath, Option<Entry>)> {
        let plain = [plain_worktree()];
        let worktrees = self.layout.as_ref().map_or(&plain[..], |layout| &layout.worktrees[..]);
        let files = worktrees.iter().flat_map(|worktree| [&worktree.index, &worktree.exclude]);
        let paths = files.filter_map(|file| TreePath::from_bytes(file).ok());
        paths.map(|path| (path.clone(), root.stat(&path).ok().flatten())).collect()
    }

    /// Adds files that were modified through an unwatched hard link.
    fn add_changed_hard_links<'a>(&self, root: &Root, dirty: &'a mut DirtyPaths) -> &'a DirtyPaths {
        if !self.is_invalidated || self.hints.is_some() {
            return dirty;
        }
        for path in self.scan.linked.keys() {
            let now = root.stat(path).ok().flatten();
            if differ(self.scan.entries.get(path), now.as_ref()) {
                dirty.entry(path.clone()).or_insert(Extent::Entry);
            }
        }
        dirty
    }

    fn full_scan(
        &mut self,
        root: &Root,
        options: ScanOptions<'_>,
        keep: &dyn Fn(&TreePath) -> bool,
        mut watch: Option<Watch>,
    ) -> io::Result<()> {
        root.forget_directories();
        let git_files = self.git_files(root);
        let mut scan = Scan::default();
        let mut rules = self.load_rules(root, options)?;
        let watched = watch.as_mut();
        Walk { root, rules: &mut rules, keep, scan: &mut scan, watch: watched, skips: NOTHING }
            .walk_all()?;

        // Rebuild the map: incremental insertion leaves B-tree nodes half empty.
        scan.entries = scan.entries.into_iter().collect();
        let before = std::mem::replace(&mut self.scan, scan).entries;
        self.changed.append(&mut differing_paths(&before, &self.scan.entries, differ));
        self.set_state(root, options, rules, git_files, watch)
    }

    fn load_rules(&self, root: &Root, options: ScanOptions<'_>) -> io::Result<Rules> {
        let mut rules = rules(root, options, self.layout.as_deref())?;
        rules.set_restrictions(self.restrictions.clone(), self.hidden.clone());
        Ok(rules)
    }

    /// Makes the current scan the base of incremental ones.
    fn set_state(
        &mut self,
        root: &Root,
        options: ScanOptions<'_>,
        rules: Rules,
        git_files: Vec<(TreePath, Option<Entry>)>,
        watch: Option<Watch>,
    ) -> io::Result<()> {
        let racy = self.scan.entries.iter().filter(|(_, entry)| entry.racy);
        self.state = Some(ScanState {
            births: root.births()?,
            git: options.git,
            secrets_stay: options.secrets_stay,
            excludes: options.excludes.to_vec(),
            composes: root.composes(),
            layout: self.layout.clone(),
            rules,
            git_files,
            watch,
            racy: racy.map(|(path, _)| path.clone()).collect(),
        });
        Ok(())
    }

    /// Rescans only these paths. Returns false if a full scan is needed.
    fn incremental_scan(
        &mut self,
        root: &Root,
        state: &mut ScanState,
        keep: &dyn Fn(&TreePath) -> bool,
        dirty: &DirtyPaths,
    ) -> io::Result<bool> {
        let has_index_changed = dirty.keys().any(goes_up_only)
            || state.rules.index_files().any(|file| touches(dirty, file));
        let tracking_changes =
            if has_index_changed { track(root, &mut state.rules) } else { Vec::new() };

        let ScanState { rules, watch, racy, .. } = state;
        let walk =
            Walk { root, rules, keep, scan: &mut self.scan, watch: watch.as_mut(), skips: NOTHING };
        let changed = &mut self.changed;
        let mut rescanner = Rescan { walk, at: None, changed };
        let mut rescanned_subtree: Option<&TreePath> = None;
        for (path, extent) in dirty {
            if rescanned_subtree.is_some_and(|above| path.is_below(above)) {
                continue;
            }
            if rescanner.rescan(path, *extent)? == Extent::Subtree {
                rescanned_subtree = Some(path);
            }
        }

        for path in rescanner.other_hard_links() {
            rescanner.rescan(&path, Extent::Entry)?;
        }
        rescanner.leave();

        // Whether a directory has only ignored paths depends on its children.
        for directory in dirty.keys().filter_map(TreePath::parent).collect::<BTreeSet<_>>() {
            let has_only_excluded = self.scan.has_only_excluded(&directory);
            if let Some(entry) = self.scan.entries.get_mut(&directory)
                && entry.only_ignored != has_only_excluded
            {
                entry.only_ignored = has_only_excluded;
                changed.insert(directory);
            }
        }
        *racy = changed
            .iter()
            .filter(|path| self.scan.entries.get(*path).is_some_and(|entry| entry.racy))
            .cloned()
            .collect();

        // An index change can include or exclude a path that the rules ignore.
        let needs_full_scan = tracking_changes.iter().any(|(path, is_tracked)| {
            *is_tracked != self.scan.entries.contains_key(path) && !self.scan.ways.hides(path)
        });
        Ok(!needs_full_scan)
    }
}

impl ScanState {
    fn is_of(&self, root: &Root, options: ScanOptions<'_>) -> io::Result<bool> {
        let Self { git, secrets_stay, excludes, .. } = self;
        let before = ScanOptions { git: *git, secrets_stay: *secrets_stay, excludes };
        Ok(before == options && self.composes == root.composes() && self.births == root.births()?)
    }

    /// Adds the racy paths and the scopes of changed rules; `None` if a full scan is needed.
    fn widen(&mut self, mut dirty: DirtyPaths) -> Option<DirtyPaths> {
        for path in std::mem::take(&mut self.racy) {
            dirty.entry(path).or_insert(Extent::Entry);
        }
        if dirty.keys().any(|path| path.as_bytes() == b".git")
            || self.rules.exclude_files().any(|file| touches(&dirty, file))
        {
            return None;
        }

        let mut rule_scopes = Vec::new();
        for path in dirty.keys() {
            if RULE_FILES.contains(&path.name()) {
                rule_scopes.push(path.parent()?);
            }
        }
        dirty.extend(rule_scopes.into_iter().map(|directory| (directory, Extent::Subtree)));
        Some(dirty)
    }
}

/// Rescans individual paths of a tree.
struct Rescan<'a> {
    walk: Walk<'a>,
    /// The directory whose rules are loaded, and its number of levels.
    at: Option<(Option<TreePath>, OwnedFd, usize)>,
    changed: &'a mut BTreeSet<TreePath>,
}

impl Rescan<'_> {
    /// Returns the other hard links of the modified files. A file that had only one name when it was
    /// listed may be among them, because a new link causes no event for the old name.
    fn other_hard_links(&self) -> Vec<TreePath> {
        let linked = &self.walk.scan.linked;
        let edited: BTreeSet<u64> =
            self.changed.iter().filter_map(|path| linked.get(path)).copied().collect();
        if edited.is_empty() {
            return Vec::new();
        }
        let others = self.walk.scan.entries.iter().filter(|(path, entry)| {
            entry.kind == Kind::File
                && edited.contains(&entry.stamp.inode)
                && !self.changed.contains(*path)
        });
        others.map(|(path, _)| path.clone()).collect()
    }

    /// Rescans a path and returns the extent that was covered.
    fn rescan(&mut self, path: &TreePath, extent: Extent) -> io::Result<Extent> {
        let parent = path.parent();
        if self.at.as_ref().is_none_or(|(at, ..)| *at != parent) {
            self.enter(parent.as_ref())?;
        }

        let root = self.walk.root;
        let is_spelled_so = !root.may_fold() || root.exists(path).unwrap_or(true);
        let directory = if is_spelled_so {
            self.at.as_ref().map(|(_, directory, _)| directory.as_fd())
        } else {
            None
        };

        if extent == Extent::Entry
            && let Some(directory) = directory
            && let Some(before) = self.walk.scan.entries.get(path)
            && before.kind == Kind::Directory
            && let Ok(current) = root.stat_in(directory, path)
            && let Some(now) = current.entry
            && (now.kind, now.mode, now.stamp.inode)
                == (Kind::Directory, before.mode, before.stamp.inode)
            && !self.walk.scan.is_unfit(path)
            && self.walk.lost_metadata(path, &current.stat).as_ref()
                == self.walk.scan.lost_metadata.get(path)
        {
            // The directory's content has its own watch.
            return Ok(Extent::Entry);
        }

        // Forget everything about the subtree, scan it again, and compare the result with the old
        // entries.
        if let Some(watch) = &mut self.walk.watch {
            watch.forget(path);
        }
        take_all(&mut self.walk.scan.left, path);
        take_all(&mut self.walk.scan.linked, path);
        take_all(&mut self.walk.scan.lost_metadata, path);
        take_all(&mut self.walk.scan.ignored_directories, path);
        take_all(&mut self.walk.scan.clutter, path);
        let mut before = take_all(&mut self.walk.scan.entries, path);

        // A scan that fails has changed the listing too, so its error is returned last.
        let result = directory
            .map(|directory| self.walk.name(parent.as_ref(), directory, path.name()))
            .transpose();
        for (path, now) in subtree(&self.walk.scan.entries, path) {
            // A mark is never removed: a path that is scanned twice equals itself the second time.
            if differ(before.remove(path).as_ref(), Some(now)) {
                self.changed.insert(path.clone());
            }
        }
        self.changed.extend(before.into_keys());
        result.map(|_| Extent::Subtree)
    }

    /// Loads the rules of a directory and its ancestors. Loads nothing if one of them is no longer
    /// a synced directory.
    fn enter(&mut self, to: Option<&TreePath>) -> io::Result<()> {
        self.leave();
        let mut fd = sys::openat(&self.walk.root.fd, c".", DIRECTORY, Mode::empty())?;
        self.walk.enter(None, false, |_| true)?;
        let mut levels = 1;

        for directory in with_ancestors(to.cloned()).iter().rev() {
            let class = self.walk.rules.class(directory, true);
            let ignored = class == Class::Ignored;
            let is_excluded =
                class == Class::Never || ignored && !self.walk.rules.tracks_below(directory);
            let (parent, name) = self.walk.root.locate(fd.as_fd(), directory);
            let next = sys::openat(parent, name, DIRECTORY, Mode::empty());
            if matches!(next, Err(Errno::ACCESS)) {
                self.walk.unfit(directory.clone(), UNREADABLE);
            }
            match next {
                Ok(next) if !is_excluded => fd = next,
                _ => {
                    for _ in 0..levels {
                        self.walk.rules.leave();
                    }
                    return Ok(());
                }
            }
            self.walk.enter(Some(directory), ignored, |_| true)?;
            levels += 1;
        }
        self.at = Some((to.cloned(), fd, levels));
        Ok(())
    }

    fn leave(&mut self) {
        if let Some((_, _, levels)) = self.at.take() {
            for _ in 0..levels {
                self.walk.rules.leave();
            }
        }
    }
}

/// Returns a path and its ancestors, innermost first; none for the root.
fn with_ancestors(path: Option<TreePath>) -> Vec<TreePath> {
    std::iter::successors(path, TreePath::parent).collect()
}

/// Adds the paths that the dirty ones may stand for. An event has the spelling that a program used,
/// which may be neither the one that was listed nor the one that is listed now.
fn in_all_spellings(root: &Root, scan: &Scan, mut dirty: DirtyPaths) -> DirtyPaths {
    if !root.may_fold() {
        return dirty;
    }

    // The cached directories are dropped after the events were taken, so that none predates them.
    root.forget_directories();
    let mut directories: BTreeMap<Option<TreePath>, BTreeMap<String, Extent>> = BTreeMap::new();
    for (path, extent) in &dirty {
        let names = directories.entry(path.parent()).or_default();
        let widest = names.entry(fold(path.name())).or_insert(*extent);
        *widest = (*extent).max(*widest);
    }

    for (directory, names) in directories {
        let directory = directory.as_ref();
        let before = children(&scan.entries, directory)
            .chain(children(&scan.left, directory))
            .chain(children(&scan.clutter, directory));
        for path in before.chain(root.children(directory)) {
            if let Some(extent) = names.get(&fold(path.name())) {
                let widest = dirty.entry(path).or_insert(*extent);
                *widest = (*extent).max(*widest);
            }
        }
    }
    dirty
}

/// Returns the paths directly in a directory; `None` is the root.
fn children<'a, T>(
    tree: &'a BTreeMap<TreePath, T>,
    directory: Option<&'a TreePath>,
) -> impl Iterator<Item = TreePath> {
    let depth = directory.map_or(0, TreePath::depth) + 1;
    let after = (directory.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
    tree.range::<TreePath, _>(after)
        .map(|(path, _)| path)
        .take_while(move |path| directory.is_none_or(|directory| path.is_below(directory)))
        .filter(move |path| path.depth() == depth)
        .cloned()
}

/// Returns whether a file or one of its ancestors may have changed.
fn touches(dirty: &DirtyPaths, file: &TreePath) -> bool {
    std::iter::successors(Some(file.clone()), TreePath::parent)
        .any(|path| dirty.contains_key(&path))
}

/// Returns a path and its descendants.
fn subtree<'a, T>(
    tree: &'a BTreeMap<TreePath, T>,
    top: &'a TreePath,
) -> impl Iterator<Item = (&'a TreePath, &'a T)> {
    tree.range(top..).take_while(move |(path, _)| *path == top || path.is_below(top))
}

fn take_all<T>(tree: &mut BTreeMap<TreePath, T>, path: &TreePath) -> BTreeMap<TreePath, T> {
    let count = subtree(tree, path).count();
    tree.extract_if(path.., |_, _| true).take(count).collect()
}

#[cfg(test)]
mod tests;
