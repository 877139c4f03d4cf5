//! An incrementally updated scan.
//!
//! inotify reports the paths to rescan (`watch.rs`). A change to the rules or a lost event triggers
//! a full rescan, so the result always equals that of a new scan.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;

use rustix::fs::{self as sys, Mode};
use rustix::io::Errno;

use super::rule_files::{rules, track};
use super::scan::{DIRECTORY, Left, UNREADABLE, Walk};
use super::watch::{Extent, Told, Watch};
use super::{Root, Scan, ScanOptions, look_at};
use crate::classes::{Class, Rules, is_nobodys};
use crate::content::ContentId;
use crate::entry::{Entry, Kind};
use crate::guard::goes_up_only;
use crate::layout::GitLayout;
use crate::path::TreePath;
use crate::reconcile::{below, together};

/// The latest known state of a tree.
#[derive(Debug, Default)]
pub struct Listing {
    scan: Scan,
    seen: Option<Seen>,
    layout: Option<Arc<GitLayout>>,
    /// Changed paths that `refresh` has not returned yet.
    changed: BTreeSet<TreePath>,
    doubts: bool,
}

/// The state needed for an incremental rescan.
#[derive(Debug)]
struct Seen {
    birth: [u8; 16],
    git: bool,
    secrets_stay: bool,
    excludes: Vec<u8>,
    layout: Option<Arc<GitLayout>>,
    rules: Rules,
    /// `None` if inotify is unavailable.
    watch: Option<Watch>,
    /// Files modified so shortly before the scan that a later change could leave the same stamp.
    racy: Vec<TreePath>,
}

impl Listing {
    /// Returns the current scan.
    pub fn scan(&self) -> &Scan {
        &self.scan
    }

    /// Sets the git working trees for the next refresh; `None`: one repository, at the root.
    pub fn set_layout(&mut self, layout: Option<Arc<GitLayout>>) {
        self.layout = layout;
    }

    /// Returns a descriptor that becomes readable on a change; `None` if inotify is unavailable.
    pub fn descriptor(&self) -> Option<OwnedFd> {
        self.seen.as_ref()?.watch.as_ref()?.descriptor().ok()
    }

    /// Returns whether some or all directories are unwatched.
    pub fn is_blind(&self) -> bool {
        self.seen.as_ref().is_some_and(|seen| seen.watch.as_ref().is_none_or(Watch::is_blind))
    }

    /// Records an entry that the caller has observed.
    pub fn record(&mut self, path: &TreePath, entry: Option<&Entry>) {
        match entry {
            Some(entry) => self.scan.entries.insert(path.clone(), entry.clone()),
            None => self.scan.entries.remove(path),
        };
        self.scan.linked.remove(path);
    }

    /// Re-stats hard-linked files in the next refresh: inotify misses writes through other links.
    pub fn doubt(&mut self) {
        self.doubts = true;
    }

    /// Explains why a path is not listed; `None` if it is listed or does not exist.
    pub fn why_left(&mut self, root: &Root, path: &TreePath) -> io::Result<Option<String>> {
        let mut way: Vec<TreePath> = vec![path.clone()];
        while let Some(parent) = way.last().and_then(TreePath::parent) {
            way.push(parent);
        }
        let Some(topmost) = way.iter().rev().find(|path| self.scan.left.contains_key(*path)) else {
            let is_ours = is_nobodys(path) && root.is_taken(path)?;
            return Ok(is_ours.then(|| {
                "it is a lock, a temporary file, or one of Towline's own files".to_owned()
            }));
        };
        let above = if topmost == path { String::new() } else { format!("{topmost}: ") };
        let why = match &self.scan.left[topmost] {
            Left::Secret => "it looks like a secret".to_owned(),
            Left::GitLock => "it is a git lock file".to_owned(),
            Left::Unfit(reason) => reason.clone(),
            Left::Ignored => self.rule_of(root, topmost)?.unwrap_or_else(|| "it is ignored".into()),
        };
        Ok(Some(above + &why))
    }

    fn rule_of(&mut self, root: &Root, path: &TreePath) -> io::Result<Option<String>> {
        let is_directory = root.look(path)?.is_some_and(|entry| entry.kind == Kind::Directory);
        let rule = self.ask_rules(root, path, |rules| rules.ignoring(path, is_directory))?;
        Ok(rule.flatten().map(|rule| format!("ignored by {rule}")))
    }

    /// Returns whether a `.towignore` explicitly includes a path.
    pub fn lets_through(&mut self, root: &Root, path: &TreePath) -> io::Result<bool> {
        let is_directory = root.look(path)?.is_some_and(|entry| entry.kind == Kind::Directory);
        let lets = self.ask_rules(root, path, |rules| rules.lets_through(path, is_directory))?;
        Ok(lets.unwrap_or(false))
    }

    /// Returns whether a path would be excluded if git did not track it. A missing path counts as a
    /// file.
    pub fn would_stay(&mut self, root: &Root, path: &TreePath) -> io::Result<bool> {
        let is_directory = self.scan.entries.get(path).is_some_and(|it| it.kind == Kind::Directory);
        let class =
            self.ask_rules(root, path, |rules| rules.class_untracked(path, is_directory))?;
        Ok(class != Some(Class::Sync))
    }

    /// Evaluates a query against the rules in effect at a path; `None` before the first scan.
    fn ask_rules<T>(
        &mut self,
        root: &Root,
        path: &TreePath,
        ask: impl FnOnce(&Rules) -> T,
    ) -> io::Result<Option<T>> {
        let Some(seen) = &mut self.seen else { return Ok(None) };
        let rules = &mut seen.rules;
        let mut walk = Walk { root, rules, keep: &|_| false, scan: &mut self.scan, watch: None };
        let mut way: Vec<TreePath> = path.parent().into_iter().collect();
        while let Some(parent) = way.last().and_then(TreePath::parent) {
            way.push(parent);
        }
        walk.enter(None, false, |_| true)?;
        for directory in way.iter().rev() {
            let ignored = walk.rules.class_untracked(directory, true) == Class::Ignored;
            walk.enter(Some(directory), ignored, |_| true)?;
        }
        let answer = ask(walk.rules);
        (0..=way.len()).for_each(|_| walk.rules.leave());
        Ok(Some(answer))
    }

    /// Caches a file's content hash until it changes. The hash is dropped if the file changed since
    /// it was listed.
    pub fn learn(&mut self, root: &Root, path: &TreePath, content: Option<ContentId>) {
        if let Some(entry) = self.scan.entries.get_mut(path) {
            entry.learn(content.filter(|_| root.is_still(path, entry)));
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
        let mut before = self.seen.take();
        if let Some(seen) = &mut before
            && seen.layout == self.layout
            && seen.is_of(root, options)?
            && let Some(mut told) = seen.told()
            && self.look_again(root, seen, keep, self.with_doubtful(root, &mut told))?
        {
            self.seen = before;
        } else {
            // Reuse the inotify instance, because a caller may be polling its descriptor.
            let watch = before.and_then(|seen| seen.watch).and_then(Watch::emptied);
            let watch = watch.or_else(|| Watch::new(root));
            self.look_at_everything(root, options, keep, watch)?;
        }
        self.doubts = false;
        Ok(std::mem::take(&mut self.changed))
    }

    /// Adds files that were modified through an unwatched hard link.
    fn with_doubtful<'a>(&self, root: &Root, told: &'a mut Told) -> &'a Told {
        for path in self.scan.linked.keys().filter(|_| self.doubts) {
            let now = root.look(path).ok().flatten();
            if differ(self.scan.entries.get(path), now.as_ref()) {
                told.entry(path.clone()).or_insert(Extent::Itself);
            }
        }
        told
    }

    fn look_at_everything(
        &mut self,
        root: &Root,
        options: ScanOptions<'_>,
        keep: &dyn Fn(&TreePath) -> bool,
        mut watch: Option<Watch>,
    ) -> io::Result<()> {
        let (mut scan, mut rules) =
            (Scan::default(), rules(root, options, self.layout.as_deref())?);
        let watched = watch.as_mut();
        Walk { root, rules: &mut rules, keep, scan: &mut scan, watch: watched }.everything()?;
        // Rebuild the map: incremental insertion leaves B-tree nodes half empty.
        scan.entries = scan.entries.into_iter().collect();
        let before = std::mem::replace(&mut self.scan, scan).entries;
        let nothing = BTreeMap::<TreePath, ()>::new();
        let both = together(&before, &self.scan.entries, &nothing);
        let changed = both.filter(|(_, before, now, _)| differ(*before, *now));
        self.changed.extend(changed.map(|(path, ..)| path.clone()));
        let racy = self.scan.entries.iter().filter(|(_, entry)| entry.racy);
        self.seen = Some(Seen {
            birth: root.birth()?,
            git: options.git,
            secrets_stay: options.secrets_stay,
            excludes: options.excludes.to_vec(),
            layout: self.layout.clone(),
            rules,
            watch,
            racy: racy.map(|(path, _)| path.clone()).collect(),
        });
        Ok(())
    }

    /// Rescans only these paths. Returns false if a full scan is needed.
    fn look_again(
        &mut self,
        root: &Root,
        seen: &mut Seen,
        keep: &dyn Fn(&TreePath) -> bool,
        told: &Told,
    ) -> io::Result<bool> {
        let indexed = told.keys().any(goes_up_only)
            || seen.rules.index_files().any(|file| touches(told, file));
        let newly = if indexed { track(root, &mut seen.rules) } else { Vec::new() };
        let Seen { rules, watch, racy, .. } = seen;
        let walk = Walk { root, rules, keep, scan: &mut self.scan, watch: watch.as_mut() };
        let changed = &mut self.changed;
        let mut again = Again { walk, at: None, changed };
        let mut done: Option<&TreePath> = None;
        for (path, extent) in told {
            if done.is_some_and(|above| path.is_below(above)) {
                continue;
            }
            if again.look(path, *extent)? == Extent::Whole {
                done = Some(path);
            }
        }
        for path in again.other_names(told) {
            again.look(&path, Extent::Itself)?;
        }
        again.leave();
        for directory in told.keys().filter_map(TreePath::parent).collect::<BTreeSet<_>>() {
            let is_shell = self.scan.is_shell(&directory);
            if let Some(entry) = self.scan.entries.get_mut(&directory)
                && entry.only_ignored != is_shell
            {
                entry.only_ignored = is_shell;
                changed.insert(directory);
            }
        }
        let is_racy = |path: &&TreePath| self.scan.entries.get(*path).is_some_and(|e| e.racy);
        *racy = changed.iter().filter(is_racy).cloned().collect();
        // An index change can include or exclude a path that the rules ignore.
        let matters = |(path, is_tracked): &(TreePath, bool)| {
            *is_tracked != self.scan.entries.contains_key(path)
        };
        Ok(!newly.iter().any(matters))
    }
}

impl Seen {
    fn is_of(&self, root: &Root, options: ScanOptions<'_>) -> io::Result<bool> {
        let Self { git, secrets_stay, excludes, .. } = self;
        let before = ScanOptions { git: *git, secrets_stay: *secrets_stay, excludes };
        Ok(before == options && self.birth == root.birth()?)
    }

    /// Returns the paths to rescan; `None` if a full scan is needed.
    fn told(&mut self) -> Option<Told> {
        let mut told = self.watch.as_mut()?.told()?;
        for path in std::mem::take(&mut self.racy) {
            told.entry(path).or_insert(Extent::Itself);
        }
        if told.keys().any(|path| path.as_bytes() == b".git")
            || self.rules.exclude_files().any(|file| touches(&told, file))
        {
            return None;
        }
        let mut rules = Vec::new();
        for path in told.keys() {
            if [&b".gitignore"[..], b".towignore"].contains(&path.name()) {
                rules.push(path.parent()?);
            }
        }
        told.extend(rules.into_iter().map(|directory| (directory, Extent::Whole)));
        Some(told)
    }
}

/// Rescans individual paths of a tree.
struct Again<'a> {
    walk: Walk<'a>,
    /// The directory whose rules are loaded, and its number of levels.
    at: Option<(Option<TreePath>, OwnedFd, usize)>,
    changed: &'a mut BTreeSet<TreePath>,
}

impl Again<'_> {
    /// Returns the other hard links of the modified files.
    fn other_names(&self, told: &Told) -> Vec<TreePath> {
        let linked = &self.walk.scan.linked;
        let edited: BTreeSet<u64> =
            self.changed.iter().filter_map(|path| linked.get(path)).copied().collect();
        if edited.is_empty() {
            return Vec::new();
        }
        let others = linked
            .iter()
            .filter(|(path, inode)| edited.contains(inode) && !told.contains_key(*path));
        others.map(|(path, _)| path.clone()).collect()
    }

    /// Rescans a path and returns the extent that was covered.
    fn look(&mut self, path: &TreePath, extent: Extent) -> io::Result<Extent> {
        let parent = path.parent();
        if self.at.as_ref().is_none_or(|(at, ..)| *at != parent) {
            self.go(parent.as_ref())?;
        }
        let directory = self.at.as_ref().map(|(_, directory, _)| directory.as_fd());
        if extent == Extent::Itself
            && let Some(directory) = directory
            && let Some(before) = self.walk.scan.entries.get(path)
            && before.kind == Kind::Directory
            && let Ok(found) = look_at(directory, path.name())
            && let Some(now) = found.entry
            && (now.kind, now.mode, now.stamp.inode)
                == (Kind::Directory, before.mode, before.stamp.inode)
            && !self.walk.scan.is_unfit(path)
        {
            // The directory's content has its own watch.
            return Ok(Extent::Itself);
        }
        if let Some(watch) = &mut self.walk.watch {
            watch.forget(path);
        }
        take_all(&mut self.walk.scan.left, path);
        take_all(&mut self.walk.scan.linked, path);
        let before = take_all(&mut self.walk.scan.entries, path);
        // Record the removals first, so that they are reported even if the scan fails.
        self.changed.extend(before.keys().cloned());
        if let Some(directory) = directory {
            self.walk.name(parent.as_ref(), directory, path.name())?;
        }
        let now = &self.walk.scan.entries;
        let itself = now.contains_key(path).then_some(path);
        for path in before.keys().chain(itself).chain(below(now, path)) {
            match differ(before.get(path), now.get(path)) {
                true => self.changed.insert(path.clone()),
                false => self.changed.remove(path),
            };
        }
        Ok(Extent::Whole)
    }

    /// Loads the rules of a directory and its ancestors. Loads nothing if one of them is no longer
    /// a synced directory.
    fn go(&mut self, to: Option<&TreePath>) -> io::Result<()> {
        self.leave();
        let mut fd = sys::openat(&self.walk.root.fd, c".", DIRECTORY, Mode::empty())?;
        self.walk.enter(None, false, |_| true)?;
        let mut levels = 1;
        let mut way: Vec<TreePath> = to.cloned().into_iter().collect();
        while let Some(parent) = way.last().and_then(TreePath::parent) {
            way.push(parent);
        }
        for directory in way.iter().rev() {
            let class = self.walk.rules.class(directory, true);
            let ignored = class == Class::Ignored;
            let stays =
                class == Class::Never || ignored && !self.walk.rules.tracks_below(directory);
            let next = sys::openat(&fd, directory.name(), DIRECTORY, Mode::empty());
            if matches!(next, Err(Errno::ACCESS)) {
                self.walk.unfit(directory.clone(), UNREADABLE);
            }
            let Some(next) = next.ok().filter(|_| !stays) else {
                (0..levels).for_each(|_| self.walk.rules.leave());
                return Ok(());
            };
            fd = next;
            self.walk.enter(Some(directory), ignored, |_| true)?;
            levels += 1;
        }
        self.at = Some((to.cloned(), fd, levels));
        Ok(())
    }

    fn leave(&mut self) {
        if let Some((_, _, levels)) = self.at.take() {
            (0..levels).for_each(|_| self.walk.rules.leave());
        }
    }
}

/// Returns whether a file or one of its ancestors may have changed.
fn touches(told: &Told, file: &TreePath) -> bool {
    std::iter::successors(Some(file.clone()), TreePath::parent).any(|path| told.contains_key(&path))
}

fn take_all<T>(tree: &mut BTreeMap<TreePath, T>, path: &TreePath) -> BTreeMap<TreePath, T> {
    let mut gone: Vec<TreePath> = below(tree, path).cloned().collect();
    gone.push(path.clone());
    gone.into_iter().filter_map(|path| tree.remove_entry(&path)).collect()
}

fn differ(before: Option<&Entry>, now: Option<&Entry>) -> bool {
    match (before, now) {
        (Some(before), Some(now)) => {
            !now.is_version(before) || now.only_ignored != before.only_ignored
        }
        (None, None) => false,
        _ => true,
    }
}

#[cfg(test)]
mod tests;
